//! Tests of registrations that stay after their transaction: what they save, and that they serve
//! neither work without a ticket nor a stale ticket.

use std::sync::Arc;

use gateway_fixtures::mysql::{MysqlBed, assert_stale, is_mysql, number, refused, run, run_all};
use gateway_fixtures::mysql_raw::{RawMysql, query, read_packet};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{in_time, until};
use mysql_async::Conn;
use mysql_async::consts::StatusFlags;
use mysql_async::prelude::Queryable;
use tokio::task::JoinSet;

const WRITE: &str = "update orders set n = n + 1 where id = 1";
const MANUAL: &str = "set autocommit = 0";

async fn transact(conn: &mut Conn, set: &str) {
    run_all(conn, &["begin", set, WRITE, "commit"]).await;
}

async fn counter(conn: &mut Conn, name: &str) -> i64 {
    let row = conn.query_first(format!("show global status like '{name}'"));
    let (_, value): (String, i64) = row.await.unwrap().unwrap();
    value
}

/// Returns the lowest increase of a server's counter in several runs of `work`. The first run has
/// no registration to reuse, and neither has a run after a stall of the machine.
async fn cost(admin: &mut Conn, name: &str, mut work: impl AsyncFnMut()) -> i64 {
    let mut lowest = i64::MAX;
    for _ in 0..6 {
        let before = counter(admin, name).await;
        work().await;
        lowest = lowest.min(counter(admin, name).await - before);
    }
    lowest
}

/// Returns the number of commits that changed data, each of which a durable server syncs.
async fn commits(admin: &mut Conn, work: impl AsyncFnMut()) -> i64 {
    cost(admin, "Binlog_cache_use", work).await
}

#[tokio::test]
async fn a_kept_lock_costs_one_commit_and_a_new_lock_two() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let (mut app, admin) = (bed.app(&gateway).await, &mut bed.admin().await);
    let set = &bed.present(&[("orders/1", 5)]);
    let both = &bed.present(&[("orders/1", 5), ("stock/1", 6)]);
    let of_go = [
        "SHOW SESSION STATUS WHERE Variable_name IN ('Com_commit') OR Variable_name LIKE 'Com_a%'",
        "START TRANSACTION",
        "SET @lockd_autocommit = @@autocommit, autocommit = 0",
        set,
        "SAVEPOINT lockd_fenced",
        WRITE,
        "RELEASE SAVEPOINT lockd_fenced",
        "COMMIT",
        "SET autocommit = @lockd_autocommit",
    ];
    let forms: [&[&str]; 5] = [
        &["begin", set, WRITE, "commit"],
        &["DO 0", "begin", both, WRITE, "commit"],
        &[
            "/* ping */ SELECT 1",
            "select @@session.sql_mode",
            set,
            WRITE,
        ],
        &[
            MANUAL,
            set,
            WRITE,
            "commit",
            "rollback",
            "set autocommit = 1",
        ],
        &of_go,
    ];
    for form in forms {
        let borrow = async || {
            run_all(&mut app, form).await;
            app.reset().await.unwrap();
            app.ping().await.unwrap();
        };
        assert_eq!(commits(admin, borrow).await, 1, "{form:?}");
    }
    let mut token = 10;
    let new_lock = async || {
        token += 1;
        transact(&mut app, &bed.present(&[("orders/2", token)])).await;
        // A release would delay this answer, and so be counted.
        app.ping().await.unwrap();
    };
    assert_eq!(commits(admin, new_lock).await, 2);

    // A successor in the same gateway releases the kept registration in its own batch.
    let mut other = bed.app(&gateway).await;
    let handover = async || {
        token += 1;
        std::mem::swap(&mut app, &mut other);
        transact(&mut app, &bed.present(&[("orders/2", token)])).await;
    };
    assert_eq!(commits(admin, handover).await, 2);
}

