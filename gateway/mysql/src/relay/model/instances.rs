//! The commands of the model's client, and the combinations of them that are explored.

use super::Instance;
use super::client::{Intent, Statement};
use super::server::Operation::*;

/// Defines queries by their text, their intent and the server's operations.
macro_rules! queries {
    ($($name:ident: $text:literal, $intent:expr, $operations:expr;)*) => {
        $(const $name: &Statement = &Statement(concat!("\x03", $text), $intent, &$operations);)*
    };
}

queries! {
    A: "set @fence_transaction_ticket='a'", Intent::Present("a"), [];
    B: "set @fence_transaction_ticket='b'", Intent::Present("b"), [];
    WITHDRAW: "set @fence_transaction_ticket=''", Intent::Present(""), [];
    BLANK: "set @fence_transaction_ticket=' '", Intent::Present(" "), [];
    SESSION: "set @fence_ticket='b'", Intent::SessionTicket, [];
    CLEAR: "set @fence_ticket=''", Intent::Neutral, [];
    NULL: "set @fence_ticket=null", Intent::Neutral, [];
    NO_TICKET: "set @fence_transaction_ticket=null", Intent::Null, [];
    WRITE: "delete from t", Intent::Work, [Write];
    ERROR: "delete from missing", Intent::Work, [Fail(1146)];
    DEADLOCK: "delete from u", Intent::Deadlock, [Rollback, Fail(1213)];
    BEGIN: "begin", Intent::Begin, [Begin];
    COMMIT: "commit", Intent::Commit, [Commit];
    CHAIN: "commit and chain", Intent::Commit, [Begin];
    ROLLBACK: "rollback", Intent::Rollback, [Rollback];
    MANUAL: "set autocommit=0", Intent::Autocommit(false), [Autocommit(false)];
    AUTOMATIC: "set autocommit=1", Intent::Autocommit(true), [Autocommit(true)];
    COMMITS: "call commits()", Intent::Work, [Write, Commit];
    ROLLS_BACK: "call rolls_back()", Intent::Work, [Write, Rollback];
    FETCHES: "call fetches()", Intent::Work, [Rows, Write];
    SIGNALS: "call signals()", Intent::Work, [Write, Commit, Fail(1644)];
    SWITCHES: "call switches()", Intent::Work, [Write, Autocommit(true)];
    DDL: "drop table t", Intent::Ddl, [Commit, Write, Commit];
    BAD_DDL: "drop table missing", Intent::Ddl, [Commit, Fail(1051)];
    TEMPORARY: "create /*!32302 temporary */ table s", Intent::Work, [];
    BAD_BATCH: "do missing(); commit", Intent::Work, [Fail(1305)];
    BAD_BEGIN: "start transaction nonsense", Intent::Malformed, [Fail(1064)];
    BAD_AUTOMATIC: "set autocommit=1, missing=1", Intent::Neutral, [Fail(1193)];
    DISGUISED: "do '\\', '; begin'", Intent::Work, [];
    LOCK: "lock tables t write", Intent::LockTables, [LockTables];
    UNLOCK: "unlock tables", Intent::UnlockTables, [UnlockTables];
    SAVEPOINT: "savepoint s", Intent::Neutral, [Savepoint];
    ROLLBACK_TO: "rollback to s", Intent::RollbackTo, [RollbackTo];
}

const RESET: &Statement = &Statement("\x1f", Intent::Reset, &[Reset]);
const CHANGE_USER: &Statement = &Statement("\x11app\0", Intent::Reset, &[Reset]);
const PING: &Statement = &Statement("\x0e", Intent::Neutral, &[]);

/// Builds an instance with these commands besides those of a plain transaction under the lock `a`.
fn with(contended: &'static str, further: &[&'static Statement]) -> Instance {
    Instance {
        statements: [&[A, BEGIN, WRITE, COMMIT, ROLLBACK], further].concat(),
        contended,
        ..Instance::default()
    }
}

#[test]
fn procedures_end_a_ticket_only_in_autocommit() {
    with(
        "a",
        &[
            MANUAL, AUTOMATIC, COMMITS, ROLLS_BACK, FETCHES, SIGNALS, SWITCHES,
        ],
    )
    .check();
}

