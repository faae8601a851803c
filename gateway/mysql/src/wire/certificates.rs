//! Reads a server's certificates, which the driver does not reveal.
//!
//! The TLS handshake would be enough for that. But a server blocks a host after
//! `max_connect_errors` abandoned logins, so this module completes the login and then quits.

use std::io;

use gateway_core::net::stream::Stream;
use gateway_core::net::upstream::{CallError, Target};
use mysql_common::scramble::{create_response_for_ed25519, scramble_native, scramble_sha256};
use rustls::pki_types::CertificateDer;

use super::authentication::{self, Greeted, SWITCH, WHOLE_PASSWORD, hand_over, read_packet, send};
use super::command::QUIT;
use super::handshake::{self, SCRAMBLE_BYTES};
use super::packet::{self, Fields, OK};
use super::response::KNOWN_PASSWORD;

const NATIVE: &[u8] = b"mysql_native_password";
const CACHING: &[u8] = b"caching_sha2_password";

/// Returns the certificates of a target with TLS, even if it refuses the login.
pub async fn presented(
    target: &Target,
    user: &str,
    password: &str,
) -> Result<Vec<CertificateDer<'static>>, CallError> {
    let reading = Box::pin(async {
        let (mut wire, _) = target.connect().await?;
        let greeted = authentication::greeting(&mut wire).await;
        let greeting = match greeted.map_err(io::Error::other)? {
            Greeted::Hello(it) if it.offers_tls() && target.wants_tls() => it,
            Greeted::Hello(_) => return Ok(None),
            Greeted::No(_) => return Err(io::Error::other("it takes no connection now")),
        };
        let method = match greeting.is_of_mariadb() {
            true => NATIVE,
            false => CACHING,
        };
        let proof = proof(method, &greeting.scramble, password);
        let answer = handshake::own_answer(user, method, &proof);
        let mut server = hand_over(wire, target, &answer).await?;
        finish_login(&mut server, password).await?;
        Ok(Some(server.into_server_chain().await))
    });
    let read = target.in_time(reading).await?;
    let chain = read.map_err(|source| target.failed(source))?;
    chain.ok_or_else(|| CallError::Handshake {
        address: target.address(),
        reason: "it does not offer TLS".to_owned(),
    })
}

async fn finish_login(server: &mut Stream, password: &str) -> io::Result<()> {
    loop {
        let (header, payload) = read_packet(server).await?;
        let reply = match payload.as_slice() {
            [OK, ..] => return send(server, &packet::packet(0, &[QUIT])).await,
            [SWITCH, rest @ ..] => {
                let mut rest = Fields(rest);
                let method = rest.text().unwrap_or_default();
                proof(method, rest.0, password)
            }
            request if request == KNOWN_PASSWORD => continue,
            request if request == WHOLE_PASSWORD => [password.as_bytes(), b"\0"].concat(),
            _ => return Ok(()),
        };
        let sequence = header.sequence.wrapping_add(1);
        send(server, &packet::packet(sequence, &reply)).await?;
    }
}

/// Answers a nonce. The answer is empty for an empty password or an unknown method.
fn proof(method: &[u8], nonce: &[u8], password: &str) -> Vec<u8> {
    // A zero byte may follow the nonce of the first two methods.
    let scramble = nonce.get(..SCRAMBLE_BYTES).unwrap_or(nonce);
    let proof = match method {
        NATIVE => scramble_native(scramble, password.as_bytes()).map(Vec::from),
        CACHING => scramble_sha256(scramble, password.as_bytes()).map(Vec::from),
        b"client_ed25519" => Some(create_response_for_ed25519(password.as_bytes(), nonce).into()),
        _ => None,
    };
    proof.unwrap_or_default()
}
