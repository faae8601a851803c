//! Tests of the sweep that removes old marks in PostgreSQL, using a real cell.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use gateway_core::config::LockService;
use gateway_core::process;
use gateway_fixtures::flood::{length, mutate};
use gateway_fixtures::{
    Bed, Running, connect, refused, start_server, try_connect, until, with_startup_tickets,
};
use gateway_postgres::config::FenceMode;
use lockd::dev::DevCell;
use lockd_client::LockGuard;
use tokio_postgres::{Client, Error};

use crate::postgres::batches::{Gate, WRITE};
use crate::postgres::routes::section;
use crate::postgres::schema::{code, run};
use crate::postgres::transaction_tickets::local;
use crate::postgres::without_rules::count;

/// A test fixture with a database, a cell, and one gateway of each mode that sweeps old marks
/// continuously.
struct Swept {
    bed: Bed,
    admin: Client,
    locks: lockd_client::Client,
    rows: Running,
    pooled: Running,
    _cell: DevCell,
}

impl Swept {
    async fn new(bed: Bed) -> Swept {
        let cell = DevCell::start(None).unwrap();
        let serve = async |mode| {
            let mut config = bed.config();
            config.locks = LockService::Lockd(cell.gateway_config());
            config.sweep_interval = Some(Duration::from_millis(100));
            section(&mut config).mode = mode;
            let (address, serving) = process::bind(&config).await.unwrap();
            let (address, task) = (address.to_string().parse().unwrap(), tokio::spawn(serving));
            Running { address, task }
        };
        let locks = lockd_client::Client::builder().ttl(Duration::from_secs(60));
        let locks = locks.config_file(cell.client_config()).unwrap();
        Swept {
            admin: bed.admin().await,
            locks: locks.connect().await.unwrap(),
            rows: serve(FenceMode::Row).await,
            pooled: serve(FenceMode::Transaction).await,
            bed,
            _cell: cell,
        }
    }

    async fn acquire(&self, lock: &str) -> LockGuard {
        self.locks.lock(lock).acquire().await.unwrap()
    }

    /// Connects with a start-up ticket.
    async fn connect(&self, gateway: &Running, ticket: &str) -> Result<Client, Error> {
        let url = self.bed.url("app", gateway.address);
        try_connect(&with_startup_tickets(&url, ticket)).await
    }

    /// Acquires a lock, writes once under it and releases it. Returns the lock's ticket.
    async fn use_once(&self, app: &Client, lock: &str) -> String {
        let guard = self.acquire(lock).await;
        let ticket = ticket(&guard);
        run(app, &format!("{}; {WRITE}", for_transaction(&ticket))).await;
        guard.release().await.unwrap();
        ticket
    }

    async fn number(&self, sql: &str) -> i64 {
        self.admin.query_one(sql, &[]).await.unwrap().get(0)
    }

    /// Waits until the fence contains marks for exactly the `expected` locks.
    async fn until_marks_are(&self, expected: &[&str]) {
        let sql = "select array(select lock from fence.hw order by lock collate \"C\")";
        let marks = async || self.admin.query_one(sql, &[]).await.unwrap();
        until(async || marks().await.get::<_, Vec<&str>>(0) == expected).await;
    }

    /// Fills the fence with marks and passes as if `names` different locks had each been used once,
    /// long ago.
    async fn pile_up(&self, names: u32) {
        let sql = format!(
            "with marks as (insert into fence.hw
               select 'orders/old-' || n, 1, 1, era from generate_series(1, {names}) n, fence.boot
               returning lock)
             insert into fence.epoch (lock, token, home)
               select lock, 1, 'fence.epoch'::regclass from marks"
        );
        run(&self.admin, &sql).await;
    }
}

/// A query for the total size of the fence's tables on disk, in bytes.
const SIZE: &str = "select sum(pg_total_relation_size(oid))::bigint from pg_class
    where relnamespace = 'fence'::regnamespace and relkind = 'r'";

fn ticket(guard: &LockGuard) -> String {
    guard.ticket().unwrap().to_string()
}

