//! The login, from the server's greeting to its final OK. Authentication is between the client and
//! the server, which share the server's nonce; the gateway relays its packets without interpreting
//! them. If only one leg is encrypted, the other has one packet fewer, so the gateway adjusts the
//! sequence numbers.

use std::io;
use std::path::Path;

use gateway_core::admission::lingering::{self, ServerTurn};
use gateway_core::admission::login::UserName;
use gateway_core::config::UpstreamTls;
use gateway_core::limits::UPSTREAM_CONNECT_TIMEOUT;
use gateway_core::net::stream::Stream;
use gateway_core::net::tls::TlsError;
use gateway_core::net::upstream::{DialError, Target};
use gateway_core::net::wire::{Location, Wire};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;

use super::handshake::{Answer, Greeting, SSL_REQUEST_BYTES, is_ssl_request};
use super::messages::{CLIENT_UNSAFE, Unwelcome};
use super::packet::{self, ERR, Fields, HEADER_BYTES, Header, OK};
use super::proof::Proof;
use super::response::{Dialect, KNOWN_PASSWORD};
use crate::Gateway;
use crate::config::MysqlConfig;
use crate::limits::MYSQL_AUTHENTICATION_PACKET_BYTES_MAX;

/// A login that the server has accepted. The final OK has not been sent to the client yet.
pub(crate) struct Authenticated {
    pub(crate) client: Stream,
    pub(crate) server: Stream,
    /// The server's number for this connection.
    pub(crate) connection: u32,
    /// The user name and the application name that the client gave.
    pub(crate) name: UserName,
    pub(crate) application: Vec<u8>,
    /// The session's default schema, or an empty name.
    pub(crate) schema: Vec<u8>,
    /// The tickets that came with the login.
    pub(crate) tickets: Option<String>,
    pub(crate) dialect: Dialect,
    /// Whether the client uses MariaDB's library.
    pub(crate) by_mariadb: bool,
    /// Whether the server is MariaDB rather than MySQL.
    pub(crate) is_mariadb: bool,
    /// The client's proof, if it needs one because it is on another machine.
    pub(crate) proof: Option<Proof>,
    /// The nonce for the proof of the gateway's certificate.
    pub(crate) scramble: Vec<u8>,
    /// The server's final OK packet of the login, and its sequence number.
    pub(crate) done: Vec<u8>,
    pub(crate) sequence: u8,
    /// Bytes that the client and the server have already sent after the login.
    pub(crate) client_ahead: Vec<u8>,
    pub(crate) server_ahead: Vec<u8>,
}

impl Authenticated {
    /// Puts the proof that the server knows the client's password into the text of the final OK
    /// packet, where MariaDB's clients expect it.
    pub(crate) fn prove(&mut self, digest: &str) {
        let text = format!("\x01{digest}");
        if let Some(done) = with_text(&self.done, text.as_bytes()) {
            self.done = done;
        }
    }
}

/// Returns a copy of an OK packet with another text.
fn with_text(ok: &[u8], text: &[u8]) -> Option<Vec<u8>> {
    let sequence = packet::header(ok)?.sequence;
    let payload = ok.get(HEADER_BYTES..)?;
    let mut rest = Fields(payload);
    rest.u8()?;
    // Skip the OK packet's affected rows, last insert ID, status and warning count.
    rest.number()?;
    rest.number()?;
    rest.u32()?;
    let head = payload.get(..payload.len() - rest.0.len())?;
    if !rest.0.is_empty() {
        rest.counted()?;
    }
    let length = [u8::try_from(text.len())
        .ok()
        .filter(|length| *length < 0xfb)?];
    let changed = [head, &length, text, rest.0].concat();
    Some(packet::packet(sequence, &changed))
}

pub(crate) enum AuthenticationError {
    /// The login failed, and there is nothing to send: the client already has the server's error,
    /// or the connection is broken.
    Quiet(String),
    /// The login failed, and the client gets this error message under this sequence number.
    Tell(Stream, u8, String),
    /// A login that the gateway refuses to relay, with the sequence number for the error.
    Unwelcome(Stream, u8, Unwelcome),
    /// The server has accepted the password, but the account is at its connection limit.
    AtLimit(Box<AtLimit>),
}

