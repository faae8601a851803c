//! A raw MariaDB client, which sends given bytes and returns the bytes of the responses.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::in_time;

const LONG_PASSWORD: u32 = 1;
const CONNECT_WITH_DB: u32 = 1 << 3;
const LOCAL_FILES: u32 = 1 << 7;
const PROTOCOL_41: u32 = 1 << 9;
const TRANSACTIONS: u32 = 1 << 13;
const SECURE_CONNECTION: u32 = 1 << 15;
const MULTI_STATEMENTS: u32 = 1 << 16;
const MULTI_RESULTS: u32 = 1 << 17;
const PS_MULTI_RESULTS: u32 = 1 << 18;
const PLUGIN_AUTH: u32 = 1 << 19;
const CONNECT_ATTRIBUTES: u32 = 1 << 20;
pub const DEPRECATE_EOF: u32 = 1 << 24;

/// The capabilities that this client always announces.
const CAPABILITIES: u32 = LONG_PASSWORD
    | CONNECT_WITH_DB
    | LOCAL_FILES
    | PROTOCOL_41
    | TRANSACTIONS
    | SECURE_CONNECTION
    | MULTI_STATEMENTS
    | MULTI_RESULTS
    | PS_MULTI_RESULTS
    | PLUGIN_AUTH;

pub fn packet(sequence: u8, payload: &[u8]) -> Vec<u8> {
    let [a, b, c, ..] = payload.len().to_le_bytes();
    [&[a, b, c, sequence], payload].concat()
}

/// Encodes a MySQL command, split into as many packets as it needs.
pub fn command(code: u8, body: &[u8]) -> Vec<u8> {
    let payload = [&[code], body].concat();
    let mut bytes = Vec::new();
    let mut sequence = 0;
    let mut rest = payload.as_slice();
    loop {
        let (part, after) = rest.split_at(rest.len().min(0xff_ff_ff));
        bytes.extend(packet(sequence, part));
        sequence += 1;
        rest = after;
        if part.len() < 0xff_ff_ff {
            return bytes;
        }
    }
}

pub fn query(sql: &str) -> Vec<u8> {
    command(3, sql.as_bytes())
}

/// Prefixes bytes with their length, in the protocol's variable-length encoding.
fn counted(bytes: &[u8]) -> Vec<u8> {
    match u16::try_from(bytes.len()).unwrap().to_le_bytes() {
        [length @ ..=250, 0] => [&[length], bytes].concat(),
        [low, high] => [&[0xfc, low, high], bytes].concat(),
    }
}

pub struct RawMysql {
    pub stream: TcpStream,
    /// The server's greeting packet.
    pub greeting: Vec<u8>,
    marks: u32,
}

impl RawMysql {
    /// Logs in as the application, which has no password.
    pub async fn connect(address: SocketAddr, database: &str, further: u32) -> RawMysql {
        RawMysql::connect_ahead(address, database, further, b"").await
    }

    /// Logs in as the application, and sends `commands` without waiting for the end of the login.
    pub async fn connect_ahead(
        address: SocketAddr,
        database: &str,
        further: u32,
        commands: &[u8],
    ) -> RawMysql {
        RawMysql::log_in(address, database, "app", further, b"", commands).await
    }

    /// Logs in as the application, with a signed start-up ticket.
    pub async fn holder(
        address: SocketAddr,
        database: &str,
        further: u32,
        ticket: &str,
    ) -> RawMysql {
        let attributes = counted(&[counted(b"fence_ticket"), counted(ticket.as_bytes())].concat());
        let further = further | CONNECT_ATTRIBUTES;
        RawMysql::log_in(address, database, "app", further, &attributes, b"").await
    }

    /// Logs in as a user that has no password.
    pub async fn connect_as(address: SocketAddr, database: &str, user: &str) -> RawMysql {
        RawMysql::log_in(address, database, user, 0, b"", b"").await
    }

    async fn log_in(
        address: SocketAddr,
        database: &str,
        user: &str,
        further: u32,
        attributes: &[u8],
        commands: &[u8],
    ) -> RawMysql {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let greeting = read_packet(&mut stream).await;
        let mut answer = (CAPABILITIES | further).to_le_bytes().to_vec();
        answer.extend_from_slice(&[0, 0, 0, 4, 45]);
        answer.extend_from_slice(&[0; 23]);
        answer.extend_from_slice(user.as_bytes());
        answer.extend_from_slice(b"\0\0");
        answer.extend_from_slice(database.as_bytes());
        answer.extend_from_slice(b"\0mysql_native_password\0");
        answer.extend_from_slice(attributes);
        let answer = [&packet(1, &answer), commands].concat();
        stream.write_all(&answer).await.unwrap();
        let mut done = read_packet(&mut stream).await;
        if done.first() == Some(&0xfe) {
            // MySQL may switch to another authentication plugin, even without a password.
            stream.write_all(&packet(3, b"")).await.unwrap();
            done = read_packet(&mut stream).await;
        }
        assert_eq!(done.first(), Some(&0), "{}", String::from_utf8_lossy(&done));
        RawMysql {
            stream,
            greeting,
            marks: 0,
        }
    }

    /// Returns the server's number for this connection, which follows its version in the greeting.
    pub fn connection_id(&self) -> u32 {
        let end = self.greeting.iter().position(|byte| *byte == 0).unwrap();
        u32::from_le_bytes(*self.greeting[end + 1..].first_chunk().unwrap())
    }

    /// Sends bytes followed by a marker command, and returns all output before the marker's
    /// response.
    pub async fn ask(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.marks += 1;
        let mark = format!("end of answer {}", self.marks);
        let signal = query(&format!(
            "signal sqlstate '45000' set message_text = '{mark}'"
        ));
        // In an error packet, the text follows the packet header, 0xff, the error code, '#' and the
        // SQLSTATE.
        let tail = 4 + 3 + 6 + mark.len();
        let (mut reader, mut writer) = self.stream.split();
        let sending = async {
            writer.write_all(bytes).await.unwrap();
            writer.write_all(&signal).await.unwrap();
        };
        let reading = async {
            let mut read = Vec::new();
            while !read.ends_with(mark.as_bytes()) {
                assert_ne!(
                    reader.read_buf(&mut read).await.unwrap(),
                    0,
                    "closed: {read:?}"
                );
            }
            read.truncate(read.len() - tail);
            read
        };
        in_time(async { tokio::join!(sending, reading).1 }).await
    }

    /// Sends bytes and reads one packet.
    pub async fn one(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.stream.write_all(bytes).await.unwrap();
        read_packet(&mut self.stream).await
    }
}

/// Reads one MySQL packet and returns its payload.
pub async fn read_packet(stream: &mut TcpStream) -> Vec<u8> {
    let mut header = [0; 4];
    in_time(stream.read_exact(&mut header)).await.unwrap();
    let length = u32::from_le_bytes([header[0], header[1], header[2], 0]);
    let mut payload = vec![0; length as usize];
    in_time(stream.read_exact(&mut payload)).await.unwrap();
    payload
}
