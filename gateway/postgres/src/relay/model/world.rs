//! One state of the model: the real relay between a client, a fence and the model server. Runs a
//! flight until nothing moves, and panics if a promise breaks.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};

use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::buffer::Buffer;
use lockd_fence::refusal::Refusal;

use super::Choices;
use super::client::{Action, Flight, Framing};
use super::instances::{Instance, LOGIN};
use crate::relay::conversations::model::{Level, Model, message, take_message};
use crate::relay::conversations::script::in_words;
use crate::relay::conversations::statements::tickets_in;
use crate::relay::conversations::{admit, passes};
use crate::relay::{Answer, Outcomes, Phase, Quoting, Relay, Request, Route};

const SAVEPOINTS_MAX: usize = 2;

pub(super) struct World<'a> {
    instance: &'a Instance,
    relay: Relay,
    /// The messages that a proxy or pooler keeps until a Sync or Flush.
    kept: Vec<u8>,
    server: Model,
    is_closed: bool,
    /// Whether rows have been committed in a unit whose end has not reached the relay.
    has_unit_committed: bool,
}

#[derive(Default)]
pub(super) struct Outcome {
    pub(super) has_committed: bool,
    /// Whether the client got an error for a stale or refused ticket.
    pub(super) is_refused: bool,
    is_cancelled: bool,
    was_held: bool,
    /// Whether the session was ended while its input was held.
    is_given_up: bool,
    /// Whether the fence or the server has acted. An earlier handover is a flight of its own.
    has_begun: bool,
    answers: Vec<String>,
}

impl<'a> World<'a> {
    pub(super) fn new(instance: &'a Instance) -> World<'a> {
        let mut world = World {
            instance,
            relay: Relay::new(instance.options, Quoting::default(), b"", b""),
            kept: Vec::new(),
            server: Model::default(),
            is_closed: false,
            has_unit_committed: false,
        };
        world.server.is_relayed = true;
        world.server.keeps_snapshot = instance.keeps_snapshot;
        if instance.options.shares_backend {
            let passes = passes(world.login()).unwrap();
            world.server.session_passes.clone_from(&passes.text);
            world.relay.start_with(passes);
        }
        for action in instance.opening {
            world.run(
                &Flight::new(&[*action], Framing::Queries),
                &mut Choices::default(),
            );
        }
        world
    }

    /// Copies the world between two flights, when the relay holds no message.
    pub(super) fn fork(&self) -> World<'a> {
        let relay = Relay {
            up: Buffer::lazy(RELAY_BUFFER_BYTES),
            down: Buffer::lazy(RELAY_BUFFER_BYTES),
            phase: Phase::Relaying,
            outcomes: Outcomes::default(),
            expected: self.relay.expected.clone(),
            statements: self.relay.statements.clone(),
            portals: self.relay.portals.clone(),
            login_passes: self.relay.login_passes.clone(),
            read_only: None,
            early_passes: self.relay.early_passes.clone(),
            opening: self.relay.opening.clone(),
            events: VecDeque::new(),
            ..self.relay
        };
        World {
            relay,
            kept: self.kept.clone(),
            server: self.server.clone(),
            ..*self
        }
    }

    /// Identifies the state between two flights. Leaves out prepared statements and portals, which
    /// this client never uses twice.
    pub(super) fn fingerprint(&self) -> u64 {
        let (relay, server, mut hasher) = (&self.relay, &self.server, DefaultHasher::new());
        format!("{:?}", (relay.expected.without_queue(), &relay.opening)).hash(&mut hasher);
        (
            relay.is_holder,
            &relay.early_passes,
            relay.server_error as u8,
            self.has_unit_committed,
        )
            .hash(&mut hasher);
        (&server.transaction, &server.stale, server.is_skipping()).hash(&mut hasher);
        (&server.announced, server.follows_lone_ticket).hash(&mut hasher);
        hasher.finish()
    }

    pub(super) fn may_continue(&self) -> bool {
        !self.is_closed && self.server.transaction.savepoints.len() <= SAVEPOINTS_MAX
    }

