//! A model of one PostgreSQL backend: the protocol, transactions, and the few statements of
//! `statements`. It also knows which tickets count by the manual's rules. Behind a relay it panics
//! if work runs or commits without the pin of one of those, or if another ticket is pinned.
//!
//! The end-to-end tests include this file, and compare the model with the real server.

// The explicit path also holds where the end-to-end tests include this file.
#[path = "model/effects.rs"]
mod effects;

use std::collections::{BTreeMap, VecDeque};

use super::statements::*;

/// An SQLSTATE.
type Outcome<T = ()> = Result<T, String>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    /// Whether a relay is in front, so that tickets arrive as passes and need pins.
    pub(crate) is_relayed: bool,
    /// The passes of a ticket that fences the whole session, or nothing.
    pub(crate) session_passes: String,
    pub(crate) dialect: Dialect,
    /// Whether transactions are `REPEATABLE READ`.
    pub(crate) keeps_snapshot: bool,
    /// Lets work run without its pin, so that a test has to find the consequence in the data.
    pub(crate) is_lenient: bool,
    /// The ticket whose successor has been admitted, so that its pin fails.
    pub(crate) stale: Option<String>,
    /// A ticket that the relay has accepted for a transaction which has not reached the server.
    pub(crate) announced: Option<String>,
    /// Whether the last transaction was an implicit one with a ticket and no work.
    pub(crate) follows_lone_ticket: bool,
    /// The errors that a gateway has added to a conversation which is being replayed.
    pub(crate) refusals: Vec<Refusal>,
    /// The committed rows, in the order of their commits.
    pub(crate) rows: Vec<Row>,
    /// The number of rows that were written, whether or not they were committed.
    pub(crate) written: usize,
    /// Whether the server has received messages of a unit, and not yet its end.
    pub(crate) has_half_unit: bool,
    /// Makes the next request fail, as a cancel request or a timeout would.
    pub(crate) is_interrupted: bool,
    /// Set when the client does something that the gateway answers differently on purpose.
    pub(crate) gateway_differs: bool,
    /// Set when the client does something that PostgreSQL 18 answers differently from 15.
    pub(crate) versions_differ: bool,
    /// The answers that the server has flushed.
    pub(crate) output: Vec<u8>,
    unflushed: Vec<u8>,
    input: Vec<u8>,
    is_skipping: bool,
    /// Whether the gateway would have put this unit into a transaction block.
    is_wrapped: bool,
    /// The number of rows of the `COPY` in progress.
    copied: Option<usize>,
    /// The remaining statements of the current Query, and whether it has several.
    query: Option<(VecDeque<String>, bool)>,
    statements: BTreeMap<String, String>,
    /// The number of answers so far.
    answers: usize,
    pub(crate) transaction: Transaction,
}

/// An error in place of an answer.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    /// The number of earlier answers.
    pub(crate) position: usize,
    /// The number of steps without an answer that still succeed at that position.
    pub(crate) delay: usize,
    pub(crate) code: String,
}

#[derive(Clone, Debug)]
pub(crate) struct Row {
    /// The tickets that counted at the commit.
    pub(crate) tickets: Vec<String>,
    /// The number of answers before the commit.
    pub(crate) position: usize,
}

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Transaction {
    pub(crate) is_block: bool,
    has_failed: bool,
    pub(crate) has_snapshot: bool,
    pub(crate) has_executed: bool,
    has_presented: bool,
    has_implicit_work: bool,
    /// Whether a ticket that is not empty was presented, even if it has ended since.
    had_ticket: bool,
    /// Whether a ticket was presented inside a savepoint, on a direct connection. A gateway would
    /// then send its pin before `RESET ALL`, and that query takes the transaction's snapshot.
    pins_at_reset: bool,
    has_reset: bool,
    /// Whether the snapshot precedes the handover, so that only a row lock reveals it.
    pub(crate) sees_stale_pass: bool,
    pub(crate) level: Level,
    pub(crate) savepoints: Vec<Level>,
    pub(crate) portals: BTreeMap<String, String>,
}