#[tokio::test]
async fn connections_under_one_lock_need_no_further_admission() {
    const CONNECTIONS: i64 = 16;
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let set = Arc::new(bed.present(&[("orders/1", 5)]));
    let mut pool = Vec::new();
    for _ in 0..CONNECTIONS {
        pool.push(bed.app(&gateway).await);
    }
    let round = async || {
        let mut workers = JoinSet::new();
        for mut conn in pool.drain(..) {
            let set = Arc::clone(&set);
            workers.spawn(async move {
                transact(&mut conn, &set).await;
                conn
            });
        }
        pool = workers.join_all().await;
    };
    assert_eq!(commits(&mut bed.admin().await, round).await, CONNECTIONS);
}

#[tokio::test]
async fn a_kept_ticket_needs_no_call_and_shares_a_round_trip_with_begin() {
    let bed = MysqlBed::alone().await;
    let stall = Stall::start(([127, 0, 0, 1], bed.mysql().port).into()).await;
    let gateway = bed.gateway_where(|it| it.port = stall.address.port());
    let gateway = gateway.await;
    let mut app = RawMysql::connect(gateway.address, &bed.database, 0).await;
    let set = &bed.present(&[("orders/1", 5)]);
    let mut admin = bed.admin().await;
    stall.hold("start transaction");
    // Sent in one flight, these statements leave no idle time in which the registration expires.
    let flight = [set, WRITE, "start transaction", set, "commit", set]
        .map(query)
        .concat();
    app.one(&flight).await;
    for _ in 0..2 {
        assert_eq!(read_packet(&mut app.stream).await[0], 0);
    }
    // BEGIN has been answered and has not reached the server. From now on, any call would block.
    stall.holds_one().await;
    run_all(&mut admin, &["lock tables fence.hw write"]).await;
    stall.release().await;
    assert_eq!(read_packet(&mut app.stream).await[..2], [0, 1]);
    for _ in 0..2 {
        assert_eq!(read_packet(&mut app.stream).await[0], 0);
    }
}

#[tokio::test]
async fn a_kept_registration_serves_no_work_without_a_ticket() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let set = &bed.present(&[("orders/1", 5)]);
    let routines: [&str; 2] = [
        &format!("create function f() returns int deterministic begin {WRITE}; return 1; end"),
        "create view calls as select f() as one",
    ];
    run_all(&mut bed.admin().await, &routines).await;
    let level = if is_mysql() {
        "transaction_isolation"
    } else {
        "tx_isolation"
    };
    let padding = " ".repeat(gateway_core::limits::STATEMENT_LOOK_BYTES);
    let no_escapes = "set sql_mode = 'NO_BACKSLASH_ESCAPES'";
    for (before, write) in [
        ("rollback", WRITE),
        ("begin", WRITE),
        ("set @fence_transaction_ticket = ''", WRITE),
        ("begin", "select f()"),
        ("begin", "do f()"),
        (MANUAL, "select 1 in (f())"),
        (MANUAL, "select one from calls"),
        (MANUAL, "set @a = 1 /*!50000 + f() */"),
        (MANUAL, &format!("set {level} = 'READ-COMMITTED', @a = f()")),
        (MANUAL, &format!("commit; {WRITE}")),
        (MANUAL, &format!("begin{padding}; {WRITE}")),
        (no_escapes, "set @a = '\\', @b = f()"),
    ] {
        let mut app = bed.app(&gateway).await;
        transact(&mut app, set).await;
        run_all(&mut app, &[before]).await;
        // The driver does not report the error of every result, so the writes are counted below.
        let _ = run(&mut app, write).await;
        let _ = app.ping().await;
        run_all(&mut app, &["commit"]).await;
        let writes = number(&mut app, "select n from orders where id = 1").await;
        assert_eq!(writes, 1, "{write:.60}");
        let undo = ["commit", set, "update orders set n = 0", "commit"];
        run_all(&mut app, &undo).await;
    }
    let mut app = bed.app(&gateway).await;
    transact(&mut app, set).await;
    app.reset().await.unwrap();
    let prepared = app.exec_drop(WRITE, ()).await;
    assert_eq!(refused(prepared).0, "FN002");
}

