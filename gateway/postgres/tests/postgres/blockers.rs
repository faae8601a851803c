//! A stale holder with passes never blocks its successor, whatever it does with its locked rows,
//! and a valid holder is not ended for a ticket that it has rolled back.

use gateway_fixtures::raw::{Raw, msg, pbe, queries, query, unit, units};
use gateway_fixtures::{Bed, until};
use tokio_postgres::Client;

use crate::postgres::routes::{Route, holder, routes, ways};
use crate::postgres::schema::run;
use crate::postgres::transaction_tickets::{forms, local, present};

const WRITE: &str = "update orders set v = 'new' where id = 1";
const LOCK_ROW: &str = "select from orders where id = 1 for update";
const LOCK_ROW_AND_SLEEP: &str =
    "select pg_sleep(600) from (select from orders where id = 1 for update) r";

async fn until_row_is_locked(admin: &Client) {
    let free = format!("{LOCK_ROW} skip locked");
    until(async || admin.query(&free, &[]).await.unwrap().is_empty()).await;
}

/// Asserts that the admission of `token` alone frees the row.
async fn take_over(admin: &Client, new: &mut Raw, token: u64) {
    until_row_is_locked(admin).await;
    let nowait = format!("{LOCK_ROW} nowait");
    let script = ["begin", &local("orders/1", token), &nowait, WRITE, "commit"];
    assert_eq!(new.run(&script).await, "ok ok ok ok ok", "token {token}");
}

#[tokio::test]
async fn a_running_statement_is_ended_after_each_form_of_presentation() {
    let bed = Bed::new().await;
    let (admin, routes) = (bed.admin().await, routes(&bed).await);
    let mut token = 10;
    for (route, Route { address, .. }) in routes.iter().enumerate() {
        let mut new = bed.raw(address).await;
        // Each route takes a third of the pairs of a form and a protocol.
        for pair in (route..2 * forms(1).len()).step_by(routes.len() - 1) {
            token += 2;
            let mut old = bed.raw(address).await;
            old.run(&["begin"]).await;
            let said = present(&mut old, &forms(token)[pair / 2]).await;
            assert!(said.starts_with("done"));
            let ways = [query(LOCK_ROW_AND_SLEEP), unit(&[LOCK_ROW_AND_SLEEP])];
            old.send(&ways[pair % 2]).await;
            take_over(&admin, &mut new, token + 1).await;
        }
    }
}

#[tokio::test]
async fn row_locks_are_found_however_they_were_taken() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let mut new = bed.raw(gateway.address).await;
    let scripts: [&[&str]; 8] = [
        &["begin", "{present}", "select 1", "{other}", "{lock}"],
        &["begin; {present}; {lock}"],
        &[
            "begin",
            "{present}",
            "declare c cursor for {lock}",
            "fetch c",
        ],
        &["begin", "{present}", "{lock}", "copy free from stdin"],
        &[
            "begin",
            "{present}",
            "do $$ begin perform from orders for update; end $$",
        ],
        &[
            "begin",
            "{present}",
            "savepoint s",
            "select 1",
            "rollback to s",
            "{lock}",
        ],
        &["begin", "{other}", "select 1", "{present}", "{lock}"],
        &[
            "begin",
            "{present}",
            "savepoint s",
            "{other}",
            "select 1",
            "rollback to s; {lock}",
        ],
    ];
    for (script, token) in scripts.iter().zip((10..).step_by(2)) {
        let mut old = bed.raw(gateway.address).await;
        for statement in *script {
            let statement = statement
                .replace("{present}", &local("orders/1", token))
                .replace("{other}", &local("orders/2", 5))
                .replace("{lock}", LOCK_ROW);
            old.send(&query(&statement)).await;
        }
        take_over(&admin, &mut new, token + 1).await;
    }
}

