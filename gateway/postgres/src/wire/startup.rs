//! The messages that a client sends before it logs in: TLS negotiation, a cancel request, or the
//! start-up packet, from which tickets and a login's locks are removed. Nothing here talks to the
//! server.

use std::io;

use gateway_core::admission::login::UserName;
use gateway_core::net::stream::Stream;
use gateway_core::net::wire::Wire;
use lockd_protocol::ticket;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;

use super::messages::fatal;
use super::statement::SETTING;
use super::statement::hidden::{contains_signed_ticket, mentions_setting};
use super::upstream::{ALPN, SSL_REQUEST};
use crate::limits::{
    CANCEL_REQUEST_BYTES_MAX, STARTUP_PACKET_BYTES_MAX, STARTUP_TICKETS_BYTES_MAX,
};

const GSSENC_REQUEST: u32 = 80_877_104;
const CANCEL_REQUEST: u32 = 80_877_102;

/// First byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The first request on a client's connection: a start-up packet or a cancel request.
pub(crate) enum Opening {
    /// A cancel request, with the process ID and secret of its session.
    Cancel(Stream, Vec<u8>),
    Startup(Stream, Startup),
}

/// The reason why a connection failed before its login.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpeningError {
    #[error("the client's connection broke: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Refused(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Startup {
    version: [u8; 4],
    /// The names and values of the start-up parameters, without the tickets.
    parameters: Vec<(Vec<u8>, Vec<u8>)>,
    /// The tickets presented in the start-up packet.
    pub tickets: Option<String>,
    pub(crate) name: UserName,
}

/// Encodes a CancelRequest for the session with this process ID and secret.
pub(crate) fn cancel_request(key: &[u8]) -> Vec<u8> {
    // A start-up packet is a message without the byte for its kind.
    let body = [&CANCEL_REQUEST.to_be_bytes(), key].concat();
    super::messages::message(0, &body).split_off(1)
}

/// Negotiates encryption until the client sends its start-up packet or a cancel request.
pub(crate) async fn open(stream: Wire, tls: Option<&TlsAcceptor>) -> Result<Opening, OpeningError> {
    // The gateway offers no TLS over a Unix socket, and neither does PostgreSQL itself.
    let Some(tcp) = stream.tcp() else {
        return negotiate(Stream::Plain(stream), None).await;
    };
    let mut first = [0];
    if tcp.peek(&mut first).await? == 1 && first == [TLS_HANDSHAKE] {
        let Some(tls) = tls else {
            return Err(OpeningError::Refused(
                "the client began a TLS handshake, but the gateway has no certificate in [tls]; \
                 configure one, or connect without TLS"
                    .into(),
            ));
        };
        let stream = tls.accept(stream).await?;
        // Require PostgreSQL's ALPN identifier, because a TLS client of any other protocol could be
        // tricked into connecting here.
        if stream.get_ref().1.alpn_protocol() != Some(ALPN) {
            return Err(OpeningError::Refused(
                "the client began a TLS handshake without the ALPN protocol \"postgresql\"; \
                 connect with a PostgreSQL driver"
                    .into(),
            ));
        }
        return negotiate(Stream::Client(Box::new(stream)), None).await;
    }
    negotiate(Stream::Plain(stream), tls).await
}

