//! Tests of the relay, which is fed with the bytes of client and server. `framing` has those of the
//! packets, and this file those of the tickets.

mod framing;

use lockd_protocol::types::Token;

use super::*;
use crate::fuzz::grant;
use crate::wire::packet::{self, HEADER_BYTES, packet};
use crate::wire::response::{AUTOCOMMIT, IN_TRANSACTION};

const IDLE: u16 = AUTOCOMMIT;
const OPEN: u16 = AUTOCOMMIT | IN_TRANSACTION;
const WRITE: &str = "update t set v = 1";
const PING: &str = "\x0e";

/// A relay, and the bytes that it has written to each side.
struct Bench {
    relay: Relay,
    to_server: Vec<u8>,
    to_client: Vec<u8>,
}

fn query(text: &str) -> Vec<u8> {
    packet(0, &[b"\x03", text.as_bytes()].concat())
}

fn present(tickets: &str) -> String {
    format!("set @fence_transaction_ticket = '{tickets}'")
}

fn overtaken() -> Refusal {
    Refusal::Unavailable("overtaken".into())
}

impl Bench {
    fn new() -> Bench {
        Bench::with(Options::default())
    }

    fn with(options: Options) -> Bench {
        Bench {
            relay: Relay::new(options, IDLE, b"", b""),
            to_server: Vec::new(),
            to_client: Vec::new(),
        }
    }

    fn with_login() -> Bench {
        let (mut bench, login) = (Bench::new(), vec![LockName::new("own").unwrap()]);
        bench.relay.start_with(Registration {
            is_in_fence: true,
            bound: login.clone(),
            login,
            ..Registration::default()
        });
        bench
    }

    fn advance(&mut self) {
        self.relay.advance();
        let Relay { up, down, .. } = &mut self.relay;
        for (buffer, written) in [(up, &mut self.to_server), (down, &mut self.to_client)] {
            while !buffer.all_sent() {
                written.extend_from_slice(buffer.cleared());
                buffer.sent(buffer.cleared().len());
            }
        }
    }

    /// Feeds the client's bytes, `step` at a time, and returns the bytes for the server.
    fn client(&mut self, bytes: &[u8], step: usize) -> Vec<u8> {
        for chunk in bytes.chunks(step) {
            assert_eq!(self.relay.up.push(chunk), chunk.len());
            self.advance();
        }
        std::mem::take(&mut self.to_server)
    }

    /// Feeds the server's bytes, `step` at a time, and returns the bytes for the client.
    fn server(&mut self, bytes: &[u8], step: usize) -> Vec<u8> {
        for chunk in bytes.chunks(step) {
            assert_eq!(self.relay.down.push(chunk), chunk.len());
            self.advance();
        }
        std::mem::take(&mut self.to_client)
    }

    /// Sends a query that must reach the server, which answers with this status.
    fn run(&mut self, text: &str, status: u16) {
        assert_eq!(self.client(&query(text), 1000), query(text));
        self.server(&packet::ok(1, status), 1000);
    }

    /// Sends a query that must be refused at once, and returns the error.
    fn refused(&mut self, text: &str) -> String {
        self.to_client.clear();
        assert_eq!(self.client(&query(text), 1000), b"");
        self.error()
    }

    fn error(&mut self) -> String {
        let error = std::mem::take(&mut self.to_client);
        assert_eq!(error[HEADER_BYTES], packet::ERR);
        String::from_utf8_lossy(&error).into_owned()
    }

    /// Checks the gateway's own command, and answers it. No request may be pending meanwhile.
    fn own(&mut self, part: &str, answer: &[u8]) {
        let command = String::from_utf8_lossy(&std::mem::take(&mut self.to_server)).into_owned();
        assert!(command.contains(part), "{command:?}");
        assert_eq!(self.relay.phase, Phase::Relaying);
        self.to_client.clear();
        assert_eq!(self.server(answer, 1000), b"");
    }

    /// Grants the pending request, and returns it.
    fn grant(&mut self) -> Request {
        let Phase::Asking(request) = &self.relay.phase else {
            panic!("no request is pending: {:?}", self.relay.phase);
        };
        let request = request.clone();
        let (answer, registration) = grant(&self.relay, &request, true);
        self.relay.answer(answer, registration);
        self.advance();
        request
    }

