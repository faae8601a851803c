//! `SET @fence_transaction_ticket` in MariaDB and MySQL: tickets that last for one transaction.

use gateway_fixtures::mysql::{MysqlBed, assert_stale, code, refused, run, run_all};
use gateway_fixtures::mysql_raw::{RawMysql, query};
use mysql_async::consts::StatusFlags;
use mysql_async::prelude::Queryable;

const WRITE: &str = "update orders set n = n + 1 where id = 1";
const WRITE_STOCK: &str = "update stock set n = n + 1 where id = 1";
const READ: &str = "select v from orders";
const MANUAL: &str = "set autocommit = 0";
const REPEATABLE: &str = "set transaction isolation level repeatable read";
const READ_COMMITTED: &str = "set session transaction isolation level read committed";

#[tokio::test]
async fn tickets_end_with_their_transaction() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let set = &bed.present(&[("orders/1", 5)]);
    let create = "create table made (id int primary key)";
    let cases: [&[&str]; 11] = [
        &["begin", set, WRITE, WRITE, "commit"],
        &[set, "set names utf8mb4", "begin", WRITE, "rollback"],
        &[set, WRITE],
        &[set, "rollback"],
        &[MANUAL, set, "select now()", WRITE, WRITE, "commit"],
        &[MANUAL, set, WRITE, "set autocommit = 1"],
        &["begin", set, WRITE, "commit and chain"],
        &["begin", set, WRITE, "begin"],
        &["begin", set, WRITE, create, WRITE, "commit"],
        &[set, "drop table made"],
        &[
            "begin",
            "savepoint a",
            set,
            WRITE,
            "rollback to a",
            WRITE,
            "commit",
        ],
    ];
    for statements in cases {
        let mut app = bed.app(&gateway).await;
        run_all(&mut app, statements).await;
        assert_eq!(code(&mut app, WRITE).await, "FN002", "{statements:?}");
        run_all(&mut app, &["rollback"]).await;
    }
}

#[tokio::test]
async fn only_a_gateway_reports_accepted_tickets() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let set = bed.present(&[("orders/1", 5), ("stock/1", 6)]);
    for (mut conn, accepted) in [(bed.app(&gateway).await, 2), (bed.bypass().await, 0)] {
        run_all(&mut conn, &[&set]).await;
        assert_eq!(conn.affected_rows(), accepted);
    }
}

#[tokio::test]
async fn an_error_ends_tickets_only_with_the_transaction() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed.app(&gateway).await;
    let set = &bed.present(&[("orders/1", 5)]);
    let duplicate = "insert into orders (id) values (1)";
    run_all(&mut app, &["begin", set]).await;
    assert_eq!(code(&mut app, duplicate).await, "23000");
    let warnings: Vec<(String, u32, String)> = app.query("show warnings").await.unwrap();
    assert_eq!(warnings.len(), 1);
    run_all(&mut app, &[WRITE, "commit", set]).await;
    assert_eq!(code(&mut app, duplicate).await, "23000");
    assert_eq!(code(&mut app, WRITE).await, "FN002");
}

#[tokio::test]
async fn a_deadlock_ends_the_victims_tickets() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let (mut app, mut other) = (bed.app(&gateway).await, bed.bypass().await);
    // Make the other transaction large, because InnoDB resolves a deadlock by rolling back the
    // smaller one.
    let rows: Vec<_> = (2..100).map(|id| format!("({id})")).collect();
    let large = format!("insert into free (id) values {}", rows.join(", "));
    run_all(&mut other, &["begin", &large]).await;
    let set = bed.present(&[("orders/1", 5)]);
    run_all(&mut app, &["begin", &set, WRITE]).await;
    let (victim, survivor) = tokio::join!(
        run(&mut app, "update free set n = 1 where id = 2"),
        run(&mut other, "select * from orders where id = 1 for update"),
    );
    assert_eq!(refused(victim).0, "40001");
    survivor.unwrap();
    run_all(&mut other, &["rollback"]).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
}

#[tokio::test]
async fn a_transactions_tickets_add_to_the_start_up_tickets() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed.holder(gateway.address, &[("stock/1", 4)]).await;
    let set = bed.present(&[("orders/1", 5)]);
    let work = ["begin", &set, WRITE, WRITE_STOCK, "commit", WRITE_STOCK];
    run_all(&mut app, &work).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
    run_all(&mut app, &[&set]).await;
    app.reset().await.unwrap();
    assert_eq!(code(&mut app, WRITE).await, "FN002");
    run_all(&mut app, &[WRITE_STOCK]).await;
}

