//! Runs random conversations through the relay to a model server, with the bytes split anywhere and
//! the relay's inputs in any order. `CONVERSATIONS` and `CONVERSATIONS_FIRST` select the seeds.

use std::panic::{AssertUnwindSafe, catch_unwind};

use self::model::{Model, take_message};
use self::script::{Dice, Flight, generate, in_words, seeds, story};
use super::{Answer, Options, Passes, Phase, Quoting, Relay, Request};
use crate::fence::refusal::Refusal;
use crate::net::buffer::Buffer;

mod model;
mod script;

/// A client, a relay, a fence and a model server. The fence refuses the ticket `stale`.
pub(super) struct World {
    pub(super) relay: Relay,
    /// All bytes that the server has received.
    pub(super) forwarded: Vec<u8>,
    /// Whether statements and admissions are cancelled at random.
    is_disturbed: bool,
    dice: Dice,
    server: Model,
    unread: Vec<u8>,
    received: Vec<u8>,
}

pub(super) fn passes(ticket: &str) -> Result<Passes, Refusal> {
    let text = match ticket {
        "stale" => return Err(Refusal::Unavailable("refused".into())),
        "" => String::new(),
        ticket => format!("{{{ticket}}} 1:ff"),
    };
    Ok(Passes {
        text,
        can_pin: true,
    })
}

impl World {
    /// In transaction mode, the session has a ticket from its login.
    pub(super) fn new(seed: u64, options: Options) -> World {
        let (mut relay, mut server) = (
            Relay::new(options, Quoting::default(), b"", b""),
            model(options),
        );
        if options.shares_backend {
            relay.log_in_with("session", passes("session").unwrap());
        }
        server.is_relayed = true;
        World {
            relay,
            forwarded: Vec::new(),
            is_disturbed: false,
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
                self.relay.pin_idle_transaction();
            }
            self.relay.advance();
        }
        answers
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
                tickets.iter().map_while(|it| passes(it).ok()).collect(),
                tickets.iter().find_map(|it| passes(it).err()),
            ),
            Request::Register(it) => Answer::Registered(passes(&it).map(|_| Passes::default())),
            Request::Check => Answer::Checked(Ok(())),
        };
        self.relay.answer(answer);
        true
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
    if options.shares_backend && options.fences_connection {
        model.session_passes = passes("session").unwrap().text;
    }
    model
}

/// Runs `check` for each seed, and prints the conversation that fails it.
fn for_each_conversation(
    tickets: &[&str],
    acceptable: fn(&Model) -> bool,
    check: fn(&mut World, &[Flight]),
) {
    for seed in seeds(1000) {
        let options = Options {
            shares_backend: seed % 5 < 2,
            fences_connection: seed % 5 == 0,
            ..Options::default()
        };
        let flights = generate(seed, model(options), tickets, acceptable);
        let mut world = World::new(seed, options);
        if catch_unwind(AssertUnwindSafe(|| check(&mut world, &flights))).is_err() {
            let (bytes, answers) = (world.forwarded, Vec::new());
            let (client, server) = (story(&flights), story(&[Flight { bytes, answers }]));
            panic!("seed {seed}, {options:?}\n{client}\nThe server received:\n{server}");
        }
    }
}

#[test]
fn a_client_gets_the_answers_of_a_direct_run() {
    let tickets = ["a", "a", "b", "b", ""];
    for_each_conversation(
        &tickets,
        |it| !it.gateway_differs,
        |world, flights| {
            for Flight { bytes, answers } in flights {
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
        |_| true,
        |world, flights| {
            world.is_disturbed = true;
            for Flight { bytes, answers } in flights {
                world.exchange(bytes, answers.len());
            }
            world.exchange(b"", usize::MAX);
            world.is_disturbed = false;
            let work = format!("rollback; set local fence.ticket = 'a'; {}\0", model::WRITE);
            let answers = world.exchange(&model::message(b'Q', work.as_bytes()), usize::MAX);
            // A session ends if the server fails a statement for which the client does not wait.
            if !matches!(world.relay.phase(), Phase::Dismissed(_)) {
                assert_eq!(answers, ["CROLLBACK", "CSET", "CINSERT 0 1", "ZI"]);
                assert!(world.relay.is_at_rest());
            }
        },
    );
}
