//! The ways in which a token check inside the client's own transaction could let a stale write
//! through ("leaks"), each prevented or refused by the fence in transaction mode. Tested straight
//! to the server, behind PgBouncer, and with gateways of both modes together. `unbound.rs` covers
//! the same leaks for sessions that only the triggers check.

use std::net::SocketAddr;

use gateway_fixtures::raw::{queries, query};
use gateway_fixtures::{Bed, in_time, until};

use crate::postgres::routes::{Route, holder, ways_with_pool};
use crate::postgres::schema::run;
use crate::postgres::without_rules::count;

const ISOLATIONS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

fn write(value: &str) -> String {
    format!("update orders set v = '{value}' where id = 1")
}

async fn ways(bed: &Bed) -> [Route; 2] {
    ways_with_pool(bed, 5).await
}

fn addresses(ways: &[Route; 2]) -> [SocketAddr; 2] {
    ways.each_ref().map(|way| way.address)
}

fn is_stale(word: &str) -> bool {
    word.starts_with("FN001") || word.starts_with("error 40001")
}

/// Leak 1: a token check with a separate lock and a plain read could pass on a snapshot from before
/// its wait. The pin precedes the snapshot, so the admission ends that transaction.
#[tokio::test]
async fn a_snapshot_from_before_the_advance_lets_nothing_through() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    let mut token = 10;
    for gateway in addresses(&ways) {
        for isolation in ISOLATIONS {
            token += 2;
            let begin = format!("begin isolation level {isolation}");
            let mut a = holder(&bed, gateway, token).await;
            a.say(&[&begin, "select * from orders"]).await;
            let mut b = holder(&bed, gateway, token + 1).await;
            assert_eq!(b.say(&[&write("b")]).await, ["done UPDATE 1"]);
            assert_eq!(a.attempt(&write("a")).await, "ended", "{isolation}");
            assert_eq!(bed.value("orders").await, "b", "{isolation}");
        }
    }
}

/// Leak 1 (a token check on an old snapshot) while a newer token is admitted: a write in flight
/// precedes the admission, and a write that waits behind the admission sees its result.
#[tokio::test]
async fn a_write_blocked_by_an_advance_is_stale() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    // Observe from a second connection: within a transaction, a session keeps seeing other
    // sessions' activity as it was at its first query.
    let (admin, watcher) = (bed.admin().await, bed.admin().await);
    let mut token = 10;
    for gateway in addresses(&ways) {
        for isolation in ISOLATIONS {
            token += 2;
            let begin = format!("begin isolation level {isolation}");
            let mut a = holder(&bed, gateway, token).await;
            a.say(&[&begin]).await;
            // Start a newer token's admission that has made its changes but has not committed yet.
            let advance = format!(
                "begin; select status from fence.admit(array['orders/1'], array[{}::bigint],
                   null, null, null, 1, 200)",
                token + 1
            );
            run(&admin, &advance).await;
            a.send(&query(&write("a"))).await;
            let blocked = "pg_stat_activity where wait_event_type = 'Lock' and usename = 'app'
                and datname = current_database()";
            until(async || count(&watcher, blocked).await > 0).await;
            run(&admin, "commit").await;
            let said = a.outcome(b"", 1).await;
            assert!(is_stale(&said[0]), "{isolation}: {said:?}");
            a.say(&["rollback"]).await;
        }
    }
    assert_eq!(bed.value("orders").await, "start");
}

/// Leak 2: a rollback to a savepoint releases the fence's locks taken after it. So each write
/// takes them again, or is refused.
#[tokio::test]
async fn a_savepoint_rollback_leaves_no_unlocked_write() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    let mut token = 10;
    for gateway in addresses(&ways) {
        for begin in [
            "begin; savepoint s",
            "begin isolation level repeatable read; savepoint s",
        ] {
            let said = in_time(async {
                loop {
                    token += 3;
                    let mut a = holder(&bed, gateway, token).await;
                    let said = a.say(&[begin, &write("a"), "rollback to s"]).await;
                    assert!(said.contains(&"done UPDATE 1".to_owned()), "{said:?}");
                    // After the rollback to the savepoint the old holder has no lock, so the
                    // admission terminates no session.
                    let mut b = holder(&bed, gateway, token + 1).await;
                    assert_eq!(b.say(&[&write("b")]).await, ["done UPDATE 1"]);
                    a.try_send(&queries(&[&write("late"), "commit"])).await;
                    let said = a.outcome(&[], 2).await;
                    assert_eq!(bed.value("orders").await, "b");
                    // On a slow machine, the gateway pins the idle transaction again before the
                    // admission, which then ends it. That does not test the write, so repeat.
                    if !said.contains(&"closed".to_owned()) {
                        return said;
                    }
                }
            })
            .await;
            assert!(is_stale(&said[0]), "{said:?}");
            assert_eq!(said[1], "done ROLLBACK");
            // A write before the savepoint keeps its lock across the rollback.
            let mut c = holder(&bed, gateway, token + 2).await;
            let kept = [
                "begin",
                &write("c"),
                "savepoint s",
                &write("d"),
                "rollback to s",
            ];
            c.say(&kept).await;
            let held = "pg_locks l join pg_database d on d.oid = l.database
                where l.locktype = 'advisory' and l.granted and d.datname = current_database()";
            assert!(count(&bed.admin().await, held).await > 0);
            assert_eq!(c.say(&["commit"]).await, ["done COMMIT"]);
        }
    }
}