#[tokio::test]
async fn earlier_reads_need_read_committed() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let set = &bed.present(&[("orders/1", 5)]);
    let comment = "set @a = 1 /* tx_isolation */";
    let hidden = format!("/*!40101 {REPEATABLE} */");
    let with_snapshot: [&[&str]; 9] = [
        &[READ_COMMITTED, REPEATABLE, "select 1", "begin", READ],
        &[READ_COMMITTED, REPEATABLE, "do 1", MANUAL, READ],
        &[READ_COMMITTED, REPEATABLE, comment, "begin", READ],
        &[READ_COMMITTED, &hidden, "begin", READ],
        &[
            READ_COMMITTED,
            "begin",
            &format!("commit; {REPEATABLE}"),
            "begin",
            READ,
        ],
        &["begin", READ],
        &["start transaction with consistent snapshot"],
        &[READ_COMMITTED, REPEATABLE, "begin", READ],
        &["begin", READ, READ_COMMITTED],
    ];
    for statements in with_snapshot {
        let mut app = bed.app(&gateway).await;
        run_all(&mut app, statements).await;
        let (state, text) = refused(run(&mut app, set).await);
        assert!(
            state == "FN005" && text.contains("snapshot"),
            "{statements:?}: {text}"
        );
        run_all(&mut app, &["rollback"]).await;
    }
    let mut app = bed.app(&gateway).await;
    run_all(&mut app, &[READ_COMMITTED]).await;
    app.exec_drop(REPEATABLE, ()).await.unwrap();
    run_all(&mut app, &["begin", READ]).await;
    assert_eq!(code(&mut app, set).await, "FN005");
    run_all(&mut app, &["rollback", "begin", READ, set, "rollback"]).await;
    for level in [
        READ_COMMITTED,
        "set transaction isolation level read committed",
    ] {
        let mut app = bed.app(&gateway).await;
        run_all(&mut app, &[level, "begin", READ, set, WRITE, "commit"]).await;
    }
}

#[tokio::test]
async fn a_newer_holder_fences_a_transaction_out() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let (mut old, mut new) = (bed.app(&gateway).await, bed.app(&gateway).await);
    let stale = &bed.present(&[("orders/1", 5)]);
    run_all(&mut old, &["begin", stale]).await;
    // The newer token stays admitted although the transaction that presented it rolls back.
    let newer = bed.present(&[("orders/1", 6)]);
    run_all(&mut new, &["begin", &newer, "rollback"]).await;
    assert_eq!(code(&mut old, WRITE).await, "FN001");
    run_all(&mut old, &["rollback", "begin"]).await;
    assert_stale(&mut old, stale).await;
}

#[tokio::test]
async fn a_second_set_replaces_the_first() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed.app(&gateway).await;
    let outer = &bed.present(&[("orders/1", 5)]);
    let both = &bed.present(&[("orders/1", 5), ("stock/1", 6)]);
    let work = ["begin", outer, both, WRITE, WRITE_STOCK, both, "commit"];
    run_all(&mut app, &work).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
}

#[tokio::test]
async fn no_statement_slips_in_behind_the_commit() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = RawMysql::connect(gateway.address, &bed.database, 0).await;
    let set = bed.present(&[("orders/1", 5)]);
    let joined = format!("commit; {WRITE}");
    let pipeline = ["begin", &set, WRITE, &joined, "commit", WRITE].map(query);
    let answers = app.ask(&pipeline.concat()).await;
    let answers = String::from_utf8_lossy(&answers);
    assert!(
        answers.contains("FN005") && answers.contains("FN002"),
        "{answers}"
    );
    let count = "select n from orders where id = 1";
    assert_eq!(bed.admin().await.query_first(count).await.unwrap(), Some(1));
}

#[tokio::test]
async fn a_transaction_that_has_written_can_add_tickets() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let (mut app, mut next) = (bed.app(&gateway).await, bed.app(&gateway).await);
    let outer = &bed.present(&[("orders/1", 5)]);
    let both = &bed.present(&[("orders/1", 5), ("stock/1", 6)]);
    run_all(&mut app, &[READ_COMMITTED, "begin", outer, WRITE]).await;
    assert_eq!(code(&mut app, WRITE_STOCK).await, "FN002");
    let replacement = bed.present(&[("stock/1", 6)]);
    assert_eq!(code(&mut app, &replacement).await, "FN005");
    let work = [both, WRITE_STOCK, WRITE, "commit", "begin", outer, WRITE];
    run_all(&mut app, &work).await;
    assert_eq!(code(&mut app, WRITE_STOCK).await, "FN002");
    run_all(&mut app, &[both, WRITE_STOCK]).await;
    // A lock whose ticket was added during the transaction is fenced like the first one: admitting
    // its next holder terminates the transaction.
    run_all(&mut next, &[&bed.present(&[("stock/1", 7)])]).await;
    assert!(run(&mut app, "commit").await.is_err());
    let mut late = bed.app(&gateway).await;
    run_all(&mut late, &[READ_COMMITTED, "begin", outer, WRITE]).await;
    assert_stale(&mut late, both).await;
}

