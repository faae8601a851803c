//! A writer that loses its ticket does not become an ordinary writer.

use gateway_fixtures::mysql::{MysqlBed, assert_stale, code, refused, run, run_all};
use mysql_async::consts::StatusFlags;

use super::{MANUAL, READ_COMMITTED, WRITE, job, serve, writes};

/// Each step is a statement or a word for one, with the expected SQLSTATE behind a colon. The
/// number counts the committed writes.
const SCRIPTS: [(&str, i64); 30] = [
    (
        "begin, invalid:FN003, write:FN002, write:FN002, commit:FN002, write",
        1,
    ),
    ("begin, write, invalid:FN003, commit:FN002, commit", 0),
    ("begin, write, invalid:FN003, begin, write, commit", 1),
    (
        "begin, invalid:FN003, savepoint a:FN002, drop table free:FN002, valid, write, commit",
        1,
    ),
    (
        "begin, savepoint a, invalid:FN003, rollback to a, write, commit",
        1,
    ),
    (
        "manual, invalid:FN003, write:FN002, empty, write, commit",
        1,
    ),
    (
        "begin, set @fence_transaction_ticket = @a:FN005, write:FN002, rollback, write",
        1,
    ),
    (
        "manual, invalid:FN003, select 1, write:FN002, set autocommit = 1, write",
        1,
    ),
    ("invalid:FN003, write:FN002, write", 1),
    (
        "invalid:FN003, begin, write:FN002, write:FN002, rollback, write",
        1,
    ),
    ("valid, overtake, write:FN001, write", 1),
    (
        "begin, valid, write, overtake, write:FN001, commit:FN001, write",
        1,
    ),
    (
        "begin, valid, write, overtake, begin:FN001, begin, write, commit",
        1,
    ),
    (
        "manual, valid, write, overtake, empty:FN001, rollback, write, commit",
        1,
    ),
    (
        "begin, valid, savepoint a, invalid:FN003, rollback to a, write, overtake, commit:FN001",
        0,
    ),
    (
        "begin, invalid:FN003, empty:FN005, write:FN002, commit:FN002",
        0,
    ),
    // Tickets outlast an implicit commit, until the client ends its transaction.
    (
        "begin, valid, ddl, write, overtake, write:FN001, write:FN001, commit:FN001, write",
        2,
    ),
    (
        "valid, begin, ddl, overtake, ddl:FN001, write:FN001, rollback, write",
        1,
    ),
    (
        "manual, valid, ddl, write, overtake, commit:FN001, write, commit",
        1,
    ),
    (
        "begin, valid, call ends(), overtake, write:FN001, begin, write, commit",
        1,
    ),
    ("begin, valid, write, ddl, overtake, commit, write", 2),
    ("begin, valid, ddl, commit, overtake, write", 1),
    ("begin, valid, ddl, empty, overtake, write", 1),
    ("valid, ddl, overtake, write", 1),
    (
        "begin; drop table missing; commit:42S02, valid, write, overtake, write",
        2,
    ),
    ("begin, ddl, valid, write, overtake, write", 2),
    // A new ticket replaces one that has only outlasted a commit, and adds to one with work.
    (
        "begin, other, ddl, valid, write, overtake, write:FN001, rollback",
        1,
    ),
    (
        "begin, valid, ddl, other, overtake, write, write, commit",
        2,
    ),
    ("manual, valid, ddl, overtake, other, write, commit", 1),
    (
        "manual, valid, ddl, write, other, overtake, commit:FN001",
        0,
    ),
];

