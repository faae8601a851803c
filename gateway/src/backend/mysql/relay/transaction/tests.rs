//! Tests of the tracking of transactions.

use super::*;
use crate::backend::mysql::wire::statement::effects;

const IDLE: u16 = AUTOCOMMIT;
const OPEN: u16 = AUTOCOMMIT | IN_TRANSACTION;
const MANUAL_IDLE: u16 = 0;
const MANUAL_OPEN: u16 = IN_TRANSACTION;

fn run(transaction: &mut Transaction, (text, status): (&str, u16)) -> bool {
    assert!(transaction.send(effects(text.as_bytes())), "{text}");
    transaction.succeeded(status)
}

fn with_tickets(status: u16) -> Transaction {
    let mut transaction = Transaction::default();
    run(&mut transaction, ("set @a = 1", status));
    transaction.tickets = Tickets::Valid;
    transaction
}

#[test]
fn tickets_expire_with_the_last_step_only() {
    let cases: [(u16, &[(&str, u16)]); 10] = [
        (
            IDLE,
            &[("set names utf8mb4", IDLE), ("delete from t", IDLE)],
        ),
        (IDLE, &[("select @a", IDLE), ("select 1", IDLE)]),
        (IDLE, &[("begin", OPEN), ("do 1", OPEN), ("commit", IDLE)]),
        (IDLE, &[("call begins()", OPEN), ("rollback", IDLE)]),
        (OPEN, &[("rollback work to a", OPEN), ("begin", OPEN)]),
        (OPEN, &[("commit and chain", OPEN)]),
        (
            OPEN,
            &[("create temporary table t", OPEN), ("drop table t", IDLE)],
        ),
        (MANUAL_OPEN, &[("set autocommit = 1", IDLE)]),
        (
            MANUAL_IDLE,
            &[("select now()", MANUAL_IDLE), ("rollback", MANUAL_IDLE)],
        ),
        (
            MANUAL_IDLE,
            &[("begin", MANUAL_OPEN), ("call commits()", MANUAL_IDLE)],
        ),
    ];
    for (status, steps) in cases {
        let mut transaction = with_tickets(status);
        for (at, step) in steps.iter().enumerate() {
            assert_eq!(
                run(&mut transaction, *step),
                at + 1 == steps.len(),
                "{steps:?}"
            );
        }
    }
}

#[test]
fn tickets_are_released_only_after_the_tables_are_unlocked() {
    let mut transaction = with_tickets(MANUAL_IDLE);
    let duty = |it: &Transaction, text: &str| it.duty_before(effects(text.as_bytes()));
    assert!(!run(&mut transaction, ("lock tables t write", MANUAL_OPEN)));
    assert!(!run(&mut transaction, ("commit", MANUAL_IDLE)));
    assert_eq!(duty(&transaction, "select count(*) from t"), None);
    let write = duty(&transaction, "delete from t");
    assert_eq!(write, Some(Duty::ReleaseOrRefuse));
    assert!(run(&mut transaction, ("unlock tables", MANUAL_IDLE)));
}

#[test]
fn no_statement_may_follow_the_end_in_one_command() {
    for (status, text, allowed) in [
        (OPEN, "commit; delete from t", false),
        (OPEN, "alter table t add a int; delete from t", false),
        (IDLE, "delete from t; delete from u", false),
        (IDLE, "begin; delete from t; delete from u; commit;", true),
        (OPEN, "commit; set autocommit = 1", true),
        (MANUAL_OPEN, "set autocommit = on; delete from t", false),
        (MANUAL_IDLE, "delete from t; begin; delete from u", false),
        (IDLE, "create procedure p() begin do 1; do 2; end", true),
    ] {
        let sent = with_tickets(status).send(effects(text.as_bytes()));
        assert_eq!(sent, allowed, "{text}");
        assert!(Transaction::default().send(effects(text.as_bytes())));
    }
}

#[test]
fn an_error_expires_tickets_only_if_it_rolled_back() {
    for (status, expired) in [(OPEN, false), (IDLE, true)] {
        let mut transaction = with_tickets(OPEN);
        transaction.send([Effect::Other]);
        assert!(transaction.failed(false));
        assert_eq!(transaction.status_after_error(status), expired);
    }
}

#[test]
fn a_possible_snapshot_is_reported_with_its_level() {
    let read = ("select v from t", OPEN);
    let next_only = ("set transaction isolation level read committed", IDLE);
    let too_late = (
        "set session transaction isolation level read committed",
        OPEN,
    );
    let begin = ("begin", OPEN);
    let snapshot = (
        "start transaction /*!40100 with consistent snapshot */",
        OPEN,
    );
    let cases: [(&[_], Option<Isolation>); 7] = [
        (&[begin, ("savepoint a", OPEN), ("select 1", OPEN)], None),
        (&[begin, read, ("commit and chain", OPEN)], None),
        (&[snapshot], Some(Isolation::OfSession)),
        (
            &[begin, ("set @a = (select v from t)", OPEN)],
            Some(Isolation::OfSession),
        ),
        (&[next_only, begin, read], Some(Isolation::ReadCommitted)),
        (
            &[next_only, begin, ("commit", IDLE), begin, read],
            Some(Isolation::OfSession),
        ),
        (&[begin, read, too_late], Some(Isolation::MayKeepSnapshot)),
    ];
    for (steps, expected) in cases {
        let mut transaction = Transaction::default();
        for step in steps {
            run(&mut transaction, *step);
        }
        assert_eq!(transaction.used_at(), expected, "{steps:?}");
    }
}
