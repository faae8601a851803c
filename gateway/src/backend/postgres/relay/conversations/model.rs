//! A model of one PostgreSQL backend: the protocol, transactions, and the few statements of
//! `script`. Behind a relay it panics if work runs or commits without its pin.
//!
//! The end-to-end tests include this file, and compare the model with the real server.

use std::collections::{BTreeMap, VecDeque};

pub(crate) const WRITE: &str = "insert into t default values";
pub(crate) const COUNT: &str = "select count(*) from t";
pub(crate) const FAILS_TO_PARSE: &str = "select no_such_column";
pub(crate) const FAILS_TO_RUN: &str = "select 1 / (random() * 0)::int";
pub(crate) const CANCELLED: &str = "select pg_cancel_backend(pg_backend_pid()), pg_sleep(60)";
pub(crate) const ISOLATION: &str = "set transaction isolation level read uncommitted";
pub(crate) const ROUTINE: &str = "do $$ begin insert into t default values; end $$";
pub(crate) const COMMITS: &str = "do $$ begin commit; insert into t default values; end $$";
pub(crate) const COPY: &str = "copy t from stdin";
pub(crate) const UNSET: &str = "set local fence.ticket to default";

/// An SQLSTATE.
type Outcome<T = ()> = Result<T, String>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    /// Whether a relay is in front, so that tickets arrive as passes and need pins.
    pub(crate) is_relayed: bool,
    /// The passes of a ticket that fences the whole session, or nothing.
    pub(crate) session_passes: String,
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
    copied: Option<u32>,
    /// The remaining statements of the current Query, and whether it has several.
    query: Option<(VecDeque<String>, bool)>,
    statements: BTreeMap<String, String>,
    rows: u32,
    transaction: Transaction,
}

#[derive(Clone, Debug, Default)]
struct Transaction {
    is_block: bool,
    has_failed: bool,
    has_snapshot: bool,
    has_executed: bool,
    has_presented: bool,
    level: Level,
    savepoints: Vec<Level>,
    portals: BTreeMap<String, String>,
}

/// The state that a rollback to a savepoint restores.
#[derive(Clone, Debug, Default)]
struct Level {
    setting: String,
    pins: Vec<String>,
    rows: u32,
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

    fn handle(&mut self, kind: u8, body: &[u8]) -> Outcome {
        if let Some(rows) = self.copied {
            return self.copy(kind, body, rows);
        }
        let text = String::from_utf8_lossy(body);
        let mut fields = text.split('\0');
        let (first, second) = (fields.next().unwrap(), fields.next().unwrap_or_default());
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
        let sql = self.statement(name)?;
        let value = values.get(8..values.len() - 2).map(String::from_utf8_lossy);
        require(value.is_some() == sql.contains("$1"), "08P01")?;
        self.start(&sql)?;
        self.is_wrapped |= sql.starts_with("do") && self.is_fenced_outside_block();
        let sql = sql.replace("$1", &format!("'{}'", value.unwrap_or_default()));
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
        self.gateway_differs |= self.is_wrapped && (controls || sql == "lock t");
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
        self.ready();
        Ok(())
    }

    fn execute(&mut self, sql: &str) -> Outcome {
        self.start(sql)?;
        if self.query.is_some() && has_rows(sql) {
            self.say(b'T', b"");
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

    fn select(&mut self, sql: &str) -> Outcome<String> {
        require(sql != FAILS_TO_RUN, "22012")?;
        require(sql != CANCELLED, "57014")?;
        let level = &mut self.transaction.level;
        let pins_setting = sql.contains("then fence_api.pin(pg_catalog.current_setting");
        match quoted_after(sql, "fence_api.pin(") {
            _ if pins_setting && level.setting.starts_with('{') => {
                level.pins.push(level.setting.clone())
            }
            passes => level.pins.extend(passes),
        }
        Ok(match quoted_after(sql, "set_config('fence.ticket', ") {
            Some(value) => {
                self.present(&value);
                value
            }
            None => (self.rows + self.transaction.level.rows).to_string(),
        })
    }

    fn command(&mut self, sql: &str) -> Outcome<&'static str> {
        let is_atomic = self.transaction.is_block || matches!(self.query, Some((_, true)));
        self.versions_differ |= self.is_pipelining() && matches!(sql, "lock t" | COMMITS);
        self.is_wrapped |=
            sql.starts_with("do") && self.query.is_none() && self.is_fenced_outside_block();
        if let Some(value) = quoted_after(sql, "set local fence.ticket = ") {
            self.present(&value);
            return Ok("SET");
        }
        match sql {
            WRITE | ROUTINE => self.write(1),
            COMMITS => {
                require(!is_atomic, "2D000")?;
                self.gateway_differs |= self.is_fenced_outside_block();
                assert!(
                    self.passes().is_none(),
                    "a routine continues without its pin"
                );
                self.commit();
                self.write(1);
            }
            ISOLATION => {
                let is_early =
                    !self.transaction.has_snapshot && self.transaction.savepoints.is_empty();
                self.gateway_differs |= !is_early;
                require(is_early, "25001")?;
            }
            UNSET | "reset all" => self.transaction.level.setting.clear(),
            "lock t" => require(is_atomic, "25P01")?,
            "deallocate a" => require(self.statements.remove("a").is_some(), "26000")?,
            "deallocate all" => self.statements.retain(|name, _| name.is_empty()),
            // The gateway's check of the isolation level, which is never above READ COMMITTED.
            _ if sql.contains("BEGIN IF") => {}
            _ => return quoted_after(sql, "ERRCODE = E").map_or_else(|| self.control(sql), Err),
        }
        Ok(match sql {
            WRITE => "INSERT 0 1",
            ISOLATION | UNSET => "SET",
            "reset all" => "RESET",
            "lock t" => "LOCK TABLE",
            "deallocate a" => "DEALLOCATE",
            "deallocate all" => "DEALLOCATE ALL",
            _ => "DO",
        })
    }

    fn control(&mut self, sql: &str) -> Outcome<&'static str> {
        let (sql, transaction) = (sql.to_lowercase(), &mut self.transaction);
        require(transaction.is_block || !sql.contains(' '), "25P01")?;
        Ok(match sql.as_str() {
            "begin" => {
                transaction.is_block = true;
                "BEGIN"
            }
            "savepoint s" => {
                transaction.savepoints.push(transaction.level.clone());
                "SAVEPOINT"
            }
            "release s" => transaction
                .savepoints
                .pop()
                .map(|_| "RELEASE")
                .ok_or("3B001")?,
            "rollback to s" => {
                transaction.level = transaction.savepoints.last().ok_or("3B001")?.clone();
                transaction.has_failed = false;
                "ROLLBACK"
            }
            "commit" | "commit and chain" | "rollback" => {
                let commits = sql != "rollback" && !transaction.has_failed;
                if commits {
                    self.commit();
                }
                self.transaction = Transaction::default();
                self.transaction.is_block = sql.ends_with("chain");
                if commits { "COMMIT" } else { "ROLLBACK" }
            }
            _ => panic!("the model cannot run {sql:?}"),
        })
    }

