//! Tests of the sweep of old marks in MariaDB: the fence shrinks, stale tickets stay refused, and
//! holders are not disturbed.

use std::time::Duration;

use gateway_core::telemetry::findings::Severity;
use gateway_fixtures::mysql::{MysqlBed, code, number, run, run_all, start_server};
use gateway_fixtures::{granted, until};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};

const WRITE: &str = "update orders set n = n + 1 where id = 1";
const MARKS: &str = "select count(*) from fence.hw where lck <> ''";
const ERA: &str = "select era from fence.era order by one desc limit 1";

/// Inserts `count` marks as admissions would: lock `orders/old/N` gets token N, starting at 1001.
async fn insert_marks(bed: &MysqlBed, count: u64) {
    let mut admin = bed.admin().await;
    let (era, prefix) = (number(&mut admin, ERA).await, bed.lock("orders/old"));
    let tokens: Vec<u64> = (1001..=1000 + count).collect();
    for tokens in tokens.chunks(10_000) {
        let row = |token| format!("('{prefix}/{token}', {token}, {token}, {era})");
        let rows: Vec<String> = tokens.iter().map(row).collect();
        let insert = format!("insert into fence.hw values {}", rows.join(","));
        run_all(&mut admin, &[&insert]).await;
    }
}

async fn remove(admin: &mut Conn, lock: &str, token: u64) -> i64 {
    let call = format!("call fence.remove_marks('{token:020}{lock}\\n')");
    number(admin, &call).await
}

#[tokio::test]
async fn sweep_is_invisible_to_holders_and_stale_tickets() {
    let mut bed = MysqlBed::alone().await;
    let [session, pool] = ["orders/session", "orders/pool"].map(|it| bed.lock(it));
    bed.cell = granted(&[(&session, 3), (&pool, 4)], 0);
    let quiet = bed.gateway().await;
    let mut session = bed.holder(quiet.address, &[("orders/session", 3)]).await;
    let (mut pooled, present) = (bed.app(&quiet).await, bed.present(&[("orders/pool", 4)]));
    run_all(&mut pooled, &["begin", &present, WRITE, "commit"]).await;
    insert_marks(&bed, 2500).await;
    let (mut admin, boot) = (bed.admin().await, bed.boot().await);

    // Leave a write transaction open: the sweep of old marks must not wait for it.
    run_all(&mut session, &["begin", WRITE]).await;
    let sweeping = bed.sweeping_gateway().await;
    until(async || number(&mut admin, MARKS).await == 3).await;
    drop(sweeping);
    run_all(&mut session, &["commit", WRITE]).await;
    run_all(&mut pooled, &["begin", &present, WRITE, "commit"]).await;
    assert_eq!(number(&mut admin, "call fence.highest()").await, 3500);
    for token in [1000, 2000] {
        let stale = bed.present(&[("orders/old/2000", token)]);
        assert_eq!(code(&mut bed.app(&quiet).await, &stale).await, "FN001");
    }
    let current = bed.present(&[("orders/old/2000", 3501)]);
    run_all(&mut pooled, &[&current, WRITE]).await;

    // A gateway that starts after the sweep must not mistake the removed marks for data loss.
    drop(bed.app(&bed.gateway().await).await);
    assert_eq!(bed.boot().await, boot);
    let findings = bed.checked().await;
    let problem = findings.iter().find(|it| it.severity == Severity::Problem);
    assert_eq!(problem, None);
}

#[tokio::test]
async fn only_marks_that_decide_nothing_are_removed() {
    let bed = MysqlBed::alone().await;
    insert_marks(&bed, 1).await;
    let (mut admin, lock) = (bed.admin().await, bed.lock("orders/old/1001"));
    run_all(&mut admin, &["call fence.raise_horizon(1000)"]).await;
    assert_eq!(
        remove(&mut admin, &lock, 1001).await,
        0,
        "above the horizon"
    );
    run_all(&mut admin, &["call fence.raise_horizon(2000)"]).await;
    assert_eq!(remove(&mut admin, &lock, 1000).await, 0, "another token");
    let era = number(&mut admin, ERA).await;
    let seed = |token: u64| format!("call fence.seed({era}, '{lock}', {token})");
    run_all(&mut admin, &[&seed(1001)]).await;
    assert_eq!(remove(&mut admin, &lock, 1001).await, 0, "of this era");
    // Requesting a lower horizon must leave the fence's horizon unchanged.
    run_all(&mut admin, &["call fence.raise_horizon(5)"]).await;
    let mut locker = bed.admin().await;
    let hold = format!("select * from fence.hw where lck = '{lock}' for update");
    run_all(&mut locker, &["begin", &hold]).await;
    assert_eq!(remove(&mut admin, &lock, 1001).await, 0, "locked");
    run_all(&mut locker, &["commit"]).await;
    assert_eq!(remove(&mut admin, &lock, 1001).await, 1);
    // Simulate a paused gateway that restores a mark using a confirmation that the cell gave before
    // the sweep. This must have no effect.
    run_all(&mut admin, &[&seed(900)]).await;
    assert_eq!(number(&mut admin, MARKS).await, 0);
    assert_eq!(bed.sql("select count(*) from fence.era").await, ["3"]);
}