/// Leak 3: a new holder that raised the mark in its own writing transaction would read an old
/// snapshot. So the gateway commits the admission before the holder's transaction can begin.
#[tokio::test]
async fn a_new_holder_sees_its_predecessors_commits() {
    let bed = Bed::new().await;
    let (ways, admin) = (ways(&bed).await, bed.admin().await);
    let mut token = 10;
    for gateway in addresses(&ways) {
        for isolation in ISOLATIONS {
            token += 2;
            let begin = format!("begin isolation level {isolation}");
            let mut a = holder(&bed, gateway, token).await;
            let value = format!("a{token}");
            a.say(&[&begin, &write(&value)]).await;
            let successor = async {
                let mut b = holder(&bed, gateway, token + 1).await;
                let read = "select v from orders where id = 1";
                b.send(&queries(&[&begin, read, &write("b"), "commit"]))
                    .await;
                b.until(4).await
            };
            // The admission waits for this commit. On a slow machine the gateway may terminate the
            // old holder's session first, which rolls its write back.
            let commit = async {
                let waits = "select from fence.hw where token > $1 union all
                    select from pg_stat_activity where datname = current_database()
                       and wait_event = 'PgSleep'";
                let old = token as i64;
                until(async || !admin.query(waits, &[&old]).await.unwrap().is_empty()).await;
                a.attempt("commit").await == "ok"
            };
            let (said, committed) = tokio::join!(successor, commit);
            let seen = said.iter().any(|word| word.ends_with(&value));
            assert_eq!(seen, committed, "{isolation}: {said:?}");
            assert!(said.contains(&"done UPDATE 1".to_owned()), "{said:?}");
            assert!(said.contains(&"done COMMIT".to_owned()), "{said:?}");
        }
    }
}

/// Leak 4: after a COMMIT inside a statement, the earlier token check no longer holds. So the later
/// statements of a Query get another pin. A procedure runs in a block, where the server refuses its
/// COMMIT.
#[tokio::test]
async fn no_write_after_an_inner_commit_runs_without_a_pin() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    let twice = "create procedure twice() language plpgsql as $$ begin
        update orders set n = n + 1 where id = 1; commit;
        update orders set n = n + 100 where id = 1; end $$";
    bed.sql(twice).await;
    let one = "update orders set n = n + 1 where id = 1";
    // Only a pin takes an advisory lock with two keys.
    let hundred = "update orders set n = n + 100 where id = 1 and exists (
        select from pg_locks where pid = pg_backend_pid() and objsubid = 2)";
    let mut token = 10;
    for gateway in addresses(&ways) {
        for text in [
            format!("begin; {one}; commit; {hundred}"),
            format!("{one}; commit; {hundred}"),
            format!("begin; {one}; commit and chain; {hundred}; commit"),
            format!("do $$ begin {one}; commit; {hundred}; end $$"),
            "call twice()".to_owned(),
        ] {
            token += 1;
            let mut a = holder(&bed, gateway, token).await;
            let said = a.say(&[&text]).await;
            let is_routine = text.starts_with("do") || text.starts_with("call");
            let expected = if is_routine { "error 2D000" } else { "done" };
            assert!(
                said.last().unwrap().starts_with(expected),
                "{text}: {said:?}"
            );
            a.say(&["rollback"]).await;
            // The session keeps its ticket, and can write in its next transaction.
            assert_eq!(a.say(&[&write("a")]).await, ["done UPDATE 1"]);
        }
    }
    // Both writes of the three scripts have taken effect on each route, and none of a routine.
    assert_eq!(bed.sql("select n from orders where id = 1").await, ["606"]);
}

/// Leak 5, first half: a transaction that stays open could keep newer holders out. So one that has
/// done work is terminated; one that has not blocks no holder, and cannot write any more.
#[tokio::test]
async fn an_idle_transaction_does_not_block_admission() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    let mut token = 10;
    for gateway in addresses(&ways) {
        token += 2;
        let mut idle = holder(&bed, gateway, token).await;
        idle.say(&["begin"]).await;
        let mut open = holder(&bed, gateway, token).await;
        open.say(&["begin", &write("open")]).await;
        // Neither open transaction delays another session of the same holder.
        let mut same = holder(&bed, gateway, token).await;
        let other_row = "update orders set v = 'same' where id = 2";
        assert_eq!(same.say(&[other_row]).await, ["done UPDATE 1"]);
        let mut b = holder(&bed, gateway, token + 1).await;
        assert_eq!(b.say(&[&write("b")]).await, ["done UPDATE 1"]);
        assert!(idle.say(&[&write("late")]).await[0].starts_with("FN001"));
        open.try_send(&query("commit")).await;
        let said = open.until(1).await;
        assert_eq!(said.last().unwrap(), "closed", "{said:?}");
        assert_eq!(bed.value("orders").await, "b");
    }
}

