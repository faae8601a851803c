//! Tests of admissions that are batched in one MariaDB transaction, and of gateways that fail in
//! the middle of a batch.

use std::time::Duration;

use gateway_fixtures::mysql::{MysqlBed, code, connect, number, run, run_all};
use gateway_fixtures::until;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rustix::process::Signal;
use tokio::task::JoinSet;

const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// The SQL statement with which the procedure `fence.admit_many` finishes each request of a batch.
const REQUEST_END: &str = "set answers = concat(answers, answer);";

const AT_GATE: &str =
    "select count(*) from information_schema.processlist where state = 'User lock'";

/// Patches the fence so that a batch of admissions blocks after a request if `condition` holds,
/// until the returned connection closes.
async fn close_gate(bed: &MysqlBed, condition: &str) -> Conn {
    let wait = "do get_lock('gate', 600); do release_lock('gate');";
    let gated = format!("{REQUEST_END} if {condition} then {wait} end if;");
    bed.mutate(&[(REQUEST_END, &gated)]).await;
    let mut keeper = bed.admin().await;
    assert_eq!(number(&mut keeper, "select get_lock('gate', 0)").await, 1);
    keeper
}

/// Calls `fence.admit_many` with one (connection, lock, token) per request. An empty lock name
/// requests a release.
async fn batch(bed: &MysqlBed, requests: &[(&Conn, &str, u64)]) -> String {
    let line = |(conn, lock, token): &(&Conn, &str, u64)| {
        let lock = if lock.is_empty() {
            String::new()
        } else {
            bed.lock(lock)
        };
        format!("{:020}{:020}{token:020}{lock}\n", conn.id(), 1)
    };
    let lines: String = requests.iter().map(line).collect();
    let (call, parameters) = ("call fence.admit_many(?, ?)", (lines, bed.boot().await));
    let answers = bed.admin().await.exec_first(call, parameters).await;
    answers.unwrap().unwrap()
}

#[tokio::test]
async fn a_batch_does_the_usual_requests_and_leaves_the_others() {
    let bed = MysqlBed::alone().await;
    let (mut a, mut b, mut c) = (bed.bypass().await, bed.bypass().await, bed.bypass().await);
    let first = [
        (&a, "orders/1", 5),
        (&b, "orders/2", 6),
        (&c, "orders/2", 6),
    ];
    assert_eq!(batch(&bed, &first).await, "ooo");
    let second = [(&a, "orders/2", 7), (&b, "", 0), (&c, "orders/1", 4)];
    assert_eq!(batch(&bed, &second).await, "ao-");
    run_all(&mut a, &[WRITE]).await;
    assert_eq!(code(&mut b, WRITE).await, "FN002");
    assert_eq!(code(&mut c, WRITE).await, "FN001");

    let mut admin = bed.admin().await;
    run_all(&mut admin, &["call fence.raise_horizon(20)"]).await;
    let around = [
        (&b, "orders/2", 19),
        (&c, "orders/3", 20),
        (&a, "orders/4", 21),
    ];
    assert_eq!(batch(&bed, &around).await, "--o");
    run_all(&mut admin, &["update fence.floor set floor = 30"]).await;
    let around = [(&b, "orders/5", 29), (&c, "orders/6", 30)];
    assert_eq!(batch(&bed, &around).await, "-o");
    run_all(&mut admin, &["truncate fence.hw"]).await;
    assert_eq!(batch(&bed, &[(&a, "orders/7", 40)]).await, "");
}

#[tokio::test]
async fn a_batch_that_meets_a_writer_changes_nothing() {
    // Use a very long lock wait timeout, so that the test hangs if a batch of admissions waits for
    // a lock.
    let server = gateway_fixtures::mysql::start_server(&["--innodb-lock-wait-timeout=100000"]);
    let bed = MysqlBed::on(server.into()).await;
    let (mut old, new, mut other) = (bed.bypass().await, bed.bypass().await, bed.bypass().await);
    assert_eq!(batch(&bed, &[(&old, "orders/1", 5)]).await, "o");
    run_all(&mut old, &["begin", WRITE]).await;
    let requests = [(&other, "orders/2", 6), (&new, "orders/1", 7)];
    let answered = tokio::time::timeout(Duration::from_secs(60), batch(&bed, &requests));
    assert_eq!(answered.await.unwrap(), "");
    run_all(&mut old, &["commit", WRITE]).await;
    assert_eq!(code(&mut other, WRITE).await, "FN002");
    let requests = [(&other, "orders/2", 6), (&new, "orders/1", 7)];
    assert_eq!(batch(&bed, &requests).await, "oa");
    assert_eq!(code(&mut old, WRITE).await, "FN001");
}

