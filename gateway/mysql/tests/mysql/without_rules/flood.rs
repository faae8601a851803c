//! Stress test: holders ignore all errors and keep writing while their lock changes hands, beside
//! requests that write the same table without a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use gateway_fixtures::flood::length;
use gateway_fixtures::mysql::{CLEAR, MysqlBed, connect, number, run, run_all};
use gateway_fixtures::{granting, login, until};
use mysql_async::Conn;
use tokio::task::JoinSet;

use super::{MANUAL, job, serve, serve_with};

#[derive(Default)]
struct Progress {
    passes: AtomicU64,
    stop: AtomicBool,
}

/// Repeats statements until told to stop, and returns the numbers of successes and failures.
async fn repeat(mut conn: Conn, statements: Vec<String>, progress: Arc<Progress>) -> (i64, i64) {
    let (mut done, mut failed) = (0, 0);
    while !progress.stop.load(Relaxed) && !conn.is_disconnected() {
        for sql in &statements {
            match run(&mut conn, sql).await {
                Ok(()) => done += 1,
                Err(_) => failed += 1,
            }
        }
        progress.passes.fetch_add(1, Relaxed);
    }
    (done, failed)
}

/// Returns the number of stale writes in the first of these handovers that has any.
async fn flood(mut bed: MysqlBed, handovers: u64) -> i64 {
    let lock = bed.lock("job");
    bed.cell = granting(&[&lock], 2 * handovers + 1);
    let bed = &bed;
    let mut admin = bed.admin().await;
    let schema = [
        "create table ledger (token bigint not null, key (token))",
        "create procedure commits(k bigint) begin
           commit; do sleep(0.02); insert into ledger values (k); commit; end",
    ];
    run_all(&mut admin, &schema).await;
    let gateways = [
        serve_with(bed, |it| it.fenced_users = vec!["native".into()]).await,
        serve(bed).await,
    ];
    let rows = |token| format!("select count(*) from ledger where token = {token}");
    let mut requested = 0;
    for round in 1..=handovers {
        let (token, progress) = (round * 2, Arc::new(Progress::default()));
        let set = job(bed, token);
        let insert = format!("insert into ledger values ({token})");
        let forms: [&[&str]; 4] = [
            &[&set, &insert],
            &[
                "begin",
                &set,
                &insert,
                "savepoint a",
                &insert,
                "rollback to a",
                &insert,
                "commit",
            ],
            &[MANUAL, &set, &insert, "do sleep(0.02)", &insert, "commit"],
            &["begin", &set, &format!("call commits({token})"), "commit"],
        ];
        let mut holders = JoinSet::new();
        for form in forms {
            let form = form.iter().map(|it| (*it).to_owned()).collect();
            let app = bed.app(&gateways[0]).await;
            holders.spawn(repeat(app, form, Arc::clone(&progress)));
        }
        let user = login(&[(&lock, token)], "native:pencil");
        let (clear, call) = (CLEAR.to_owned(), format!("call commits({token})"));
        for form in [vec![insert.clone(), call], vec![clear, insert.clone()]] {
            let job = connect(&bed.url(&user, gateways[0].address)).await;
            holders.spawn(repeat(job, form.clone(), Arc::clone(&progress)));
            let job = bed.holder(gateways[0].address, &[("job", token)]).await;
            holders.spawn(repeat(job, form, Arc::clone(&progress)));
        }
        // The requests borrow a connection that the old holder has just used.
        let (mut pooled, serving) = (bed.app(&gateways[0]).await, Arc::new(Progress::default()));
        run_all(&mut pooled, &[&set, &insert]).await;
        let request = vec!["insert into ledger values (0)".to_owned()];
        let requests = tokio::spawn(repeat(pooled, request, Arc::clone(&serving)));
        let mut successor = bed.app(&gateways[round as usize % 2]).await;
        until(async || progress.passes.load(Relaxed) >= 20 && serving.passes.load(Relaxed) > 0)
            .await;

        run_all(&mut successor, &[&job(bed, token + 1)]).await;
        let before = number(&mut admin, &rows(token)).await;
        progress.stop.store(true, Relaxed);
        holders.join_all().await;
        serving.stop.store(true, Relaxed);
        let (done, failed) = requests.await.unwrap();
        requested += done;
        assert_eq!((failed, number(&mut admin, &rows(0)).await), (0, requested));
        let stale = number(&mut admin, &rows(token)).await - before;
        if stale > 0 {
            return stale;
        }
    }
    0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_lands_and_no_request_fails() {
    assert_eq!(flood(MysqlBed::new().await, length(6)).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_binding_registrations_the_flood_finds_stale_writes() {
    let bed = MysqlBed::alone().await;
    bed.mutate(&[("p_number & 2 <> 0", "false")]).await;
    assert!(flood(bed, 500).await > 0);
}