async fn negotiate(
    mut stream: Stream,
    mut tls: Option<&TlsAcceptor>,
) -> Result<Opening, OpeningError> {
    // A client sends at most four requests: for GSS encryption, for TLS, for GSS encryption again,
    // and its start-up packet.
    for _ in 0..4 {
        let length = usize::try_from(stream.read_u32().await?).unwrap_or(usize::MAX);
        if !(8..=STARTUP_PACKET_BYTES_MAX + STARTUP_TICKETS_BYTES_MAX).contains(&length) {
            return refuse(
                stream,
                "08P01",
                "the start-up packet has an impossible length; connect with a PostgreSQL driver",
            )
            .await;
        }
        let mut packet = vec![0; length - 4];
        stream.read_exact(&mut packet).await?;
        let (code, rest) = packet
            .split_first_chunk::<4>()
            .map_or(([0; 4], &[][..]), |(c, r)| (*c, r));
        match u32::from_be_bytes(code) {
            SSL_REQUEST => match (tls.take(), stream) {
                (Some(acceptor), Stream::Plain(mut plain)) => {
                    plain.write_all(b"S").await?;
                    stream = Stream::Client(Box::new(acceptor.accept(plain).await?));
                }
                (_, mut other) => {
                    other.write_all(b"N").await?;
                    other.flush().await?;
                    stream = other;
                }
            },
            GSSENC_REQUEST => {
                stream.write_all(b"N").await?;
                stream.flush().await?;
            }
            CANCEL_REQUEST if length <= CANCEL_REQUEST_BYTES_MAX => {
                let key = packet
                    .get(size_of_val(&CANCEL_REQUEST)..)
                    .unwrap_or_default();
                return Ok(Opening::Cancel(stream, key.to_vec()));
            }
            _ if code[..2] != [0, 3] => {
                return refuse(
                    stream,
                    "08P01",
                    "only protocol version 3 of PostgreSQL is supported; use a driver that speaks \
                     it",
                )
                .await;
            }
            _ => {
                return match Startup::parse(code, rest) {
                    Ok(startup) => Ok(Opening::Startup(stream, startup)),
                    Err((code, text)) => refuse(stream, code, text).await,
                };
            }
        }
    }
    refuse(
        stream,
        "08P01",
        "the client sent too many requests for encryption before its start-up packet; connect with \
         a PostgreSQL driver",
    )
    .await
}

async fn refuse<T>(
    mut stream: Stream,
    code: &'static str,
    text: &'static str,
) -> Result<T, OpeningError> {
    stream.write_all(&fatal(code, text, None, None)).await?;
    stream.flush().await?;
    Err(OpeningError::Refused(text.into()))
}

impl Startup {
    /// Parses a start-up packet. An error contains the SQLSTATE and the message for the client.
    pub fn parse(
        version: [u8; 4],
        mut rest: &[u8],
    ) -> Result<Startup, (&'static str, &'static str)> {
        let malformed = (
            "08P01",
            "the start-up packet is malformed; connect with a PostgreSQL driver",
        );
        let mut startup = Startup {
            version,
            ..Startup::default()
        };
        loop {
            let (name, after) = super::messages::c_string(rest).ok_or(malformed)?;
            if name.is_empty() {
                break;
            }
            let (value, after) = super::messages::c_string(after).ok_or(malformed)?;
            rest = after;
            startup.take(name, value)?;
        }
        startup.take_locks()?;
        if startup.encode().len() > STARTUP_PACKET_BYTES_MAX {
            return Err((
                "08P01",
                "the start-up packet is too long for PostgreSQL; shorten the connection's options",
            ));
        }
        Ok(startup)
    }

    /// Removes the locks from the user name, and from a database that defaults to that name.
    fn take_locks(&mut self) -> Result<(), (&'static str, &'static str)> {
        let sent = self.parameter(b"user").unwrap_or_default().to_vec();
        self.name = UserName::parse(&sent).or(Err((
            "FN003",
            "the user name is not of the form lk~TOKEN~LOCK~USER: pass it on unaltered, and check \
             that the driver does not truncate it (FN003)",
        )))?;
        for (name, value) in &mut self.parameters {
            if matches!(name.as_slice(), b"user" | b"database") && *value == sent {
                value.clone_from(&self.name.user);
            }
        }
        Ok(())
    }

    fn take(&mut self, name: &[u8], value: &[u8]) -> Result<(), (&'static str, &'static str)> {
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let mut value = value.to_vec();
        if name.eq_ignore_ascii_case(SETTING.as_bytes()) {
            self.show(&text(&value));
            return Ok(());
        }
        if name == b"options" {
            let (options, tickets) = without_tickets(&text(&value));
            for presented in tickets {
                self.show(&presented);
            }
            if mentions_setting(options.as_bytes()) && contains_signed_ticket(options.as_bytes()) {
                return Err((
                    "FN005",
                    "the options present a ticket in a form that the gateway does not accept; \
                     write -c fence.ticket=... (FN005)",
                ));
            }
            // A pooler rejects any `options` parameter, so omit an empty one.
            if options.is_empty() {
                return Ok(());
            }
            value = options.into_bytes();
        }
        let off = [&b"false"[..], b"off", b"no", b"0", b"f", b"n"];
        if name == b"replication" && !off.contains(&value.to_ascii_lowercase().as_slice()) {
            return Err((
                "0A000",
                "replication connections would bypass the fence, and are refused; connect to the \
                 server itself",
            ));
        }
        self.parameters.push((name.to_vec(), value));
        Ok(())
    }