/// Leak 5 (an open transaction blocks newer holders) with rows that are locked for a later write,
/// which no trigger sees. The database terminates the session.
#[tokio::test]
async fn row_locks_do_not_block_a_newer_holder() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    let rows = bed.gateway().await;
    let [direct, pooled] = addresses(&ways);
    let mut token = 10;
    for gateway in [direct, pooled, rows.address] {
        token += 2;

        let mut locked = holder(&bed, gateway, token).await;
        let lock = "select * from orders where id = 1 for update";
        assert_eq!(locked.say(&["begin", lock]).await[0], "done BEGIN");
        let mut b = holder(&bed, gateway, token + 1).await;
        assert_eq!(b.say(&[&write("b")]).await, ["done UPDATE 1"]);
        let said = locked.until(1).await;
        assert!(said[0].starts_with("error 57P01"), "{said:?}");
        assert_eq!(said.last().unwrap(), "closed", "{said:?}");
    }
}

/// Leak 5 (an open transaction blocks newer holders) after a failed statement. The savepoint before
/// it keeps the rows locked.
#[tokio::test]
async fn a_failed_transaction_blocks_no_newer_holder() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    let lock = "select * from orders where id = 1 for update";
    let mut token = 10;
    for gateway in addresses(&ways) {
        token += 2;
        let mut over = holder(&bed, gateway, token).await;
        over.say(&["begin", lock, "select 1 / 0"]).await;
        let mut locked = holder(&bed, gateway, token).await;
        let said = locked
            .say(&["begin", lock, "savepoint s", "select 1 / 0"])
            .await;
        assert!(said.last().unwrap().starts_with("error 22012"), "{said:?}");
        let mut b = holder(&bed, gateway, token + 1).await;
        assert_eq!(b.say(&[&write("b")]).await, ["done UPDATE 1"]);
        let said = locked.until(1).await;
        assert!(said[0].starts_with("error 57P01"), "{said:?}");
        assert_eq!(said.last().unwrap(), "closed", "{said:?}");
        // A failed transaction without a savepoint has released its row locks, so its session is
        // not terminated.
        assert_eq!(over.say(&["rollback"]).await, ["done ROLLBACK"]);
    }
}

/// Leak 5, second half: a prepared transaction keeps its locks when its session has ended. The
/// gateway refuses `PREPARE TRANSACTION` by its text.
#[tokio::test]
async fn a_prepared_transaction_is_refused() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    for gateway in addresses(&ways) {
        let mut a = holder(&bed, gateway, 5).await;
        let said = a
            .say(&["begin", &write("a"), "prepare transaction 'p'"])
            .await;
        assert!(said.last().unwrap().starts_with("error 0A000"), "{said:?}");
        a.say(&["rollback"]).await;
        // The gateway inspects only the start of a message that has no tickets.
        let long = format!(
            "begin; {}; select '{}'; prepare transaction 'p'",
            write("p"),
            "x".repeat(gateway_core::limits::STATEMENT_LOOK_BYTES)
        );
        assert_eq!(a.attempt(&long).await, "0A000");
    }
}

/// Admitting a newer token revokes the older admissions of both row mode and transaction mode,
/// whichever gateway requests it.
#[tokio::test]
async fn gateways_of_both_modes_are_one_fence() {
    let bed = Bed::new().await;
    let ways = ways(&bed).await;
    let rows = bed.gateway().await;
    let mut token = 10;
    for by_pass in addresses(&ways) {
        for (old, new) in [(by_pass, rows.address), (rows.address, by_pass)] {
            token += 3;
            let mut idle = holder(&bed, old, token).await;
            let mut open = holder(&bed, old, token).await;
            open.say(&["begin", &write("open")]).await;
            // The same token may be admitted through gateways of both modes at once.
            let mut same = holder(&bed, new, token).await;
            let other_row = "update orders set v = 'same' where id = 2";
            assert_eq!(same.say(&[other_row]).await, ["done UPDATE 1"]);
            let mut b = holder(&bed, new, token + 1).await;
            assert_eq!(b.say(&[&write("b")]).await, ["done UPDATE 1"]);
            for (stale, gateway) in [(&mut idle, old), (&mut same, new)] {
                let expected = if gateway == by_pass { "FN001" } else { "ended" };
                assert_eq!(stale.attempt(&write("late")).await, expected);
            }
            open.try_send(&query("commit")).await;
            let said = open.until(1).await;
            assert_eq!(said.last().unwrap(), "closed", "{said:?}");
            assert_eq!(bed.value("orders").await, "b");
        }
    }
}