    /// Presents tickets for a transaction, and returns the fate of the earlier ones.
    fn present(&mut self, tickets: &str, status: u16) -> Earlier {
        // The gateway answers a repeated presentation itself.
        if !self.client(&query(&present(tickets)), 1000).is_empty() {
            self.server(&packet::ok(1, status), 1000);
        }
        match self.grant() {
            Request::Admit { earlier, .. } => earlier,
            other => panic!("{other:?}"),
        }
    }

    fn overtake(&mut self) {
        assert!(self.relay.may_yield());
        self.relay.yield_to_successor(overtaken());
        self.advance();
    }
}

/// Builds a result with one value.
fn result(value: &str, status: u16) -> Vec<u8> {
    let [low, high] = status.to_le_bytes();
    let (eof, row) = (
        [0xfe, 0, 0, low, high],
        [&[value.len() as u8], value.as_bytes()].concat(),
    );
    let payloads: [&[u8]; 5] = [&[1], b"\x03def", &eof, &row, &eof];
    let packets = (1..).zip(payloads).map(|(at, it)| packet(at, it));
    packets.flatten().collect()
}

#[test]
fn a_presentation_and_later_commands_wait_for_the_admission() {
    let mut bench = Bench::new();
    let show = query(&present("a b"));
    assert_eq!(bench.client(&[&show[..], &query(WRITE)].concat(), 1), show);
    assert_eq!(bench.server(&packet::ok(1, IDLE), 1), b"");
    assert_eq!(bench.to_server, b"");
    bench.grant();
    assert_eq!(bench.to_client, packet(1, &[0, 2, 0, 2, 0, 0, 0]));
    assert_eq!(bench.to_server, query(WRITE));
}

#[test]
fn a_further_ticket_adds_to_earlier_ones_until_it_is_withdrawn() {
    let mut bench = Bench::new();
    assert_eq!(bench.present("a", IDLE), Earlier::Drop);
    assert_eq!(bench.present("b", IDLE), Earlier::Retain);
    assert_eq!(bench.present("", IDLE), Earlier::Drop);
}

#[test]
fn no_ticket_of_a_transaction_displaces_the_connections() {
    let mut bench = Bench::with_login();
    bench.run("set autocommit = 0", 0);
    assert_eq!(bench.present("", 0), Earlier::Retain);
    let mut bench = Bench::with_login();
    assert_eq!(bench.present("a", IDLE), Earlier::Retain);
    assert_eq!(bench.present("", IDLE), Earlier::Restore);
    let mut bench = Bench::with_login();
    bench.present("a", IDLE);
    bench.relay.yield_to_successor(Refusal::Stale {
        lock: LockName::new("a").unwrap(),
        presented: Token(1),
        needed: Some(Token(2)),
    });
    assert_eq!(bench.grant(), Request::Restore);
    assert_eq!(bench.present("a c", IDLE), Earlier::Restore);
}

#[test]
fn after_a_revocation_a_further_ticket_must_renew_the_earlier_ones() {
    let mut bench = Bench::new();
    bench.present("a", IDLE);
    bench.overtake();
    assert_eq!(bench.grant(), Request::Unbind);
    for other in ["b", "b", "c"] {
        bench.present(other, IDLE);
        assert!(bench.error().contains("overtaken"));
    }
    bench.present("a b", IDLE);
    bench.run(WRITE, IDLE);
}

#[test]
fn a_session_ticket_ends_the_session_and_nothing_behind_it_is_forwarded() {
    let set = "set @fence_ticket = 'a'";
    let prepare = packet(0, b"\x16set @fence_ticket = ?");
    for command in [query(set), query(&format!("{WRITE}; {set}")), prepare] {
        for step in [1, 1000] {
            let mut holder = Bench::new();
            holder.present("a", OPEN);
            for mut bench in [Bench::new(), Bench::with_login(), holder] {
                bench.to_client.clear();
                let input = [&command[..], &query(WRITE), &query("commit")].concat();
                assert_eq!(bench.client(&input, step), b"");
                let refusal = messages::refused(1, Refused::SessionTicket);
                assert_eq!(bench.to_client, refusal);
                assert!(bench.error().contains("#FN005"));
                assert!(matches!(bench.relay.phase, Phase::Dismissed(_)));
            }
        }
    }
}

