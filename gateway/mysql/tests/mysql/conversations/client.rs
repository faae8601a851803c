//! Sends commands, and splits the server's packets into their answers.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use gateway_fixtures::PATIENCE;
use gateway_fixtures::mysql_raw::{DEPRECATE_EOF, RawMysql, command, packet};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::script::{Script, Step};

const QUERY: u8 = 3;
const PING: u8 = 0x0e;
const PREPARE: u8 = 0x16;
const EXECUTE: u8 = 0x17;
const RESET_STATEMENT: u8 = 0x1a;
const FETCH: u8 = 0x1c;
const RESET: u8 = 0x1f;

const OK: u8 = 0;
const SEND_FILE: u8 = 0xfb;
const EOF: u8 = 0xfe;
const ERROR: u8 = 0xff;

/// The offset of the status flags in an EOF packet, and in an OK packet whose row count and insert
/// id are below 251.
const STATUS: usize = 3;
const WARNINGS: usize = STATUS + 2;
const IN_TRANSACTION: u8 = 1;
const AUTOCOMMIT: u8 = 2;
const MORE_RESULTS: u8 = 8;
const CURSOR_EXISTS: u8 = 0x40;

/// The errors of a statement whose connection is killed.
const KILLED: [u16; 3] = [1053, 1317, 1927];

/// A command. Prepared statements are numbered from 0, in the order of their `Prepare`.
#[derive(Debug, PartialEq)]
pub(crate) enum Command {
    /// Statements as text. For `LOAD DATA LOCAL`, the file's name is also its content.
    Query(Sql),
    Prepare(Sql),
    Execute {
        statement: usize,
        parameter: Option<u64>,
        cursor: bool,
    },
    /// Fetches one row from a statement's cursor.
    Fetch(usize),
    ResetStatement(usize),
    Ping,
    Reset,
}

