//! The first packets of a connection: the server's greeting and the client's answer to it, parsed
//! only as far as the gateway needs, and changed only in their capability bits and the user name.
//! No I/O.

use gateway_core::admission::login::UserName;
use lockd_fence::refusal::Refusal;

use super::packet::Fields;
use super::response::Dialect;
use super::statement::VARIABLE;

const CONNECT_WITH_DB: u32 = 1 << 3;
const COMPRESS: u32 = 1 << 5;
const PROTOCOL_41: u32 = 1 << 9;
const SSL: u32 = 1 << 11;
const SECURE_CONNECTION: u32 = 1 << 15;
const PLUGIN_AUTH: u32 = 1 << 19;
const CONNECT_ATTRIBUTES: u32 = 1 << 20;
const PLUGIN_AUTH_LENGTH: u32 = 1 << 21;
const SESSION_TRACK: u32 = 1 << 23;
const DEPRECATE_EOF: u32 = 1 << 24;
const OPTIONAL_METADATA: u32 = 1 << 25;
const ZSTD: u32 = 1 << 26;
const QUERY_ATTRIBUTES: u32 = 1 << 27;
/// The capability bit that MariaDB clears to signal that it uses extended capabilities.
const MYSQL: u32 = 1;
/// The extended capabilities that the gateway knows. An unknown one could change the framing of
/// packets.
const EXTENDED_KNOWN: u32 = 0x3f;
const EXTENDED_CACHE_METADATA: u32 = 1 << 4;

/// Capabilities that the gateway cannot relay, and so does not offer to clients.
const NOT_RELAYED: u32 = COMPRESS | ZSTD | OPTIONAL_METADATA;

/// Length of a request for TLS, which is a prefix of the client's handshake response.
pub const SSL_REQUEST_BYTES: usize = 32;

/// A handshake that is malformed or unsupported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error(
        "the server's greeting cannot be understood; check that [mysql] names a MariaDB or MySQL \
         server"
    )]
    Greeting,
    #[error("the client's login packet is not a valid MySQL handshake response")]
    Answer,
    #[error("the client speaks a protocol older than that of MySQL 4.1; upgrade its driver")]
    Old,
    #[error(
        "the client requests compression, which the gateway does not support; turn it off in the \
         driver"
    )]
    Compressed,
}

#[derive(Debug)]
pub struct Greeting {
    payload: Vec<u8>,
    /// Offsets of the capability bits in the server's greeting: the low half, the high half, and
    /// MariaDB's extended ones.
    low: usize,
    high: usize,
    extended: Option<usize>,
    /// The server's number for this connection.
    pub(crate) connection: u32,
    /// The nonce for password authentication.
    pub(crate) scramble: Vec<u8>,
    capabilities: u32,
}

/// Length of the greeting's scramble, which is sent as eight bytes and a later remainder.
pub(super) const SCRAMBLE_BYTES: usize = 20;

impl Greeting {
    pub fn parse(payload: &[u8]) -> Result<Greeting, Malformed> {
        let at = |rest: &Fields<'_>| payload.len() - rest.0.len();
        let read = || {
            let mut rest = Fields(payload);
            if rest.u8()? != 10 {
                return None;
            }
            rest.text()?;
            let connection = rest.u32()?;
            let mut scramble = rest.bytes(8)?.to_vec();
            rest.bytes(1)?;
            let low = at(&rest);
            let mut capabilities = u32::from(rest.u16()?);
            // Skip the server's collation and status flags.
            rest.bytes(3)?;
            let high = at(&rest);
            capabilities |= u32::from(rest.u16()?) << 16;
            // Skip the length of the authentication nonce, and the reserved bytes.
            rest.bytes(7)?;
            let extended = at(&rest);
            rest.u32()?;
            let further = SCRAMBLE_BYTES - scramble.len();
            scramble.extend(rest.bytes(further).unwrap_or_default());
            Some(Greeting {
                payload: payload.to_vec(),
                low,
                high,
                extended: (capabilities & MYSQL == 0).then_some(extended),
                connection,
                scramble,
                capabilities,
            })
        };
        read().ok_or(Malformed::Greeting)
    }