    fn show(&mut self, tickets: &str) {
        let presented = self.tickets.get_or_insert_default();
        presented.push(' ');
        presented.push_str(tickets);
    }

    /// Returns the requested database, which defaults to the user's name.
    pub(crate) fn database(&self) -> &[u8] {
        self.parameter(b"database")
            .or_else(|| self.parameter(b"user"))
            .unwrap_or_default()
    }

    pub(crate) fn user(&self) -> &[u8] {
        &self.name.user
    }

    pub(crate) fn application(&self) -> &[u8] {
        self.parameter(b"application_name").unwrap_or_default()
    }

    /// Whether the client is `pg_isready`, which only checks that the database is served.
    pub(crate) fn asks_for_readiness(&self) -> bool {
        self.application() == b"pg_isready"
    }

    pub(crate) fn set_database(&mut self, database: &str) {
        self.parameters.retain(|(name, _)| name != b"database");
        let named = (b"database".to_vec(), database.as_bytes().to_vec());
        self.parameters.push(named);
    }

    fn parameter(&self, wanted: &[u8]) -> Option<&[u8]> {
        // If a start-up parameter is repeated, use the last value, as the server does.
        let found = self
            .parameters
            .iter()
            .rev()
            .find(|(name, _)| name == wanted);
        found
            .map(|(_, value)| value.as_slice())
            .filter(|value| !value.is_empty())
    }

    /// Encodes the start-up packet for the server, without the tickets.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut packet = vec![0; 4];
        packet.extend_from_slice(&self.version);
        for (name, value) in &self.parameters {
            for part in [name, value] {
                packet.extend_from_slice(part);
                packet.push(0);
            }
        }
        packet.push(0);
        let length = u32::try_from(packet.len()).unwrap_or(u32::MAX);
        packet[..4].copy_from_slice(&length.to_be_bytes());
        packet
    }
}

