//! Stress test: writers under an old token write continuously in every isolation level, with
//! savepoints and a procedure that commits inside, while a newer token is admitted through another
//! gateway. None of their writes may take effect once the new holder has been admitted. Against a
//! fence with one rule taken out, the same test has to find such writes, or it would prove nothing.

mod handovers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use gateway_fixtures::flood::length;
use gateway_fixtures::mysql::{MysqlBed, is_mysql, refused, run, run_all};
use gateway_fixtures::{Running, until};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};

/// The number of stale writes that a default run of the stress test attempts.
const ATTEMPTS: u64 = 2000;
/// The number of stale writes that must be attempted before a round of the stress test ends.
const ATTEMPTS_PER_ROUND: u64 = 500;
/// The number of lock handovers within which the stress test must detect a deliberately broken
/// fence.
const BROKEN_ROUNDS: u64 = 5000;
/// The lock that changes holders during the test. It covers the row that all writers update.
const LOCK: &str = "orders/1";
/// A second ticket of the old writers, whose lock never changes holders and covers the table
/// `ledger`. Their writes under it must stop when their other ticket becomes stale.
const OTHER: (&str, u64) = ("stock/1", 50);

/// The change to the fence's SQL after which an admission marks no older session as stale.
const NO_DRAIN: (&str, &str) = ("where not s.stale and s.connection + 0 <> p", "where false");

/// Builds an update that records its token in the test row. The row also counts writes that arrive
/// after one with a higher token.
fn write(token: u64) -> String {
    format!(
        "update orders set n = n + 1, bad = bad + ({token} < hi), hi = greatest(hi, {token}) \
         where id = 1"
    )
}

/// Returns the statements that each writer repeats.
fn floods(token: u64) -> Vec<Vec<String>> {
    let (write, insert) = (write(token), format!("insert into ledger values ({token})"));
    let transaction = |isolation: &str| {
        let level = format!("set transaction isolation level {isolation}");
        [
            level.as_str(),
            "begin",
            &insert,
            "savepoint s",
            &write,
            "rollback to s",
            &insert,
            &write,
            "commit",
        ]
        .map(str::to_owned)
        .to_vec()
    };
    vec![
        vec![write.clone(), insert.clone()],
        transaction("read committed"),
        transaction("repeatable read"),
        transaction("serializable"),
        vec![format!(
            "begin not atomic {insert}; {write}; commit; {insert}; {write}; end"
        )],
        vec![format!("call inner_commits({token})")],
    ]
}

#[derive(Default)]
struct Counts {
    /// Statements that were refused as stale.
    refused: AtomicU64,
    done: AtomicU64,
    stop: AtomicBool,
}

/// Repeats the statements until told to stop, and returns whether the session survived.
async fn hammer(mut conn: Conn, flood: Vec<String>, counts: Arc<Counts>) -> bool {
    while !counts.stop.load(Ordering::Relaxed) {
        for sql in &flood {
            match run(&mut conn, sql).await {
                Ok(()) => counts.done.fetch_add(1, Ordering::Relaxed),
                Err(Error::Server(error)) if error.state.starts_with("FN") => {
                    counts.refused.fetch_add(1, Ordering::Relaxed)
                }
                // Continue after a deadlock, or a snapshot that is too old.
                Err(Error::Server(error)) if error.code < 1900 && error.code != 1317 => 0,
                Err(_) => return false,
            };
        }
    }
    true
}

#[derive(Debug, Default)]
struct Tally {
    stale: i64,
    refused: u64,
    written: u64,
    kept: u64,
    ended: u64,
    rounds: u64,
}

/// The registration of the old writers.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Writers {
    /// Start-up tickets, whose successor ends the connections.
    Bound,
    /// Registrations that only the triggers enforce.
    Unbound,
}

impl Writers {
    async fn connect(self, bed: &MysqlBed, gateway: &Running, token: u64) -> Conn {
        let tickets = [(LOCK, token), OTHER];
        match self {
            Writers::Bound => bed.holder(gateway.address, &tickets).await,
            Writers::Unbound => bed.unbound_holder(&tickets).await,
        }
    }
}

