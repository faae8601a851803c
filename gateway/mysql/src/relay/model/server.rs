//! A model of one connection in a MariaDB server. It reads no SQL: each statement comes with the
//! operations that it stands for.

use super::Fault;
use super::client::Client;
use super::fence::{Fence, Locks};
use crate::wire::command::{PING, QUIT};
use crate::wire::packet::{self, EOF};
use crate::wire::response::{AUTOCOMMIT, IN_TRANSACTION};

/// The status flags of a procedure's result after it has used a cursor.
const MORE_AFTER_CURSOR: u16 = 0x0048;

const NO_SUCH_SAVEPOINT: u16 = 1305;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Operation {
    Write,
    Begin,
    Commit,
    Rollback,
    /// The gateway's own rollback.
    Undo,
    Autocommit(bool),
    LockTables,
    UnlockTables,
    Savepoint,
    RollbackTo,
    Reset,
    /// Returns rows from a procedure, and lets the other parties act before it continues.
    Rows,
    /// Ends the answer with one row.
    Value(&'static str),
    Fail(u16),
    Quit,
}

#[derive(Clone, Default, Hash)]
pub(super) struct Server {
    is_manual: bool,
    is_open: bool,
    locks_tables: bool,
    /// The locks of the open transaction's writes, or `None` without writes.
    writes: Option<Locks>,
    /// The value of `writes` at the savepoint.
    savepoint: Option<Option<Locks>>,
    /// Whether the gateway has rolled back writes that the client still believes in.
    pub(super) has_undone: bool,
    is_closed: bool,
    /// The rest of the current command, and the number of its answer's packets so far.
    running: &'static [Operation],
    sent: u8,
}

impl Server {
    pub(super) fn is_manual(&self) -> bool {
        self.is_manual
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) fn uncommitted(&self) -> Locks {
        self.writes.unwrap_or_default()
    }

    /// Takes a command, which is the client's pending one or the gateway's own.
    pub(super) fn start(&mut self, command: &[u8], client: &Client) -> Result<(), Fault> {
        use Operation::{Begin, Quit, Undo, Value};
        let text = String::from_utf8_lossy(command);
        if self.is_running() || self.is_closed {
            return Err(Fault::Broken(format!("the server cannot take {text:?}")));
        }
        self.running = match (client.operations_of(command), command) {
            (Some(operations), _) => operations,
            (_, [PING]) => &[],
            (_, [QUIT]) => &[Quit],
            _ if text.contains("start transaction") => &[Begin],
            _ if text.contains("rollback and chain") => &[Undo, Begin],
            _ if text.contains("rollback and no chain") => &[Undo],
            _ if text.contains("@@tx_isolation") => &[Value("READ-COMMITTED")],
            _ if text.contains("set @fence_released") => &[],
            _ => panic!("the model does not know {text:?}"),
        };
        Ok(())
    }

    /// Runs the current command up to its next answer, and returns that answer's packets.
    pub(super) fn run(&mut self, client: &Client, fence: &mut Fence) -> Result<Vec<u8>, Fault> {
        let fail = |sequence, code| packet::error(sequence, code, "HY000", "failed");
        let answer = loop {
            match self.running.split_off_first() {
                None => break packet::ok(self.sent + 1, self.status()),
                Some(Operation::Rows) => return Ok(self.rows("1", MORE_AFTER_CURSOR)),
                Some(Operation::Value(value)) => break self.rows(value, 0),
                Some(Operation::Fail(code)) => break fail(self.sent + 1, *code),
                Some(Operation::RollbackTo) => match self.savepoint {
                    Some(writes) => self.writes = writes,
                    None => break fail(1, NO_SUCH_SAVEPOINT),
                },
                Some(Operation::Quit) => {
                    *self = Server::default();
                    self.is_closed = true;
                    fence.bind(Locks::NONE);
                    break Vec::new();
                }
                Some(operation) => self.execute(*operation, client, fence)?,
            }
        };
        (self.running, self.sent) = (&[], 0);
        Ok(answer)
    }

    fn execute(
        &mut self,
        operation: Operation,
        client: &Client,
        fence: &Fence,
    ) -> Result<(), Fault> {
        match operation {
            Operation::Write => {
                self.writes = Some(self.uncommitted().with(client.locks_of_write(fence)?));
                self.is_open |= self.is_manual;
                if !self.is_open {
                    self.commit(fence)?;
                }
            }
            Operation::Begin => {
                self.commit(fence)?;
                (self.is_open, self.locks_tables) = (true, false);
            }
            Operation::Commit => self.commit(fence)?,
            Operation::Rollback | Operation::Undo => {
                self.has_undone |= operation == Operation::Undo && self.writes.is_some();
                self.end();
            }
            Operation::Autocommit(is_on) => {
                if is_on && self.is_manual {
                    self.commit(fence)?;
                }
                self.is_manual = !is_on;
            }
            Operation::LockTables => {
                self.commit(fence)?;
                (self.is_open, self.locks_tables) = (self.is_manual, true);
            }
            Operation::UnlockTables if self.locks_tables => {
                self.commit(fence)?;
                self.locks_tables = false;
            }
            Operation::Savepoint if self.is_open || self.is_manual => {
                self.savepoint = Some(self.writes);
            }
            Operation::Reset => *self = Server::default(),
            _ => {}
        }
        Ok(())
    }

    fn commit(&mut self, fence: &Fence) -> Result<(), Fault> {
        if self.uncommitted().intersects(fence.admitted()) {
            return Err(Fault::StaleWrite);
        }
        self.end();
        Ok(())
    }

    fn end(&mut self) {
        (self.is_open, self.writes, self.savepoint) = (false, None, None);
    }

    fn status(&self) -> u16 {
        u16::from(!self.is_manual) * AUTOCOMMIT + u16::from(self.is_open) * IN_TRANSACTION
    }

    fn rows(&mut self, value: &str, flags: u16) -> Vec<u8> {
        let [low, high] = (self.status() | flags).to_le_bytes();
        let row = [&[value.len() as u8], value.as_bytes()].concat();
        let end = [EOF, 0, 0, low, high];
        let mut packets = Vec::new();
        for payload in [&[1][..], b"\x03def", &end, &row, &end] {
            self.sent += 1;
            packets.extend(packet::packet(self.sent, payload));
        }
        packets
    }
}
