//! Floods the fence with pipelined writes under an old token while a newer one is admitted, and
//! counts the stale writes that take effect afterwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::raw::{msg, queries, query, unit};
use super::{Bed, Running, in_time};
use crate::postgres::batches::END;
use crate::postgres::unbound::Unbound;

/// The number of lock handovers in the stress test against the intact fence.
const ROUNDS: u64 = 10;
/// The number of lock handovers within which the stress test must detect a deliberately broken
/// fence.
pub const BROKEN_ROUNDS: u64 = 5000;
/// The lock that changes holders during the test. It covers the table of the row that all writers
/// update.
const LOCK: &str = "orders/1";
/// A second ticket of the old writers, whose lock never changes holders and covers the table
/// `ledger`. Their writes under it must stop when their other ticket becomes stale.
const OTHER: (&str, u64) = ("stock/1", 50);

const SETUP: &str = "
    create table ledger (token bigint not null);
    create table journal (token bigint not null);
    create procedure inner_commits(k bigint) language plpgsql as $$ begin
      for i in 1..20 loop
        insert into ledger values (k);
        update orders set n = n + 1, bad = bad + (k < hi)::int, hi = greatest(hi, k) where id = 1;
        commit;
      end loop;
    end $$;
    grant all on ledger, journal to public;";

/// Multiplies a stress test's default length by the environment variable `FLOODS`.
pub fn length(ordinary: u64) -> u64 {
    let times = std::env::var("FLOODS").map(|times| times.parse().expect("FLOODS is a number"));
    ordinary * times.unwrap_or(1)
}

/// Builds an update that records its token in the test row. The row also counts writes that arrive
/// after one with a higher token.
fn write(token: u64) -> String {
    format!(
        "update orders set n = n + 1, bad = bad + ({token} < hi)::int, hi = greatest(hi, {token}) \
         where id = 1"
    )
}

/// Builds an insert into the table `ledger`, or into `journal`, which is covered by the same lock
/// as the test row.
fn insert(table: &str, token: u64) -> String {
    format!("insert into {table} values ({token})")
}

/// Returns each writer's repeated input, its number of responses, and its number of tickets. The
/// fence looks up a session with a single ticket differently.
fn floods(token: u64) -> Vec<(Vec<u8>, usize, usize)> {
    let (write, note) = (write(token), insert("journal", token));
    let insert = insert("ledger", token);
    let simple = [query(&write), query(&insert)].concat();
    let transaction = |isolation: &str, with: &str, tickets: usize| {
        let begin = format!("begin isolation level {isolation}");
        let parts = [
            begin.as_str(),
            with,
            "savepoint s",
            &write,
            "rollback to s",
            with,
            &write,
            "commit",
        ];
        (queries(&parts).repeat(4), parts.len() * 4, tickets)
    };
    // A writer that pauses before its commit is almost always in flight during an admission. Other
    // writers expose a missing row lock only if the scheduler happens to delay their commit.
    let slow_commit = |with: &str, tickets: usize| {
        let parts = ["begin", with, "select pg_sleep(0.05)", "commit"];
        (queries(&parts), parts.len(), tickets)
    };
    let units = unit(&[&write, &insert]);
    let mut copy = query("copy ledger from stdin");
    for _ in 0..50 {
        copy.extend(msg(b'd', format!("{token}\n").as_bytes()));
    }
    copy.extend(msg(b'c', b""));
    vec![
        (simple.repeat(10), 20, 2),
        transaction("repeatable read", &insert, 2),
        transaction("serializable", &insert, 2),
        (units.repeat(20), 20, 2),
        (copy.repeat(4), 4, 2),
        (query(&format!("call inner_commits({token})")), 1, 2),
        (query(&note).repeat(20), 20, 1),
        transaction("read committed", &note, 1),
        slow_commit(&insert, 2),
        slow_commit(&note, 1),
    ]
}

/// Selects the writers of the stress test by the number of their tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writers {
    /// The test uses both writers with several tickets and writers with a single one.
    All,
    /// The test uses only writers with a single ticket.
    WithOne,
    /// The test uses only writers with several tickets. For tests in which the number of tickets
    /// does not matter.
    WithSeveral,
}

/// The results of a stress test with stale writers.
#[derive(Default)]
struct Tally {
    stale: u64,
    /// How many sessions of old writers survived the admission of the next holder, and how many
    /// were terminated.
    kept: u64,
    ended: u64,
    written: u64,
    rounds: u64,
    /// The duration of the slowest admission in the test.
    slowest: Duration,
}

/// The way in which the old writers have their tickets.
#[derive(Clone, Copy, Debug)]
pub enum Tickets {
    /// Start-up tickets at the first gateway.
    Startup,
    /// Registrations that do not bind their connection, which only the triggers enforce.
    Unbound(Unbound),
}

/// Asserts that no stale write of any writer takes effect.
pub async fn expect_none_stale(bed: &Bed, gateways: [Running; 2], way: Tickets) {
    let tally = flood(bed, gateways, Writers::All, way, length(ROUNDS), false).await;
    eprintln!(
        "{way:?}, {} rounds: {} stale of {} writes; sessions of old writers kept {}, ended {}; \
         slowest admission {:?}",
        tally.rounds, tally.stale, tally.written, tally.kept, tally.ended, tally.slowest
    );
    assert_eq!(tally.stale, 0, "{way:?}");
}

