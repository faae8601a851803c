//! Generates a client's side of a conversation from a seed, with the answers of a direct run
//! against the `model`. The end-to-end tests include this file.

use std::ops::Range;

use super::model::*;
use super::statements::*;

/// Bytes that a client sends at once, and the answers for which it then waits.
#[derive(Clone, Default)]
pub(crate) struct Flight {
    pub(crate) bytes: Vec<u8>,
    pub(crate) answers: Vec<String>,
    /// The tickets that count once the server has run these bytes.
    pub(crate) tickets: Vec<String>,
}

/// The conditions of a conversation.
#[derive(Clone, Copy)]
pub(crate) struct Terms<'a> {
    /// The texts that the client may present.
    pub(crate) tickets: &'a [&'a str],
    /// Leaves out the steps that PgBouncer 1.18 cannot relay: prepared statements that outlive
    /// their unit, a pipelined `COPY`, and the reset of the login's settings.
    pub(crate) is_pooled: bool,
    /// Leaves out each step after which this is false.
    pub(crate) is_acceptable: fn(&Model) -> bool,
}

#[derive(Clone)]
pub(crate) struct Dice(pub(crate) u64);

#[derive(Clone)]
struct Script<'a> {
    dice: Dice,
    terms: Terms<'a>,
    model: Model,
    flights: Vec<Flight>,
    unsent: Vec<u8>,
}

/// Statements, each with its weight. Tickets and `COPY` are added separately.
const STATEMENTS: [(&str, usize); 21] = [
    (WRITE, 12),
    ("begin", 6),
    ("savepoint s", 7),
    ("rollback to s", 5),
    ("commit", 3),
    (COUNT, 2),
    (ISOLATION, 2),
    (ROUTINE, 2),
    (COMMITS, 2),
    ("rollback", 1),
    ("commit and chain", 1),
    ("release s", 1),
    (LOCK, 1),
    (CALL, 2),
    (FAILS_TO_PARSE, 1),
    (FAILS_TO_RUN, 1),
    (CANCELLED, 1),
    (UNSET, 1),
    ("reset all", 1),
    ("deallocate a", 1),
    ("deallocate all", 1),
];

/// Returns the seeds that `CONVERSATIONS_FIRST` and `CONVERSATIONS` select.
pub(crate) fn seeds(default_count: u64) -> Range<u64> {
    let number = |name| std::env::var(name).ok().map(|it| it.parse().expect(name));
    let first: u64 = number("CONVERSATIONS_FIRST").unwrap_or(0);
    first..first + number("CONVERSATIONS").unwrap_or(default_count)
}

/// Generates a conversation that ends idle outside a transaction.
pub(crate) fn generate(seed: u64, model: Model, terms: Terms<'_>) -> Vec<Flight> {
    let mut script = Script {
        dice: Dice(seed),
        terms,
        model,
        flights: Vec::new(),
        unsent: Vec::new(),
    };
    if script.dice.below(2) == 0 {
        script.query("begin");
    }
    for number in 0..4 + script.dice.below(20) {
        let mut next = script.clone();
        next.step(number);
        match (terms.is_acceptable)(&next.model) {
            true => script = next,
            false => script.dice = next.dice,
        }
    }
    script.send(b'S', "");
    if script.model.follows_lone_ticket {
        script.query("begin");
    }
    script.query(&format!("commit; {COUNT}"));
    script.wait();
    script.flights
}

/// Describes a server's message, without the parts that differ between runs. Ignores notices
/// and reports of settings.
pub(crate) fn in_words(kind: u8, body: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(body);
    let detail = match kind {
        b'N' | b'S' => return None,
        b'C' | b'Z' => text.trim_end_matches('\0'),
        b'E' => text.split('\0').find_map(|it| it.strip_prefix('C'))?,
        b'D' if body[6..].iter().all(u8::is_ascii_digit) => &text[6..],
        _ => "",
    };
    Some(format!("{}{detail}", char::from(kind)))
}

/// Prints a conversation for the report of a failure.
pub(crate) fn story(flights: &[Flight]) -> String {
    let mut story = String::new();
    for Flight {
        mut bytes, answers, ..
    } in flights.iter().cloned()
    {
        while let Some((kind, body)) = take_message(&mut bytes) {
            let body = String::from_utf8_lossy(&body)
                .replace('\0', "|")
                .replace('~', "");
            story += &format!("{} {body:?}\n", char::from(kind));
        }
        story += &format!("    {}\n", answers.join(", "));
    }
    story
}