#[tokio::test]
async fn an_era_that_began_without_the_lock_service_is_swept() {
    let bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    let unset = format!("update fence.era set horizon = {}", i64::MAX);
    run_all(&mut admin, &[&unset]).await;
    let era = number(&mut admin, ERA).await;
    insert_marks(&bed, 10).await;
    let sweeping = bed.sweeping_gateway().await;
    until(async || number(&mut admin, MARKS).await == 1).await;

    // Simulate a paused gateway that sets a horizon which it obtained before the swept tokens were
    // granted.
    let late = format!("call fence.set_horizon({era}, 500)");
    run_all(&mut admin, &[&late]).await;
    let stale = bed.present(&[("orders/old/1005", 1000)]);
    assert_eq!(code(&mut bed.app(&sweeping).await, &stale).await, "FN001");
}

#[tokio::test]
async fn admission_during_a_sweep_sees_the_new_horizon() {
    let bed = MysqlBed::alone().await;
    insert_marks(&bed, 1).await;
    let (mut sweeper, mut waiter) = (bed.admin().await, bed.admin().await);
    let (lock, boot, id) = (bed.lock("orders/old/1001"), bed.boot().await, waiter.id());
    let delete = format!("delete from fence.hw where lck = '{lock}'");
    run_all(&mut sweeper, &["begin", &delete]).await;
    let admit = format!("call fence.admit('{lock}', '900', 1, {id}, {boot}, 1, 600)");
    let admitting = tokio::spawn(async move { waiter.query_first::<Row, _>(admit).await });
    bed.until_waiting(id).await;
    bed.sql("call fence.raise_horizon(2000)").await;
    run_all(&mut sweeper, &["commit"]).await;
    let answer: Option<String> = admitting.await.unwrap().unwrap().unwrap().get(0);
    assert_eq!(answer.as_deref(), Some("unknown"));
}

#[tokio::test]
async fn registrations_of_a_killed_gateway_are_swept() {
    let bed = MysqlBed::alone().await;
    let (killed, other) = (bed.gateway_process(), bed.gateway().await);
    let _orphan = bed.holder(killed.address, &[("orders/1", 5)]).await;
    let mut alive = bed.holder(other.address, &[("orders/2", 6)]).await;
    insert_marks(&bed, 1).await;
    drop(killed);
    let (_sweeping, mut admin) = (bed.sweeping_gateway().await, bed.admin().await);
    until(async || number(&mut admin, MARKS).await == 2).await;
    assert_eq!(bed.sql("select count(*) from fence.session").await, ["1"]);
    run_all(&mut alive, &[WRITE]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a million marks take some minutes"]
async fn a_million_marks_leave_less_than_ten_megabytes() {
    let bed = MysqlBed::on(start_server(&["--skip-log-bin"]).into()).await;
    let mut admin = bed.admin().await;
    let directory = bed.sql("select @@datadir").await.remove(0);
    let sizes = async |admin: &mut Conn| {
        run(admin, "analyze table fence.hw").await.unwrap();
        let pages = "select clustered_index_size * @@innodb_page_size from mysql.innodb_table_stats
            where database_name = 'fence' and table_name = 'hw'";
        let file = std::fs::metadata(format!("{directory}/fence/hw.ibd"));
        (number(admin, pages).await, file.unwrap().len())
    };
    insert_marks(&bed, 1_000_000).await;
    let before = sizes(&mut admin).await;
    let (_sweeping, begun) = (bed.sweeping_gateway().await, std::time::Instant::now());
    let mut after = before;
    // InnoDB frees the pages of deleted rows in the background.
    while after.0 >= 10_000_000 || number(&mut admin, MARKS).await > 1 {
        assert!(begun.elapsed() < Duration::from_secs(1200), "{after:?}");
        tokio::time::sleep(Duration::from_secs(2)).await;
        after = sizes(&mut admin).await;
    }
    let took = begun.elapsed();
    eprintln!("bytes of data and of the file: {before:?}, and after {took:?} {after:?}");
    assert!(before.0 > 10_000_000);
}
