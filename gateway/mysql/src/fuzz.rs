//! MariaDB's parsers, fed by fuzzers: see `gateway/fuzz`.

use gateway_core::fuzz_input::{Target, two_sides};
use gateway_core::net::buffer::Buffer;
use lockd_fence::refusal::Refusal;
use lockd_protocol::types::LockName;

use super::relay::{Answer as Outcome, Earlier, Options, Phase, Registration, Relay, Request};
use super::wire::handshake::{Answer, Greeting, is_ssl_request};
use super::wire::packet;
use super::wire::response::{AUTOCOMMIT, Dialect};
use super::wire::statement::{TRANSACTION_VARIABLE, VARIABLE, Verdict, effects, judge};

/// The fuzz targets of this crate, each with its name.
pub const TARGETS: [Target; 4] = [
    ("mysql_answer", answer),
    ("mysql_dialog", dialog),
    ("mysql_greeting", greeting),
    ("mysql_statement", statement),
];

/// Fuzzes the relay of a session. The input is an options byte, then records: one byte (the highest
/// bit selects the side, the others give a length) and that side's data. Whatever the two sides
/// send, the relay must write only whole packets.
fn dialog(input: &[u8]) {
    let Some((&bits, records)) = input.split_first() else {
        return;
    };
    let options = Options {
        dialect: Dialect {
            no_eof: bits & 1 != 0,
            may_omit_columns: bits & 2 != 0,
            query_attributes: bits & 4 != 0,
        },
        ..Options::default()
    };
    let mut relay = Relay::new(options, AUTOCOMMIT, b"", b"");
    if bits & 16 != 0 {
        let login = Vec::from_iter(LockName::new("login"));
        relay.start_with(Registration {
            is_in_fence: true,
            bound: login.clone(),
            login,
            ..Registration::default()
        });
    }
    let (said, pieces) = two_sides(records);
    let mut unread = said.each_ref().map(Vec::as_slice);
    let mut unwritten = [0, 0];
    for (side, count) in pieces {
        let read = [&mut relay.up, &mut relay.down][side].push(&unread[side][..count]);
        unread[side] = &unread[side][read..];
        loop {
            relay.advance();
            let has_moved =
                write(&mut relay.up, &mut unwritten[0]) | write(&mut relay.down, &mut unwritten[1]);
            match relay.phase() {
                Phase::Asking(request) => {
                    let (outcome, registration) = grant(&relay, request, bits & 8 == 0);
                    relay.answer(outcome, registration);
                }
                Phase::Superseded(_) | Phase::Dismissed(_) | Phase::Broken(_) => return,
                Phase::Relaying if has_moved => {}
                Phase::Relaying => break,
            }
        }
        if bits & 32 != 0 && relay.may_yield() {
            relay.yield_to_successor(Refusal::Unavailable("fuzzed".into()));
        }
    }
}

/// Returns the answer of a fake fence that admits all tickets, or none. Each word of a ticket text
/// stands for one lock.
pub(super) fn grant(relay: &Relay, request: &Request, admits: bool) -> (Outcome, Registration) {
    let result = match admits {
        true => Ok(()),
        false => Err(Refusal::Unavailable("fuzzed".into())),
    };
    let (outcome, tickets) = match request {
        Request::Reset => (Outcome::Reset(result), ""),
        Request::Admit { tickets, .. } => (Outcome::Admitted(result), tickets.as_str()),
        Request::Welcome(_) => (Outcome::Welcomed(Ok(())), ""),
        Request::Keep { .. } => (Outcome::Kept(admits), ""),
        Request::Unbind => (Outcome::Unbound(admits), ""),
        Request::Restore => (Outcome::Restored(result), ""),
    };
    let carried = if admits { tickets } else { "" };
    let locks =
        |text: &str| Vec::from_iter(text.split(' ').filter_map(|it| LockName::new(it).ok()));
    let login = relay.registration().login.clone();
    let mut bound = match request {
        Request::Admit {
            earlier: Earlier::Retain,
            ..
        }
        | Request::Keep { .. } => relay.registration().bound.clone(),
        Request::Admit {
            earlier: Earlier::Drop,
            ..
        }
        | Request::Unbind => Vec::new(),
        _ if admits => login.clone(),
        _ => Vec::new(),
    };
    bound.extend(locks(carried));
    let registration = Registration {
        carried: carried.to_owned(),
        locks: locks(carried),
        is_in_fence: !bound.is_empty(),
        bound,
        login,
        is_unsettled: false,
    };
    (outcome, registration)
}

/// Takes the approved bytes of a buffer, and returns whether there were any. `unwritten` counts the
/// remaining bytes of the current packet.
fn write(buffer: &mut Buffer, unwritten: &mut usize) -> bool {
    let has_bytes = !buffer.all_sent();
    while !buffer.all_sent() {
        if *unwritten == 0 {
            let header = packet::header(buffer.cleared());
            *unwritten = header.expect("a packet begins with its header").total();
        }
        let count = buffer.cleared().len().min(*unwritten);
        *unwritten -= count;
        buffer.sent(count);
    }
    assert_eq!(*unwritten > 0, buffer.is_passing(), "a length is wrong");
    has_bytes
}

/// Fuzzes the parser of the server's greeting. The greeting that is re-encoded for the client must
/// parse again.
fn greeting(input: &[u8]) {
    let Ok(greeting) = Greeting::parse(input) else {
        return;
    };
    for tls in [false, true] {
        let encoded = Greeting::parse(&greeting.for_client(tls)).expect("what is told is one too");
        assert_eq!(encoded.offers_tls(), tls);
        assert_eq!(encoded.connection, greeting.connection);
    }
}

/// Fuzzes a handshake response. The input is the greeting's length, the greeting, and the response.
fn answer(input: &[u8]) {
    let Some((&length, rest)) = input.split_first() else {
        return;
    };
    let (greeting, answer) = rest.split_at(usize::from(length).min(rest.len()));
    let Ok(greeting) = Greeting::parse(greeting) else {
        return;
    };
    let _ = is_ssl_request(answer);
    let Ok(read) = Answer::parse(answer, &greeting) else {
        return;
    };
    for tls in [false, true] {
        let encoded = read.for_server(tls);
        let again = Answer::parse(&encoded, &greeting).expect("what is told is one too");
        assert_eq!(again.tickets, read.tickets);
        assert_eq!(again.dialect, read.dialect);
    }
}

/// Fuzzes a statement's text. A ticket may be found only in a text that names a ticket variable.
fn statement(input: &[u8]) {
    if !matches!(judge(input, true), Verdict::Pass | Verdict::Xa) {
        let is_named = |variable: &str| {
            let mut parts = input.windows(variable.len());
            parts.any(|part| part.eq_ignore_ascii_case(variable.as_bytes()))
        };
        assert!(is_named(VARIABLE) || is_named(TRANSACTION_VARIABLE));
    }
    assert!(effects(input, true).count() <= input.len() + 1);
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_parser_survives_its_corpus_and_mutants_of_it() {
        lockd_testbed::fuzz::replay(&super::TARGETS);
    }
}
