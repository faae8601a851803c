//! Hands a lock over while its old holders flood a table, beside a writer without a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gateway_fixtures::flood::{BROKEN_ROUNDS, length, mutate};
use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::{Bed, connect, granting, login, until};
use tokio::task::JoinSet;
use tokio_postgres::Client;

use super::{LEVELS, LOCK, commit, count, gateway, present, unguarded};
use crate::postgres::schema::run;
use crate::postgres::transaction_tickets::local;

/// Repeats the statements until `stop` is set. Returns whether all of them have succeeded.
async fn repeat(client: Client, statements: Vec<String>, stop: Arc<AtomicBool>) -> bool {
    while !stop.load(Ordering::Relaxed) {
        for statement in &statements {
            if client.batch_execute(statement).await.is_err() {
                return false;
            }
        }
    }
    true
}

/// Returns whether a write took effect after its successor's admission, within so many handovers.
async fn finds_late_write(mut bed: Bed, pooler: Option<&PrivatePooler>, rounds: u64) -> bool {
    bed.cell = granting(&[LOCK], 10 + 2 * rounds);
    let bed = &bed;
    let admin = bed.admin().await;
    let table = "create table mails (token int, writer int); grant all on mails to app";
    run(&admin, table).await;
    let gateways = [gateway(bed, pooler).await, gateway(bed, pooler).await];
    for round in 0..rounds {
        let token = 10 + 2 * round;
        let insert =
            |writer| format!("insert into mails select {token}, {writer} from pg_sleep(0.1)");
        let (stop, mut writers) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        // Row locks and fenced connections delay the admission, and so would hide a pin without its
        // advisory lock. Some rounds have neither.
        let levels = &LEVELS[..if round % 4 == 0 { 1 } else { 3 }];
        // For the same reason, the writers whose tickets are held back have rounds of their own.
        let is_held_only = round % 5 == 4;
        for writer in (0..6).filter(|_| !is_held_only) {
            let statements = vec![
                format!("begin isolation level {}", levels[writer % levels.len()]),
                [present(token), local(LOCK, token)][writer % 2].clone(),
                "savepoint s; select 1; rollback to s".into(),
                insert(writer),
                "commit".into(),
            ];
            let client = bed.app(&gateways[0]).await;
            writers.spawn(repeat(client, statements, Arc::clone(&stop)));
        }
        for writer in 10..12 {
            // The gateway remembers no text of this length, so it holds the ticket back each time.
            let padded = present(token).replace("', true", &format!("{:1024}', true", ""));
            let statements = vec!["begin".into(), padded, insert(writer), "commit".into()];
            let client = bed.app(&gateways[0]).await;
            writers.spawn(repeat(client, statements, Arc::clone(&stop)));
        }
        if round % 4 >= 2 && !is_held_only {
            let user = login(&[(LOCK, token)], "app");
            for (writer, escape) in [
                (7, "select 1"),
                (8, "discard all"),
                (9, "set fence.ticket = ''"),
            ] {
                let job = connect(&bed.url(&user, gateways[0].address)).await;
                let statements = vec![escape.to_owned(), insert(writer)];
                writers.spawn(repeat(job, statements, Arc::clone(&stop)));
            }
        }
        if round % 2 == 1 && !is_held_only {
            let job = bed.holder(gateways[0].address, &[(LOCK, token)]).await;
            writers.spawn(repeat(job, vec![insert(6)], Arc::clone(&stop)));
        }
        let enqueue = vec!["insert into mails select 0 from pg_sleep(0.002)".into()];
        let client = bed.app(&gateways[0]).await;
        let request = tokio::spawn(repeat(client, enqueue, Arc::clone(&stop)));
        let written = format!("mails where token = {token}");
        let active = format!("(select distinct writer from {written}) w");
        until(async || count(&admin, &active).await as usize == writers.len()).await;

        let new = bed.app(&gateways[round as usize / 2 % 2]).await;
        run(&new, &present(token + 1)).await;
        let before = count(&admin, &written).await;
        commit(&new, token + 1, "new").await;
        stop.store(true, Ordering::Relaxed);
        writers.join_all().await;
        assert!(request.await.unwrap(), "a request was disturbed");
        if count(&admin, &written).await > before {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn no_late_write_takes_effect() {
    let bed = unguarded(Bed::new().await).await;
    assert!(!finds_late_write(bed, None, length(5)).await);
}

#[tokio::test]
async fn no_late_write_takes_effect_behind_a_pooler() {
    let bed = unguarded(Bed::new().await).await;
    let pooler = PrivatePooler::start(bed.server.port(), 17);
    assert!(!finds_late_write(bed, Some(&pooler), length(5)).await);
}

#[tokio::test]
async fn the_flood_detects_a_pin_without_a_lock() {
    let bed = unguarded(Bed::new().await).await;
    mutate(&bed, "lock_pass", "fence.pin_key(pass)", "0").await;
    assert!(finds_late_write(bed, None, BROKEN_ROUNDS).await);
}

#[tokio::test]
async fn the_flood_detects_a_connection_that_is_not_ended() {
    let bed = unguarded(Bed::new().await).await;
    mutate(&bed, "covers_connection", ">=", "<").await;
    assert!(finds_late_write(bed, None, BROKEN_ROUNDS).await);
}