#[tokio::test]
async fn work_is_refused_for_as_long_as_the_lost_ticket_would_have_lasted() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let (mut successor, mut expected) = (bed.app(&gateway).await, 0);
    run_all(&mut bed.admin().await, &["create procedure ends() commit"]).await;
    for ((script, committed), token) in SCRIPTS.into_iter().zip(10..) {
        let mut app = bed.app(&gateway).await;
        run_all(&mut app, &[READ_COMMITTED]).await;
        for step in script.split(", ") {
            let (word, state) = step.split_once(':').unwrap_or((step, ""));
            let sql = match word {
                "overtake" => {
                    run_all(&mut successor, &[&job(&bed, token + 1), "rollback"]).await;
                    continue;
                }
                "invalid" => "set @fence_transaction_ticket = 'x'",
                "other" => &bed.present(&[("other", 1)]),
                "ddl" => "drop table if exists missing",
                "valid" => &job(&bed, token),
                "empty" => &bed.present(&[]),
                "write" => WRITE,
                "manual" => MANUAL,
                sql => sql,
            };
            let outcome = run(&mut app, sql).await;
            assert_eq!(
                outcome.is_ok(),
                state.is_empty(),
                "{step} of {script}: {outcome:?}"
            );
            if outcome.is_err() {
                let (found, text) = refused(outcome);
                assert!(
                    found == state
                        && (!state.starts_with("FN") || text.ends_with(&format!("({state})"))),
                    "{script}: {text}"
                );
            }
        }
        expected += committed;
        assert_eq!(writes(&bed).await, expected, "{script}");
    }
}

#[tokio::test]
async fn a_stale_ticket_closes_its_connection() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let other = bed.present(&[("other", 1)]);
    run_all(&mut bed.app(&gateway).await, &[&job(&bed, 9), "rollback"]).await;
    let openings: [&[&str]; 4] = [&[], &[MANUAL], &["begin"], &["begin", &other, WRITE]];
    for opening in openings {
        let mut app = bed.app(&gateway).await;
        run_all(&mut app, &[&[READ_COMMITTED], opening].concat()).await;
        assert_stale(&mut app, &job(&bed, 1)).await;
    }
    assert_eq!(writes(&bed).await, 0);
}

#[tokio::test]
async fn a_connection_is_closed_if_it_fails_to_end_its_lost_transaction() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let mut successor = bed.app(&gateway).await;
    let cases = [
        ("begin", "start transaction nonsense", "42000"),
        ("begin", "rollback release chain", "42000"),
        (MANUAL, "set autocommit = 1, missing = 1", "HY000"),
    ];
    for ((opening, ending, state), token) in cases.into_iter().zip(1..) {
        let mut app = bed.app(&gateway).await;
        run_all(&mut app, &[&job(&bed, token)]).await;
        run_all(&mut successor, &[&job(&bed, token + 1), "rollback"]).await;
        run_all(&mut app, &[opening]).await;
        assert_eq!(code(&mut app, ending).await, state, "{ending}");
        let outcome = run(&mut app, WRITE).await;
        assert!(
            matches!(outcome, Err(mysql_async::Error::Io(_))),
            "{ending}: {outcome:?}"
        );
    }
    assert_eq!(writes(&bed).await, 0);
}

#[tokio::test]
async fn the_victim_of_a_deadlock_must_end_its_transaction() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    // InnoDB rolls back the smaller transaction.
    let rows: Vec<_> = (2..100).map(|id| format!("({id})")).collect();
    let large = format!("insert into free (id) values {}", rows.join(", "));
    for begin in ["begin", MANUAL] {
        let (mut app, mut other) = (bed.app(&gateway).await, bed.bypass().await);
        run_all(&mut other, &["begin", &large]).await;
        run_all(&mut app, &[begin, &job(&bed, 5), WRITE]).await;
        let (victim, ()) = tokio::join!(
            code(&mut app, "delete from free where id = 2"),
            run_all(&mut other, &[WRITE, "rollback"]),
        );
        assert_eq!(victim, "40001");
        assert_eq!(code(&mut app, WRITE).await, "FN002");
        run_all(&mut app, &["do 0"]).await;
        let status = app.last_ok_packet().unwrap().status_flags();
        assert!(!status.contains(StatusFlags::SERVER_STATUS_IN_TRANS));
        assert_eq!(code(&mut app, "commit").await, "FN002");
        run_all(&mut app, &[WRITE, "commit"]).await;
    }
    assert_eq!(writes(&bed).await, 2);
}