/// Runs rounds until `attempts` stale writes were tried, or until one has taken effect.
async fn flood(bed: &MysqlBed, kind: Writers, attempts: u64, broken: bool) -> Tally {
    let gateways = [bed.gateway().await, bed.gateway().await];
    let mut admin = bed.admin().await;
    let mut tally = Tally::default();
    let mut overwritten = 0;
    while tally.refused < attempts && (tally.stale == 0 || !broken) {
        assert!(
            tally.rounds < BROKEN_ROUNDS || (!broken && tally.refused >= tally.rounds),
            "nothing was found: {tally:?}"
        );
        let old = 100 + tally.rounds * 2;
        tally.rounds += 1;
        let newer = &gateways[tally.rounds as usize % 2];
        let counts = Arc::new(Counts::default());
        let mut writers = Vec::new();
        for flood in floods(old) {
            let conn = kind.connect(bed, &gateways[0], old).await;
            writers.push(tokio::spawn(hammer(conn, flood, Arc::clone(&counts))));
        }
        let mut quiet = kind.connect(bed, &gateways[0], old).await;
        until(async || counts.done.load(Ordering::Relaxed) >= 40).await;
        let mut holder = bed.holder(newer.address, &[(LOCK, old + 1)]).await;
        // No old write may appear after the new holder's admission.
        let sql = format!("select count(*) from ledger where token = {old}");
        let before: i64 = admin.query_first(&sql).await.unwrap().unwrap();
        // A valid holder is never refused.
        run_all(&mut holder, &[&write(old + 1)]).await;
        let all_gone = || writers.iter().all(tokio::task::JoinHandle::is_finished);
        let seen = counts.done.load(Ordering::Relaxed);
        until(async || {
            let enough = counts.refused.load(Ordering::Relaxed) >= ATTEMPTS_PER_ROUND
                || (broken && counts.done.load(Ordering::Relaxed) > seen + 100);
            enough || all_gone()
        })
        .await;
        counts.stop.store(true, Ordering::Relaxed);
        for writer in writers {
            let kept = writer.await.unwrap();
            tally.kept += u64::from(kept);
            tally.ended += u64::from(!kept);
        }
        let after: i64 = admin.query_first(&sql).await.unwrap().unwrap();
        let row = "select bad, n from orders where id = 1";
        let (bad, written): (i64, u64) = admin.query_first(row).await.unwrap().unwrap();
        tally.refused += counts.refused.load(Ordering::Relaxed);
        tally.written = written;
        tally.stale += (after - before) + (bad - overwritten);
        overwritten = bad;
        // An idle connection survives unless it is bound, and the holder can still write.
        let survives = run(&mut quiet, "do 1").await.is_ok();
        assert!(broken || survives == (kind == Writers::Unbound), "{kind:?}");
        run_all(&mut holder, &[&write(old + 1)]).await;
    }
    tally
}

async fn flooded(mut bed: MysqlBed) -> MysqlBed {
    let mut admin = bed.admin().await;
    let statements = [
        "create table ledger (token bigint not null, key (token)) engine = InnoDB",
        "create procedure inner_commits(k bigint) begin
           declare i int default 0;
           while i < 10 do
             insert into ledger values (k);
             update orders set n = n + 1, bad = bad + (k < hi), hi = greatest(hi, k) where id = 1;
             commit;
             set i = i + 1;
           end while;
         end",
    ];
    run_all(&mut admin, &statements).await;
    bed.add_rule("ledger", "stock/%");
    bed.install().await;
    bed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_below_a_token_takes_effect_once_it_is_admitted() {
    let bed = flooded(MysqlBed::new().await).await;
    let tally = flood(&bed, Writers::Bound, length(ATTEMPTS), false).await;
    eprintln!("{tally:?}");
    assert_eq!(tally.stale, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_triggers_stop_every_stale_writer_that_is_not_bound() {
    let bed = flooded(MysqlBed::new().await).await;
    let tally = flood(&bed, Writers::Unbound, length(ATTEMPTS), false).await;
    eprintln!("{tally:?}");
    assert_eq!(tally.stale, 0);
}

#[tokio::test]
async fn a_share_lock_lets_a_stale_xa_commit_land() {
    let bed = flooded(MysqlBed::alone().await).await;
    bed.mutate(&[("       for update;", "       lock in share mode;")])
        .await;
    let gateway = bed.gateway().await;
    let mut old = bed.unbound_holder(&[(LOCK, 5)]).await;
    let statements = [
        "call xa_start()",
        &write(5),
        "call xa_end()",
        "call xa_prepare()",
    ];
    run_all(&mut old, &statements).await;
    let mut new = bed.app(&gateway).await;
    let presented = run(&mut new, &bed.present(&[(LOCK, 6)])).await;
    if is_mysql() {
        // MySQL keeps the share locks of prepared transactions.
        assert_eq!(refused(presented).0, "FN004");
        return;
    }
    // With the deliberately broken fence, the admission succeeds although it should have waited.
    presented.unwrap();
    let row = "select n from orders where id = 1";
    let seen: Option<u64> = new.query_first(row).await.unwrap();
    run_all(&mut old, &["call xa_commit()"]).await;
    let then: Option<u64> = new.query_first(row).await.unwrap();
    assert_eq!((seen, then), (Some(0), Some(1)), "no stale write was found");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_drain_the_flood_finds_stale_writes() {
    let bed = flooded(MysqlBed::alone().await).await;
    bed.mutate(&[NO_DRAIN]).await;
    let tally = flood(&bed, Writers::Unbound, u64::MAX, true).await;
    eprintln!("without the drain: {tally:?}");
    assert!(tally.stale > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_binding_and_drain_the_flood_finds_stale_writes_of_start_up_tickets() {
    let bed = flooded(MysqlBed::alone().await).await;
    bed.mutate(&[NO_DRAIN, ("p_number & 2 <> 0", "false")])
        .await;
    let tally = flood(&bed, Writers::Bound, u64::MAX, true).await;
    eprintln!("without binding and drain: {tally:?}");
    assert!(tally.stale > 0);
}
