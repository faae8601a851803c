//! The scripts that produce each conformance transcript. The session's lease is 9,799 ms and its
//! renewal interval 3,333 ms.

use lockd_protocol::client::{EndReason, Grant, NodeFrame, Outcome, Quota, Refusal};
use lockd_protocol::{LockName, Nonce, Sequence, SessionId, Token, frame};

use crate::recorder::{NONCE, Recorder, SESSION};

type Script = fn(&mut Recorder);

pub(crate) const ALL: [(&str, Script); 17] = [
    ("acquire-and-release", acquire_and_release),
    ("kinds", kinds),
    ("acknowledged", acknowledged),
    ("renewal", renewal),
    ("late-renewal", late_renewal),
    ("lease-ends", lease_ends),
    ("open-repeated", open_repeated),
    ("open-late", open_late),
    ("open-refused", open_refused),
    ("failover", failover),
    ("refusals", refusals),
    ("cancel", cancel),
    ("cancel-refused", cancel_refused),
    ("broken", broken),
    ("broken-before-grant", broken_before_grant),
    ("ended-by-cell", ended_by_cell),
    ("close", close),
];

fn acquire_and_release(r: &mut Recorder) {
    r.note("A request waits until the session is open.");
    r.acquire(0, 1, "one forever ticket orders/42:exclusive");
    r.connected(5);
    r.receive(10, opened(Ok(SESSION)));
    r.receive(20, granted(1, &[(0, 1 << 48, 0)], &["first"]));
    r.release(30, 1);
    r.receive(40, reply(2, Outcome::Released));
    r.note("A wait has two replies.");
    r.acquire(50, 2, "one 1500 plain orders/42:exclusive");
    r.receive(60, reply(3, Outcome::Queued { ahead: 2 }));
    r.receive(1560, reply(3, Outcome::TimedOut));
    r.acquire(1570, 3, "one try plain orders/42:exclusive");
    let holder = Some(SessionId(9));
    r.receive(1580, reply(4, Outcome::NotAvailable { want: 0, holder }));
}

fn kinds(r: &mut Recorder) {
    open(r);
    r.acquire(20, 1, "one try plain été:shared");
    r.receive(30, granted(1, &[(0, 5, 0)], &[]));
    r.acquire(40, 2, "one forever ticket pool:200");
    r.receive(50, granted(2, &[(0, 6, 130)], &["permit"]));
    r.acquire(60, 3, "any forever plain a:exclusive b:exclusive");
    r.receive(70, granted(3, &[(1, 7, 0)], &[]));
    r.note("A release names the lowest token.");
    r.acquire(80, 4, "all 60000 ticket c:exclusive d:shared");
    r.receive(90, granted(4, &[(0, 8, 0), (1, 9, 0)], &["of-c", "of-d"]));
    r.release(100, 4);
    r.receive(110, reply(5, Outcome::Released));
}

fn acknowledged(r: &mut Recorder) {
    open(r);
    r.note("`acknowledged` stays below the first unanswered request. Queued is an answer.");
    r.acquire(20, 1, "one forever plain a:exclusive");
    r.acquire(21, 2, "one forever plain b:exclusive");
    r.receive(30, granted(2, &[(0, 5, 0)], &[]));
    r.acquire(40, 3, "one forever plain c:exclusive");
    r.receive(50, reply(1, Outcome::Queued { ahead: 0 }));
    r.release(60, 2);
    r.note("Replies to a finished request, an unknown one and another session are ignored.");
    r.receive(70, granted(2, &[(0, 5, 0)], &[]));
    r.receive(71, granted(99, &[(0, 6, 0)], &[]));
    let (session, reason) = (SessionId(301), EndReason::Expired);
    r.receive(72, NodeFrame::SessionEnded { session, reason });
    r.receive(80, granted(1, &[(0, 7, 0)], &[]));
}

fn renewal(r: &mut Recorder) {
    open(r);
    r.tick(3300);
    r.note("The deadline counts from the sending of a KeepAlive, not from its answer.");
    r.tick(3400);
    r.receive(3900, kept_alive(1));
    r.note("The next KeepAlive is due an interval after the last one was sent.");
    r.tick(6700);
    r.tick(6800);
    r.note("An unknown number, a repeated one and a reply do not move the deadline.");
    r.receive(6810, kept_alive(7));
    r.receive(6820, kept_alive(1));
    r.acquire(6830, 1, "one try plain a:exclusive");
    r.receive(6840, granted(1, &[(0, 5, 0)], &[]));
    r.receive(6845, kept_alive(2));
}