#[test]
fn errors_end_no_ticket_in_silence() {
    with(
        "a",
        &[MANUAL, ERROR, DEADLOCK, DDL, BAD_DDL, BAD_BATCH, RESET],
    )
    .check();
}

#[test]
fn a_statement_that_fails_to_end_its_transaction_unfences_no_write() {
    with("a", &[MANUAL, BAD_BEGIN, BAD_AUTOMATIC, DEADLOCK, WITHDRAW]).check();
}

#[test]
fn ambiguous_text_ends_no_ticket() {
    with("a", &[MANUAL, TEMPORARY, DISGUISED, CHAIN, PING]).check();
}

#[test]
fn a_ticket_outlasts_lock_tables_in_mariadb() {
    with("a", &[MANUAL, LOCK, UNLOCK]).check();
}

#[test]
fn a_ticket_outlasts_lock_tables_in_mysql() {
    let mut instance = with("a", &[MANUAL, LOCK, UNLOCK]);
    instance.is_mysql = true;
    instance.check();
}

#[test]
fn a_further_ticket_adds_to_earlier_ones() {
    with("a b", &[B, WITHDRAW]).check();
}

#[test]
fn a_new_ticket_replaces_one_that_has_outlasted_a_commit() {
    with("a b", &[MANUAL, B, WITHDRAW, DDL]).check();
}

#[test]
fn an_empty_ticket_unfences_no_write() {
    with("a", &[MANUAL, BLANK, WITHDRAW, NO_TICKET]).check();
}

#[test]
fn a_savepoint_undoes_only_a_refusal() {
    with("a", &[SAVEPOINT, ROLLBACK_TO, WITHDRAW]).check();
}

#[test]
fn a_session_ticket_ends_the_session_and_clearing_it_ends_no_ticket() {
    with("a", &[MANUAL, SESSION, CLEAR, NULL]).check();
}

#[test]
fn a_login_outlasts_all_tickets() {
    let mut instance = with(
        "a c",
        &[MANUAL, WITHDRAW, COMMITS, ERROR, RESET, CHANGE_USER, PING],
    );
    instance.login = "c";
    instance.check();
}

#[test]
fn a_login_outlasts_tickets_of_its_own_lock_and_of_others() {
    let mut instance = with("a b", &[B, SESSION, CLEAR, RESET]);
    instance.login = "a";
    instance.check();
}

#[test]
fn an_outage_of_the_fence_unfences_no_transaction() {
    let mut instance = with("a", &[B, WITHDRAW, RESET]);
    instance.outages = 1;
    instance.check();
}

#[test]
fn an_outage_of_the_fence_unfences_no_login() {
    let mut instance = with("a c", &[WITHDRAW, CLEAR, RESET, CHANGE_USER]);
    instance.login = "c";
    instance.outages = 1;
    instance.check();
}

#[test]
fn a_held_command_stays_fenced_or_is_discarded() {
    for login in ["", "a"] {
        let mut instance = with("a", &[ERROR]);
        (instance.login, instance.has_stalls) = (login, true);
        instance.check();
    }
}

#[test]
#[ignore = "takes several minutes"]
fn each_kind_of_ticket_works_with_each_kind_of_statement() {
    let tickets: [(&str, &str, &[_]); 4] = [
        ("", "a", &[WITHDRAW, RESET]),
        ("c", "a c", &[WITHDRAW, CHANGE_USER]),
        ("", "a b", &[B]),
        ("b", "a b", &[B, SESSION, CLEAR]),
    ];
    let statements: [&[_]; 4] = [
        &[AUTOMATIC, COMMITS, FETCHES, SIGNALS, SWITCHES],
        &[ERROR, DEADLOCK, DDL, BAD_DDL, BAD_BEGIN, BAD_AUTOMATIC],
        &[LOCK, UNLOCK],
        &[SAVEPOINT, ROLLBACK_TO, CHAIN],
    ];
    for (login, contended, tickets) in tickets {
        for statements in statements {
            let mut instance = with(contended, &[&[MANUAL], tickets, statements].concat());
            instance.login = login;
            instance.check();
        }
    }
}