    pub(super) fn run(&mut self, flight: &Flight, choices: &mut Choices) -> Outcome {
        let (mut outcome, tickets) = (Outcome::default(), self.tickets_during(flight));
        let was_skipping = self.server.is_skipping();
        // A stall can begin between two units of a pipeline.
        let split = flight
            .split()
            .filter(|_| self.instance.has_stalls && choices.happens("split"));
        let (first, later) = split.unwrap_or((&flight.bytes, &[]));
        match flight.actions[..] {
            [Action::Handover] => self.hand_over(),
            [Action::Pause] => self.relay.end_pause(),
            _ => assert_eq!(self.relay.up.push(first), first.len()),
        }
        self.settle(later, choices, &mut outcome);
        self.check_not_run(&outcome);
        if outcome.is_given_up {
            return outcome;
        }
        outcome.is_refused = outcome.has("EFN001") || outcome.has("EFN004");
        let has_reason = tickets.iter().any(|it| admit(&self.server, it).is_err());
        assert!(
            !outcome.is_refused || has_reason,
            "work is refused for a ticket that has ended"
        );
        let ends_session = self.check_session_ticket(flight, &outcome, was_skipping);
        assert!(
            !self.is_closed || has_reason || ends_session || outcome.is_cancelled,
            "a connection without a stale ticket is closed"
        );
        if !self.is_closed {
            self.check_settled(flight, &outcome);
            self.forget_history();
        }
        outcome
    }

    /// Moves messages until all are answered. The relay sees each answer as early as possible, and
    /// the client's `later` bytes once it has forwarded the earlier ones.
    fn settle(&mut self, mut later: &[u8], choices: &mut Choices, outcome: &mut Outcome) {
        let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
        while !self.is_closed {
            self.relay.advance();
            let may_hold = self.instance.has_stalls && !outcome.was_held;
            if may_hold && !self.relay.up.all_sent() && choices.happens("hold") {
                self.hold(&mut to_server, choices, outcome);
            }
            assert!(!self.relay.expected.lacks_pin(), "the audit has failed");
            if !self.relay.up.all_sent() {
                self.relay.note_write();
            }
            self.forward(&mut to_server);
            drain(&mut self.relay.down, &mut to_client);
            match self.relay.phase() {
                _ if self.is_closed => {}
                Phase::Dismissed(_) => self.is_closed = true,
                _ if !later.is_empty() => {
                    assert_eq!(self.relay.up.push(later), later.len());
                    later = &[];
                }
                Phase::Asking(request) => {
                    let answer = match request {
                        Request::Admit(_) if self.cancels(choices, outcome) => {
                            self.relay.cancel();
                            Answer::Admitted(Vec::new(), None)
                        }
                        _ => self.answer(request.clone(), choices),
                    };
                    self.announce(&answer, &to_server);
                    self.relay.answer(answer);
                    outcome.has_begun = true;
                }
                _ if to_server.is_empty() => break,
                _ => {
                    self.serve(&mut to_server, choices, outcome);
                    while self.deliver() {}
                }
            }
        }
        while let Some((kind, body)) = take_message(&mut to_client) {
            outcome.answers.extend(in_words(kind, &body));
        }
        if outcome.is_given_up {
            self.check_last_answer(&to_server, outcome);
        } else if self.server.is_skipping() && matches!(self.relay.phase(), Phase::Dismissed(_)) {
            // The server still handles the input that it received before the session ended.
            self.server.receive(&to_server);
            assert!(
                self.server.rows.is_empty(),
                "work commits behind a failed statement that the client has not sent"
            );
        }
    }

    /// Moves the relay's output to the server. On the way, a Query overtakes the messages of an
    /// unfinished unit, unless the route is direct.
    fn forward(&mut self, to_server: &mut Vec<u8>) {
        let mut sent = Vec::new();
        drain(&mut self.relay.up, &mut sent);
        while let Some((kind, body)) = take_message(&mut sent) {
            if kind == b'Q' && self.instance.options.route != Route::Direct {
                to_server.extend(message(kind, &body));
                continue;
            }
            self.kept.extend(message(kind, &body));
            if self.instance.options.route == Route::Direct || matches!(kind, b'S' | b'H') {
                to_server.append(&mut self.kept);
            }
        }
    }

    /// Tells the server model of an admitted ticket whose `BEGIN` the relay still holds. The client
    /// hears that it was accepted, so the server has to get it before any write.
    fn announce(&mut self, answer: &Answer, unserved: &[u8]) {
        if let Answer::Admitted(passes, None) = answer
            && let [only] = &passes[..]
            && self.relay.opening.is_some()
            && (unserved.is_empty() || unserved == message(b'H', b""))
        {
            self.server.announced = tickets_in(&only.text).next();
        }
    }

    /// Holds the relay's input while the server answers the messages that were `sent` before. The
    /// shell may give up before each message of those answers, and after the last.
    fn hold(&mut self, sent: &mut Vec<u8>, choices: &mut Choices, outcome: &mut Outcome) {
        (outcome.was_held, outcome.has_begun) = (true, true);
        while !self.is_closed {
            match self.relay.phase() {
                Phase::Dismissed(_) => return,
                Phase::Asking(request @ Request::Recall(_)) => {
                    let answer = self.answer(request.clone(), choices);
                    self.relay.answer(answer);
                }
                _ if choices.happens("give up") => return self.give_up(choices, outcome),
                _ if sent.is_empty() && self.server.output.is_empty() => return,
                _ => {
                    self.serve(sent, choices, outcome);
                    self.deliver();
                }
            }
            self.relay.advance();
        }
    }