/// SQL text in the connection's encoding.
#[derive(Clone, PartialEq)]
pub(crate) struct Sql(pub(crate) Vec<u8>);

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Outcome {
    Done,
    /// The server has reported an error of its own.
    Failed(String),
    /// The gateway has refused the command.
    Refused(String),
    /// The connection was closed or killed.
    Closed,
    /// The answer did not arrive, or broke the protocol.
    Garbled(&'static str),
}

/// The packets that answer one command.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Answer(Vec<Packet>);

#[derive(PartialEq)]
enum Packet {
    /// An OK or EOF packet.
    Status(Vec<u8>),
    Error(Vec<u8>),
    Other(Vec<u8>),
    /// The reason why the rest of the answer is missing.
    Missing(Outcome),
}

pub(crate) struct Client {
    stream: BufReader<TcpStream>,
    /// The server's number for this connection.
    pub(crate) id: u32,
    /// Whether an EOF packet follows each list of columns.
    has_eof: bool,
    /// The server's ids of the prepared statements. It knows no statement with the id 0.
    pub(super) statements: Vec<[u8; 4]>,
    /// The sequence number of the next packet.
    sequence: u8,
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr, database: &str, has_eof: bool) -> Client {
        Client::connect_with(address, database, has_eof, None).await
    }

    /// Connects with a signed start-up ticket, if there is one.
    pub(crate) async fn connect_with(
        address: SocketAddr,
        database: &str,
        has_eof: bool,
        ticket: Option<&str>,
    ) -> Client {
        let capabilities = if has_eof { 0 } else { DEPRECATE_EOF };
        let raw = match ticket {
            Some(ticket) => RawMysql::holder(address, database, capabilities, ticket).await,
            None => RawMysql::connect(address, database, capabilities).await,
        };
        Client {
            id: raw.connection_id(),
            stream: BufReader::new(raw.stream),
            has_eof,
            statements: Vec::new(),
            sequence: 0,
        }
    }

    /// Returns the answer to each step, and resets the connection as a pool does.
    pub(super) async fn run(&mut self, script: &Script) -> Vec<Answer> {
        let (mut answers, mut prepared) = (Vec::new(), HashMap::new());
        for flight in &script.flights {
            let mut commands = Vec::new();
            for step in flight {
                commands.push(match step {
                    Step::Query(sql) | Step::Ticket(sql) => Command::query(sql),
                    Step::End(sql) => Command::query(sql),
                    Step::Ping => Command::Ping,
                    Step::Execute(sql, value) => {
                        if !prepared.contains_key(sql) {
                            prepared.insert(sql, self.statements.len());
                            self.ask(&Command::Prepare(Sql(sql.as_bytes().into())))
                                .await;
                        }
                        Command::Execute {
                            statement: prepared[sql],
                            parameter: sql.contains('?').then_some((*value).into()),
                            cursor: false,
                        }
                    }
                });
            }
            self.send(&commands).await;
            for command in &commands {
                answers.push(self.answer(command).await);
            }
        }
        assert_eq!(self.ask(&Command::Reset).await, Outcome::Done);
        answers
    }

    pub(crate) async fn query(&mut self, sql: &str) -> Outcome {
        self.ask(&Command::query(sql)).await
    }

    pub(crate) async fn ask(&mut self, command: &Command) -> Outcome {
        self.send([command]).await;
        self.answer(command).await.outcome()
    }

    /// Sends commands without waiting for their answers.
    pub(crate) async fn send(&mut self, commands: impl IntoIterator<Item = &Command>) {
        let bytes: Vec<_> = commands.into_iter().map(|it| self.encode(it)).collect();
        self.write(&bytes.concat()).await;
    }

    /// Reads the answer to the oldest command in flight.
    pub(crate) async fn answer(&mut self, command: &Command) -> Answer {
        let mut answer = Answer::default();
        self.sequence = 1;
        let read = match command {
            Command::Prepare(_) => self.prepared(&mut answer).await,
            Command::Fetch(_) => self.rows(&mut answer).await.map(drop),
            Command::Execute { cursor, .. } => self.results(*cursor, &mut answer).await,
            _ => self.results(false, &mut answer).await,
        };
        answer.0.extend(read.err());
        answer
    }

    /// Closes the connection without a word, and if `is_abrupt` with a TCP reset.
    pub(crate) fn hang_up(self, is_abrupt: bool) {
        let linger = is_abrupt.then_some(Duration::ZERO);
        rustix::net::sockopt::set_socket_linger(self.stream.get_ref(), linger).unwrap();
    }

    fn encode(&self, it: &Command) -> Vec<u8> {
        let of = |statement: &usize, rest: &[u8]| [&self.statements[*statement], rest].concat();
        match it {
            Command::Query(sql) => command(QUERY, &sql.0),
            Command::Prepare(sql) => command(PREPARE, &sql.0),
            Command::Execute {
                statement,
                parameter,
                cursor,
            } => {
                // One iteration.
                let mut body = of(statement, &[u8::from(*cursor), 1, 0, 0, 0]);
                if let Some(value) = parameter {
                    // Not NULL, with a type, which is a signed BIGINT.
                    body.extend([0, 1, 8, 0]);
                    body.extend(value.to_le_bytes());
                }
                command(EXECUTE, &body)
            }
            Command::Fetch(statement) => command(FETCH, &of(statement, &[1, 0, 0, 0])),
            Command::ResetStatement(statement) => command(RESET_STATEMENT, &of(statement, &[])),
            Command::Ping => command(PING, b""),
            Command::Reset => command(RESET, b""),
        }
    }

    async fn prepared(&mut self, answer: &mut Answer) -> Result<(), Packet> {
        self.statements.push([0; 4]);
        let [OK, a, b, c, d, columns, _, parameters, ..] = self.packet().await?[..] else {
            return Err(garbled("no prepared statement"));
        };
        *self.statements.last_mut().unwrap() = [a, b, c, d];
        self.columns(parameters, answer).await?;
        self.columns(columns, answer).await.map(drop)
    }

    async fn results(&mut self, wants_cursor: bool, answer: &mut Answer) -> Result<(), Packet> {
        loop {
            let first = self.packet().await?;
            let status = match first[0] {
                OK | EOF => answer.push_status(first)?,
                SEND_FILE => {
                    let file = packet(self.sequence, &first[1..]);
                    self.write(&[file, packet(self.sequence + 1, b"")].concat())
                        .await;
                    self.sequence += 2;
                    continue;
                }
                columns => {
                    let status = self.columns(columns, answer).await?;
                    // A procedure that has used a cursor of its own sets that flag too.
                    if wants_cursor && status & (CURSOR_EXISTS | MORE_RESULTS) == CURSOR_EXISTS {
                        return Ok(());
                    }
                    self.rows(answer).await?
                }
            };
            if status & MORE_RESULTS == 0 {
                return Ok(());
            }
        }
    }

    /// Reads a list of columns, and returns the status behind it, or 0 if there is none.
    async fn columns(&mut self, count: u8, answer: &mut Answer) -> Result<u8, Packet> {
        for _ in 0..count {
            answer.0.push(Packet::Other(self.packet().await?));
        }
        match self.has_eof && count > 0 {
            true => answer.push_status(self.packet().await?),
            false => Ok(0),
        }
    }

    /// Reads rows, and returns the status behind them.
    async fn rows(&mut self, answer: &mut Answer) -> Result<u8, Packet> {
        loop {
            let packet = self.packet().await?;
            if packet[0] == EOF {
                return answer.push_status(packet);
            }
            answer.0.push(Packet::Other(packet));
        }
    }

    /// Reads a packet's payload. An error is the last packet of its answer.
    async fn packet(&mut self) -> Result<Vec<u8>, Packet> {
        let read = async {
            let header = self.stream.read_u32_le().await?;
            let mut payload = vec![0; header as usize & 0xff_ff_ff];
            self.stream.read_exact(&mut payload).await?;
            std::io::Result::Ok((header.to_le_bytes()[3], payload))
        };
        let read = tokio::time::timeout(PATIENCE, read).await;
        let read = read.map_err(|_| garbled("no answer for a minute"))?;
        let (sequence, payload) = read.map_err(|_| Packet::Missing(Outcome::Closed))?;
        match payload.first() {
            None => Err(garbled("an empty packet")),
            Some(&ERROR) => Err(Packet::Error(payload)),
            Some(_) if sequence != self.sequence => Err(garbled("a wrong sequence number")),
            Some(_) => {
                self.sequence = sequence.wrapping_add(1);
                Ok(payload)
            }
        }
    }

    async fn write(&mut self, bytes: &[u8]) {
        // The next read reports a closed connection.
        let _ = self.stream.get_mut().write_all(bytes).await;
    }
}