#[tokio::test]
async fn single_tickets_need_no_call_of_their_own() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let mut old = bed.unbound_holder(&[("orders/1", 5)]).await;
    let mut new = bed.app(&gateway).await;
    let dropped = [
        "drop procedure fence.admit",
        "drop procedure fence.give_back",
    ];
    run_all(&mut bed.admin().await, &dropped).await;
    let mut holder = bed.holder(gateway.address, &[("orders/2", 5)]).await;
    run_all(&mut holder, &[WRITE]).await;
    let present = bed.present(&[("orders/1", 6)]);
    run_all(&mut new, &["begin", &present, WRITE, "commit"]).await;
    assert_eq!(code(&mut old, WRITE).await, "FN001");
    assert_eq!(code(&mut new, WRITE).await, "FN002");
}

#[tokio::test]
async fn hung_batch_is_ended_before_its_session_continues() {
    let bed = MysqlBed::alone().await;
    let mut keeper = close_gate(&bed, "true").await;
    let timeout = Duration::from_secs(1);
    let gateway = bed.gateway_with(|config| {
        (config.admission_timeout, config.stall_timeout) = (timeout, Duration::ZERO);
    });
    let gateway = gateway.await;
    let mut app = bed.app(&gateway).await;
    let present = bed.present(&[("orders/1", 5)]);
    assert_eq!(code(&mut app, &present).await, "FN004");
    assert_eq!(number(&mut keeper, AT_GATE).await, 0);
    keeper.disconnect().await.unwrap();
    assert_eq!(code(&mut app, WRITE).await, "FN002");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_is_paused_within_a_batch_does_no_harm() {
    fail_within_a_batch(Signal::STOP).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_is_killed_within_a_batch_does_no_harm() {
    fail_within_a_batch(Signal::KILL).await;
}

/// Sends `signal` to a gateway whose batch of admissions is between two requests, and admits newer
/// holders of all locks through another gateway. No client of the first gateway may write after the
/// newer holders.
async fn fail_within_a_batch(signal: Signal) {
    const CLIENTS: u64 = 8;
    const NEWER: u64 = 1 << 40;
    let bed = std::sync::Arc::new(MysqlBed::alone().await);
    let mut keeper = close_gate(&bed, "at < length(requests)").await;
    let write = |row: u64, token: u64| {
        format!(
            "insert into orders (id, hi) values ({row}, {token}) \
             on duplicate key update bad = bad + ({token} < hi), hi = greatest(hi, {token})"
        )
    };
    let (failing, other) = (bed.gateway_process(), bed.gateway().await);
    let mut connections = Vec::new();
    for row in 0..CLIENTS {
        connections.push((row, connect(&bed.url("app", failing.address)).await));
    }
    let mut clients = JoinSet::new();
    for (row, mut conn) in connections {
        let bed = std::sync::Arc::clone(&bed);
        clients.spawn(async move {
            for token in 1.. {
                let present = bed.present(&[(&format!("orders/{row}"), token)]);
                // Attempt the write even if the gateway refused the ticket.
                let _ = run(&mut conn, &present).await;
                if run(&mut conn, &write(row, token)).await.is_err() {
                    return;
                }
            }
        });
    }
    until(async || number(&mut keeper, AT_GATE).await == 1).await;
    failing.signal(signal);

    // Sets of several tickets are not batched, so the test's pause in the batch procedure does not
    // block them. The paused batch has locked one mark, and that lock's newer holder waits for the
    // batch.
    let mut holders = JoinSet::new();
    for row in 0..CLIENTS {
        let (bed, address) = (std::sync::Arc::clone(&bed), other.address);
        holders.spawn(async move {
            let tickets = [(&*format!("orders/{row}"), NEWER), ("stock/1", 1)];
            let mut conn = bed.holder(address, &tickets).await;
            run_all(&mut conn, &[&write(row, NEWER)]).await;
            conn
        });
    }
    // The database may notice that the killed gateway is gone, and abort the batch that the test
    // has paused.
    until(async || !bed.lock_waiters().await.is_empty() || number(&mut keeper, AT_GATE).await == 0)
        .await;
    run_all(&mut keeper, &["do release_lock('gate')"]).await;
    let holders = holders.join_all().await;
    if signal == Signal::STOP {
        failing.signal(Signal::CONT);
    }
    let refused = tokio::time::timeout(Duration::from_secs(60), clients.join_all());
    refused.await.expect("an older holder still writes");
    let late = number(&mut keeper, "select cast(sum(bad) as signed) from orders").await;
    assert_eq!(late, 0);
    for mut holder in holders {
        run_all(&mut holder, &[WRITE]).await;
    }
}