    fn give_up(&mut self, choices: &mut Choices, outcome: &mut Outcome) {
        match choices.happens("cancel") {
            true => self.relay.cancel_held_input(),
            false => self
                .relay
                .refuse_held_input(&Refusal::Unavailable("silence".into())),
        }
        self.relay.advance();
        assert!(self.relay.up.all_sent(), "held input outlasts its session");
        outcome.is_given_up = true;
    }

    /// Lets the server handle the input that was `sent` before the session ended, and compares the
    /// effect with the session's last error.
    fn check_last_answer(&mut self, sent: &[u8], outcome: &Outcome) {
        let was_answered =
            sent.is_empty() && self.server.output.is_empty() && !self.server.has_half_unit;
        self.server.receive(sent);
        match outcome.answers.last().map(String::as_str) {
            Some("EFN004" | "E57014") => assert!(
                self.server.rows.is_empty() && !self.has_unit_committed,
                "a statement that was reported as refused takes effect"
            ),
            // In transaction mode, half a unit that has waited in the relay counts as forwarded.
            Some("E08006") => assert!(
                !was_answered || self.instance.options.shares_backend,
                "a known outcome is reported as unknown"
            ),
            other => panic!("a held session ends with {other:?}"),
        }
    }

    /// Checks that `57014` and `FN004` hide no write, not even an uncommitted one: the client must
    /// have the answer to each write that the server has run.
    fn check_not_run(&mut self, outcome: &Outcome) {
        let written = std::mem::take(&mut self.server.written);
        let is_write = |it: &&String| matches!(it.as_str(), "CINSERT 0 1" | "CCALL" | "CDO");
        let is_denied = outcome.has("E57014") || outcome.has("EFN004");
        // A backend that is ended loses the answers that it has not flushed.
        if is_denied && (outcome.is_given_up || !self.is_closed) {
            let answered = outcome.answers.iter().filter(is_write).count();
            assert_eq!(
                written, answered,
                "a write that was reported as not run has run"
            );
        }
    }

    /// Decides whether the flight's only cancel request arrives at this moment.
    fn cancels(&self, choices: &mut Choices, outcome: &mut Outcome) -> bool {
        let cancels =
            self.instance.has_cancels && !outcome.is_cancelled && choices.happens("cancel");
        outcome.is_cancelled |= cancels;
        cancels
    }

    /// Lets the server handle messages until it sends something.
    fn serve(&mut self, input: &mut Vec<u8>, choices: &mut Choices, outcome: &mut Outcome) {
        while self.server.output.is_empty()
            && let Some((kind, body)) = take_message(input)
        {
            if matches!(kind, b'Q' | b'E') && !self.server.is_skipping() {
                let has_successor = self.instance.superseded != self.server.stale.as_deref();
                if has_successor && outcome.has_begun && choices.happens("handover") {
                    self.hand_over();
                }
                if self.is_closed {
                    return;
                }
                self.server.is_interrupted = self.cancels(choices, outcome);
                outcome.has_begun = true;
            }
            self.server.receive(&message(kind, &body));
            self.server.is_interrupted = false;
            for row in std::mem::take(&mut self.server.rows) {
                self.check_commit(&row.tickets);
                (outcome.has_committed, self.has_unit_committed) = (true, true);
            }
        }
    }

    /// Passes the server's next message to the relay. Returns `false` if there is none.
    fn deliver(&mut self) -> bool {
        let Some((kind, body)) = take_message(&mut self.server.output) else {
            return false;
        };
        let answer = message(kind, &body);
        assert_eq!(self.relay.down.push(&answer), answer.len());
        self.has_unit_committed &= kind != b'Z';
        true
    }

    /// Admits the successor, which ends a backend that has the old ticket's pin or registration.
    fn hand_over(&mut self) {
        let (Some(ticket), None) = (self.instance.superseded, &self.server.stale) else {
            return;
        };
        let transaction = &mut self.server.transaction;
        let is_registered = self.instance.options.has_login && ticket == LOGIN;
        self.is_closed = transaction.level.pins.iter().any(|it| it == ticket)
            || (is_registered && !self.instance.options.shares_backend);
        transaction.sees_stale_pass = self.instance.keeps_snapshot && transaction.has_snapshot;
        self.server.stale = Some(ticket.into());
    }