#[tokio::test]
async fn a_deferred_begin_opens_a_transaction_for_any_next_statement() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let set = &bed.present(&[("orders/1", 5)]);
    let other = &bed.present(&[("orders/2", 6)]);
    let write = "update free set v = 'lost'";
    for next in [set, other, write, "select 1", "begin"] {
        let mut app = bed.app(&gateway).await;
        let opening = ["set sql_mode = 'NO_BACKSLASH_ESCAPES'", set, WRITE, "begin"];
        run_all(&mut app, &opening).await;
        let expected = StatusFlags::SERVER_STATUS_IN_TRANS
            | StatusFlags::SERVER_STATUS_AUTOCOMMIT
            | StatusFlags::SERVER_STATUS_NO_BACKSLASH_ESCAPES;
        assert_eq!(app.last_ok_packet().unwrap().status_flags(), expected);
        run_all(&mut app, &[next, write, "rollback"]).await;
        assert_eq!(bed.value("free").await, "start", "{next}");
    }
}

#[tokio::test]
async fn a_kept_ticket_is_refused_when_presented_after_a_successor_or_a_sweep() {
    let bed = MysqlBed::alone().await;
    let (gateway, other) = (bed.gateway().await, bed.gateway().await);
    let successor = bed.present(&[("orders/1", 6)]);
    for (token, mut conn, event) in [
        (5, bed.app(&other).await, successor.as_str()),
        (7, bed.admin().await, "update fence.floor set floor = 8"),
        (9, bed.admin().await, "call fence.raise_horizon(10)"),
    ] {
        let mut app = bed.app(&gateway).await;
        let set = &bed.present(&[("orders/1", token)]);
        transact(&mut app, set).await;
        run_all(&mut conn, &[event]).await;
        if event != successor {
            // No higher token was admitted, so the ticket serves until the gateway's next poll.
            until(async || {
                run_all(&mut app, &["rollback"]).await;
                run(&mut app, set).await.is_err()
            })
            .await;
            app = bed.app(&gateway).await;
        }
        run_all(&mut app, &["begin"]).await;
        assert_stale(&mut app, set).await;
    }
}

#[tokio::test]
async fn a_successor_ends_paused_holders_and_spares_kept_registrations() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    for (token, first, pause, blocked) in [
        (
            10,
            "rollback",
            "lock tables free write",
            "update free set n = 1",
        ),
        (20, "begin", "select * from free", "truncate free"),
        (30, "begin", "select * from orders for update", WRITE),
        (40, "begin", WRITE, WRITE),
    ] {
        let (mut paused, mut pooled) = (bed.app(&gateway).await, bed.app(&gateway).await);
        let mut successor = bed.app(&gateway).await;
        let [old, new] = [token, token + 1].map(|it| bed.present(&[("orders/1", it)]));
        transact(&mut paused, &old).await;
        transact(&mut pooled, &old).await;
        run_all(&mut pooled, &["begin", "select 1"]).await;
        run_all(&mut paused, &[first, &old, pause]).await;
        in_time(run_all(&mut successor, &[&new, blocked])).await;
        assert!(run(&mut paused, "commit").await.is_err(), "{pause}");
        run_all(&mut pooled, &["update free set n = 2", "commit"]).await;
    }
}

#[tokio::test]
async fn an_idle_connection_releases_its_registration() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let (mut app, mut admin) = (bed.app(&gateway).await, bed.admin().await);
    let set = &bed.present(&[("orders/1", 5)]);
    run_all(&mut app, &[set, WRITE, "begin"]).await;
    let rows = format!(
        "select count(*) from fence.held where connection = {}",
        app.id()
    );
    until(async || number(&mut admin, &rows).await == 0).await;
    run_all(&mut app, &[set, "update orders set v = 'lost'", "rollback"]).await;
    assert_eq!(bed.value("orders").await, "start");

    // After other work, the next registration is released with its transaction.
    run_all(&mut app, &["select * from free", set, WRITE, "select 1"]).await;
    assert_eq!(number(&mut admin, &rows).await, 0);
}