#[tokio::test]
async fn row_locks_under_a_startup_ticket_are_freed_in_transaction_mode() {
    let bed = Bed::new().await;
    let admin = bed.admin().await;
    let mut token = 10;
    for way in ways(&bed).await {
        let mut new = bed.raw(way.address).await;
        for sent in [
            query(LOCK_ROW_AND_SLEEP),
            unit(&[LOCK_ROW_AND_SLEEP]),
            [pbe("begin"), pbe(LOCK_ROW), msg(b'H', b"")].concat(),
        ] {
            token += 2;
            let mut old = holder(&bed, way.address, token).await;
            old.send(&sent).await;
            take_over(&admin, &mut new, token + 1).await;
        }
    }
}

#[tokio::test]
async fn a_holder_is_ended_although_its_gateway_is_paused() {
    let bed = Bed::new().await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let paused = bed.gateway_process();
    let mut old = bed.raw(paused.address).await;
    let mut new = bed.raw(gateway.address).await;
    old.run(&["begin", &local("orders/1", 5), LOCK_ROW]).await;
    paused.signal(rustix::process::Signal::STOP);
    take_over(&admin, &mut new, 6).await;
}

#[tokio::test]
async fn locks_taken_after_the_successors_admission_do_not_block_it() {
    let bed = Bed::new().await;
    let mut token = 10;
    for way in ways(&bed).await {
        for lock in [LOCK_ROW, "lock table orders in exclusive mode"] {
            token += 2;
            let mut old = holder(&bed, way.address, token).await;
            let mut new = bed.raw(way.address).await;
            old.run(&["begin"]).await;
            new.run(&["begin", &local("orders/1", token + 1)]).await;
            old.run(&[lock]).await;
            assert_eq!(new.run(&[WRITE, "commit"]).await, "ok ok", "{lock}");
            assert_ne!(
                old.attempt("update orders set v = 'late'; commit").await,
                "ok"
            );
            assert_eq!(bed.value("orders").await, "new");
        }
    }
}

#[tokio::test]
async fn a_rolled_back_ticket_does_not_end_its_transaction() {
    let bed = Bed::new().await;
    bed.guard("orders", "orders/{id}").await;
    let (admin, rows, [direct, _]) = (bed.admin().await, bed.gateway().await, ways(&bed).await);
    for (address, token) in [(rows.address, 10), (direct.address, 20)] {
        let (mut worker, mut other) = (bed.raw(address).await, bed.raw(address).await);
        let kept = local("orders/1", 5);
        let both = gateway_fixtures::present(&[("orders/1", 5), ("orders/2", token)]);
        let script = [
            "begin",
            &kept,
            "savepoint s",
            &both,
            "select 1",
            "rollback to s",
            WRITE,
        ];
        assert_eq!(worker.run(&script).await, "ok ok ok ok ok ok ok");
        assert_eq!(other.run(&[&local("orders/2", token + 1)]).await, "ok");
        let evict = format!(
            "select fence.evict('{{orders/2}}', '{{{}}}', null, 1000)",
            token + 1
        );
        run(&admin, &evict).await;
        assert_eq!(worker.run(&["commit"]).await, "ok");
    }
}

#[tokio::test]
async fn pins_are_invisible_to_the_client() {
    let bed = Bed::new().await;
    let (gateway, server) = (bed.gateway().await, bed.server.address());
    let (mut through, mut direct) = (bed.raw(gateway.address).await, bed.raw(server).await);
    let present = local("orders/1", 5);
    let level = "set transaction isolation level serializable";
    let scripts = [
        vec!["begin", &present, level, "select 1", "rollback"],
        vec![
            "begin",
            &present,
            "savepoint s",
            "select 1 / 0",
            "rollback to s",
            "select 2",
            "end",
        ],
        vec![
            "begin",
            &present,
            "set work_mem = 'x'",
            "select 1",
            "rollback",
        ],
    ];
    for script in scripts {
        let count = script.len();
        for (sent, ready) in [
            (queries(&script), count),
            (units(&script), count),
            (query(&script.join("; ")), 1),
            (unit(&script), 1),
        ] {
            let sent = [sent, query("rollback")].concat();
            through.send(&sent).await;
            direct.send(&sent).await;
            let expected = direct.until(ready + 1).await;
            assert_eq!(through.until(ready + 1).await, expected, "{script:?}");
        }
    }
}