fn for_transaction(ticket: &str) -> String {
    format!("set local fence.ticket = '{ticket}'")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_tickets_stay_refused_after_their_marks_are_swept() {
    let swept = Swept::new(Bed::new().await).await;
    let app = swept.bed.app(&swept.rows).await;
    let (mut stale, mut sessions) = (Vec::new(), Vec::new());
    for (gateway, lock) in [(&swept.pooled, "orders/1"), (&swept.rows, "orders/2")] {
        let guard = swept.acquire(lock).await;
        sessions.push(swept.connect(gateway, &ticket(&guard)).await.unwrap());
        stale.push(ticket(&guard));
        guard.release().await.unwrap();
    }
    let [paused, connected] = sessions.try_into().unwrap();
    for lock in ["orders/1", "orders/1", "orders/3"] {
        stale.push(swept.use_once(&app, lock).await);
    }
    let highest = swept.number("select fence.highest()").await;

    // The sweep keeps the highest mark, and any mark whose ticket a connected session still uses.
    swept.until_marks_are(&["orders/2", "orders/3"]).await;
    assert_eq!(code(&paused, WRITE).await, "FN001");
    drop(connected);
    swept.until_marks_are(&["orders/3"]).await;
    assert_eq!(swept.number("select count(*) from fence.epoch").await, 1);
    assert_eq!(swept.number("select fence.highest()").await, highest);
    for ticket in &stale[..4] {
        assert_eq!(code(&app, &for_transaction(ticket)).await, "FN001");
        for gateway in [&swept.rows, &swept.pooled] {
            assert_eq!(refused(swept.connect(gateway, ticket).await).0, "FN001");
        }
    }
    // The sweep also removes any row that a refused ticket left in the fence.
    swept.until_marks_are(&["orders/3"]).await;
    swept.use_once(&app, "orders/1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_term_holders_survive_sweeps_and_compaction() {
    // Use a separate PostgreSQL server: other tests' old snapshots would keep the deleted rows from
    // being reclaimed.
    let swept = Swept::new(Bed::on(Arc::new(start_server())).await).await;
    let permit = swept.locks.semaphore("orders/p", 2).acquire();
    let permit = permit.acquire().await.unwrap();
    let mut guards = vec![permit];
    for lock in ["orders/a", "orders/b", "orders/c", "orders/d"] {
        guards.push(swept.acquire(lock).await);
    }
    let [permit, a, b, c, unseen] = [0, 1, 2, 3, 4].map(|at| ticket(&guards[at]));
    let mut holders = Vec::new();
    for (gateway, ticket) in [
        (&swept.pooled, &permit),
        (&swept.rows, &a),
        (&swept.pooled, &b),
    ] {
        holders.push(swept.connect(gateway, ticket).await.unwrap());
    }
    holders.push(swept.bed.app(&swept.rows).await);
    run(&holders[3], &format!("begin; {}", for_transaction(&c))).await;
    let app = swept.bed.app(&swept.rows).await;
    swept.pile_up(20_000).await;
    let piled_up = swept.number(SIZE).await;
    swept.use_once(&app, "orders/z").await;
    let kept = ["orders/a", "orders/b", "orders/c", "orders/p#0", "orders/z"];
    swept.until_marks_are(&kept).await;
    until(async || swept.number(SIZE).await < piled_up / 10).await;

    for holder in &holders {
        run(holder, WRITE).await;
        run(holder, "commit").await;
    }
    for ticket in [permit, a, b, c, unseen] {
        run(&app, &format!("{}; {WRITE}", for_transaction(&ticket))).await;
    }
    // The holder can still write: rewriting the table of marks did not begin an era, which would
    // have invalidated all admitted tickets.
    run(&holders[1], WRITE).await;
}

#[tokio::test]
async fn an_admission_notices_a_sweep_that_overtakes_it() {
    let (single, batch) = (
        "for i in 1 .. n loop\n    loop",
        "from wanted\n        on conflict",
    );
    let gated_single = format!("perform public.gate(tokens); {single}");
    let gated_batch = "from wanted where public.gate(tokens) on conflict";
    let tickets = [("orders/1", 5), ("stock/1", 50)];
    for (function, at, gated, count) in [
        ("admit", single, gated_single.as_str(), 2),
        ("admit_many", batch, gated_batch, 1),
    ] {
        let bed = Bed::new().await;
        let gate = Gate::new(&bed, 5).await;
        mutate(&bed, function, at, gated).await;
        let (one, two) = (bed.gateway().await, bed.gateway().await);
        let overtake = async {
            gate.reached().await;
            let (new, admin) = (bed.app(&two).await, bed.admin().await);
            run(&new, &local("orders/1", 7)).await;
            run(&admin, "select fence.raise_horizon(8)").await;
            let removed = admin.query_one("select fence.remove_marks('{orders/1}', '{7}')", &[]);
            assert_eq!(removed.await.unwrap().get::<_, i64>(0), 1);
            gate.open().await;
        };
        let (old, ()) = tokio::join!(bed.try_holder(one.address, &tickets[..count]), overtake);
        assert_eq!(refused(old).0, "FN001", "{function}");
    }
}

#[tokio::test]
async fn a_mark_that_stays_for_a_session_keeps_its_pass() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let _session = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let late = bed.app(&gateway).await;
    run(&late, &format!("begin; {}", local("orders/1", 5))).await;
    run(&admin, "select fence.raise_horizon(8)").await;
    let removed = admin.query_one("select fence.remove_marks('{orders/1}', '{5}')", &[]);
    assert_eq!(removed.await.unwrap().get::<_, i64>(0), 0);
    assert_eq!(count(&admin, "fence.epoch").await, 1);

    bed.holder(gateway.address, &[("orders/1", 9)]).await;
    assert_eq!(code(&late, WRITE).await, "FN001");
}

#[tokio::test]
async fn fence_of_an_earlier_release_is_not_swept() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    run(&bed.app(&gateway).await, &local("orders/1", 5)).await;
    mutate(&bed, "is_guarded", "-- revision", "--").await;
    run(&admin, "select fence.raise_horizon(8)").await;
    let removed = admin.query_one("select fence.remove_marks('{orders/1}', '{5}')", &[]);
    assert_eq!(removed.await.unwrap().get::<_, i64>(0), 0);
}