    fn copy(&mut self, kind: u8, body: &[u8], rows: u32) -> Outcome {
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

    fn present(&mut self, value: &str) {
        assert!(
            !self.is_relayed || value.starts_with('{'),
            "a ticket has reached the server"
        );
        self.transaction.has_presented = true;
        self.transaction.level.setting = value.into();
    }

    fn write(&mut self, rows: u32) {
        self.assert_pinned("runs");
        self.transaction.has_snapshot = true;
        self.transaction.level.rows += rows;
    }

    fn commit(&mut self) {
        if self.transaction.level.rows > 0 {
            self.assert_pinned("commits");
        }
        self.rows += std::mem::take(&mut self.transaction).level.rows;
    }

    fn assert_pinned(&self, verb: &str) {
        let is_pinned = |passes| self.transaction.level.pins.contains(passes);
        assert!(
            self.passes().is_none_or(is_pinned),
            "a write {verb} without its pin"
        );
    }

    /// Returns the passes under which the next statement runs.
    fn passes(&self) -> Option<&String> {
        let candidates = [&self.transaction.level.setting, &self.session_passes];
        let passes = candidates.into_iter().find(|it| !it.is_empty());
        passes.filter(|it| self.is_relayed && *it != "{}")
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
            true => self.transaction.has_failed = true,
            false => self.transaction = Transaction::default(),
        }
        (self.copied, self.is_skipping) = (None, true);
        if self.query.is_some() {
            self.ready();
        }
    }

    fn ready(&mut self) {
        (self.query, self.is_skipping, self.is_wrapped) = (None, false, false);
        if !self.transaction.is_block {
            self.commit();
        }
        let status = usize::from(self.transaction.is_block) + usize::from(self.has_failed());
        self.say(b'Z', &[b"ITE"[status]]);
        self.flush();
    }

    fn say(&mut self, kind: u8, body: &[u8]) {
        self.unflushed.extend(message(kind, body));
    }

    fn flush(&mut self) {
        self.output.append(&mut self.unflushed);
    }
}

/// Splits a text into statements, without their comments. Only `DO` has semicolons of its own.
fn split(text: &str) -> VecDeque<String> {
    let (mut statements, mut current) = (VecDeque::new(), String::new());
    let code: String = text
        .split("/*")
        .flat_map(|it| it.rsplit("*/").next())
        .collect();
    for piece in code.split_inclusive(';') {
        current += piece;
        if !starts(current.trim(), &["do"]) || current.trim_end_matches([';', ' ']).ends_with('$') {
            statements.push_back(
                std::mem::take(&mut current)
                    .trim_matches([';', ' ', '\n'])
                    .to_owned(),
            );
        }
    }
    statements.retain(|it: &String| !it.is_empty());
    statements
}

fn quoted_after(sql: &str, before: &str) -> Option<String> {
    let (_, rest) = sql.split_once(&format!("{before}'"))?;
    Some(rest.split_once('\'')?.0.to_owned())
}

fn has_rows(sql: &str) -> bool {
    starts(sql, &["select", "show"])
}

fn ends_failure(sql: &str) -> bool {
    starts(sql, &["commit", "rollback"])
}

fn starts(sql: &str, words: &[&str]) -> bool {
    let first = sql.split(' ').next().unwrap_or_default();
    words.iter().any(|word| first.eq_ignore_ascii_case(word))
}

fn require(holds: bool, code: &str) -> Outcome {
    if holds { Ok(()) } else { Err(code.into()) }
}