/// A login that has met its account's limit. The server's error has not been sent to the client.
pub(crate) struct AtLimit {
    pub(crate) client: Stream,
    pub(crate) error: Vec<u8>,
    pub(crate) name: UserName,
    pub(crate) application: Vec<u8>,
    pub(crate) tickets: Option<String>,
}

/// The server's first packet.
pub(crate) enum Greeted {
    Hello(Greeting),
    /// The server refuses the connection with this error packet.
    No(Vec<u8>),
}

fn quiet(error: impl std::fmt::Display) -> AuthenticationError {
    AuthenticationError::Quiet(error.to_string())
}

pub(crate) async fn greeting(server: &mut Wire) -> Result<Greeted, String> {
    let _turn = ServerTurn::begin();
    let broken = |error: io::Error| format!("the MariaDB server broke off the login: {error}");
    let (header, payload) = read_packet(server).await.map_err(broken)?;
    if payload.first() == Some(&ERR) {
        return Ok(Greeted::No(packet::packet(header.sequence, &payload)));
    }
    let greeting = Greeting::parse(&payload).map_err(|error| error.to_string())?;
    Ok(Greeted::Hello(greeting))
}

/// First byte of the server's request to switch the authentication method.
pub(super) const SWITCH: u8 = 0xfe;

/// The errors for `max_user_connections` and for an account's own limits, which servers report only
/// after they have verified the password. A full server's error 1040 can come before that.
const ACCOUNT_LIMITS: [u16; 2] = [1203, 1226];

/// The packet in which `caching_sha2_password` requests the full password. It is sent in clear text
/// on a secure connection and encrypted otherwise; client and server each decide by their own
/// connection to the gateway.
pub(super) const WHOLE_PASSWORD: [u8; 2] = [1, 4];
const SERVER_UNSAFE: &str = "the gateway will not forward this account's password \
                             (caching_sha2_password) from an encrypted connection to a plain one: \
                             set mysql.tls = \"require\" in the gateway's configuration";

