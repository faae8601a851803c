//! Runs random conversations through the relay to a model server, with the bytes split anywhere and
//! the relay's inputs in any order. `CONVERSATIONS` and `CONVERSATIONS_FIRST` select the seeds.

use std::panic::{AssertUnwindSafe, catch_unwind};

use gateway_core::net::buffer::Buffer;
use lockd_fence::refusal::Refusal;
use lockd_protocol::types::{LockName, Token};

use self::model::{Model, take_message};
use self::promise::{Handover, Observed, assert_variety};
use self::script::{Dice, Flight, Terms, generate, in_words, seeds, story};
use self::statements::{Dialect, WRITE};
use super::{Answer, Options, Passes, Phase, Quoting, Relay, Request, Route};

pub(super) mod model;
mod promise;
pub(super) mod script;
pub(super) mod statements;

/// A client, a relay, a fence and a model server. The fence refuses the ticket `stale`.
pub(super) struct World {
    pub(super) relay: Relay,
    /// All bytes that the server has received.
    pub(super) forwarded: Vec<u8>,
    /// Whether statements and admissions are cancelled at random.
    is_disturbed: bool,
    /// Whether an admission has ended the backend.
    is_closed: bool,
    dice: Dice,
    server: Model,
    unread: Vec<u8>,
    received: Vec<u8>,
}

pub(super) fn passes(ticket: &str) -> Result<Passes, Refusal> {
    let text = match ticket {
        "stale" => return Err(Refusal::Unavailable("refused".into())),
        "" => String::new(),
        ticket => format!("{{{}}} 1:ff", ticket.replace(' ', ",")),
    };
    Ok(Passes { text })
}

impl World {
    pub(super) fn new(seed: u64, options: Options) -> World {
        let (mut relay, mut server) = (
            Relay::new(options, Quoting::default(), b"", b""),
            model(options),
        );
        if options.shares_backend && options.has_login {
            relay.start_with(passes("session").unwrap());
        }
        server.is_relayed = true;
        World {
            relay,
            forwarded: Vec::new(),
            is_disturbed: false,
            is_closed: false,
            dice: Dice(!seed),
            server,
            unread: Vec::new(),
            received: Vec::new(),
        }
    }

    /// Sends bytes, and returns the client's answers once it has `enough`, or nothing moves.
    pub(super) fn exchange(&mut self, bytes: &[u8], enough: usize) -> Vec<String> {
        self.unread.extend_from_slice(bytes);
        let mut answers = Vec::new();
        while answers.len() < enough {
            if let Some((kind, body)) = take_message(&mut self.received) {
                answers.extend(in_words(kind, &body));
                continue;
            }
            let first = self.dice.below(5);
            if !(0..5).any(|offset| self.act((first + offset) % 5)) {
                break;
            }
            if self.dice.below(8) == 0 {
                self.relay.end_pause();
            }
            self.relay.advance();
            assert!(!self.relay.expected.lacks_pin(), "the audit has failed");
            self.assert_pooler_has_no_half_unit();
        }
        answers
    }

    /// A pooler may give the backend away when it sees the last ReadyForQuery, which can be as late
    /// as the relay's next read.
    fn assert_pooler_has_no_half_unit(&self) {
        let mut answers = self.server.output.windows(6);
        let last_ready = answers.rfind(|it| it.starts_with(b"Z\0\0\0\x05"));
        let may_give_away =
            self.relay.options.shares_backend && last_ready.is_some_and(|it| it[5] == b'I');
        let is_waiting = self.relay.up.all_sent() && !self.relay.up.is_passing();
        assert!(
            !(may_give_away && is_waiting && self.server.has_half_unit) || self.is_disturbed,
            "another client could inherit half a unit"
        );
    }

