//! Sends a conversation, and splits the server's packets into the answers to its steps.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;

use tokio::io::AsyncWriteExt as _;

use super::script::{Script, Step};
use crate::common::mysql_raw::{DEPRECATE_EOF, RawMysql, command, query, read_packet};

const PING: u8 = 0x0e;
const PREPARE: u8 = 0x16;
const EXECUTE: u8 = 0x17;
const RESET: u8 = 0x1f;

const OK: u8 = 0;
const EOF: u8 = 0xfe;
const ERROR: u8 = 0xff;

/// The offset of the status flags in an EOF packet, and in an OK packet whose row count and insert
/// id are below 251.
const STATUS: usize = 3;
const IN_TRANSACTION: u8 = 1;
const AUTOCOMMIT: u8 = 2;
const MORE_RESULTS: u8 = 8;

/// The packets that answer one command.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Answer(Vec<Packet>);

#[derive(PartialEq)]
enum Packet {
    /// An OK or EOF packet.
    Status(Vec<u8>),
    Other(Vec<u8>),
}

impl Answer {
    pub(super) fn set_affected_rows(&mut self, rows: u8) {
        if let [Packet::Status(bytes)] = &mut self.0[..] {
            bytes[1] = rows;
        }
    }

    /// Sets the flag of an open transaction wherever autocommit is off.
    pub(super) fn open_implicit_transaction(&mut self) {
        for packet in &mut self.0 {
            if let Packet::Status(bytes) = packet
                && bytes[STATUS] & AUTOCOMMIT == 0
            {
                bytes[STATUS] |= IN_TRANSACTION;
            }
        }
    }
}

impl fmt::Debug for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Packet::Status(bytes) => write!(f, "{bytes:?}"),
            Packet::Other(bytes) => write!(f, "{:.200}", bytes.escape_ascii().to_string()),
        }
    }
}

pub(super) struct Client {
    raw: RawMysql,
    /// Whether an EOF packet follows each list of columns.
    has_eof: bool,
}

impl Client {
    pub(super) async fn connect(address: SocketAddr, database: &str, has_eof: bool) -> Client {
        let capabilities = if has_eof { 0 } else { DEPRECATE_EOF };
        let raw = RawMysql::connect(address, database, capabilities).await;
        Client { raw, has_eof }
    }

    /// Returns the answer to each step, and resets the connection as a pool does.
    pub(super) async fn run(&mut self, script: &Script) -> Vec<Answer> {
        let (mut answers, mut prepared) = (Vec::new(), HashMap::new());
        for flight in &script.flights {
            let mut bytes = Vec::new();
            for step in flight {
                bytes.extend(match step {
                    Step::Query(sql) | Step::Ticket(sql) => query(sql),
                    Step::End(sql) => query(sql),
                    Step::Ping => command(PING, b""),
                    Step::Execute(sql, value) => {
                        if !prepared.contains_key(sql) {
                            prepared.insert(sql, self.prepare(sql).await);
                        }
                        execute(prepared[sql], sql.contains('?').then_some(*value))
                    }
                });
            }
            self.raw.stream.write_all(&bytes).await.unwrap();
            for _ in flight {
                answers.push(self.answer().await);
            }
        }
        assert_eq!(self.raw.one(&command(RESET, b"")).await[0], OK);
        answers
    }

    /// Returns the statement's id, or after an error an id that the server does not know.
    async fn prepare(&mut self, sql: &str) -> [u8; 4] {
        let first = self.raw.one(&command(PREPARE, sql.as_bytes())).await;
        let [OK, a, b, c, d, columns, _, parameters, ..] = first[..] else {
            return [0; 4];
        };
        self.columns(parameters, &mut Answer::default()).await;
        self.columns(columns, &mut Answer::default()).await;
        [a, b, c, d]
    }

    async fn answer(&mut self) -> Answer {
        let mut answer = Answer::default();
        loop {
            let mut packet = self.packet().await;
            if let columns @ 1..EOF = packet[0] {
                self.columns(columns, &mut answer).await;
                packet = self.packet().await;
                while packet[0] < EOF {
                    answer.0.push(Packet::Other(packet));
                    packet = self.packet().await;
                }
            }
            if packet[0] == ERROR {
                answer.0.push(Packet::Other(packet));
                return answer;
            }
            let is_last = packet[STATUS] & MORE_RESULTS == 0;
            answer.0.push(Packet::Status(packet));
            if is_last {
                return answer;
            }
        }
    }

    async fn columns(&mut self, count: u8, answer: &mut Answer) {
        for _ in 0..count {
            answer.0.push(Packet::Other(self.packet().await));
        }
        if self.has_eof && count > 0 {
            answer.0.push(Packet::Status(self.packet().await));
        }
    }

    async fn packet(&mut self) -> Vec<u8> {
        read_packet(&mut self.raw.stream).await
    }
}

fn execute(id: [u8; 4], parameter: Option<u8>) -> Vec<u8> {
    // No cursor, and one iteration.
    let mut body = [&id[..], &[0, 1, 0, 0, 0]].concat();
    // Not NULL, with a type, which is a signed TINYINT.
    body.extend(parameter.into_iter().flat_map(|value| [0, 1, 1, 0, value]));
    command(EXECUTE, &body)
}