/// The state that a rollback to a savepoint restores.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Level {
    settings: BTreeMap<String, String>,
    /// The presented tickets that count. A write has used the first `used` of them.
    pub(crate) tickets: Vec<String>,
    pub(crate) used: usize,
    pub(crate) pins: Vec<String>,
    pub(crate) rows: usize,
    pub(crate) has_table_lock: bool,
    is_read_only: bool,
}

/// Whether a statement presents an empty ticket.
fn presents_nothing(sql: &str) -> bool {
    sql.contains("'fence.ticket', ''") || sql.contains("local fence.ticket = ''")
}

/// Whether a gateway lets a statement follow a ticket that was alone in its transaction.
fn may_follow_lone_ticket(sql: &str) -> bool {
    sql == "begin"
        || sql.contains("set_config('fence.ticket'")
        || sql.contains("local fence.ticket = '")
}

pub(crate) fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind], &(body.len() as u32 + 4).to_be_bytes()[..], body].concat()
}

/// Removes the first message from `bytes`, if it is complete.
pub(crate) fn take_message(bytes: &mut Vec<u8>) -> Option<(u8, Vec<u8>)> {
    let total = 1 + u32::from_be_bytes(bytes.get(1..5)?.try_into().unwrap()) as usize;
    let taken = (bytes[0], bytes.get(5..total)?.to_vec());
    bytes.drain(..total);
    Some(taken)
}