    /// Whether the server is MariaDB rather than MySQL.
    pub(crate) fn is_of_mariadb(&self) -> bool {
        self.extended.is_some()
    }

    pub(crate) fn offers_tls(&self) -> bool {
        self.capabilities & SSL != 0
    }

    /// Encodes the server's greeting for the client, with the capabilities that the gateway offers.
    pub(crate) fn for_client(&self, offer_tls: bool) -> Vec<u8> {
        let mut capabilities = self.capabilities & !NOT_RELAYED & !self.withheld() & !SSL;
        if offer_tls {
            capabilities |= SSL;
        }
        let [a, b, c, d] = capabilities.to_le_bytes();
        let mut payload = self.payload.clone();
        put(&mut payload, self.low, &[a, b]);
        put(&mut payload, self.high, &[c, d]);
        if let Some(at) = self.extended {
            let known = Fields(payload.get(at..).unwrap_or_default()).u32();
            let known = known.unwrap_or(0) & EXTENDED_KNOWN;
            put(&mut payload, at, &known.to_le_bytes());
        }
        payload
    }

    /// Returns the capabilities that are hidden from the client, and cleared if it sets them
    /// anyway.
    ///
    /// MariaDB reports `redirect_url` as a change of the session's state, at a login and after any
    /// command. Drivers then connect to that address, and so bypass the gateway.
    fn withheld(&self) -> u32 {
        if self.is_of_mariadb() {
            SESSION_TRACK
        } else {
            0
        }
    }
}

#[derive(Debug)]
pub struct Answer {
    payload: Vec<u8>,
    pub(crate) user: Vec<u8>,
    /// The default schema that the client asks for, or an empty name.
    pub(crate) schema: Vec<u8>,
    /// The client's `program_name` attribute.
    pub(crate) application: Vec<u8>,
    /// The unparsed tickets in the client's connection attribute.
    pub tickets: Option<String>,
    /// Whether the client uses MariaDB's library rather than MySQL's.
    pub(crate) by_mariadb: bool,
    /// How the server's answers will be framed.
    pub dialect: Dialect,
}

/// Whether this packet is a request for TLS rather than the full handshake response.
pub fn is_ssl_request(payload: &[u8]) -> bool {
    let capabilities = Fields(payload).u32().unwrap_or(0);
    payload.len() == SSL_REQUEST_BYTES && capabilities & SSL != 0
}

/// Encodes the handshake response for a login over TLS that sends no statement.
pub(super) fn own_answer(user: &str, method: &[u8], proof: &[u8]) -> Vec<u8> {
    const PACKET_BYTES_MAX: u32 = 1 << 24;
    const UTF8MB4: u8 = 45;
    let capabilities = MYSQL | PROTOCOL_41 | SSL | SECURE_CONNECTION | PLUGIN_AUTH;
    let mut head = [capabilities, PACKET_BYTES_MAX]
        .map(u32::to_le_bytes)
        .concat();
    head.push(UTF8MB4);
    head.resize(SSL_REQUEST_BYTES, 0);
    let length = [proof.len() as u8];
    [
        &head[..],
        user.as_bytes(),
        b"\0",
        &length,
        proof,
        method,
        b"\0",
    ]
    .concat()
}

