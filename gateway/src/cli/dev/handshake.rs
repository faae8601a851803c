//! Relays the beginning of a PostgreSQL connection message by message, while a drill runs.

use std::io;

use gateway_postgres::wire::messages::{backend, message};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The length of a request for encryption, which is answered by a single byte. `gateway dev` has no
/// certificate, and so declines.
const ENCRYPTION_REQUEST_BYTES: usize = 4;
const LENGTH_BYTES: u32 = 4;
const AUTHENTICATION: u8 = b'R';
/// The authentication messages that need no reply: success, and the end of a SASL exchange.
const UNANSWERED: [u32; 2] = [0, 12];

/// Relays a login, and waits for the gateway's answers even if the client has gone. Otherwise the
/// server could count a session that the gateway has given up, which would look like a bypass.
///
/// Returns whether the last answer could be written to the client.
pub(in crate::cli) async fn relay_authentication(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    gateway: &mut TcpStream,
) -> io::Result<bool> {
    relay_startup(client, gateway).await?;
    loop {
        let (kind, body) = read_message(gateway).await?;
        let delivered = client.write_all(&message(kind, &body)).await;
        if kind == backend::READY_FOR_QUERY {
            return Ok(delivered.is_ok());
        } else if is_challenge(kind, &body) {
            let (kind, body) = read_message(client).await?;
            gateway.write_all(&message(kind, &body)).await?;
        }
    }
}

/// Relays the packets up to the start-up packet, and returns its body.
pub(in crate::cli) async fn relay_startup(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    gateway: &mut TcpStream,
) -> io::Result<Vec<u8>> {
    loop {
        let body = read_body(client).await?;
        let packet = message(0, &body);
        gateway
            .write_all(packet.get(1..).unwrap_or_default())
            .await?;
        if body.len() != ENCRYPTION_REQUEST_BYTES {
            return Ok(body);
        }
        client.write_u8(gateway.read_u8().await?).await?;
    }
}

/// Whether a server's message asks the client to authenticate.
pub(in crate::cli) fn is_challenge(kind: u8, body: &[u8]) -> bool {
    let mut unanswered = UNANSWERED.iter();
    kind == AUTHENTICATION && !unanswered.any(|it| body.starts_with(&it.to_be_bytes()))
}

pub(in crate::cli) async fn read_message(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<(u8, Vec<u8>)> {
    Ok((from.read_u8().await?, read_body(from).await?))
}

/// Reads a length, which counts itself, and returns the bytes that follow.
async fn read_body(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from.read_u32().await?.checked_sub(LENGTH_BYTES);
    let mut rest = from.take(length.ok_or(io::ErrorKind::InvalidData)?.into());
    let mut body = Vec::new();
    rest.read_to_end(&mut body).await?;
    match rest.limit() {
        0 => Ok(body),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