impl Dice {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (lockd_protocol::random::next(&mut self.0) % bound as u64) as usize
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }
}

impl Script<'_> {
    fn step(&mut self, number: usize) {
        let name = self.dice.pick(&["", "a", "a", "b"]);
        match self.dice.below(33) {
            16..=22 if self.terms.is_pooled => {
                self.parse("");
                self.run("");
            }
            24..=27 => self.present_several(),
            28.. => return self.open_like_a_pool(name),
            0..=8 => {
                let count = self.dice.pick(&[1, 1, 1, 1, 2, 3, 5, 0]);
                let statements: Vec<_> = (0..count).map(|_| self.statement(false)).collect();
                let end = self.dice.pick(&["", "", ";", " /* ; */"]);
                self.query(&(statements.join("; ") + end));
                return self.perhaps_wait();
            }
            9 if self.dice.below(16) == 0 => {
                // The comment is longer than the part of a Query that the gateway always inspects.
                let comment = "~".repeat(50_000);
                self.query(&format!("{WRITE} /*{comment}*/; rollback to s; {WRITE}"));
            }
            9..=15 => {
                self.parse("");
                self.run("");
            }
            16 | 17 => self.parse(name),
            18..=20 if self.model.statement(name).is_ok() || number == 9 => self.run(name),
            18..=20 => self.parse(name),
            21 => self.send(b'C', &format!("S{name}\0")),
            22 => self.copy(),
            _ => {
                // Another statement runs between the Bind and the Execute of a portal.
                self.parse("");
                if self.model.statement("").as_deref() == Ok(COUNT) {
                    // The model does not know that a portal has the snapshot of its Bind.
                    return;
                }
                self.bind(&format!("p{number}"), "");
                let between = self.presentation(false);
                let between = self.dice.pick(&[WRITE, &between]);
                self.send(b'P', &format!("\0{between}\0\0\0"));
                self.run("");
                self.send(b'E', &format!("p{number}\0\0\0\0\0"));
            }
        }
        let ends: &[u8] = if self.model.is_skipping() {
            b"SSSSH-"
        } else {
            b"SSH---"
        };
        if let end @ (b'S' | b'H') = self.dice.pick(ends) {
            self.send(end, "");
            self.perhaps_wait();
        }
    }

    /// Sends `BEGIN` and a ticket, each in a unit of its own, which a gateway may answer itself.
    fn open_like_a_pool(&mut self, name: &str) {
        const PRESENT: &str = "select set_config('fence.ticket', $1, true)";
        let is_named = !name.is_empty() && !self.terms.is_pooled;
        self.send(b'S', "");
        self.query("commit");
        if is_named {
            self.send(b'C', "St\0");
            self.send(b'P', &format!("t\0{PRESENT}\0\0\0"));
            self.send(b'S', "");
        }
        self.wait();
        if self.dice.below(3) == 0 {
            self.send(b'P', "\0begin\0\0\0");
            self.run("");
            self.send(b'S', "");
        } else {
            self.query("begin");
        }
        self.perhaps_wait();
        match self.dice.below(3) {
            0 => {
                let ticket = self.dice.pick(self.terms.tickets);
                self.query(&PRESENT.replace("$1", &format!("'{ticket}'")));
                return self.perhaps_wait();
            }
            1 if is_named => self.run("t"),
            _ => {
                self.send(b'P', &format!("\0{PRESENT}\0\0\0"));
                self.run("");
            }
        }
        self.send(b'S', "");
        self.perhaps_wait();
    }

    /// Presents tickets with no work between them, mostly at the start of a transaction.
    fn present_several(&mut self) {
        if self.dice.below(4) > 0 {
            self.send(b'S', "");
            self.query("commit; begin");
        }
        for _ in 0..2 + self.dice.below(3) {
            let presentation = self.presentation(false);
            let between = [
                "savepoint s",
                "savepoint s",
                "rollback to s",
                "release s",
                UNSET,
                self.reset(),
            ];
            let between = self.dice.pick(&between);
            let sql = self.dice.pick(&[&presentation, &presentation, between]);
            if self.dice.below(2) == 0 {
                self.query(sql);
            } else {
                self.send(b'P', &format!("\0{sql}\0\0\0"));
                self.run("");
            }
        }
        if self.dice.below(2) == 0 {
            self.send(b'S', "");
            self.perhaps_wait();
            self.query(WRITE);
        }
    }

    fn statement(&mut self, has_parameter: bool) -> String {
        if self.model.has_failed() && self.dice.below(4) > 0 {
            return self
                .dice
                .pick(&["rollback to s", "rollback to s", "rollback"])
                .into();
        }
        let mut rest = self.dice.below(76);
        for (statement, weight) in STATEMENTS {
            match rest.checked_sub(weight) {
                Some(less) => rest = less,
                None if statement == WRITE && self.dice.below(4) == 0 => {
                    return self.dice.pick(&self.model.dialect.writes()).into();
                }
                None if statement == "reset all" => return self.reset().into(),
                None => return statement.into(),
            }
        }
        self.presentation(has_parameter)
    }

    fn reset(&self) -> &'static str {
        match self.terms.is_pooled && self.model.dialect != Dialect::Standard {
            true => UNSET,
            false => "reset all",
        }
    }

    fn presentation(&mut self, has_parameter: bool) -> String {
        let ticket = self.dice.pick(self.terms.tickets);
        match self.dice.below(6) {
            0 | 1 if has_parameter => "select set_config('fence.ticket', $1, true)".into(),
            1 | 2 => format!("select set_config('fence.ticket', '{ticket}', true)"),
            _ => format!("set local fence.ticket = '{ticket}'"),
        }
    }

    fn parse(&mut self, name: &str) {
        let sql = self.statement(true);
        self.send(b'P', &format!("{name}\0{sql}\0\0\0"));
        if self.dice.below(4) == 0 {
            self.send(b'D', &format!("S{name}\0"));
        }
    }

    fn bind(&mut self, portal: &str, name: &str) {
        let mut body = format!("{portal}\0{name}\0\0\0\0").into_bytes();
        let has_parameter = self.model.statement(name).is_ok_and(|it| it.contains("$1"));
        body.push(has_parameter.into());
        if has_parameter {
            let ticket = self.dice.pick(self.terms.tickets);
            body.extend((ticket.len() as u32).to_be_bytes());
            body.extend(ticket.as_bytes());
        }
        body.extend([0, 0]);
        self.send_bytes(&message(b'B', &body));
    }

    fn run(&mut self, name: &str) {
        self.bind("", name);
        if self.dice.below(3) == 0 {
            self.send(b'D', "P\0");
        }
        self.send(b'E', "\0\0\0\0\0");
    }

    fn copy(&mut self) {
        if self.dice.below(2) == 0 {
            let before = self.statement(false);
            self.query(&format!("{before}; {COPY}; {WRITE}"));
        } else {
            // No other step runs this statement, because its data has to follow.
            self.send(b'C', "Sc\0");
            self.send(b'P', &format!("c\0{COPY}\0\0\0"));
            self.run("c");
            let end = self.dice.pick(b"SH");
            self.send(end, "");
        }
        self.perhaps_wait();
        for _ in 0..self.dice.below(3) {
            let row = self.dice.pick(&["1\n", "1\n", "1\n", "x\n"]);
            self.send(b'd', row);
        }
        match self.dice.below(5) {
            0 => self.send(b'f', "no more\0"),
            _ => self.send(b'c', ""),
        }
    }

    fn query(&mut self, sql: &str) {
        self.send(b'Q', &format!("{sql}\0"));
    }

    fn send(&mut self, kind: u8, body: &str) {
        self.send_bytes(&message(kind, &encode(body)));
    }

    fn send_bytes(&mut self, bytes: &[u8]) {
        self.model.receive(bytes);
        self.unsent.extend_from_slice(bytes);
    }

    fn perhaps_wait(&mut self) {
        if self.dice.below(2) == 0 {
            self.wait();
        }
    }

    fn wait(&mut self) {
        let answers = std::iter::from_fn(|| take_message(&mut self.model.output));
        self.flights.push(Flight {
            bytes: std::mem::take(&mut self.unsent),
            answers: answers
                .filter_map(|(kind, body)| in_words(kind, &body))
                .collect(),
            tickets: self.model.tickets(),
        });
    }
}
