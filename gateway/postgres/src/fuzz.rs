//! PostgreSQL's parsers, fed by fuzzers: see `gateway/fuzz`.

use gateway_core::fuzz_input::{Target, two_sides};
use gateway_core::net::buffer::Buffer;
use lockd_fence::refusal::Refusal;

use super::relay::{Answer, Options, Passes, Phase, Relay, Request, Route};
use super::wire::messages;
use super::wire::startup::Startup;
use super::wire::statement::{Quoting, SETTING, Verdict, judge};

/// The fuzz targets of this crate, each with its name.
pub const TARGETS: [Target; 3] = [
    ("postgres_dialog", dialog),
    ("postgres_startup", startup),
    ("postgres_statement", statement),
];

/// Fuzzes a start-up packet without its length. The packet encoded for the server must parse again
/// and contain no ticket.
fn startup(input: &[u8]) {
    let Some((version, rest)) = input.split_first_chunk::<4>() else {
        return;
    };
    let Ok(startup) = Startup::parse(*version, rest) else {
        return;
    };
    let _ = startup.database();
    let encoded = startup.encode();
    let rest = encoded.get(8..).expect("a length and a version");
    let again = Startup::parse(*version, rest).expect("what is told is one too");
    assert_eq!(again.tickets, None, "a ticket goes to the server");
    assert_eq!(again.encode(), encoded);
}

/// Fuzzes a statement's text. A ticket may be found only in a text that contains `fence`.
fn statement(input: &[u8]) {
    if judge(input) == Verdict::Session {
        let named = |part: &[u8]| part.eq_ignore_ascii_case(b"fence");
        assert!(input.windows(SETTING.len() - 7).any(named));
    }
}

/// Fuzzes the relay of a session. The input is an options byte, then records: one byte (the highest
/// bit selects the side, the others give a length) and that side's data. Whatever the two sides
/// send, the relay must write only well-formed messages.
fn dialog(input: &[u8]) {
    let Some((&bits, records)) = input.split_first() else {
        return;
    };
    let options = Options {
        shares_backend: bits & 1 != 0,
        route: match (bits & 1, bits & 2) {
            (0, 0) => Route::Direct,
            (0, _) => Route::Proxy,
            _ => Route::Pooler,
        },
        allows_two_phase: true,
        read_only: bits & 4 != 0,
        has_login: bits & (8 | 128) != 0,
        has_rules: bits & 64 == 0,
        observes: bits & 16 != 0,
    };
    let mut relay = Relay::new(options, Quoting::default(), b"", b"");
    if options.shares_backend && options.has_login {
        relay.start_with(passes());
    }
    let (said, pieces) = two_sides(records);
    let mut unread = said.each_ref().map(Vec::as_slice);
    let [mut up, mut down] = [Framing::default(), Framing::default()];
    for (side, count) in pieces {
        let read = [&mut relay.up, &mut relay.down][side].push(&unread[side][..count]);
        unread[side] = &unread[side][read..];
        loop {
            relay.advance();
            let has_moved = up.write(&mut relay.up) | down.write(&mut relay.down);
            match relay.phase() {
                Phase::Asking(request) => relay.answer(answer(request, bits & 2 == 0)),
                Phase::Dismissed(_) | Phase::Broken(_) => return,
                _ if has_moved => {}
                _ => break,
            }
        }
        if bits & 32 != 0 {
            relay.end_pause();
        }
    }
}

fn passes() -> Passes {
    Passes {
        text: "{a} 1:ff".into(),
    }
}

/// Answers for a fence that admits all tickets, or none.
fn answer(request: &Request, admits: bool) -> Answer {
    let result = admits
        .then(passes)
        .ok_or(Refusal::Unavailable("fuzzed".into()));
    match request {
        Request::Recall(_) => Answer::Recalled(result.ok()),
        Request::Admit(tickets) if admits => Answer::Admitted(vec![passes(); tickets.len()], None),
        Request::Admit(_) => Answer::Admitted(Vec::new(), result.err()),
        Request::Check => Answer::Checked,
    }
}

/// Follows the messages that the relay writes to one side.
#[derive(Default)]
struct Framing {
    /// The number of unwritten bytes of the current message.
    rest: usize,
}

impl Framing {
    /// Takes the approved bytes of a buffer, and returns whether there were any.
    fn write(&mut self, buffer: &mut Buffer) -> bool {
        let has_bytes = !buffer.all_sent();
        while !buffer.all_sent() {
            if self.rest == 0 {
                let header = messages::header(buffer.cleared()).ok().flatten();
                self.rest = header.expect("a message begins with a valid header").total;
            }
            let count = self.rest.min(buffer.cleared().len());
            self.rest -= count;
            buffer.sent(count);
        }
        let is_passing = buffer.is_passing() && !buffer.is_withholding();
        assert_eq!(self.rest > 0, is_passing, "a length is wrong");
        has_bytes
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_parser_survives_its_corpus_and_mutants_of_it() {
        lockd_testbed::fuzz::replay(&super::TARGETS);
    }
}
