//! Draws a [`Plan`]. Its tickets are valid, and stand where the manual allows them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use gateway_core::limits::STATEMENT_LOOK_BYTES;
use gateway_fixtures::mysql::{CLEAR, is_mysql};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Plan, Role, Stage, Step, Write};
use crate::mysql::conversations::client::{Command, Sql};
use crate::mysql::conversations::statements::{self, FALSE_ENDS, Statement, Syntax, plain, writes};

const FULL_COMMIT: &str = "commit and no chain no release";
const NULL_TICKETS: &str = "set @fence_ticket = null, @fence_transaction_ticket = null";

/// Draws a conversation with a number of transactions from the given range.
pub(in super::super) fn draw(seed: u64, stage: Stage<'_>, transactions: Range<usize>) -> Plan {
    let mut author = Author {
        plan: Plan::default(),
        stage,
        dice: StdRng::seed_from_u64(seed),
        pipelining: 0.0,
        must_wait: true,
        next_row: stage.first_row,
        token: stage.first_token,
        prepares: 0,
        last_tickets: Vec::new(),
        session: Session::new(),
        transaction: Transaction::default(),
    };
    author.pipelining = author.pick(&[0.0, 0.0, 0.5, 1.0]);
    author.choose_settings();
    for _ in 0..author.dice.random_range(transactions) {
        author.transaction();
    }
    author.finish();
    author.plan
}

/// The state of the connection at the end of the plan so far.
struct Session {
    syntax: Syntax,
    autocommits: bool,
    reads_committed: bool,
    completion_type: &'static str,

    prepared: BTreeMap<(Vec<u8>, bool), usize>,
}

impl Session {
    fn new() -> Session {
        Session {
            syntax: Syntax::DEFAULT,
            autocommits: true,
            reads_committed: false,
            completion_type: "NO_CHAIN",

            prepared: BTreeMap::new(),
        }
    }
}

/// The state of the current or next transaction.
#[derive(Default)]
struct Transaction {
    first_step: usize,
    first_write: usize,
    /// Whether `BEGIN` or a chain has opened the transaction.
    has_begun: bool,
    /// Whether the client has sent `BEGIN` for this transaction.
    is_explicit: bool,
    /// Whether the server has committed implicitly, and the client has not ended the transaction.
    outlasts_commit: bool,
    /// Whether the gateway cannot tell this transaction from its predecessor.
    is_indistinct: bool,
    tickets: BTreeSet<char>,
    /// The locks of tickets that have ended in a way that the gateway need not notice.
    lingering: BTreeSet<char>,
    /// The number of the plan's writes, and the tickets, at the savepoint.
    savepoint: Option<(usize, BTreeSet<char>)>,
}

/// The way in which a transaction has ended.
#[derive(Clone, Copy)]
struct End {
    commits: bool,
    chains: bool,
    /// Whether the server's status, or text that has only one reading, shows the end.
    is_evident: bool,
}

const COMMITTED: End = End {
    commits: true,
    chains: false,
    is_evident: true,
};

struct Author<'a> {
    plan: Plan,
    stage: Stage<'a>,
    dice: StdRng,
    /// The probability that a step joins the previous flight.
    pipelining: f64,
    /// Whether the next step needs the previous answer.
    must_wait: bool,
    next_row: u64,
    token: u64,
    prepares: usize,
    /// The locks of the last tickets that were presented for a transaction.
    last_tickets: Vec<char>,
    session: Session,
    transaction: Transaction,
}