#[test]
fn clearing_the_session_variable_changes_no_registration() {
    let mut holder = Bench::new();
    holder.present("a", IDLE);
    for mut bench in [Bench::with_login(), holder] {
        bench.run("set @fence_ticket = ''", IDLE);
        assert_eq!(bench.relay.phase, Phase::Relaying);
        assert!(bench.relay.lifetime.has_tickets());
        bench.run(WRITE, IDLE);
    }
}

#[test]
fn work_without_its_registration_closes_the_connection() {
    for mut bench in [Bench::new(), Bench::with_login()] {
        bench.present("a", IDLE);
        bench.run(&present("b"), IDLE);
        // The fence replaces the earlier tickets, which it was asked to retain.
        let request = Request::Admit {
            tickets: "b".into(),
            earlier: Earlier::Drop,
            is_used: false,
        };
        let (_, registration) = grant(&bench.relay, &request, true);
        bench.relay.answer(Answer::Admitted(Ok(())), registration);
        assert_eq!(bench.client(&query(WRITE), 1000), b"");
        assert!(matches!(bench.relay.phase, Phase::Broken(_)));
        assert!(matches!(
            bench.relay.events.back(),
            Some(Event::Unregistered(_))
        ));
    }
}

#[test]
fn a_registration_is_released_only_after_the_last_packet() {
    let mut bench = Bench::new();
    bench.present("a", IDLE);
    bench.client(&query("call p()"), 1000);
    // The procedure has used a cursor, and another result follows.
    bench.server(&result("x", IDLE | 0x48), 1);
    assert!(bench.relay.phase == Phase::Relaying && !bench.relay.may_yield());
    bench.server(&packet::ok(6, IDLE), 1);
    assert!(matches!(bench.grant(), Request::Keep { .. }));
}

#[test]
fn an_unexpected_packet_prevents_the_release() {
    let ok = |sequence| packet::ok(sequence, IDLE);
    for answer in [[ok(1), ok(2)].concat(), ok(2)] {
        let mut bench = Bench::new();
        bench.present("a", IDLE);
        bench.client(&query(WRITE), 1000);
        bench.server(&answer, 1000);
        assert!(matches!(bench.relay.phase, Phase::Broken(_)));
        assert!(!bench.relay.may_yield() && !bench.relay.is_at_rest());
    }
}

#[test]
fn a_yielding_session_asks_for_its_status_and_rolls_back_first() {
    let mut bench = Bench::new();
    bench.present("a", IDLE);
    bench.client(&packet(0, b"\x16nonsense"), 1000);
    bench.server(&packet::error(1, 1064, "42000", "no"), 1000);
    bench.overtake();
    bench.own(PING, &packet::ok(1, OPEN));
    bench.overtake();
    bench.own("rollback", &packet::ok(1, OPEN));
    assert_eq!(bench.grant(), Request::Unbind);
    assert!(bench.refused(WRITE).contains("overtaken"));
}

#[test]
fn a_kept_registration_is_released_while_a_preparation_waits() {
    let mut bench = Bench::new();
    bench.present("a", IDLE);
    bench.run(WRITE, IDLE);
    bench.grant();
    let prepare = packet(0, b"\x16select * from t");
    assert_eq!(bench.client(&prepare, 1000), prepare);
    bench.overtake();
    assert_eq!(bench.grant(), Request::Unbind);
}

#[test]
fn mysql_releases_tickets_only_after_the_tables_are_unlocked() {
    let mut bench = Bench::new();
    bench.present("a", 0);
    bench.run("lock tables t write", IN_TRANSACTION);
    bench.run("commit", 0);
    bench.run("select count(*) from t", 0);
    assert_eq!(bench.relay.phase, Phase::Relaying);
    bench.run("unlock tables", 0);
    assert!(matches!(bench.grant(), Request::Keep { .. }));
}