/// Asserts that the stress test finds a stale write, as it must if the fence is sabotaged.
pub async fn expect_stale(bed: &Bed, gateways: [Running; 2], who: Writers, way: Tickets) {
    let tally = flood(bed, gateways, who, way, BROKEN_ROUNDS, true).await;
    eprintln!("{} stale in {} rounds", tally.stale, tally.rounds);
    assert!(tally.stale > 0);
}

/// Runs up to `rounds` lock handovers under a flood of writes; with `until_found`, stops at the
/// first stale write. The new holder alternates between both gateways.
async fn flood(
    bed: &Bed,
    gateways: [Running; 2],
    who: Writers,
    way: Tickets,
    rounds: u64,
    until_found: bool,
) -> Tally {
    let gateways = gateways.each_ref().map(|gateway| gateway.address);
    let admin = bed.admin().await;
    let admitted = async |tickets: &[(&str, u64)]| match way {
        Tickets::Startup => bed.raw_holder(gateways[0], tickets).await,
        Tickets::Unbound(form) => form.connect(bed, &admin, tickets).await,
    };
    let mut bystander = admitted(&[OTHER]).await;
    let mut tally = Tally::default();
    let mut overwritten = 0;
    for round in 0..rounds {
        let old = 100 + round * 2;
        tally.rounds = round + 1;

        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicU64::new(0));
        let mut writers = Vec::new();
        let mut floods = floods(old);
        floods.retain(|(_, _, tickets)| match who {
            Writers::All => true,
            Writers::WithOne => *tickets == 1,
            Writers::WithSeveral => *tickets > 1,
        });
        for (bytes, ready, tickets) in floods {
            let mut raw = admitted(&[(LOCK, old), OTHER][..tickets]).await;
            let (stop, done) = (Arc::clone(&stop), Arc::clone(&done));
            writers.push(tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    if !raw.try_send(&bytes).await {
                        return false;
                    }
                    let said = raw.until(ready).await;
                    if said.last().is_some_and(|word| word == "closed") {
                        return false;
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                }
                true
            }));
        }
        in_time(async {
            while done.load(Ordering::Relaxed) < 12 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        let begun = std::time::Instant::now();
        let mut holder = bed
            .raw_holder(gateways[round as usize % 2], &[(LOCK, old + 1)])
            .await;
        tally.slowest = tally.slowest.max(begun.elapsed());
        // No old write may appear after the new holder's admission.
        let sql = format!(
            "select (select count(*) from ledger where token = {old})
                  + (select count(*) from journal where token = {old})"
        );
        let before: i64 = admin.query_one(&sql, &[]).await.unwrap().get(0);
        let said = holder.outcome(&query(&write(old + 1)), 1).await;
        assert_eq!(said, ["done UPDATE 1"], "a well-behaved holder was refused");
        let seen = done.load(Ordering::Relaxed);
        let some_more = tokio::time::timeout(Duration::from_millis(60), async {
            while done.load(Ordering::Relaxed) < seen + 12 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let _ = some_more.await;
        stop.store(true, Ordering::Relaxed);
        for writer in writers {
            let kept = writer.await.unwrap();
            tally.kept += u64::from(kept);
            tally.ended += u64::from(!kept);
        }
        let after: i64 = admin.query_one(&sql, &[]).await.unwrap().get(0);
        let totals = "select bad, n from orders where id = 1";
        let row = admin.query_one(totals, &[]).await.unwrap();
        let bad = row.get::<_, i32>(0);
        tally.written = row.get::<_, i32>(1) as u64 + after as u64;
        tally.stale += (after - before) as u64 + (bad - overwritten) as u64;
        overwritten = bad;
        // A session that has only the other lock still writes.
        assert_eq!(bystander.attempt(&insert("ledger", 0)).await, "ok");
        let said = holder.outcome(&query(&write(old + 1)), 1).await;
        assert_eq!(said, ["done UPDATE 1"], "a well-behaved holder was lost");
        if until_found && tally.stale > 0 {
            break;
        }
    }
    tally
}

/// Builds a test database with the stress test's tables. Its fence pauses between its last check
/// for older writers and the admission of a newer one. This widens the race: without the pause, a
/// bug shows once in a hundred rounds.
pub async fn flooded_bed() -> Bed {
    let bed = Bed::new().await;
    bed.sql(SETUP).await;
    bed.guard("ledger", "stock/%").await;
    bed.guard("journal", "orders/%").await;
    for (function, end) in [("admit", "status := case when closes"), ("admit_many", END)] {
        let paused = format!("perform pg_sleep(0.01); {end}");
        mutate(&bed, function, end, &paused).await;
    }
    bed
}

/// Replaces text in a function of the fence, in this test's own database.
pub async fn mutate(bed: &Bed, function: &str, from: &str, to: &str) {
    let admin = bed.admin().await;
    let sql = format!("select pg_get_functiondef('fence.{function}'::regproc)");
    let source: String = admin.query_one(&sql, &[]).await.unwrap().get(0);
    assert!(source.contains(from), "{from} in {source}");
    let changed = source.replace(from, to);
    admin.batch_execute(&changed).await.unwrap();
}
