//! Tests of the log lines about sessions that expired while they held locks.

use super::*;
use crate::limits::{EXPIRED_LOCKS_NAMED_MAX, EXPIRIES_LOG_WINDOW, EXPIRIES_LOGGED_MAX};

impl Cell {
    /// Runs the cell for this many milliseconds, and returns all nodes' lines about expiries.
    fn logged_within(&mut self, millis: u64) -> Vec<String> {
        log::capture("lockd_core::node::expiries", || self.run(millis))
    }

    fn take(&mut self, client: &mut Client, session: SessionId, sequence: u64, lock: &str) {
        let acquire = Acquire::one(LockName::new(lock).unwrap(), Mode::Shared, Wait::Try);
        let acquire = Operation::Acquire(acquire);
        self.ask(client, request(session, sequence, acquire));
    }
}

#[test]
fn expired_holder_is_logged_once_with_its_last_address() {
    for has_left in [false, true] {
        let (mut cell, leader) = Cell::led();
        let (mut client, session) = cell.open(leader, 1);
        cell.take(&mut client, session, 1, "a");
        cell.take(&mut client, session, 2, "b");
        if has_left {
            let core = cell.cores.get_mut(&leader).unwrap();
            core.client_left(client.connection);
        }
        let identity = Role::Operator("test".to_owned()).identity();
        let line = format!(
            "locks=\"a (token 1), b (token 2)\" program=\"test\" address=\"10.0.0.9:1234\" \
             identity={identity:?} session={session}"
        );
        assert_eq!(cell.logged_within(TTL.0 * 2), [line]);
    }
}

#[test]
fn closed_sessions_and_sessions_without_locks_are_not_logged() {
    let (mut cell, leader) = Cell::led();
    let (mut holder, held) = cell.open(leader, 1);
    let _idle = cell.open(leader, 2);
    cell.take(&mut holder, held, 1, "a");
    cell.send(&holder, request(held, 2, Operation::Close));
    assert_eq!(cell.logged_within(TTL.0 * 2), [""; 0]);
    assert_eq!(cell.cores[&leader].state.session_count(), 0);
}

#[test]
fn line_about_an_expired_holder_names_only_its_first_locks() {
    let (mut cell, leader) = Cell::led();
    let (mut client, session) = cell.open(leader, 1);
    for number in 1..=EXPIRED_LOCKS_NAMED_MAX as u64 + 3 {
        cell.take(&mut client, session, number, &format!("lock-{number}"));
    }
    let line = cell.logged_within(TTL.0 * 2).concat();
    assert_eq!(line.matches("lock-").count(), EXPIRED_LOCKS_NAMED_MAX);
    assert!(line.contains(") and 3 more"), "{line}");
}

#[test]
fn mass_expiry_is_logged_at_a_bounded_rate_and_the_rest_is_counted() {
    let (mut cell, leader) = Cell::led();
    let most = EXPIRIES_LOGGED_MAX as usize;
    for nonce in 1..=most as u128 + 5 {
        let (mut client, session) = cell.open(leader, nonce);
        cell.take(&mut client, session, 1, "a");
    }
    assert_eq!(cell.logged_within(TTL.0 * 2).len(), most);
    let window = EXPIRIES_LOG_WINDOW.as_millis() as u64;
    assert_eq!(
        cell.logged_within(window),
        ["sessions=5 identity=\"operator:test\""]
    );

    let (mut client, session) = cell.open(leader, 0xffff);
    cell.take(&mut client, session, 1, "a");
    assert_eq!(cell.logged_within(TTL.0 * 2).len(), 1);
}

#[test]
fn mass_expiry_of_one_identity_does_not_hide_another_identity() {
    let (mut cell, leader) = Cell::led();
    let most = u128::from(EXPIRIES_LOGGED_MAX);
    for (team, nonces) in [("crawler", 1..3 * most), ("payments", 0..1)] {
        let mut client = cell.connect_as(leader, &Role::Client(team.to_owned()));
        for nonce in nonces {
            let session = cell.open_on(&mut client, nonce + 1);
            cell.take(&mut client, session, 1, team);
        }
        cell.run(100);
    }
    let lines = cell.logged_within(TTL.0 * 2);
    assert_eq!(lines.len() as u128, most + 1);
    assert!(
        lines.last().unwrap().starts_with("locks=\"payments"),
        "{lines:?}"
    );
}
