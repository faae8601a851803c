//! Registrations that do not bind their connection. No successor ends such a session, so the
//! triggers of guarded tables must refuse its stale writes.
//!
//! No gateway makes these registrations, so the tests call the fence's functions themselves.

use gateway_fixtures::raw::{Raw, query};
use gateway_fixtures::unbound::{Unbound, admit, registered};
use gateway_fixtures::{Bed, present, under, until};

use crate::postgres::schema::run;

const ISOLATIONS: [&str; 3] = ["read committed", "repeatable read", "serializable"];
const LATE: &str = "update orders set v = 'late' where id = 1";
const NEW: &str = "update orders set v = 'new' where id = 1";

/// Asserts that a write is refused as stale, or else because the snapshot predates the admission.
async fn assert_stale(old: &mut Raw, context: &str) {
    let code = old.attempt(LATE).await;
    assert!(code == "FN001" || code == "40001", "{context}: {code}");
}

#[tokio::test]
async fn the_triggers_refusal_names_the_lock_and_both_tokens() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let old = registered(&bed, &[("orders/42", 5)]).await;
    run(&old, "update orders set v = 'old'").await;
    run(&bed.holder(gateway.address, &[("orders/42", 7)]).await, NEW).await;
    let late = old.batch_execute(LATE).await.unwrap_err();
    let error = late.as_db_error().unwrap();
    assert_eq!(error.code().code(), "FN001");
    assert_eq!(
        error.message(),
        "stale ticket: lock \"orders/42\" was shown with token 5, the fence needs 7 or higher \
         (FN001)"
    );
    assert_eq!(
        error.detail(),
        Some("lock=orders/42 token_shown=5 token_needed=7")
    );
    assert!(error.hint().unwrap().contains("Acquire the lock again"));
    assert_eq!(bed.value("orders").await, "new");
    // The session stays open, and tables without a guard are not fenced.
    run(&old, "insert into free values (1)").await;
}

#[tokio::test]
async fn one_stale_ticket_of_several_stops_all_guarded_writes() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let restock = "update stock set n = n + 1";
    for (form, token) in Unbound::BOTH.into_iter().zip([10, 20]) {
        let tickets = [("orders/1", token), ("stock/1", 5)];
        let mut old = form.connect(&bed, &admin, &tickets).await;
        assert_eq!(old.attempt(restock).await, "ok");
        bed.holder(gateway.address, &[("orders/1", token + 1)])
            .await;
        let said = old.ask(restock).await.remove(0);
        assert!(
            said.starts_with("FN001") && said.contains("orders/1"),
            "{form:?}: {said}"
        );
    }
}

#[tokio::test]
async fn a_snapshot_from_before_the_successors_admission_lets_nothing_through() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let (new, mut token) = (bed.app(&gateway).await, 10);
    for form in Unbound::BOTH {
        for isolation in ISOLATIONS {
            // The rollback to the savepoint releases the row locks of the trigger.
            for work in [
                "table orders",
                &format!("savepoint s; {LATE}; rollback to s"),
            ] {
                token += 2;
                let mut old = form.connect(&bed, &admin, &[("orders/1", token)]).await;
                let begin = format!("begin isolation level {isolation}; {work}");
                assert_eq!(old.attempt(&begin).await, "ok");
                let other_row = "update orders set v = 'new' where id = 2";
                run(&new, &under(&[("orders/1", token + 1)], other_row)).await;
                assert_stale(&mut old, &begin).await;
                assert_eq!(old.ask("commit").await[0], "done ROLLBACK");
                assert_eq!(old.attempt(LATE).await, "FN001", "{form:?}: {begin}");
            }
        }
    }
    assert_eq!(bed.value("orders").await, "start");
}

#[tokio::test]
async fn a_write_that_waits_for_an_admission_is_stale() {
    let bed = Bed::new().await;
    let (admin, watcher) = (bed.admin().await, bed.admin().await);
    let mut token = 10;
    for form in Unbound::BOTH {
        for isolation in ISOLATIONS {
            token += 2;
            let mut old = form.connect(&bed, &admin, &[("orders/1", token)]).await;
            old.ask(&format!("begin isolation level {isolation}; table orders"))
                .await;
            run(&admin, "begin").await;
            admit(&admin, None, &[("orders/1", token + 1)]).await;
            let (pid, waits) = (
                old.pid,
                "select from pg_locks where pid = $1 and not granted",
            );
            let commit = async {
                until(async || !watcher.query(waits, &[&pid]).await.unwrap().is_empty()).await;
                run(&admin, "commit").await;
            };
            tokio::join!(assert_stale(&mut old, isolation), commit);
        }
    }
    assert_eq!(bed.value("orders").await, "start");
}

#[tokio::test]
async fn a_rewritten_table_still_shows_an_old_snapshot_that_its_ticket_is_revoked() {
    let bed = Bed::new().await;
    bed.guard("stock", "stock/{id}").await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let mut token = 10;
    for form in Unbound::BOTH {
        for (table, isolation) in [("orders", ISOLATIONS[1]), ("stock", ISOLATIONS[2])] {
            token += 2;
            let (lock, write) = (format!("{table}/1"), format!("update {table} set n = 1"));
            let mut old = form.connect(&bed, &admin, &[(&lock, token)]).await;
            let mut valid = form.connect(&bed, &admin, &[("orders/2", token)]).await;
            for raw in [&mut old, &mut valid] {
                raw.ask(&format!("begin isolation level {isolation}; select 1"))
                    .await;
            }
            run(&bed.app(&gateway).await, &present(&[(&lock, token + 1)])).await;
            run(&admin, "vacuum full fence.session, fence.epoch").await;
            assert_eq!(old.attempt(&write).await, "40001", "{form:?}: {table}");
            let other_row = "update orders set n = 1 where id = 2; commit";
            assert_eq!(valid.attempt(other_row).await, "ok");
        }
    }
}

/// A prepared transaction keeps its locks when its session has ended, so it cannot be terminated.
#[tokio::test]
async fn a_successor_waits_for_a_prepared_transaction() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    for (form, token) in Unbound::BOTH.into_iter().zip([10, 20]) {
        let mut old = form.connect(&bed, &admin, &[("orders/1", token)]).await;
        let prepare =
            format!("begin; update orders set n = {token}; prepare transaction 'unbound'");
        assert_eq!(old.attempt(&prepare).await, "ok");
        let mut new = bed.raw(gateway.address).await;
        let read = "select n::text from orders where id = 1";
        new.send(&query(&under(&[("orders/1", token + 1)], read)))
            .await;
        bed.until_admission_is_blocked(token as i64 + 1).await;
        run(&admin, "commit prepared 'unbound'").await;
        let said = new.until(1).await;
        let is_seen = |it: &String| it.starts_with("row") && it.ends_with(&token.to_string());
        assert!(said.iter().any(is_seen), "{form:?}: {said:?}");
    }
}

#[tokio::test]
async fn a_paused_writer_is_ended_and_does_not_block_its_successor() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    for (form, token) in Unbound::BOTH.into_iter().zip([10, 20]) {
        let mut old = form.connect(&bed, &admin, &[("orders/1", token)]).await;
        assert_eq!(old.attempt(&format!("begin; {LATE}")).await, "ok");
        let tickets = [("orders/1", token + 1)];
        run(&bed.holder(gateway.address, &tickets).await, NEW).await;
        assert_eq!(old.attempt("commit").await, "ended", "{form:?}");
        assert_eq!(bed.value("orders").await, "new");
    }
}
