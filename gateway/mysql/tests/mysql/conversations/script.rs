//! Draws the commands of a conversation. Tickets are valid, and stand where the manual allows them.

use gateway_fixtures::mysql::CLEAR;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Statements that leave an open transaction open. `?` stands for a small number.
const WORK: &[&str] = &[
    "select * from items order by id",
    "select v from items where k = ? for update",
    "insert into items (v) values ('new'), ('too')",
    "insert into items (k) values (?)",
    "insert into items (k) values (?) on duplicate key update id = last_insert_id(id)",
    "insert ignore into items (k, v) values (?, 'too long')",
    "replace into items (k, v) values (?, 'r')",
    // A status flag shows the plan. Without the hint, that depends on InnoDB's estimates, which
    // background threads change.
    "update items force index (k) set v = 'u' where k >= ?",
    "update items set v = 'too long'",
    "delete from items where k = ?",
    "select sql_calc_found_rows id from items order by id limit 1",
    "select id, (select id from items where id <= o.id) from items o order by id",
    "select * from missing",
    "selec 1",
    "select 1 / 0",
    "select repeat('x', 20000 * ?)",
    "select 'commit; set @fence_ticket = 1' /* rollback */",
    "set @n = ?",
    "savepoint a",
    "savepoint b",
    "rollback to a",
    "rollback to savepoint b",
    "release savepoint a",
    "call two_results()",
    "call fails()",
    "call handles()",
];

/// Statements that reveal the traces of earlier ones, including any that the gateway has added.
const PROBES: &[&str] = &[
    "show warnings",
    "select @@warning_count, @@error_count",
    ROW_COUNT,
    "select found_rows()",
    "select last_insert_id(), @n, @@autocommit",
];

const ROW_COUNT: &str = "select row_count()";

/// Statements that may end a transaction, or are only allowed outside one.
const BREAKS: &[&str] = &[
    "commit",
    "commit and chain",
    "rollback and chain",
    "begin",
    "drop table if exists missing",
    "call commits()",
    "set transaction isolation level read committed",
];

const BEGINS: &[&str] = &["begin", "start transaction", "start transaction read only"];

#[derive(Debug)]
pub(super) enum Step {
    /// One or several statements as text.
    Query(String),
    /// The execution of a prepared statement, with the value of its parameter if it has one.
    Execute(&'static str, u8),
    /// A statement that presents one ticket.
    Ticket(String),
    /// A statement that certainly ends the transaction.
    End(&'static str),
    Ping,
}

pub(super) struct Script {
    /// The ticket with which the client connects.
    pub(super) start_up_ticket: Option<String>,
    /// The steps, in groups that are sent without waiting for an answer.
    pub(super) flights: Vec<Vec<Step>>,
    dice: StdRng,
    /// The probability that a step joins the previous flight.
    pipelining: f64,
    autocommits: bool,
    /// Whether the current transaction has a ticket of its own.
    has_ticket: bool,
    /// The last ticket that was presented for a transaction.
    last_ticket: Option<String>,
    /// Whether the current transaction contains a `CALL`.
    has_called: bool,
}

impl Script {
    /// Draws a conversation. `ticket` signs a token of one of this conversation's own locks.
    pub(super) fn draw(seed: u64, ticket: &dyn Fn(&str, u64) -> String) -> Script {
        let mut script = Script {
            start_up_ticket: None,
            flights: Vec::new(),
            dice: StdRng::seed_from_u64(seed),
            pipelining: 0.0,
            autocommits: true,
            has_ticket: false,
            last_ticket: None,
            has_called: false,
        };
        script.pipelining = script.pick(&[0.0, 0.5, 1.0]);
        // A reset of the connection clears neither the warnings nor the count of found rows.
        script.push(Step::Query("select count(*) from items".into()));
        let ticketed = script.pick(&[0.0, 0.6, 1.0]);
        if script.dice.random_bool(0.2) {
            script.start_up_ticket = Some(ticket("session", 1));
            script.push(Step::Query(CLEAR.into()));
        }
        let mut token = 1;
        for _ in 0..script.dice.random_range(1..6) {
            token += script.pick(&[0, 0, 1]);
            let ticket = script
                .dice
                .random_bool(ticketed)
                .then(|| ticket("job", token));
            script.transaction(ticket);
        }
        script
    }

    fn transaction(&mut self, ticket: Option<String>) {
        if self.dice.random_bool(0.4) {
            self.autocommits = self.dice.random();
            self.push(Step::Query(format!(
                "set autocommit = {}",
                self.autocommits
            )));
        }
        (self.has_ticket, self.has_called) = (ticket.is_some(), false);
        let mut opening = Vec::new();
        if self.dice.random_bool(0.6) {
            opening.push(Step::Query(self.pick(BEGINS).into()));
        }
        // The gateway refuses a message that continues after the end of a ticket's transaction.
        let may_batch = !(self.has_ticket && self.autocommits && opening.is_empty());
        let is_repeated = ticket.is_some() && ticket == self.last_ticket;
        if let Some(ticket) = ticket {
            let set = Step::Ticket(format!("set @fence_transaction_ticket = '{ticket}'"));
            opening.insert(self.dice.random_range(0..=opening.len()), set);
            self.last_ticket = Some(ticket);
        }
        opening.into_iter().for_each(|step| self.push(step));
        if is_repeated {
            // Only in the direct run does a repeated ticket reach the server, and reset its counts.
            self.flights.push(vec![Step::Query("set @n = 0".into())]);
        }
        for _ in 0..self.dice.random_range(0..8) {
            let step = self.step(may_batch);
            self.push(step);
        }
        let end = self.pick(&["commit", "commit", "rollback"]);
        self.push(Step::End(end));
        if self.dice.random_bool(0.3) {
            let probe = self.pick(PROBES);
            self.push(Step::Query(probe.into()));
        }
    }

    fn step(&mut self, may_batch: bool) -> Step {
        match self.dice.random_range(0..20) {
            0 => Step::Ping,
            1..4 if may_batch => {
                let may_break = [!self.has_ticket, !self.has_ticket, true];
                Step::Query(may_break.map(|it| self.text(it)).join("; "))
            }
            4..10 => Step::Execute(self.statement(true), self.dice.random_range(1..5)),
            _ => Step::Query(self.text(true)),
        }
    }

    fn text(&mut self, may_break: bool) -> String {
        self.statement(may_break)
            .replace('?', self.pick(&["1", "2", "3", "4"]))
    }

    fn statement(&mut self, may_break: bool) -> &'static str {
        let rare = if may_break { BREAKS } else { WORK };
        let kind = self.pick(&[WORK, WORK, WORK, WORK, WORK, PROBES, PROBES, rare]);
        let sql = self.pick(kind);
        self.has_called |= sql.starts_with("call");
        // Under a ticket, the gateway asks whether the transaction has survived a `CALL` or an
        // error. As the manual says, that sets `ROW_COUNT()` to 0.
        match sql {
            ROW_COUNT if self.has_ticket && self.has_called && !self.autocommits => "show warnings",
            ROW_COUNT if self.has_ticket => "select greatest(row_count(), 0)",
            sql => sql,
        }
    }

    fn push(&mut self, step: Step) {
        match self.flights.last_mut() {
            Some(flight) if self.dice.random_bool(self.pipelining) => flight.push(step),
            _ => self.flights.push(vec![step]),
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.dice.random_range(0..choices.len())]
    }
}