impl Author<'_> {
    fn choose_settings(&mut self) {
        self.choose_syntax();
        self.session.autocommits = self.chance(0.6);
        self.session.completion_type = self.pick(&["NO_CHAIN", "NO_CHAIN", "CHAIN", "RELEASE"]);
        self.session.reads_committed = self.chance(0.5);
        let session = &self.session;
        let level = match session.reads_committed {
            true => "read committed",
            false => "repeatable read",
        };
        let (autocommit, completion) = (session.autocommits, session.completion_type);
        self.say(&format!(
            "set autocommit = {autocommit}, completion_type = '{completion}'"
        ));
        self.say(&format!("set session transaction isolation level {level}"));
    }

    fn choose_syntax(&mut self) {
        self.session.syntax = Syntax {
            mode: self.pick(Syntax::modes()),
            encoding: self.pick(&[&["utf8mb4"; 2][..], &Syntax::ENCODINGS].concat()),
        };
        self.say(&self.session.syntax.statement());
    }

    fn transaction(&mut self) {
        if !self.transaction.has_begun && self.transaction.lingering.is_empty() {
            self.between_transactions();
        }
        let may_present = !self.stage.locks.is_empty() && !self.transaction.is_indistinct;
        let mut presentations = self.pick(&[0, 0, 1, 1, 1, 1, 2, 2]) * u8::from(may_present);
        let mut begins = !self.transaction.has_begun && self.chance(0.45);
        while presentations > 0 || begins {
            if begins && self.dice.random_range(0..=presentations) == 0 {
                self.say(self.begin());
                (begins, self.transaction.has_begun) = (false, true);
                self.transaction.is_explicit = true;
                continue;
            }
            if self.is_in_transaction() && !begins && self.chance(0.1) {
                self.savepoint();
            }
            self.present_any();
            presentations -= 1;
            match self.dice.random_range(0..16) {
                0 => self.withdraw(),
                1 => self.say("set @n = 1"),
                2 => self.push(Command::Ping, Role::Work),
                3 => self.say(CLEAR),
                _ => {}
            }
        }
        if !self.is_in_transaction() {
            if self.chance(0.75) {
                return self.lone_statement();
            }
            self.run_any(statements::OPENINGS, Role::Boundary);
            self.transaction.has_begun = true;
        }
        self.body(may_present);
        self.ending();
    }

    fn between_transactions(&mut self) {
        if self.chance(0.2) {
            self.token += 1;
        }

        match self.dice.random_range(0..16) {
            0 => self.choose_syntax(),
            1 | 2 => {
                self.session.autocommits ^= true;
                self.say(&format!("set autocommit = {}", self.session.autocommits));
            }
            3 | 4 => self.say(CLEAR),
            5 => self.say("set @fence_ticket = null"),
            _ => {}
        }
    }

    /// Adds a message that is a transaction by itself.
    fn lone_statement(&mut self) {
        const WHOLE: &str = "start transaction; insert into log_{n} values ({row}, {note}); \
                             commit and no chain no release";
        match self.dice.random_range(0..8) {
            0 => self.run(writes(1, WHOLE), Role::Commit),
            1 => self.run(writes(2, "call commits_{n}({row})"), Role::Work),
            2 => self.run(statements::READ, Role::Work),
            _ => self.write(),
        }
        self.end(COMMITTED);
    }

    /// Adds the statements of an open transaction, of which at least one writes.
    fn body(&mut self, may_present: bool) {
        if !self.transaction.has_begun && self.chance(0.6) {
            match self.transaction.savepoint.is_none() && self.chance(0.15) {
                true => self.run(statements::FAILING_DDL, Role::Work),
                false => self.run_any(statements::BEFORE_ANY_TABLE, Role::Work),
            }
        }
        let steps = self.dice.random_range(1..6);
        let certain_write = self.dice.random_range(0..steps);
        let may_add = may_present && self.session.reads_committed;
        for step in 0..steps {
            match self.dice.random_range(0..20) {
                _ if step == certain_write => self.write(),
                0..3 => self.write(),
                3 | 4 if self.transaction.savepoint.is_some() => self.rollback_to_savepoint(),
                3 | 4 => self.savepoint(),
                5 | 6 if may_add => self.present_any(),
                7 if may_add && self.may_clear() => {
                    self.write();
                    self.present(&[]);
                }
                8 if self.has_last_tickets() => self.present(&self.last_tickets.clone()),
                9 => {
                    // Only switching autocommit on commits.
                    self.session.autocommits &= self.chance(0.5);
                    self.say(&format!("set autocommit = {}", self.session.autocommits));
                }
                12 => self.run_any(statements::FAILING_ENDS, Role::Boundary),
                10 => self.run_any(statements::BEFORE_ANY_TABLE, Role::Work),
                11 => self.run(statements::READ, Role::Work),
                13 => self.say(CLEAR),
                14 if self.may_clear() => self.say(NULL_TICKETS),
                _ => self.run_any(statements::INSIDE, Role::Work),
            }
            let is_work = self.plan.steps.last().unwrap().role == Role::Work;
            if is_work && self.chance(0.1) {
                self.say("show warnings");
            }
        }
    }

    fn ending(&mut self) {
        let (mut end, completion) = (COMMITTED, self.session.completion_type);
        match self.dice.random_range(0..24) {
            0 | 1 => {
                self.say(self.begin());
                end.chains = true;
            }
            2 | 3 if !self.session.autocommits => {
                self.say("set autocommit = 1");
                self.session.autocommits = true;
            }
            4..7 => {
                self.transaction.outlasts_commit = true;
                self.run_any(statements::IMPLICIT_COMMITS, Role::Work);
                self.commit_implicitly();
                if self.chance(0.5) {
                    self.write();
                    if self.session.autocommits {
                        self.commit_implicitly();
                    }
                }
                self.run(plain(FULL_COMMIT), Role::Commit);
            }
            7 => {
                self.transaction.outlasts_commit = true;
                self.say("lock tables free read");
                self.commit_implicitly();
                self.say("unlock tables");
                self.run(plain(FULL_COMMIT), Role::Commit);
            }
            8 => {
                self.push(Command::Reset, Role::Work);
                self.end(End {
                    commits: false,
                    ..end
                });
                self.session = Session::new();
                // The servers differ in the encoding to which a reset returns.
                return self.choose_syntax();
            }
            9 => {
                let text =
                    "insert into log_{n} values ({row}, {note}); commit and chain no release";
                self.run(writes(1, text), Role::Commit);
                (end.chains, end.is_evident) = (true, false);
            }
            10 => {
                let text = "insert into log_{n} values ({row}, {note}); \
                            commit and no chain no release";
                // The note can hide the commit from the gateway, which then awaits another.
                let has_begun = self.transaction.has_begun;
                self.transaction.outlasts_commit = has_begun;
                self.run(writes(1, text), Role::Commit);
                end.is_evident = false;
                if has_begun {
                    self.end(end);
                    self.run(plain(FULL_COMMIT), Role::Commit);
                    end = COMMITTED;
                }
            }
            11 | 12 => {
                end.chains = self.chance(0.3);
                end.commits = false;
                let no = if end.chains { "" } else { "no " };
                self.say(&format!("rollback and {no}chain no release"));
            }
            13 | 14 => {
                self.run(plain("commit and chain no release"), Role::Commit);
                end.chains = true;
            }
            _ if completion == "RELEASE" => self.run(plain(FULL_COMMIT), Role::Commit),
            15 => {
                self.say("rollback");
                (end.commits, end.chains) = (false, completion == "CHAIN");
            }
            _ => {
                self.run(plain("commit").preparable(), Role::Commit);
                end.chains = completion == "CHAIN";
            }
        }
        self.end(end);
    }

    fn finish(&mut self) {
        if self.transaction.has_begun || !self.transaction.lingering.is_empty() {
            self.run(plain(FULL_COMMIT), Role::Commit);
            self.end(COMMITTED);
        }
    }

    /// Records that the server has committed unasked. The tickets stay if the client awaits an end.
    fn commit_implicitly(&mut self) {
        let (is_explicit, tickets) = (
            self.transaction.is_explicit,
            self.transaction.tickets.clone(),
        );
        self.end(End {
            is_evident: false,
            ..COMMITTED
        });
        let transaction = &mut self.transaction;
        (transaction.is_explicit, transaction.outlasts_commit) = (is_explicit, true);
        if is_explicit || !self.session.autocommits {
            transaction.tickets = tickets;
        }
    }

    /// Records that the last step has ended the transaction.
    fn end(&mut self, end: End) {
        let ended = std::mem::take(&mut self.transaction);
        for write in &mut self.plan.writes[ended.first_write..] {
            write.transaction = ended.first_step..self.plan.steps.len();
            write.final_tickets.clone_from(&ended.tickets);
            write.is_committed &= end.commits;
        }
        self.transaction = Transaction {
            first_step: self.plan.steps.len(),
            first_write: self.plan.writes.len(),
            has_begun: end.chains,
            is_indistinct: end.chains && !end.is_evident,
            ..Transaction::default()
        };
        if !end.is_evident {
            self.transaction.lingering = &ended.tickets | &ended.lingering;
        }
    }

    fn present_any(&mut self) {
        let is_available = |lock| self.stage.locks.contains(lock);
        let is_repeatable = self.last_tickets.first().is_some_and(is_available);
        let mut locks = vec![self.pick(self.stage.locks), self.pick(self.stage.locks)];
        locks.dedup();
        locks.truncate(self.pick(&[1, 1, 1, 2]));
        // A gateway takes short cuts when a transaction repeats its predecessor's tickets.
        if is_repeatable && self.transaction.tickets.is_empty() && self.chance(0.6) {
            locks.clone_from(&self.last_tickets);
        }
        self.present(&locks);
    }

    fn present(&mut self, locks: &[char]) {
        let sign = |lock: &char| match self.stage.start_up == Some(*lock) {
            true => (self.stage.ticket)(*lock, self.stage.first_token),
            false => (self.stage.ticket)(*lock, self.token),
        };
        let tickets = locks.iter().map(sign).collect::<Vec<_>>().join(" ");
        let set = Command::query(&format!("set @fence_transaction_ticket = '{tickets}'"));
        self.push(set, Role::Tickets(locks.len() as u8));
        self.last_step().exposed_to.extend(locks);
        self.transaction.tickets.extend(locks);
        self.last_tickets = locks.to_vec();
    }

    /// Whether the tickets that were presented last belong to the current transaction.
    fn has_last_tickets(&self) -> bool {
        let steps = &self.plan.steps[self.transaction.first_step..];
        let tickets = &self.transaction.tickets;
        steps.iter().any(|it| matches!(it.role, Role::Tickets(1..)))
            && !self.last_tickets.is_empty()
            && self.last_tickets.iter().all(|it| tickets.contains(it))
    }

    /// Whether the gateway accepts an empty or `NULL` ticket.
    fn may_clear(&self) -> bool {
        !self.transaction.has_begun || !self.transaction.tickets.is_empty()
    }

    /// Withdraws the transaction's tickets, which no work has used.
    fn withdraw(&mut self) {
        self.present(&[]);
        self.transaction.tickets.clear();
        self.transaction.savepoint = None;
    }

    fn savepoint(&mut self) {
        self.say("savepoint s");
        let tickets = self.transaction.tickets.clone();
        self.transaction.savepoint = Some((self.plan.writes.len(), tickets));
    }

    fn rollback_to_savepoint(&mut self) {
        let rollback = self.pick(&["rollback to s", "rollback work to savepoint s"]);
        self.push(Command::query(rollback), Role::RollbackToSavepoint);
        let transaction = &mut self.transaction;
        let (writes, tickets) = transaction.savepoint.clone().unwrap();
        for write in &mut self.plan.writes[writes..] {
            write.is_committed = false;
        }
        let dropped = std::mem::replace(&mut transaction.tickets, tickets);
        transaction.lingering.extend(dropped);
    }

    fn write(&mut self) {
        match !is_mysql() && self.session.syntax.mode != "ORACLE" && self.chance(0.1) {
            true => self.run_any(statements::MARIADB_WRITES, Role::Work),
            false => self.run_any(statements::WRITES, Role::Work),
        }
    }

    fn run_any(&mut self, statements: &[Statement], role: Role) {
        let statement = self.pick(statements);
        self.run(statement, role);
    }

    /// Adds a statement, as text or prepared.
    fn run(&mut self, statement: Statement, role: Role) {
        let (row, syntax) = (self.next_row, self.session.syntax);
        self.next_row += statement.rows;
        let mut notes = syntax.disguises(self.pick(&FALSE_ENDS));
        let note = notes.swap_remove(self.dice.random_range(0..notes.len()));
        let text = statement.text.replace("{note}", &note);
        let text = text.replace("{padding}", &" ".repeat(STATEMENT_LOOK_BYTES));
        let text = text.replace("{n}", &self.stage.table.to_string());
        let command = if statement.is_preparable && self.chance(0.35) {
            // MySQL refuses a cursor for `COMMIT`.
            let cursor = self.chance(0.5) && !(is_mysql() && role == Role::Commit);
            Command::Execute {
                statement: self.prepare(syntax.encode(&text.replace("{row}", "?")), cursor),
                parameter: text.contains("{row}").then_some(row),
                cursor,
            }
        } else {
            Command::Query(Sql(syntax.encode(&text.replace("{row}", &row.to_string()))))
        };
        let cursor = match command {
            Command::Execute {
                statement,
                cursor: true,
                ..
            } if text == statements::READ.text => Some(statement),
            _ => None,
        };
        self.push(command, role);
        // The server takes everything that follows for the file.
        self.must_wait = text.starts_with("load data");
        let step = self.last_step();
        (step.fails, step.rows) = (statement.fails, row..row + statement.rows);
        step.has_named_gate = statement.has_named_gate();
        for row in row..self.next_row {
            self.plan.writes.push(Write {
                row,
                step: self.plan.steps.len() - 1,
                transaction: 0..0,
                connection: self.stage.start_up,
                tickets: self.transaction.tickets.clone(),
                final_tickets: BTreeSet::new(),
                is_committed: true,
            });
        }
        if let Some(statement) = cursor {
            self.use_cursor(statement);
        }
    }

    /// Fetches from a cursor over one row, perhaps to its end, and perhaps closes it.
    fn use_cursor(&mut self, statement: usize) {
        for _ in 0..self.dice.random_range(0..3) {
            self.push(Command::Fetch(statement), Role::Work);
        }
        if self.chance(0.5) {
            self.push(Command::ResetStatement(statement), Role::Work);
        }
    }

    /// Returns the number of a prepared statement, and prepares it if it is new.
    fn prepare(&mut self, text: Vec<u8>, cursor: bool) -> usize {
        // MySQL leaves its answer unfinished if a statement runs with a cursor and then without.
        let key = (text.clone(), cursor && is_mysql());
        if !self.session.prepared.contains_key(&key) {
            self.session.prepared.insert(key.clone(), self.prepares);
            self.prepares += 1;
            self.push(Command::Prepare(Sql(text)), Role::Work);
            self.must_wait = true;
        }
        self.session.prepared[&key]
    }

    fn say(&mut self, sql: &str) {
        self.push(Command::query(sql), Role::Work);
    }

    fn push(&mut self, command: Command, role: Role) {
        let mut fenced_by = self.transaction.tickets.clone();
        fenced_by.extend(self.stage.start_up);
        let waits = std::mem::take(&mut self.must_wait) || !self.chance(self.pipelining);
        self.plan.steps.push(Step {
            command,
            waits,
            fails: false,
            role,
            exposed_to: &fenced_by | &self.transaction.lingering,
            fenced_by,
            rows: 0..0,
            has_named_gate: false,
            outlasts_commit: self.transaction.outlasts_commit,
        });
    }

    fn last_step(&mut self) -> &mut Step {
        self.plan.steps.last_mut().unwrap()
    }

    fn begin(&self) -> &'static str {
        // In Oracle's syntax, `BEGIN` opens a block.
        match self.session.syntax.mode == "ORACLE" || self.plan.steps.len().is_multiple_of(3) {
            true => "start transaction",
            false => "begin",
        }
    }

    fn is_in_transaction(&self) -> bool {
        self.transaction.has_begun || !self.session.autocommits
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.dice.random_bool(probability)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.dice.random_range(0..choices.len())]
    }
}