    /// Runs a conversation, during which another gateway admits the successor of one ticket.
    fn hand_over(&mut self, flights: &[Flight], handover: &Handover) -> Observed {
        let mut observed = Observed::default();
        for (index, flight) in flights[..handover.flights].iter().enumerate() {
            let enough = match handover.is_racing && index + 1 == handover.flights {
                true => self.dice.below(flight.answers.len() + 1),
                false => flight.answers.len(),
            };
            observed
                .answers
                .extend(self.exchange(&flight.bytes, enough));
        }
        self.server.stale = Some(handover.ticket.clone());
        self.is_closed = self
            .server
            .transaction
            .level
            .pins
            .contains(&handover.ticket);
        observed.rows_at_admission = self.server.rows.len();
        for flight in &flights[handover.flights..] {
            observed
                .answers
                .extend(self.exchange(&flight.bytes, flight.answers.len()));
        }
        observed.answers.extend(self.exchange(b"", usize::MAX));
        observed.is_closed = self.is_closed || matches!(self.relay.phase(), Phase::Dismissed(_));
        observed.rows_at_end = self.server.rows.len();
        observed
    }

    /// Moves some bytes in one of four places, or answers a request. Returns whether it could.
    fn act(&mut self, action: usize) -> bool {
        let few = 1 + self.dice.below(40);
        let most = self.dice.pick(&[1, few, few, usize::MAX, usize::MAX]);
        match action {
            0 => read(&mut self.unread, &mut self.relay.up, most),
            1 => read(&mut self.server.output, &mut self.relay.down, most),
            2 => write(&mut self.relay.down, most, |it| {
                self.received.extend_from_slice(it)
            }),
            3 if self.is_closed => false,
            3 => write(&mut self.relay.up, most, |bytes| {
                self.server.is_interrupted = self.is_disturbed && self.dice.below(12) == 0;
                self.forwarded.extend_from_slice(bytes);
                self.server.receive(bytes);
            }),
            _ => self.answer(),
        }
    }

    fn answer(&mut self) -> bool {
        let Phase::Asking(request) = self.relay.phase() else {
            return false;
        };
        let answer = match request.clone() {
            Request::Recall(it) => {
                Answer::Recalled(passes(&it).ok().filter(|_| self.dice.below(2) == 0))
            }
            Request::Admit(_) if self.is_disturbed && self.dice.below(12) == 0 => {
                self.relay.cancel();
                Answer::Admitted(Vec::new(), None)
            }
            Request::Admit(tickets) => Answer::Admitted(
                tickets
                    .iter()
                    .map_while(|it| admit(&self.server, it).ok())
                    .collect(),
                tickets.iter().find_map(|it| admit(&self.server, it).err()),
            ),
            Request::Check => Answer::Checked,
        };
        self.relay.answer(answer);
        true
    }
}

pub(super) fn admit(server: &Model, tickets: &str) -> Result<Passes, Refusal> {
    match tickets
        .split(' ')
        .find(|it| server.stale.as_deref() == Some(it))
    {
        Some(lock) => Err(Refusal::Stale {
            lock: LockName::new(lock).unwrap(),
            presented: Token(1),
            needed: Some(Token(2)),
        }),
        None => passes(tickets),
    }
}

fn read(from: &mut Vec<u8>, into: &mut Buffer, most: usize) -> bool {
    let count = into.push(&from[..most.min(from.len())]);
    from.drain(..count);
    count > 0
}

fn write(from: &mut Buffer, most: usize, into: impl FnOnce(&[u8])) -> bool {
    let count = most.min(from.cleared().len());
    into(&from.cleared()[..count]);
    from.sent(count);
    count > 0
}

fn model(options: Options) -> Model {
    let mut model = Model::default();
    if options.shares_backend && options.has_login {
        model.session_passes = passes("session").unwrap().text;
    }
    model
}