#[tokio::test]
async fn reads_under_start_up_tickets_do_not_prevent_others() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed.holder(gateway.address, &[("stock/1", 4)]).await;
    let set = bed.present(&[("orders/1", 5)]);
    run_all(&mut app, &[READ_COMMITTED, "begin", READ]).await;
    run_all(&mut app, &[&set, WRITE, "commit", WRITE_STOCK]).await;
}

#[tokio::test]
async fn without_autocommit_the_transaction_begins_at_the_ticket() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let set = &bed.present(&[("orders/1", 5)]);
    let procedures = [
        "create procedure idle() do 1",
        "create procedure ends() commit",
    ];
    run_all(&mut bed.admin().await, &procedures).await;
    for first in [
        "describe orders",
        "show tables",
        "create temporary table incoming (id int)",
        "select now()",
        "set @a = 1",
        "call idle()",
        "call ends()",
        "analyze table free",
        "prepare one from 'select 1'",
        "begin",
        REPEATABLE,
        "select * from missing",
    ] {
        let mut app = bed.app(&gateway).await;
        run_all(&mut app, &[MANUAL]).await;
        // Drivers send COMMIT and ROLLBACK only while the answers report a transaction.
        for sql in [set, first] {
            if run(&mut app, sql).await.is_ok() {
                let status = app.last_ok_packet().unwrap().status_flags();
                assert!(
                    status.contains(StatusFlags::SERVER_STATUS_IN_TRANS),
                    "{sql}"
                );
            }
        }
        run_all(&mut app, &[WRITE, "commit"]).await;
        assert_eq!(code(&mut app, WRITE).await, "FN002", "{first}");
        run_all(&mut app, &["rollback"]).await;
    }
    let mut app = bed.app(&gateway).await;
    for end in ["set autocommit = 1", "commit"] {
        run_all(&mut app, &[MANUAL, set, end]).await;
        assert_eq!(code(&mut app, WRITE).await, "FN002", "{end}");
        run_all(&mut app, &["rollback"]).await;
    }
    let statements = [
        "savepoint a",
        set,
        "call idle()",
        "rollback to a",
        "rollback",
    ];
    run_all(&mut app, &statements).await;
}

#[tokio::test]
async fn table_locks_outlast_the_tickets_of_their_transaction() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let set = &bed.present(&[("orders/1", 5)]);
    let mut app = bed.app(&gateway).await;
    let first = [MANUAL, set, "lock tables orders write", WRITE, "commit"];
    run_all(&mut app, &first).await;
    run_all(&mut app, &[set, WRITE, "commit", READ]).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
    run_all(&mut app, &["unlock tables", "update free set n = 1"]).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
    run_all(&mut app, &["rollback"]).await;
    run_all(&mut app, &first).await;
    run_all(&mut app, &["unlock tables"]).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
}

#[tokio::test]
async fn a_blocked_release_ends_no_session_and_lets_no_write_pass() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let (mut app, mut admin) = (bed.app(&gateway).await, bed.admin().await);
    run_all(&mut app, &["begin", &bed.present(&[("orders/1", 5)])]).await;
    let block = "select * from fence.session for update";
    run_all(&mut admin, &[MANUAL, block]).await;
    run_all(&mut app, &["commit", "select 1"]).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
    app.reset().await.unwrap();
    assert_eq!(code(&mut app, WRITE).await, "FN002");
    run_all(&mut app, &["update free set n = 1"]).await;
    run_all(&mut admin, &["rollback"]).await;
    assert_eq!(code(&mut app, WRITE).await, "FN002");
}

#[tokio::test]
async fn a_refusal_tells_no_ticket_from_tickets_of_other_locks() {
    let mut bed = MysqlBed::new().await;
    bed.add_rule("free", "f/{id}");
    bed.install().await;
    let gateway = bed.gateway().await;
    let mut app = bed.app(&gateway).await;
    let others = format!(
        "and has only tickets of other locks: {}, bed",
        bed.lock("ж")
    );
    let set = bed.present(&[("ж", 5), ("🔒", 6)]);
    for write in [WRITE, "update free set n = 1"] {
        let (state, text) = refused(run(&mut app, write).await);
        assert!(
            state == "FN002" && text.ends_with("and has none (FN002)"),
            "{text}"
        );
        run_all(&mut app, &[&set]).await;
        let (state, text) = refused(run(&mut app, write).await);
        assert!(state == "FN002" && text.contains(&others), "{text}");
    }
}
