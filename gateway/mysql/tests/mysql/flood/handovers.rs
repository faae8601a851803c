//! Stress test: clients with one ticket each take over locks from each other through two gateways,
//! which batch admissions and sweep old marks. Some clients present tickets whose grants ended long
//! ago.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use gateway_fixtures::flood::length;
use gateway_fixtures::mysql::{MysqlBed, UNBOUND, connect, number, run};
use mysql_async::prelude::Queryable;
use tokio::task::JoinSet;

const CLIENTS: usize = 9;

/// The number of tickets that the clients present in an ordinary run of this stress test.
const TICKETS: u64 = 600;

/// The number of consecutive tokens that the test issues for one lock before it abandons that lock.
const TOKENS_PER_LOCK: u64 = 6;

/// The way in which a client gets its token admitted.
#[derive(Clone, Copy)]
enum Way {
    StartUp(SocketAddr),
    Transaction(SocketAddr),
    /// A direct connection with a registration that does not bind, made in a batch. Only the
    /// triggers stop its stale writes.
    Unbound,
}

/// Presents tickets and writes under them, until the task is aborted or the connection is ended.
async fn client(bed: Arc<MysqlBed>, way: Way, tokens: Arc<AtomicU64>) {
    let mut conn = match way {
        Way::StartUp(address) | Way::Transaction(address) => {
            connect(&bed.url("app", address)).await
        }
        Way::Unbound => bed.bypass().await,
    };
    let (mut admin, boot) = (bed.admin().await, bed.boot().await);
    while !conn.is_disconnected() {
        let newest = tokens.fetch_add(1, Ordering::Relaxed);
        let token = if newest.is_multiple_of(5) {
            newest / 2
        } else {
            newest
        };
        let row = 10 + token / TOKENS_PER_LOCK;
        let lock = format!("orders/{row}");
        let write = format!(
            "insert into orders (id, hi, n) values ({row}, {token}, 1) on duplicate key update \
             n = n + 1, bad = bad + ({token} < hi), hi = greatest(hi, {token})"
        );
        let set = bed.present(&[(&lock, token)]);
        let statements = match way {
            Way::Transaction(_) if newest.is_multiple_of(3) => vec![&set, &write, &write],
            // Reuse the kept registration, while successors overtake it.
            Way::Transaction(_) => vec![&set, &write, &set, &write],
            Way::StartUp(address) => {
                let Ok(holder) = bed.try_holder(address, &[(&lock, token)]).await else {
                    continue;
                };
                conn = holder;
                vec![&write, &write]
            }
            Way::Unbound => {
                let (id, lock) = (conn.id(), bed.lock(&lock));
                let request = format!("{id:020}{UNBOUND:020}{token:020}{lock}\n");
                let answer = admin.exec_first("call fence.admit_many(?, ?)", (request, boot));
                let answer: String = answer.await.unwrap().unwrap();
                if !matches!(&*answer, "o" | "a") {
                    continue;
                }
                vec![&write, &write]
            }
        };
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
            let address = gateways[started % 2].address;
            let way = [
                Way::Unbound,
                Way::Transaction(address),
                Way::StartUp(address),
            ][started % 3];
            clients.spawn(client(Arc::clone(&bed), way, Arc::clone(&tokens)));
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