impl Command {
    pub(crate) fn query(sql: &str) -> Command {
        Command::Query(Sql(sql.into()))
    }
}

impl Outcome {
    /// Whether the connection can take further commands.
    pub(crate) fn is_usable(&self) -> bool {
        !matches!(self, Outcome::Closed | Outcome::Garbled(_))
    }
}

impl Answer {
    pub(crate) fn outcome(&self) -> Outcome {
        match self.0.last() {
            Some(Packet::Missing(outcome)) => outcome.clone(),
            Some(Packet::Error(bytes)) => {
                // The code is followed by `#`, the SQLSTATE and the message.
                let text = String::from_utf8_lossy(&bytes[3..]).into_owned();
                match u16::from_le_bytes([bytes[1], bytes[2]]) {
                    code if KILLED.contains(&code) => Outcome::Closed,
                    _ if text.starts_with("#FN") => Outcome::Refused(text),
                    _ => Outcome::Failed(text),
                }
            }
            _ => Outcome::Done,
        }
    }

    pub(super) fn set_affected_rows(&mut self, rows: u8) {
        if let [Packet::Status(bytes)] = &mut self.0[..] {
            bytes[1] = rows;
        }
    }

    /// Returns the number of warnings that the last statement has left. An error counts as one.
    pub(super) fn warnings(&self) -> u8 {
        match self.0.last() {
            // An EOF packet ends with its status, and has the count in front of it.
            Some(Packet::Status(bytes)) => *bytes.get(WARNINGS).unwrap_or(&bytes[1]),
            Some(Packet::Error(_)) => 1,
            _ => 0,
        }
    }

    pub(super) fn set_warnings(&mut self, count: u8) {
        if let [Packet::Status(bytes)] = &mut self.0[..] {
            bytes[WARNINGS] = count;
        }
    }

    /// Marks each status as inside a transaction if autocommit is off, or `BEGIN` was sent.
    pub(super) fn open_implicit_transaction(&mut self, is_after_begin: bool) {
        for packet in &mut self.0 {
            if let Packet::Status(bytes) = packet
                && (is_after_begin || bytes[STATUS] & AUTOCOMMIT == 0)
            {
                bytes[STATUS] |= IN_TRANSACTION;
            }
        }
    }

    /// Adds an OK or EOF packet, and returns the lower byte of its status.
    fn push_status(&mut self, bytes: Vec<u8>) -> Result<u8, Packet> {
        let status = *bytes.get(STATUS).ok_or(garbled("no status"))?;
        self.0.push(Packet::Status(bytes));
        Ok(status)
    }
}

impl fmt::Debug for Sql {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Leave out the signatures of tickets.
        for word in self.0.split_inclusive(|byte| *byte == b' ') {
            let is_ticket = word.starts_with(b"lk1.") || word.starts_with(b"'lk1.");
            for byte in if is_ticket { b"TICKET " } else { word } {
                match byte {
                    b' '..=b'~' => write!(f, "{}", char::from(*byte))?,
                    _ => write!(f, "<{byte:02x}>")?,
                }
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Packet::Status(bytes) => write!(f, "{bytes:?}"),
            Packet::Error(bytes) | Packet::Other(bytes) => {
                write!(f, "{:.200}", bytes.escape_ascii().to_string())
            }
            Packet::Missing(outcome) => write!(f, "{outcome:?}"),
        }
    }
}

fn garbled(how: &'static str) -> Packet {
    Packet::Missing(Outcome::Garbled(how))
}