/// Relays the login packets until the server has accepted or refused the client.
#[expect(clippy::result_large_err, reason = "it returns the client's stream")]
pub(crate) async fn relay(
    mut client: Wire,
    server: Wire,
    greeting: &Greeting,
    gateway: &Gateway,
    acceptor: Option<TlsAcceptor>,
    is_remote: bool,
) -> Result<Authenticated, AuthenticationError> {
    let by_socket = |wire: &Wire| wire.own_port().is_ok_and(|port| port.is_none());
    let (client_by_socket, server_by_socket) = (by_socket(&client), by_socket(&server));
    let hello = packet::packet(0, &greeting.for_client(acceptor.is_some()));
    client.write_all(&hello).await.map_err(quiet)?;
    let (mut header, mut payload) = read_packet(&mut client).await.map_err(quiet)?;
    let mut client = match acceptor {
        Some(acceptor) if is_ssl_request(&payload) => {
            let mut encrypted = acceptor.accept(client).await.map_err(quiet)?;
            (header, payload) = read_packet(&mut encrypted).await.map_err(quiet)?;
            Stream::Client(Box::new(encrypted))
        }
        _ => Stream::Plain(client),
    };
    let mut answer = match Answer::parse(&payload, greeting) {
        Ok(answer) => answer,
        Err(error) => return Err(tell(client, header, error)),
    };
    let name = match answer.take_locks() {
        Err(refusal) => Err(Unwelcome::Login(refusal)),
        Ok(name) if name.user == gateway.server.own_account.as_bytes() => {
            Err(Unwelcome::OwnAccount)
        }
        Ok(_) if gateway.lacks_tls(&client) => Err(Unwelcome::Unencrypted),
        Ok(name) => Ok(name),
    };
    let name = match name {
        Ok(name) => name,
        Err(why) => {
            let sequence = header.sequence.wrapping_add(1);
            return Err(AuthenticationError::Unwelcome(client, sequence, why));
        }
    };
    let client_is_safe = client_by_socket || matches!(client, Stream::Client(_));
    let wishes_tls = client_is_safe && !server_by_socket;
    let target = gateway.server.target_for(greeting, wishes_tls);
    let over_tls = target.wants_tls();
    if over_tls && !greeting.offers_tls() {
        let reason = "the MariaDB server does not offer TLS; set mysql.tls = \"disable\"";
        return Err(tell(client, header, reason));
    }
    let to_server = answer.for_server(over_tls);
    let (mut from_client, mut from_server) = (Vec::new(), Vec::new());
    let handing_over = Box::pin(hand_over(server, target, &to_server));
    let mut server = match lingering::attend(&mut client, &mut from_client, handing_over).await {
        Ok(Ok(server)) => server,
        Err(why) => return Err(tell(client, header, format!("FN004: {why}"))),
        Ok(Err(error)) => {
            let reason = format!("the MariaDB server broke off the login: {error}");
            return Err(tell(client, header, reason));
        }
    };
    // How far the client's sequence numbers are ahead of the server's.
    let offset = header.sequence.wrapping_sub(if over_tls { 2 } else { 1 });
    let mut scramble = greeting.scramble.clone();
    let server_is_safe = server_by_socket || over_tls;
    // Packets that a client sends during the login without being asked are its first commands, and
    // must wait until the login ends.
    let mut is_asked = false;
    let mut proof = Proof::begin(to_server.get(SSL_REQUEST_BYTES..).unwrap_or_default());
    loop {
        while let Some((header, payload)) = whole(&mut from_server).map_err(quiet)? {
            let sequence = header.sequence.wrapping_add(offset);
            let bytes = packet::packet(sequence, &payload);
            if payload.first() == Some(&OK) {
                return Ok(Authenticated {
                    client,
                    server,
                    connection: greeting.connection,
                    name,
                    schema: answer.schema,
                    application: answer.application,
                    tickets: answer.tickets,
                    dialect: answer.dialect,
                    by_mariadb: answer.by_mariadb,
                    is_mariadb: greeting.is_of_mariadb(),
                    proof: is_remote.then_some(proof),
                    scramble,
                    done: bytes,
                    sequence,
                    client_ahead: from_client,
                    server_ahead: from_server,
                });
            }
            if payload == WHOLE_PASSWORD && client_is_safe != server_is_safe {
                let reason = match client_is_safe {
                    true => SERVER_UNSAFE,
                    false => CLIENT_UNSAFE,
                };
                return Err(AuthenticationError::Tell(
                    client,
                    sequence,
                    reason.to_owned(),
                ));
            }
            if let [ERR, low, high, ..] = payload[..]
                && ACCOUNT_LIMITS.contains(&u16::from_le_bytes([low, high]))
                && (proof.has_answer() || !is_remote)
            {
                return Err(AuthenticationError::AtLimit(Box::new(AtLimit {
                    client,
                    error: bytes,
                    name,
                    application: answer.application,
                    tickets: answer.tickets,
                })));
            }
            send(&mut client, &bytes).await.map_err(quiet)?;
            is_asked = payload != KNOWN_PASSWORD;
            proof.note_request(&payload);
            if let Some(another) = other_scramble(&payload) {
                scramble = another;
            }
            if payload.first() == Some(&ERR) {
                // The login has failed anyway, so ignore shutdown errors.
                let _ = client.shutdown().await;
                return Err(quiet("the server refused the login"));
            }
        }
        if is_asked && let Some((header, payload)) = whole(&mut from_client).map_err(quiet)? {
            let bytes = packet::packet(header.sequence.wrapping_sub(offset), &payload);
            send(&mut server, &bytes).await.map_err(quiet)?;
            proof.note_answer(payload.len());
            if server_is_safe {
                proof.note_secure_answer(&payload);
            }
            is_asked = false;
        }
        let has_room = from_client.len() <= MYSQL_AUTHENTICATION_PACKET_BYTES_MAX + HEADER_BYTES;
        let _turn = (!is_asked).then(ServerTurn::begin);
        let interruption = lingering::interruption(client.wire_mut().phases());
        let read = tokio::select! {
            why = interruption => return Err(quiet(why)),
            read = server.read_buf(&mut from_server) => read,
            read = client.read_buf(&mut from_client), if has_room => read,
        };
        if read.map_err(quiet)? == 0 {
            return Err(quiet(
                "the client or the server closed the connection during the login",
            ));
        }
    }
}