fn late_renewal(r: &mut Recorder) {
    open(r);
    r.note("An unanswered KeepAlive is followed by another, after an eighth of the rest.");
    r.tick(3400);
    r.tick(4100);
    r.tick(4300);
    r.tick(5100);
    r.note("Each answer counts from the sending of its own number, and never backwards.");
    r.receive(5110, kept_alive(2));
    r.receive(5120, kept_alive(1));
    r.receive(5130, kept_alive(3));
}

fn lease_ends(r: &mut Recorder) {
    hold(r);
    r.tick(9790);
    r.tick(9798);
    r.note("At the deadline the session has ended. An answer does not revive it.");
    r.receive(9799, kept_alive(1));
    r.receive(9800, kept_alive(1));
    r.disconnected(9810);
    r.connected(9820);
}

fn open_repeated(r: &mut Recorder) {
    r.note("Open is repeated under its nonce, and the lease counts from the first one.");
    r.connected(100);
    r.disconnected(200);
    r.connected(700);
    r.receive(710, opened(Err(Refusal::Busy)));
    r.tick(1300);
    let (nonce, result) = (Nonce(NONCE.0 + 1), Ok(SessionId(8)));
    r.receive(1305, NodeFrame::Opened { nonce, result });
    r.receive(1310, opened(Ok(SESSION)));
}

fn open_late(r: &mut Recorder) {
    r.connected(0);
    r.acquire(10, 1, "one forever plain a:exclusive");
    r.disconnected(100);
    r.connected(12_000);
    r.note("Opened arrives after its deadline, so the session is usable only after a renewal.");
    r.receive(12_010, opened(Ok(SESSION)));
    r.receive(12_020, kept_alive(1));
    r.receive(12_030, granted(1, &[(0, 5, 0)], &[]));
}

fn open_refused(r: &mut Recorder) {
    r.connected(0);
    r.acquire(5, 1, "one forever plain a:exclusive");
    let (identity, limit) = ("client".to_owned(), 10);
    let quota = Quota::SessionsPerIdentity { identity, limit };
    r.receive(10, opened(Err(Refusal::Quota { quota })));
    r.tick(1000);
}

fn failover(r: &mut Recorder) {
    hold(r);
    r.acquire(40, 2, "one forever plain b:exclusive");
    r.receive(50, reply(2, Outcome::Queued { ahead: 0 }));
    r.acquire(60, 3, "one 100 plain c:exclusive");
    r.disconnected(70);
    r.release(80, 1);
    r.note("A new connection gets a KeepAlive, the queued and unanswered requests, and new ones.");
    r.connected(900);
    r.receive(910, kept_alive(1));
    r.receive(911, reply(2, Outcome::Queued { ahead: 0 }));
    r.receive(912, reply(3, Outcome::Over));
    r.receive(913, reply(4, Outcome::Released));
    r.disconnected(1000);
    r.connected(1100);
    r.receive(1110, kept_alive(2));
    r.receive(1120, granted(2, &[(0, 6, 0)], &[]));
    r.note("Without a connection the lease runs out.");
    r.disconnected(1200);
    r.tick(10_898);
    r.tick(10_899);
}

fn refusals(r: &mut Recorder) {
    open(r);
    r.note("A refusal with `retry` is no answer: the request is repeated under its number.");
    r.acquire(20, 1, "one forever plain a:exclusive");
    r.receive(30, reply(1, Outcome::Refused(Refusal::Busy)));
    r.tick(600);
    let (identity, limit) = ("client".to_owned(), 100);
    let quota = Quota::RequestsPerSecond { identity, limit };
    r.receive(610, reply(1, Outcome::Refused(Refusal::Quota { quota })));
    r.tick(1200);
    r.note("Other refusals are final.");
    let (lock, identity) = (LockName::new("a").unwrap(), "client".to_owned());
    r.receive(
        1210,
        reply(1, Outcome::Refused(Refusal::NoRight { lock, identity })),
    );
    r.note("Refusal 0 ends the session.");
    r.acquire(1220, 2, "one forever plain b:exclusive");
    r.receive(1230, reply(2, Outcome::Refused(Refusal::NoSession)));
}

fn cancel(r: &mut Recorder) {
    r.note("An acquisition that was never sent is dropped.");
    r.acquire(0, 1, "one forever plain a:exclusive");
    r.cancel(0, 1);
    open(r);
    r.acquire(20, 2, "one forever plain b:exclusive");
    r.receive(30, reply(1, Outcome::Queued { ahead: 0 }));
    r.cancel(40, 2);
    r.receive(50, reply(1, Outcome::Cancelled));
    r.receive(51, reply(2, Outcome::CancelDone));
    r.note("A grant that crosses its Cancel is not reported, and needs no Release.");
    r.acquire(60, 3, "one forever plain c:exclusive");
    r.cancel(61, 3);
    r.receive(70, granted(3, &[(0, 5, 0)], &[]));
    r.receive(71, reply(4, Outcome::CancelDone));
    r.note("On a new connection both are repeated, in order. CancelDone finishes both.");
    r.acquire(80, 4, "one forever plain d:exclusive");
    r.disconnected(90);
    r.cancel(100, 4);
    r.connected(200);
    r.receive(210, kept_alive(1));
    r.receive(211, reply(6, Outcome::CancelDone));
    r.disconnected(300);
    r.connected(400);
}