/// Removes `-c fence.ticket=..` from command-line options. Backslashes quote, as for the server.
/// Further tickets may follow as separate words, because shell scripts do not quote the spaces
/// between them; no server option looks like a ticket.
fn without_tickets(options: &str) -> (String, Vec<String>) {
    let mut words: Vec<(String, String)> = Vec::new();
    let mut characters = options.chars().peekable();
    while characters.peek().is_some() {
        // Collect each word of the options twice: as written, and with its backslash escapes
        // resolved.
        let (mut written, mut meant) = (String::new(), String::new());
        while let Some(character) = characters.next() {
            if character.is_ascii_whitespace() {
                break;
            }
            written.push(character);
            if character == '\\' {
                if let Some(quoted) = characters.next() {
                    written.push(quoted);
                    meant.push(quoted);
                }
            } else {
                meant.push(character);
            }
        }
        if !written.is_empty() {
            words.push((written, meant));
        }
    }
    let presented_in = |setting: &str| {
        let (name, value) = setting.split_once('=')?;
        name.eq_ignore_ascii_case(SETTING).then(|| value.to_owned())
    };
    let (mut kept, mut tickets): (Vec<String>, Vec<String>) = (Vec::new(), Vec::new());
    let mut words = words.into_iter();
    let mut behind_ticket = false;
    while let Some((written, meant)) = words.next() {
        if behind_ticket && meant.starts_with(ticket::PREFIX) {
            tickets.push(meant);
            continue;
        }
        behind_ticket = false;
        // `-c` takes the next word as its argument, even if that looks like an option.
        if meant == "-c"
            && let Some((argument, setting)) = words.next()
        {
            match presented_in(&setting) {
                Some(presented) => {
                    behind_ticket = true;
                    tickets.push(presented);
                }
                None => kept.extend([written, argument]),
            }
            continue;
        }
        let attached = meant
            .strip_prefix("-c")
            .or_else(|| meant.strip_prefix("--"));
        match attached.and_then(presented_in) {
            Some(presented) => {
                behind_ticket = true;
                tickets.push(presented);
            }
            None => kept.push(written),
        }
    }
    (kept.join(" "), tickets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(parameters: &[(&str, &str)]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (name, value) in parameters {
            bytes.extend_from_slice(format!("{name}\0{value}\0").as_bytes());
        }
        bytes.push(0);
        bytes
    }

    fn parse(parameters: &[(&str, &str)]) -> Startup {
        Startup::parse([0, 3, 0, 0], &packet(parameters)).unwrap()
    }

    #[test]
    fn only_tickets_are_removed_from_options() {
        for (options, left, tickets) in [
            ("-c fence.ticket=lk1.a", "", Some(" lk1.a")),
            ("-c Fence.TICKET=lk1.a", "", Some(" lk1.a")),
            ("-cfence.ticket=lk1.a -c x=1", "-c x=1", Some(" lk1.a")),
            (
                "-c x=a\\ b --fence.ticket=lk1.a\\ lk1.b",
                "-c x=a\\ b",
                Some(" lk1.a lk1.b"),
            ),
            (
                "-c fence.ticket=lk1.a lk1.b  lk1.c -c x=1 lk1.d",
                "-c x=1 lk1.d",
                Some(" lk1.a lk1.b lk1.c"),
            ),
            ("-c x=1 lk1.a", "-c x=1 lk1.a", None),
            ("-c x=fence.ticket=1", "-c x=fence.ticket=1", None),
            ("-c", "-c", None),
            // The second -c is the first one's argument, and must not become an option.
            (
                "-c -c fence.ticket=a fence.ticket=b",
                "-c -c fence.ticket=a fence.ticket=b",
                None,
            ),
            ("", "", None),
        ] {
            let startup = parse(&[("user", "u"), ("options", options)]);
            assert_eq!(startup.tickets.as_deref(), tickets, "{options}");
            assert_eq!(
                startup,
                Startup {
                    tickets: startup.tickets.clone(),
                    ..parse(&[("user", "u"), ("options", left)])
                }
            );
        }
        let startup = parse(&[("user", "u"), ("fence.ticket", "lk1.a")]);
        assert_eq!(startup.tickets.as_deref(), Some(" lk1.a"));
        assert!(!startup.encode().windows(5).any(|w| w == b"fence"));
    }

    #[test]
    fn a_packet_without_tickets_is_unchanged() {
        let bytes = packet(&[("user", "u"), ("database", "d"), ("_pq_.x", "1")]);
        let startup = Startup::parse([0, 3, 0, 2], &bytes).unwrap();
        let encoded = startup.encode();
        assert_eq!(encoded[8..], bytes);
        assert_eq!(encoded[..8], [0, 0, 0, encoded.len() as u8, 0, 3, 0, 2]);
        assert_eq!(startup.database(), b"d");
        assert_eq!(parse(&[("user", "u")]).database(), b"u");
        let mut asks = parse(&[("database", "d"), ("application_name", "pg_isready")]);
        assert!(asks.asks_for_readiness() && !startup.asks_for_readiness());
        asks.set_database("shop");
        assert_eq!(asks.database(), b"shop");
    }

    #[test]
    fn the_server_gets_the_user_name_without_its_locks() {
        let name = "lk~17~nightly~app";
        let plain = parse(&[("user", "app"), ("database", "app")]);
        let fenced = parse(&[("user", name), ("database", name)]);
        assert_eq!(fenced.encode(), plain.encode());
        assert!(fenced.name.claims_locks() && !plain.name.claims_locks());
        assert_eq!(parse(&[("user", name)]).database(), b"app");
        let truncated = packet(&[("user", "lk~17~night")]);
        let refused = Startup::parse([0, 3, 0, 0], &truncated).unwrap_err();
        assert_eq!(refused.0, "FN003");
    }

    #[test]
    fn replication_and_torn_packets_are_refused() {
        for value in ["true", "database", "1", "on"] {
            let bytes = packet(&[("user", "u"), ("replication", value)]);
            assert_eq!(Startup::parse([0, 3, 0, 0], &bytes).unwrap_err().0, "0A000");
        }
        assert!(Startup::parse([0, 3, 0, 0], &packet(&[("replication", "off")])).is_ok());
        let whole = packet(&[("user", "u")]);
        for end in 0..whole.len() {
            assert!(Startup::parse([0, 3, 0, 0], &whole[..end]).is_err());
        }
    }
}