/// Returns the new nonce in the server's request to switch to `mysql_native_password`. The nonces
/// of other methods are no part of the proof of a certificate.
fn other_scramble(payload: &[u8]) -> Option<Vec<u8>> {
    let mut rest = Fields(payload);
    if rest.u8()? != SWITCH || rest.text()? != b"mysql_native_password" {
        return None;
    }
    Some(rest.0.strip_suffix(b"\0").unwrap_or(rest.0).to_vec())
}

fn tell(client: Stream, header: Header, reason: impl ToString) -> AuthenticationError {
    AuthenticationError::Tell(client, header.sequence.wrapping_add(1), reason.to_string())
}

/// Builds the address and TLS settings for connecting to the configured server.
pub(crate) fn target(config: &MysqlConfig, tls: UpstreamTls) -> Result<Target, TlsError> {
    let place = Location::new(&config.host, config.port, |path: &Path, _| path.into());
    let ca = config.ca.as_deref();
    Ok(Target::new("MariaDB", place, &config.host, tls, ca)?.at(config.address))
}

/// Connects without TLS, because the server greets first. Also returns our local port, as
/// [`Target::connect`] does.
pub(crate) async fn dial(target: &Target) -> Result<(Wire, Option<u16>), DialError> {
    gateway_core::net::authentications::record();
    let connected = tokio::time::timeout(UPSTREAM_CONNECT_TIMEOUT, target.connect()).await;
    let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    connected.map_err(|source| target.failed(source))
}

/// Sends the client's handshake response, after negotiating TLS if it is configured.
pub(super) async fn hand_over(
    mut server: Wire,
    target: &Target,
    answer: &[u8],
) -> io::Result<Stream> {
    let _turn = ServerTurn::begin();
    let mut sequence = 1;
    if target.wants_tls() {
        let request = answer.get(..SSL_REQUEST_BYTES).unwrap_or_default();
        server.write_all(&packet::packet(sequence, request)).await?;
        sequence += 1;
    }
    let mut server = target.encrypt(server).await?;
    send(&mut server, &packet::packet(sequence, answer)).await?;
    Ok(server)
}

pub(super) async fn send(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

/// Removes and returns the first packet of `bytes`, if it is complete.
fn whole(bytes: &mut Vec<u8>) -> io::Result<Option<(Header, Vec<u8>)>> {
    let Some(header) = packet::header(bytes) else {
        return Ok(None);
    };
    short_enough(header)?;
    if bytes.len() < header.total() {
        return Ok(None);
    }
    let payload = bytes.drain(..header.total()).skip(HEADER_BYTES).collect();
    Ok(Some((header, payload)))
}

/// Reads exactly one packet, because the following bytes may be encrypted.
pub(crate) async fn read_packet(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<(Header, Vec<u8>)> {
    let mut bytes = [0; HEADER_BYTES];
    from.read_exact(&mut bytes).await?;
    let header = packet::header(&bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
    short_enough(header)?;
    let mut payload = vec![0; header.payload];
    from.read_exact(&mut payload).await?;
    Ok((header, payload))
}

fn short_enough(header: Header) -> io::Result<()> {
    if header.payload > MYSQL_AUTHENTICATION_PACKET_BYTES_MAX {
        return Err(io::Error::other(
            "a MySQL login packet is too long for the gateway, so the connection is closed",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proof_replaces_only_the_ok_packets_text() {
        let head = [0, 0, 0, 2, 0, 0, 0];
        for (text, behind) in [(&b""[..], &b""[..]), (b"\0", b""), (b"\x03old", b"\x02ab")] {
            let ok = packet::packet(4, &[&head, text, behind].concat());
            let proved = with_text(&ok, b"\x01F0").unwrap();
            assert_eq!(
                proved,
                packet::packet(4, &[&head, &b"\x03\x01F0"[..], behind].concat())
            );
        }
        assert_eq!(with_text(&packet::packet(4, &head[..5]), b"x"), None);
    }

    #[test]
    fn only_a_switch_to_native_passwords_replaces_the_scramble() {
        let payload = b"\xfemysql_native_password\x0012345\0";
        assert_eq!(other_scramble(payload), Some(b"12345".to_vec()));
        assert_eq!(other_scramble(b"\xfeclient_ed25519\x0012345\0"), None);
        assert_eq!(other_scramble(b"\x00\x00"), None);
    }
}