fn cancel_refused(r: &mut Recorder) {
    open(r);
    r.note("A cancelled acquisition is not retried after a refusal.");
    r.acquire(20, 1, "one forever plain a:exclusive");
    r.cancel(21, 1);
    r.receive(30, reply(1, Outcome::Refused(Refusal::Busy)));
    r.tick(600);
    r.receive(610, reply(2, Outcome::CancelDone));
    r.note("The same holds if the refusal comes first.");
    r.acquire(620, 2, "one forever plain b:exclusive");
    r.receive(630, reply(3, Outcome::Refused(Refusal::Busy)));
    r.cancel(630, 2);
    r.tick(1200);
    r.receive(1210, reply(4, Outcome::CancelDone));
}

fn broken(r: &mut Recorder) {
    hold(r);
    r.note("The holder is told once, and the session continues.");
    r.receive(100, lost(1));
    r.tick(3400);
    r.receive(3410, lost(1));
    r.receive(3410, kept_alive(1));
    r.release(3500, 1);
    r.receive(3510, reply(2, Outcome::NotHeld));
}

fn broken_before_grant(r: &mut Recorder) {
    open(r);
    r.note("A grant that is already being broken is released, and never reported.");
    r.acquire(20, 1, "one forever plain a:exclusive");
    r.receive(30, lost(1));
    r.receive(40, granted(1, &[(0, 5, 0)], &[]));
    r.receive(50, reply(2, Outcome::Released));
    r.note("After any other outcome, a Cancel makes the cell stop repeating Lost.");
    r.acquire(60, 2, "one forever plain b:exclusive");
    r.receive(70, lost(3));
    r.receive(80, reply(3, Outcome::Over));
    r.receive(90, reply(4, Outcome::CancelDone));
}

fn ended_by_cell(r: &mut Recorder) {
    hold(r);
    r.acquire(40, 2, "one forever plain b:exclusive");
    let (session, reason) = (SESSION, EndReason::Expired);
    r.receive(50, NodeFrame::SessionEnded { session, reason });
    r.receive(60, granted(2, &[(0, 6, 0)], &[]));
    r.tick(3400);
}

fn close(r: &mut Recorder) {
    hold(r);
    r.note("Close is a request like any other. The session ends with its answer.");
    r.close(40);
    r.disconnected(50);
    r.connected(100);
    r.receive(110, reply(2, Outcome::Closed));
    r.tick(3500);
}

/// Opens the session, whose lease then ends at 9,799 ms.
fn open(r: &mut Recorder) {
    r.connected(0);
    r.receive(10, opened(Ok(SESSION)));
}

/// Opens the session and acquires a lock under id 1.
fn hold(r: &mut Recorder) {
    open(r);
    r.acquire(20, 1, "one forever plain a:exclusive");
    r.receive(30, granted(1, &[(0, 5, 0)], &[]));
}

fn opened(result: Result<SessionId, Refusal>) -> NodeFrame {
    let nonce = NONCE;
    NodeFrame::Opened { nonce, result }
}

fn kept_alive(number: u64) -> NodeFrame {
    let session = SESSION;
    NodeFrame::KeptAlive { session, number }
}

fn lost(acquire: u64) -> NodeFrame {
    NodeFrame::Lost {
        session: SESSION,
        acquire: Sequence(acquire),
        reason: "maintenance".to_owned(),
    }
}

fn reply(sequence: u64, outcome: Outcome) -> NodeFrame {
    NodeFrame::Reply {
        session: SESSION,
        sequence: Sequence(sequence),
        outcome,
        tickets: Vec::new(),
    }
}

/// Builds a reply that grants locks, from each grant's index in the request, token and permit
/// number. A client treats tickets as opaque text.
fn granted(sequence: u64, grants: &[(u32, u64, u32)], tickets: &[&str]) -> NodeFrame {
    let grant = |&(want, token, slot)| {
        let token = Token(token);
        Grant { want, token, slot }
    };
    // Build the tickets by encoding and decoding strings, because only a signer or a decoder can
    // make a `TicketText`.
    let mut encoded = Vec::new();
    frame::encode(&tickets, &mut encoded).unwrap();
    NodeFrame::Reply {
        session: SESSION,
        sequence: Sequence(sequence),
        outcome: Outcome::Granted(grants.iter().map(grant).collect()),
        tickets: frame::decode(&encoded[4..]).unwrap(),
    }
}