    /// Answers as the shell and the fence do. A remembered pass may be stale.
    fn answer(&mut self, request: Request, choices: &mut Choices) -> Answer {
        let admit = |tickets: &String| admit(&self.server, tickets);
        match request {
            Request::Recall(it) => {
                Answer::Recalled(passes(&it).ok().filter(|_| choices.happens("remembered")))
            }
            Request::Admit(all) => Answer::Admitted(
                all.iter().map_while(|it| admit(it).ok()).collect(),
                all.iter().find_map(|it| admit(it).err()),
            ),
            Request::Check => Answer::Checked,
        }
    }

    /// Returns the ticket of the session's login, or nothing.
    fn login(&self) -> &'static str {
        match self.instance.options.has_login {
            true => LOGIN,
            false => "",
        }
    }

    /// Lists the tickets that may count at some moment of a flight.
    fn tickets_during(&self, flight: &Flight) -> Vec<String> {
        let transaction = &self.server.transaction;
        let mut tickets = vec![self.login().to_owned()];
        for level in transaction.savepoints.iter().chain([&transaction.level]) {
            tickets.extend(level.tickets.iter().chain(&level.pins).cloned());
        }
        tickets.extend(self.server.announced.clone());
        let presented = flight.actions.iter().filter_map(|it| it.local_ticket());
        tickets.extend(presented.map(String::from));
        tickets
    }

    fn check_commit(&self, tickets: &[String]) {
        for ticket in tickets.iter().map(String::as_str).chain([self.login()]) {
            assert!(
                admit(&self.server, ticket).is_ok(),
                "a stale write commits under {ticket}"
            );
        }
    }

    fn check_settled(&self, flight: &Flight, outcome: &Outcome) {
        let (relay, transaction) = (&self.relay, &self.server.transaction);
        let is_empty = relay.up.filled().is_empty() && !relay.up.is_withholding();
        assert!(
            is_empty && relay.expected.oldest().is_none(),
            "the relay is stuck"
        );
        assert!(
            flight.actions != [Action::Pause] || relay.opening.is_none(),
            "the server never hears of a paused client's transaction"
        );
        let (level, tickets) = (&transaction.level, self.server.tickets());
        if flight.actions == [Action::Pause] && level.has_table_lock {
            let is_pinned = tickets.iter().all(|it| level.pins.contains(it));
            assert!(
                is_pinned,
                "a paused holder keeps a table lock without its pin"
            );
        }
        // The server learns of tickets only through the relay, which could drop one.
        let is_accepted = outcome.has("C") && !outcome.has("E") && self.server.is_relayed;
        let presented = flight.actions.last().and_then(|it| it.local_ticket());
        if let Some(ticket) = presented.filter(|it| is_accepted && !it.is_empty())
            && (transaction.is_block || self.server.has_half_unit)
        {
            assert!(
                tickets.iter().any(|it| it == ticket),
                "an accepted ticket does not count"
            );
        }
    }

    /// Returns whether the flight's ticket for the session has closed the connection. It must,
    /// unless an earlier error in its unit makes the server skip it.
    fn check_session_ticket(&self, flight: &Flight, outcome: &Outcome, was_skipping: bool) -> bool {
        let Some(position) = (flight.actions.iter()).position(|it| *it == Action::SetSession)
        else {
            return false;
        };
        let is_refused = self.is_closed && outcome.answers.last().is_some_and(|it| it == "EFN005");
        assert!(
            is_refused || was_skipping || self.server.is_skipping(),
            "a connection outlasts its ticket for the session"
        );
        assert!(
            position > 0 || was_skipping || !outcome.has("C"),
            "a statement runs behind a ticket for the session"
        );
        is_refused
    }

    /// Removes repetitions from the server's state, so that equivalent states are equal.
    fn forget_history(&mut self) {
        let transaction = &mut self.server.transaction;
        transaction.portals.clear();
        transaction.has_executed = false;
        transaction.savepoints.iter_mut().for_each(normalise);
        normalise(&mut transaction.level);
    }
}

impl Outcome {
    fn has(&self, start: &str) -> bool {
        self.answers.iter().any(|it| it.starts_with(start))
    }
}

fn normalise(level: &mut Level) {
    let mut unused = level.tickets.split_off(level.used);
    unused.retain(|it| !level.tickets.contains(it));
    for list in [&mut level.tickets, &mut unused, &mut level.pins] {
        list.sort();
        list.dedup();
    }
    (level.used, level.rows) = (level.tickets.len(), level.rows.min(1));
    level.tickets.append(&mut unused);
}

fn drain(from: &mut Buffer, into: &mut Vec<u8>) {
    while !from.all_sent() {
        into.extend_from_slice(from.cleared());
        from.sent(from.cleared().len());
    }
}
