//! Tests of the tracking of transactions.

use super::*;
use crate::wire::statement::effects;

const IDLE: u16 = AUTOCOMMIT;
const OPEN: u16 = AUTOCOMMIT | IN_TRANSACTION;
const MANUAL_IDLE: u16 = 0;
const MANUAL_OPEN: u16 = IN_TRANSACTION;

fn forecast(transaction: &Transaction, text: &str) -> Forecast {
    transaction.forecast(effects(text.as_bytes(), true))
}

/// Runs a command with one result, and returns whether the tickets have expired.
fn run(transaction: &mut Transaction, (text, status): (&str, u16)) -> bool {
    let mut results = Results::default();
    results.add(status);
    transaction.succeeded(&forecast(transaction, text), results, status);
    transaction.tickets() == Tickets::Expired
}

fn with_tickets(status: u16) -> Transaction {
    let mut transaction = Transaction::new(status);
    run(&mut transaction, ("set @a = 1", status));
    transaction.set_tickets(Tickets::Valid);
    transaction
}

#[test]
fn tickets_expire_with_the_last_step_only() {
    let cases: [(u16, &[(&str, u16)]); 19] = [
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
            OPEN,
            &[
                ("lock tables t write; delete from t", IDLE),
                ("unlock tables", IDLE),
            ],
        ),
        (OPEN, &[(r"do '\', '; begin'", OPEN), ("commit", OPEN)]),
        (IDLE, &[("truncate t", IDLE)]),
        (
            IDLE,
            &[
                ("begin", OPEN),
                ("truncate t", IDLE),
                ("delete from t", IDLE),
                ("call commits()", IDLE),
                ("commit", IDLE),
            ],
        ),
        (
            IDLE,
            &[("begin", OPEN), ("truncate t", IDLE), ("begin", OPEN)],
        ),
        (
            MANUAL_IDLE,
            &[
                ("create /*!32302 temporary */ table t", MANUAL_IDLE),
                ("drop table u", MANUAL_IDLE),
                ("delete from t", MANUAL_OPEN),
                ("rollback", MANUAL_IDLE),
            ],
        ),
        (
            IDLE,
            &[
                ("/*!40101 set autocommit = 0 */", MANUAL_IDLE),
                ("commit", MANUAL_IDLE),
            ],
        ),
        (
            OPEN,
            &[
                ("lock tables t write", IDLE),
                ("delete from t", IDLE),
                ("unlock tables", IDLE),
            ],
        ),
        (
            MANUAL_OPEN,
            &[
                ("lock tables t write", MANUAL_OPEN),
                ("commit", MANUAL_IDLE),
            ],
        ),
        (
            MANUAL_IDLE,
            &[("select now()", MANUAL_IDLE), ("rollback", MANUAL_IDLE)],
        ),
        (
            MANUAL_IDLE,
            &[
                ("begin", MANUAL_OPEN),
                ("call handles_deadlock()", MANUAL_IDLE),
                ("commit", MANUAL_IDLE),
            ],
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
fn text_that_the_number_of_results_refutes_ends_no_tickets() {
    assert!(!run(&mut with_tickets(OPEN), ("do 1; begin", OPEN)));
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
        (IDLE, "begin update t set v = 1; delete from u; end", true),
        (IDLE, "create procedure p() begin do 1; do 2; end", true),
    ] {
        let forecast = forecast(&with_tickets(status), text);
        assert_eq!(forecast.continues_after_end, !allowed, "{text}");
    }
}

#[test]
fn the_status_after_an_error_decides_about_the_tickets() {
    use Recovery::{Continues, Ended, RolledBack};
    for (before, text, may_roll_back, after, expected) in [
        (OPEN, "call p()", false, OPEN, Continues),
        (OPEN, "call p()", false, IDLE, Ended),
        (OPEN, "lock tables missing write", false, IDLE, Continues),
        (OPEN, "delete from t", true, OPEN, Continues),
        (OPEN, "delete from t", true, IDLE, RolledBack),
        (IDLE, "delete from t", true, IDLE, Ended),
        (MANUAL_OPEN, "commit", true, MANUAL_IDLE, Ended),
        (MANUAL_OPEN, "drop table t", false, MANUAL_IDLE, Continues),
        (MANUAL_IDLE, "drop table t", false, MANUAL_IDLE, Continues),
        (MANUAL_IDLE, "do x; commit", false, MANUAL_IDLE, Continues),
        (MANUAL_IDLE, "delete from t", true, MANUAL_IDLE, RolledBack),
    ] {
        let mut transaction = with_tickets(before);
        let forecast = forecast(&transaction, text);
        let failure = transaction.failed(forecast, Results::default(), may_roll_back);
        assert!(transaction.has_valid_tickets());
        assert_eq!(transaction.recovered(&failure, after), expected, "{text}");
        assert_eq!(transaction.has_valid_tickets(), expected == Continues);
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
        let mut transaction = Transaction::new(IDLE);
        for step in steps {
            run(&mut transaction, *step);
        }
        assert_eq!(transaction.used_at(), expected, "{steps:?}");
    }
}
