//! Stress test: clients with one ticket each take over locks from each other through two gateways,
//! which batch admissions and sweep old marks. Some clients present tickets whose grants ended long
//! ago.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mysql_async::Conn;
use tokio::task::JoinSet;

use crate::common::flood::length;
use crate::common::mysql::{MysqlBed, number, run};

const CLIENTS: usize = 8;

/// The number of tickets that the clients present in an ordinary run of this stress test.
const TICKETS: u64 = 600;

/// The number of consecutive tokens that the test issues for one lock before it abandons that lock.
const TOKENS_PER_LOCK: u64 = 6;

/// Presents tickets and writes under them, until the task is aborted or the connection is ended.
async fn client(bed: Arc<MysqlBed>, mut conn: Conn, variable: &str, tokens: Arc<AtomicU64>) {
    while !conn.is_disconnected() {
        let newest = tokens.fetch_add(1, Ordering::Relaxed);
        let token = if newest.is_multiple_of(5) {
            newest / 2
        } else {
            newest
        };
        let row = 10 + token / TOKENS_PER_LOCK;
        let ticket = bed.tickets(&[(&format!("orders/{row}"), token)]);
        let write = format!(
            "insert into orders (id, hi, n) values ({row}, {token}, 1) on duplicate key update \
             n = n + 1, bad = bad + ({token} < hi), hi = greatest(hi, {token})"
        );
        let set = format!("set @{variable} = '{ticket}'");
        let mut statements = vec![&set, &write, &write];
        if variable == "fence_transaction_ticket" && !newest.is_multiple_of(3) {
            // Reuse the kept registration, while successors overtake it.
            statements.insert(2, &set);
        }
        for sql in statements {
            // The fence is expected to refuse some statements; the test checks only the table's
            // contents.
            let _ = run(&mut conn, sql).await;
        }
    }
}

/// Runs the clients until a stale write has been committed, or until `tickets` tickets were
/// presented and old marks were swept. Returns the number of stale writes.
async fn flood(changes: &[(&str, &str)], tickets: u64) -> i64 {
    let bed = Arc::new(MysqlBed::alone().await);
    bed.mutate(changes).await;
    let gateways = [bed.sweeping_gateway().await, bed.sweeping_gateway().await];
    let (tokens, mut admin) = (Arc::new(AtomicU64::new(2)), bed.admin().await);
    let deadline = Instant::now() + Duration::from_secs(length(180));
    let (mut clients, mut started) = (JoinSet::new(), 0);
    loop {
        // Replace the clients whose connections the gateway terminated because they had older
        // tokens.
        while let Some(ended) = clients.try_join_next() {
            ended.unwrap();
        }
        while clients.len() < CLIENTS {
            let conn = bed.app(&gateways[started % 2]).await;
            let variable = ["fence_ticket", "fence_transaction_ticket"][started / 2 % 2];
            clients.spawn(client(
                Arc::clone(&bed),
                conn,
                variable,
                Arc::clone(&tokens),
            ));
            started += 1;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        let stale = number(&mut admin, "select cast(sum(bad) as signed) from orders").await;
        let swept = "select count(*) from orders where n > 0 and not exists (select 1 from fence.hw
            where lck = cast(concat(database(), '/orders/', id) as binary))";
        let (swept, presented) = (
            number(&mut admin, swept).await,
            tokens.load(Ordering::Relaxed),
        );
        if stale > 0 || (presented >= tickets && swept > 0) {
            eprintln!("{presented} tickets, {swept} written locks swept, {stale} stale writes");
            return stale;
        }
        assert!(
            Instant::now() < deadline,
            "{presented} tickets, {swept} swept"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_lands_amid_batches_and_sweeps() {
    assert_eq!(flood(&[], length(TICKETS)).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_finds_stale_writes_without_batch_drain() {
    let no_drain = ("if v_lowest < v_token then", "if false then");
    assert!(flood(&[no_drain], u64::MAX).await > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_finds_stale_writes_without_batch_horizon() {
    let no_horizon = (" or (m_seen <> v_era and v_token <= v_horizon)", "");
    assert!(flood(&[no_horizon], u64::MAX).await > 0);
}