/// Lock holders of all kinds take turns, and each presents its old ticket again after a newer
/// holder has written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweeps_during_batches_refuse_only_stale_tickets() {
    let swept = Arc::new(Swept::new(Bed::new().await).await);
    let first_era = swept.number("select era from fence.boot").await;
    let mut workers = tokio::task::JoinSet::new();
    for worker in 0..9 {
        let swept = Arc::clone(&swept);
        workers.spawn(async move {
            let gateway = [&swept.rows, &swept.rows, &swept.pooled][worker % 3];
            let app = connect(&swept.bed.url("app", gateway.address)).await;
            let write = async |ticket: &str| match worker % 3 {
                0 => {
                    let sql = format!("{}; {WRITE}", for_transaction(ticket));
                    app.batch_execute(&sql).await
                }
                _ => {
                    let holder = swept.connect(gateway, ticket).await?;
                    holder.batch_execute(WRITE).await
                }
            };
            let mut stale = Vec::new();
            while stale.len() < 20
                || swept.number("select era from fence.boot").await < first_era + length(8) as i64
            {
                // Half of the locks are contended; the others fall idle, so that the sweep removes
                // their marks.
                let lock = format!(
                    "orders/{}",
                    rand::random_range(0..[3, 9999][stale.len() % 2])
                );
                for is_superseded in [true, false] {
                    let guard = swept.acquire(&lock).await;
                    write(&ticket(&guard)).await.unwrap();
                    stale.extend(is_superseded.then(|| ticket(&guard)));
                    guard.release().await.unwrap();
                }
                let ticket = &stale[rand::random_range(0..stale.len())];
                assert_eq!(refused(write(ticket).await).0, "FN001");
            }
        });
    }
    let done = tokio::time::timeout(Duration::from_secs(length(180)), workers.join_all());
    done.await.expect("the sweeps did not begin enough eras");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes, and 600 MB of disk"]
async fn a_million_names_leave_a_small_fence() {
    let swept = Swept::new(Bed::on(Arc::new(start_server())).await).await;
    let app = swept.bed.app(&swept.rows).await;
    swept.use_once(&app, "orders/1").await;
    swept.use_once(&app, "orders/1").await;
    swept.pile_up(1_000_000).await;
    let (before, begun) = (swept.number(SIZE).await, Instant::now());
    let is_small = AtomicBool::new(false);
    let admissions = async {
        let mut slowest = Duration::ZERO;
        while !is_small.load(Ordering::Relaxed) {
            let begun = Instant::now();
            swept.use_once(&app, "orders/1").await;
            slowest = slowest.max(begun.elapsed());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        slowest
    };
    let shrinking = async {
        while swept.number(SIZE).await >= 10_000_000 {
            assert!(begun.elapsed() < Duration::from_secs(900), "it stays large");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        is_small.store(true, Ordering::Relaxed);
    };
    let (slowest, ()) = tokio::join!(admissions, shrinking);
    let (after, took) = (swept.number(SIZE).await, begun.elapsed());
    eprintln!("{before} bytes, {after} after {took:?}; slowest cycle meanwhile {slowest:?}");
}