impl Model {
    pub(crate) fn receive(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
        while let Some((kind, body)) = take_message(&mut self.input) {
            if let Err(code) = self.handle(kind, &body) {
                self.fail(&code);
                if kind == b'S' {
                    self.ready();
                }
            }
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.transaction.has_failed
    }

    pub(crate) fn is_skipping(&self) -> bool {
        self.is_skipping
    }

    pub(crate) fn statement(&self, name: &str) -> Outcome<String> {
        self.statements.get(name).cloned().ok_or("26000".into())
    }

    /// Returns the tickets under which the next statement runs.
    pub(crate) fn tickets(&self) -> Vec<String> {
        let own = self.transaction.level.tickets.iter().cloned();
        own.chain(tickets_in(&self.session_passes)).collect()
    }

    fn handle(&mut self, kind: u8, body: &[u8]) -> Outcome {
        if let Some(rows) = self.copied {
            return self.copy(kind, body, rows);
        }
        let text = decode(body, self.dialect);
        let mut fields = text.split('\0');
        let (first, second) = (fields.next().unwrap(), fields.next().unwrap_or_default());
        if b"PBDECQS".contains(&kind) {
            // Within a unit, the gateway does not know the session's dialect.
            let has_backslash = body.windows(2).any(|it| it == br"\'");
            self.gateway_differs |= kind == b'Q' && self.has_half_unit && has_backslash;
            self.has_half_unit = !b"QS".contains(&kind);
            if !self.is_skipping {
                self.query = (kind == b'Q').then(Default::default);
                self.replay_refusal()?;
            }
        }
        match kind {
            b'S' => self.ready(),
            _ if self.is_skipping => {}
            b'H' => self.flush(),
            b'd' | b'c' | b'f' => {}
            b'Q' => {
                self.gateway_differs |= self.is_wrapped;
                self.versions_differ |= self.is_pipelining();
                self.statements.remove("");
                let statements = split(first);
                match statements.len() {
                    0 => self.say(b'I', b""),
                    count => self.query = Some((statements, count > 1)),
                }
                self.continue_query()?;
            }
            b'P' => self.parse(first, split(second).pop_front().unwrap_or_default())?,
            b'B' => self.bind(first, second, &body[first.len() + second.len() + 2..])?,
            b'D' => self.describe(first)?,
            b'E' => match self.portal(first)?.as_str() {
                "" => self.say(b'I', b""),
                sql => {
                    self.execute(sql)?;
                    self.transaction.has_executed |= !ends_failure(sql);
                    self.replay_refusal()?;
                }
            },
            b'C' => {
                match first.split_at(1) {
                    ("S", name) => self.statements.remove(name),
                    (_, name) => self.transaction.portals.remove(name),
                };
                self.say(b'3', b"");
            }
            _ => panic!("the server got a message of type {kind}"),
        }
        Ok(())
    }

    fn parse(&mut self, name: &str, sql: String) -> Outcome {
        self.statements
            .retain(|it, _| !(it.is_empty() && name.is_empty()));
        if !sql.is_empty() {
            self.start(&sql)?;
        }
        require(!self.statements.contains_key(name), "42P05")?;
        self.statements.insert(name.into(), sql);
        self.say(b'1', b"");
        Ok(())
    }

    fn bind(&mut self, portal: &str, name: &str, values: &[u8]) -> Outcome {
        let may_follow = self
            .statement(name)
            .is_ok_and(|it| may_follow_lone_ticket(&it));
        self.gateway_differs |= self.follows_lone_ticket && !may_follow;
        let mut sql = self.statement(name)?;
        let fits = (values[3] > 0) == sql.contains("$1");
        // In a failed transaction, the server reports a wrong number of parameters (08P01). The
        // gateway does not forward a ticket's Bind, and reports the failed transaction (25P02).
        self.gateway_differs |= !fits && self.has_failed() && sql.contains("fence.ticket");
        self.gateway_differs |= !fits && presents_nothing(&sql);
        require(fits, "08P01")?;
        self.start(&sql)?;
        self.is_wrapped |= is_routine(&sql) && self.is_fenced_outside_block();
        let mut rest = &values[4..];
        let literals = Vec::from_iter((0..values[3]).map(|_| {
            let (length, after) = rest.split_first_chunk().unwrap();
            let (value, after) = after.split_at(u32::from_be_bytes(*length) as usize);
            rest = after;
            format!("'{}'", String::from_utf8_lossy(value))
        }));
        for (index, literal) in literals.iter().enumerate().rev() {
            sql = sql.replace(&format!("${}", index + 1), literal);
        }
        // The gateway refuses an empty first ticket as soon as it is bound.
        self.gateway_differs |= !self.transaction.had_ticket && presents_nothing(&sql);
        self.transaction.portals.insert(portal.into(), sql);
        self.say(b'2', b"");
        Ok(())
    }

    fn describe(&mut self, target: &str) -> Outcome {
        let has_rows = has_rows(&match target.split_at(1) {
            ("S", name) => self.statement(name)?,
            (_, name) => self.portal(name)?,
        });
        require(!(has_rows && self.has_failed()), "25P02")?;
        if target.starts_with('S') {
            self.say(b't', b"");
        }
        self.say(if has_rows { b'T' } else { b'n' }, b"");
        Ok(())
    }

    fn portal(&self, name: &str) -> Outcome<String> {
        let portal = self.transaction.portals.get(name);
        portal.cloned().ok_or("34000".into())
    }

    /// Makes the checks with which the server begins to parse, bind or run a statement.
    fn start(&mut self, sql: &str) -> Outcome {
        require(!std::mem::take(&mut self.is_interrupted), "57014")?;
        require(!self.has_failed() || ends_failure(sql), "25P02")?;
        let controls = ends_failure(sql) || starts(sql, &["begin", "savepoint", "release"]);
        self.gateway_differs |= self.is_wrapped && (controls || sql == LOCK);
        // `LOCK` takes no snapshot, but the gateway may pin at any time after it.
        self.transaction.has_snapshot |= !controls && !starts(sql, &["set", "reset", "show"]);
        require(sql != FAILS_TO_PARSE, "42703")
    }

    fn continue_query(&mut self) -> Outcome {
        while let Some(sql) = self.query.as_mut().and_then(|(rest, _)| rest.pop_front()) {
            self.execute(&sql)?;
            if self.copied.is_some() {
                return Ok(());
            }
        }
        self.replay_refusal()?;
        self.ready();
        Ok(())
    }

    fn execute(&mut self, sql: &str) -> Outcome {
        if std::mem::take(&mut self.follows_lone_ticket) && !may_follow_lone_ticket(sql) {
            self.gateway_differs = true;
            assert!(
                !self.is_relayed || sql.contains("RAISE"),
                "{sql:?} runs unfenced behind a lone ticket"
            );
        }
        self.replay_refusal()?;
        self.start(sql)?;
        if self.query.is_some() && has_rows(sql) {
            self.say(b'T', b"");
            self.replay_refusal()?;
        }
        let tag = match sql {
            COPY => {
                self.write(0);
                self.copied = Some(0);
                self.say(b'G', b"");
                self.flush();
                return Ok(());
            }
            _ if has_rows(sql) => {
                let value = self.select(sql)?;
                self.say(b'D', &[&[0; 6], value.as_bytes()].concat());
                "SELECT 1"
            }
            _ => self.command(sql)?,
        };
        self.say(b'C', format!("{tag}\0").as_bytes());
        Ok(())
    }

    fn copy(&mut self, kind: u8, body: &[u8], rows: usize) -> Outcome {
        match kind {
            b'S' | b'H' => {}
            b'd' => self.copied = Some(require(body == b"1\n", "22P02").map(|()| rows + 1)?),
            b'f' => return Err("57014".into()),
            b'c' => {
                self.copied = None;
                self.write(rows);
                self.say(b'C', format!("COPY {rows}\0").as_bytes());
                if self.query.is_some() {
                    self.continue_query()?;
                }
            }
            _ => panic!("the server got a message of type {kind} during a COPY"),
        }
        Ok(())
    }

    fn replay_refusal(&mut self) -> Outcome {
        match self
            .refusals
            .iter_mut()
            .find(|it| it.position == self.answers)
        {
            Some(refusal) if refusal.code == "25P02" && !self.transaction.has_failed => {}
            Some(refusal) if refusal.delay == 0 => return Err(refusal.code.clone()),
            Some(refusal) => refusal.delay -= 1,
            None => {}
        }
        Ok(())
    }

    fn is_fenced_outside_block(&self) -> bool {
        let has_tickets = self.transaction.has_presented || !self.session_passes.is_empty();
        has_tickets && !self.transaction.is_block
    }

    fn is_pipelining(&self) -> bool {
        self.transaction.has_executed && !self.transaction.is_block
    }

    fn fail(&mut self, code: &str) {
        self.say(b'E', format!("SERROR\0C{code}\0\0").as_bytes());
        self.flush();
        match self.transaction.is_block {
            true => {
                // The server releases the pins of the failed level at once.
                let level = self.transaction.savepoints.last().cloned();
                (self.transaction.level, self.transaction.has_failed) =
                    (level.unwrap_or_default(), true);
            }
            false => self.transaction = Transaction::default(),
        }
        (self.copied, self.is_skipping, self.follows_lone_ticket) = (None, true, false);
        if self.query.is_some() {
            self.ready();
        }
    }

    fn ready(&mut self) {
        (self.query, self.is_skipping, self.is_wrapped) = (None, false, false);
        if !self.transaction.is_block {
            let transaction = &self.transaction;
            self.follows_lone_ticket |= transaction.had_ticket && !transaction.has_implicit_work;
            self.commit();
        }
        let status = usize::from(self.transaction.is_block) + usize::from(self.has_failed());
        self.say(b'Z', &[b"ITE"[status]]);
        self.flush();
    }

    fn say(&mut self, kind: u8, body: &[u8]) {
        self.answers += 1;
        self.unflushed.extend(message(kind, body));
    }

    fn flush(&mut self) {
        self.output.append(&mut self.unflushed);
    }
}

fn require(holds: bool, code: &str) -> Outcome {
    if holds { Ok(()) } else { Err(code.into()) }
}