impl Answer {
    pub fn parse(payload: &[u8], greeting: &Greeting) -> Result<Answer, Malformed> {
        let mut rest = Fields(payload);
        let capabilities = rest.u32().ok_or(Malformed::Answer)?;
        if capabilities & PROTOCOL_41 == 0 {
            return Err(Malformed::Old);
        }
        if capabilities & NOT_RELAYED != 0 {
            return Err(Malformed::Compressed);
        }
        let mut read = || {
            // Skip the maximum packet size, the collation and the reserved bytes.
            rest.bytes(4 + 1 + 19)?;
            let extended = rest.u32()?;
            let user = rest.text()?;
            if capabilities & PLUGIN_AUTH_LENGTH != 0 {
                rest.counted()?;
            } else if capabilities & SECURE_CONNECTION != 0 {
                let length = rest.u8()?;
                rest.bytes(usize::from(length))?;
            } else {
                rest.text()?;
            }
            Some((extended, user.to_vec()))
        };
        let (extended, user) = read().ok_or(Malformed::Answer)?;
        let extended = match greeting.extended {
            Some(_) if capabilities & MYSQL == 0 => extended & EXTENDED_KNOWN,
            _ => 0,
        };
        let schema = { rest }
            .text()
            .filter(|_| capabilities & CONNECT_WITH_DB != 0);
        let both = capabilities & greeting.capabilities;
        let (mut payload, relayed) = (payload.to_vec(), capabilities & !greeting.withheld());
        put(&mut payload, 0, &relayed.to_le_bytes());
        Ok(Answer {
            payload,
            user,
            schema: schema.unwrap_or_default().to_vec(),
            application: attribute(rest, capabilities, "program_name").unwrap_or_default(),
            // A damaged ticket must be refused, and not taken for a missing one.
            tickets: attribute(rest, capabilities, VARIABLE)
                .map(|tickets| String::from_utf8_lossy(&tickets).into_owned()),
            by_mariadb: capabilities & MYSQL == 0,
            dialect: Dialect {
                no_eof: both & DEPRECATE_EOF != 0,
                may_omit_columns: extended & EXTENDED_CACHE_METADATA != 0,
                query_attributes: both & QUERY_ATTRIBUTES != 0,
            },
        })
    }

    /// Removes the locks from the user name, and returns its parts.
    pub(crate) fn take_locks(&mut self) -> Result<UserName, Refusal> {
        let name = UserName::parse(&self.user)?;
        // The user name follows the part that is also a request for TLS.
        let prefix = self.user.len() - name.user.len();
        self.payload
            .drain(SSL_REQUEST_BYTES..SSL_REQUEST_BYTES + prefix);
        self.user.clone_from(&name.user);
        Ok(name)
    }

    /// Encodes the client's handshake response for the server. Its prefix also serves as the
    /// request for TLS.
    pub(crate) fn for_server(&self, over_tls: bool) -> Vec<u8> {
        let mut payload = self.payload.clone();
        let mut capabilities = Fields(&payload).u32().unwrap_or(0) & !SSL;
        if over_tls {
            capabilities |= SSL;
        }
        put(&mut payload, 0, &capabilities.to_le_bytes());
        payload
    }
}

/// Returns a connection attribute from the end of a handshake response. Returns `None` for a
/// malformed response, which the server will report.
fn attribute(mut rest: Fields<'_>, capabilities: u32, wanted: &str) -> Option<Vec<u8>> {
    if capabilities & CONNECT_WITH_DB != 0 {
        rest.text()?;
    }
    if capabilities & PLUGIN_AUTH != 0 {
        rest.text()?;
    }
    if capabilities & CONNECT_ATTRIBUTES == 0 {
        return None;
    }
    let mut attributes = Fields(rest.counted()?);
    loop {
        let (name, value) = (attributes.counted()?, attributes.counted()?);
        if name == wanted.as_bytes() {
            return Some(value.to_vec());
        }
    }
}

