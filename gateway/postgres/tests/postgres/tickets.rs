//! Tickets on a real PostgreSQL: one or several, at start-up or in a pipeline.

use gateway_fixtures::raw::{bind, execute, parse, pbe, query, sync};
use gateway_fixtures::{Bed, attempt, present, refused, tests, ticket, under};

#[tokio::test]
async fn bad_and_misplaced_tickets_are_told_apart() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let (app, good) = (bed.app(&gateway).await, ticket("orders/1", 3));
    for bad in ["hello", "lk1.AAAA", &good.replace("lk1.A", "lk1.B")] {
        let local = format!("set local fence.ticket = '{bad}'");
        assert_eq!(attempt(&app, &local).await, "FN003", "{bad}");
    }
    let misplaced = format!("select set_config($$fence.ticket$$, '{good}', true)");
    app.batch_execute("begin").await.unwrap();
    assert_eq!(attempt(&app, &misplaced).await, "FN005");
    // The ticket's refusal came from the server itself, so it has aborted the transaction.
    assert_eq!(attempt(&app, "select 1").await, "25P02");
    app.batch_execute("rollback").await.unwrap();
    let write = under(&[("orders/1", 3)], "update orders set v = 'fine'");
    assert_eq!(attempt(&app, &write).await, "ok");
}

tests!(Postgres => gateway_fixtures::scenarios::start_up_tickets:
    one_stale_ticket_of_several_stops_the_whole_session);

#[tokio::test]
async fn a_set_with_a_stale_ticket_closes_nothing() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let a = bed.holder(gateway.address, &[("orders/a", 10)]).await;
    bed.holder(gateway.address, &[("orders/b", 11)]).await;
    let mixed = [("orders/a", 20), ("orders/b", 9)];
    assert_eq!(
        refused(bed.try_holder(gateway.address, &mixed).await).0,
        "FN001"
    );
    assert_eq!(
        attempt(&a, "update orders set v = 'still mine'").await,
        "ok"
    );
}

#[tokio::test]
async fn a_ticket_may_come_with_the_login() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let good = ticket("orders/1", 5);
    let two = format!("-c fence.ticket={good} {} -c jit=off", ticket("stock/1", 5));
    for (name, value) in [
        ("options", format!("-c fence.ticket={good}")),
        // Two tickets separated by a space, as a shell expands them.
        ("options", two),
        ("fence.ticket", good.clone()),
    ] {
        let further = [(name, value.as_str())];
        let raw = bed.raw_login(gateway.address, "app", &further).await;
        let said = raw.unwrap().say(&["update orders set v = 'login'"]).await;
        assert_eq!(said, ["done UPDATE 2"]);
    }
    let stale = ticket("orders/1", 4);
    for (value, code) in [(stale.as_str(), "FN001"), ("rubbish", "FN003")] {
        let further = [("fence.ticket", value)];
        let said = bed.raw_login(gateway.address, "app", &further).await;
        let said = said.err().unwrap();
        assert!(said.starts_with(code), "{said}");
    }
}

#[tokio::test]
async fn pipelined_statements_wait_for_the_admission() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let [a, b, c] = [5, 7, 9].map(|token| present(&[("orders/1", token)]));
    let write = "update orders set v = 'x' where id = 1";
    let written = ["done BEGIN", "done SET", "done UPDATE 1", "done COMMIT"];
    let queries = |presentation| ["begin", presentation, write, "commit"].map(query).concat();
    let mut first = bed.raw(gateway.address).await;
    assert_eq!(first.outcome(&queries(&a), 4).await, written);
    let mut second = bed.raw(gateway.address).await;
    let unit = [pbe("begin"), pbe(&b), pbe(write), pbe("commit"), sync()].concat();
    assert_eq!(second.outcome(&unit, 1).await, written);
    // A stale ticket at the head of a unit: the server raises the error and skips the rest.
    let unit = [pbe(&a), pbe(write), sync(), pbe("select 1"), sync()].concat();
    let said = first.outcome(&unit, 2).await;
    assert!(
        said[0].starts_with("FN001") && said[1] == "done SELECT 1",
        "{said:?}"
    );
    // A transaction in flight finishes under its ticket before the next one is admitted.
    let said = second
        .outcome(&[queries(&b), queries(&c)].concat(), 8)
        .await;
    assert_eq!(said, written.repeat(2));
}

#[tokio::test]
async fn a_prepared_ticket_counts_each_time_it_is_executed() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    let prepare = [parse("a", &present(&[("orders/1", 5)])), sync()].concat();
    assert!(raw.outcome(&prepare, 1).await.is_empty());
    let run = [query("begin"), bind("a"), execute(), sync()].concat();
    let write = "update orders set v = 'x'";
    for _ in 0..2 {
        assert_eq!(raw.attempt(write).await, "FN002");
        assert_eq!(raw.outcome(&run, 2).await, ["done BEGIN", "done SET"]);
        assert_eq!(raw.attempt(&format!("{write}; commit")).await, "ok");
    }
    bed.holder(gateway.address, &[("orders/1", 6)]).await;
    let said = raw.outcome(&run, 2).await;
    assert!(said[1].starts_with("FN001"), "{said:?}");
}