/// Runs `check` for each seed, and prints the conversation that fails it.
fn for_each_conversation(
    tickets: &[&str],
    dialects: &[Dialect],
    is_acceptable: fn(&Model) -> bool,
    mut check: impl FnMut(u64, &mut World, &[Flight]),
) {
    for seed in seeds(1000) {
        let options = Options {
            shares_backend: seed % 5 < 3,
            route: match (seed % 5, seed % 2) {
                (..3, _) => Route::Pooler,
                (_, 0) => Route::Direct,
                _ => Route::Proxy,
            },
            has_login: matches!(seed % 5, 0 | 1 | 3),
            has_rules: seed % 5 == 1,
            ..Options::default()
        };
        let (mut start, mut world) = (model(options), World::new(seed, options));
        start.dialect = dialects[seed as usize % dialects.len()];
        world.server.dialect = start.dialect;
        let (name, value) = start.dialect.setting();
        world
            .relay
            .quoting
            .reported(format!("{name}\0{value}\0").as_bytes());
        let terms = Terms {
            tickets,
            is_pooled: false,
            is_acceptable,
        };
        let flights = generate(seed, start, terms);
        if catch_unwind(AssertUnwindSafe(|| check(seed, &mut world, &flights))).is_err() {
            let forwarded = Flight {
                bytes: world.forwarded,
                ..Flight::default()
            };
            let (client, server) = (story(&flights), story(&[forwarded]));
            panic!("seed {seed}, {options:?}\n{client}\nThe server received:\n{server}");
        }
    }
}

const DIALECTS: [Dialect; 4] = [
    Dialect::Standard,
    Dialect::Standard,
    Dialect::BackslashEscapes,
    Dialect::ShiftJis,
];

#[test]
fn no_write_under_a_ticket_commits_after_its_successors_admission() {
    let (tickets, mut endings) = (["a", "a", "b", "b", "c", "a c", ""], Vec::new());
    for_each_conversation(
        &tickets,
        &DIALECTS,
        |it| !it.gateway_differs,
        |seed, world, flights| {
            let mut start = model(world.relay.options);
            (start.dialect, world.server.is_lenient) = (world.server.dialect, true);
            let handover = Handover::choose(seed, flights, "a");
            let observed = world.hand_over(flights, &handover);
            let ending = handover.check(&start, flights, &observed);
            endings.push(ending.unwrap_or_else(|it| panic!("{it}\n{handover:?}\n{observed:?}")));
        },
    );
    assert_variety(&endings);
}

#[test]
fn a_client_gets_the_answers_of_a_direct_run() {
    let tickets = ["a", "a", "b", "b", "c", "a c", ""];
    for_each_conversation(
        &tickets,
        &[Dialect::Standard],
        |it| !it.gateway_differs,
        |_, world, flights| {
            for Flight { bytes, answers, .. } in flights {
                assert_eq!(world.exchange(bytes, answers.len()), *answers);
            }
            assert!(world.exchange(b"", usize::MAX).is_empty() && world.relay.is_at_rest());
        },
    );
}

#[test]
fn refusals_and_cancels_let_no_write_run_without_its_pin() {
    let tickets = ["a", "a", "a", "b", "b", "", "stale"];
    for_each_conversation(
        &tickets,
        &DIALECTS,
        |_| true,
        |_, world, flights| {
            world.is_disturbed = true;
            for Flight { bytes, answers, .. } in flights {
                world.exchange(bytes, answers.len());
            }
            world.exchange(b"", usize::MAX);
            world.is_disturbed = false;
            // The conversation may have ended with a lone ticket.
            world.exchange(&model::message(b'Q', b"begin\0"), usize::MAX);
            let work = format!("rollback; set local fence.ticket = 'a'; {WRITE}\0");
            let answers = world.exchange(&model::message(b'Q', work.as_bytes()), usize::MAX);
            // A session ends if the server fails a statement for which the client does not wait.
            if !matches!(world.relay.phase(), Phase::Dismissed(_)) {
                assert_eq!(answers, ["CROLLBACK", "CSET", "CINSERT 0 1", "ZI"]);
                assert!(world.relay.is_at_rest());
            }
        },
    );
}