fn put(payload: &mut [u8], at: usize, bytes: &[u8]) {
    if let Some(place) = payload.get_mut(at..at + bytes.len()) {
        place.copy_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn greeting(capabilities: u32, extended: u32) -> Vec<u8> {
        let [a, b, c, d] = capabilities.to_le_bytes();
        let mut payload = b"\x0a11.4.2-MariaDB\0".to_vec();
        payload.extend_from_slice(&77_u32.to_le_bytes());
        payload.extend_from_slice(b"12345678\0");
        payload.extend_from_slice(&[a, b, 45, 2, 0, c, d, 21, 0, 0, 0, 0, 0, 0]);
        payload.extend_from_slice(&extended.to_le_bytes());
        payload.extend_from_slice(b"123456789012\0mysql_native_password\0");
        payload
    }

    fn answer(capabilities: u32, extended: u32, attributes: &[u8]) -> Vec<u8> {
        let mut payload = capabilities.to_le_bytes().to_vec();
        payload.extend_from_slice(&[0, 0, 0, 1, 45]);
        payload.extend_from_slice(&[0; 19]);
        payload.extend_from_slice(&extended.to_le_bytes());
        payload.extend_from_slice(b"app\0\x04abcdshop\0plugin\0");
        payload.push(attributes.len() as u8);
        payload.extend_from_slice(attributes);
        payload
    }

    const ALL: u32 = !MYSQL;

    #[test]
    fn unsupported_capabilities_are_not_offered() {
        let payload = greeting(ALL, 0xffff_ffff);
        let read = Greeting::parse(&payload).unwrap();
        assert_eq!(read.connection, 77);
        assert!(read.is_of_mariadb() && read.scramble == b"12345678123456789012");
        assert!(read.offers_tls());
        for tls in [false, true] {
            let encoded = read.for_client(tls);
            let again = Greeting::parse(&encoded).unwrap();
            assert_eq!(again.capabilities & NOT_RELAYED, 0);
            assert_eq!(again.offers_tls(), tls);
            let changed = payload.iter().zip(&encoded).filter(|(a, b)| a != b).count();
            assert!(encoded.len() == payload.len() && changed <= 8, "{changed}");
        }
        assert!(Greeting::parse(&payload[..30]).is_err());
        assert!(Greeting::parse(b"\x09old").is_err());
    }

    #[test]
    fn the_answer_yields_tickets_and_dialect() {
        let with = Greeting::parse(&greeting(ALL, 0x3f)).unwrap();
        let plain = ALL & !NOT_RELAYED & !SESSION_TRACK & !SSL;
        let attributes = b"\x04_pid\x011\x0cfence_ticket\x05lk1.a";
        let payload = answer(plain, 1 << 4, attributes);
        let read = Answer::parse(&payload, &with).unwrap();
        assert_eq!(read.tickets.as_deref(), Some("lk1.a"));
        assert!(read.dialect.no_eof && read.dialect.may_omit_columns);
        assert_eq!(read.for_server(false), payload);
        assert!(is_ssl_request(&read.for_server(true)[..SSL_REQUEST_BYTES]));
        let old = Answer::parse(&answer(plain & !DEPRECATE_EOF, 0, b"\x01a\x01b"), &with).unwrap();
        assert!(!old.dialect.no_eof && old.tickets.is_none());
        let damaged = Answer::parse(&answer(plain, 0, b"\x0cfence_ticket\x01\xff"), &with);
        assert_eq!(damaged.unwrap().tickets.as_deref(), Some("\u{fffd}"));
    }

    #[test]
    fn invalid_handshake_responses_are_refused() {
        let with = Greeting::parse(&greeting(ALL, 0)).unwrap();
        let refused = |payload: &[u8]| Answer::parse(payload, &with).unwrap_err();
        assert_eq!(
            refused(&answer(PROTOCOL_41 | COMPRESS, 0, b"")),
            Malformed::Compressed
        );
        assert_eq!(refused(&answer(0, 0, b"")), Malformed::Old);
        assert_eq!(
            refused(&answer(ALL & !NOT_RELAYED, 0, b"")[..40]),
            Malformed::Answer
        );
        assert_eq!(refused(b""), Malformed::Answer);
    }
}
