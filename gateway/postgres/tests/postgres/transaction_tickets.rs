//! Tickets for one transaction, in PostgreSQL: in row mode, in transaction mode, and with PgBouncer
//! on either side of the gateway.

use gateway_fixtures::raw::{Raw, bind_values, execute, parse, pbe, queries, query, sync, unit};
use gateway_fixtures::{Bed, ticket};
use gateway_postgres::config::Unguarded;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use crate::postgres::routes::{Route, holder, routes, ways};
use crate::postgres::schema::run;

const WRITE: &str = "update orders set v = 'x' where id = 1";
pub(super) const PRESENT: &str = "select set_config('fence.ticket', $1, true)";

pub(super) fn local(lock: &str, token: u64) -> String {
    gateway_fixtures::present(&[(lock, token)])
}

/// Returns the messages of each way to present a ticket, without a Sync after extended ones.
pub(super) fn forms(token: u64) -> Vec<Vec<u8>> {
    let ticket = ticket("orders/1", token);
    let literal = format!("select pg_catalog.set_config('fence.ticket', '{ticket}', true)");
    let bound =
        |text, values: &[&str]| [parse("", text), bind_values("", values), execute()].concat();
    vec![
        query(&local("orders/1", token)),
        query(&literal),
        pbe(&local("orders/1", token)),
        pbe(&literal),
        bound(PRESENT, &[&ticket]),
        bound(
            "SELECT set_config($1::VARCHAR, $2::VARCHAR, $3::BOOLEAN) AS set_config_1",
            &["fence.ticket", &ticket, "t"],
        ),
        bound(
            "select set_config('app.user', $1, true), set_config('fence.ticket', $2, true)",
            &["alice", &ticket],
        ),
        // The JDBC driver's simple query mode puts parameters into the text.
        query(&format!(
            "SELECT set_config('fence.ticket', ('{ticket}'), ('TRUE'::boolean))"
        )),
    ]
}

/// Sends one way of presenting a ticket as a unit of its own, and returns the last command tag or
/// error.
pub(super) async fn present(raw: &mut Raw, form: &[u8]) -> String {
    let end = if form[0] == b'Q' { Vec::new() } else { sync() };
    let said = raw.outcome(&[form, &end].concat(), 1).await;
    assert_eq!(said.len(), 1, "{said:?}");
    said[0].clone()
}

#[tokio::test]
async fn tickets_end_with_their_transaction() {
    let bed = Bed::new().await;
    let routes = routes(&bed).await;
    for Route { name, address, .. } in &routes {
        let mut raw = bed.raw(address).await;
        for form in forms(5) {
            for end in ["commit", "rollback"] {
                assert_eq!(raw.run(&["begin", "select 1"]).await, "ok ok");
                let said = present(&mut raw, &form).await;
                assert!(said.starts_with("done SE"), "{name}: {said}");
                let said = raw.run(&[WRITE, end, WRITE]).await;
                assert_eq!(said, "ok ok FN002", "{name}");
            }
        }
    }
}

#[tokio::test]
async fn a_stale_ticket_fails_its_transaction() {
    let bed = Bed::new().await;
    let routes = routes(&bed).await;
    for (Route { name, address, .. }, token) in routes.iter().zip([10, 20, 30, 40]) {
        let (mut old, mut new) = (bed.raw(address).await, bed.raw(address).await);
        let said = old.run(&["begin", &local("orders/1", token)]).await;
        assert_eq!(said, "ok ok");
        // The newer token stays admitted although the transaction that presented it rolls back.
        let admitted = ["begin", &local("orders/1", token + 1), "rollback"];
        assert_eq!(new.run(&admitted).await, "ok ok ok");
        assert_eq!(old.run(&[WRITE, "rollback"]).await, "FN001 ok");
        for form in forms(token) {
            old.run(&["begin"]).await;
            let said = present(&mut old, &form).await;
            assert!(said.starts_with("FN001"), "{name}: {said}");
            let said = old.run(&[WRITE, "rollback"]).await;
            assert_eq!(said, "25P02 ok", "{name}");
        }
    }
    assert_eq!(bed.value("orders").await, "start");
}

#[tokio::test]
async fn a_ticket_must_precede_a_lasting_snapshot() {
    let bed = Bed::new().await;
    let routes = routes(&bed).await;
    let mut token = 10;
    for Route { name, address, .. } in &routes {
        let mut raw = bed.raw(address).await;
        for level in ["repeatable read", "serializable"] {
            let begin = format!("begin isolation level {level}");
            for number in 0..forms(1).len() {
                token += 1;
                let form = &forms(token)[number];
                raw.run(&[&begin, "set local work_mem = '5MB'"]).await;
                assert!(present(&mut raw, form).await.starts_with("done"), "{name}");
                assert_eq!(raw.run(&[WRITE, "commit"]).await, "ok ok", "{name}");
                raw.run(&[&begin, "select 1"]).await;
                let said = present(&mut raw, form).await;
                let is_explained = said.starts_with("FN005") && said.contains("snapshot");
                assert!(is_explained, "{name}: {said}");
                assert_eq!(raw.run(&["rollback"]).await, "ok");
            }
        }
    }
}

#[tokio::test]
async fn the_trigger_reports_a_snapshot_the_gateway_missed() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    raw.run(&["begin isolation level repeatable read"]).await;
    // A Parse message takes the transaction's snapshot, but produces no command tag that the
    // gateway could notice.
    raw.outcome(&[parse("s", "select 1"), sync()].concat(), 1)
        .await;
    let said = raw.run(&[&local("orders/1", 5), WRITE]).await;
    assert_eq!(said, "ok FN005");
}

#[tokio::test]
async fn a_driver_may_describe_the_statement_first() {
    let bed = Bed::new().await;
    let rows = bed.gateway().await;
    let (app, direct) = (bed.app(&rows).await, bed.bypass().await);
    let described = async |client: &Client, text: &str| {
        let statement = client.prepare(text).await.unwrap();
        let columns = statement.columns().iter();
        let columns: Vec<(String, Type)> = columns
            .map(|column| (column.name().to_owned(), column.type_().clone()))
            .collect();
        (statement.params().to_vec(), columns)
    };
    for text in [
        PRESENT,
        "select set_config($2::varchar, cast($1 as text), $3) As Result",
        "select set_config('a.b', $1, true) \"A\", set_config('fence.ticket', $2, true)",
        "set local fence.ticket = 'x'",
    ] {
        assert_eq!(described(&app, text).await, described(&direct, text).await);
    }
    let mut prepared = None;
    for token in 5..8 {
        let begin = "begin isolation level repeatable read";
        run(&app, begin).await;
        if prepared.is_none() {
            prepared = Some(app.prepare(PRESENT).await.unwrap());
        }
        let (statement, ticket) = (prepared.as_ref().unwrap(), ticket("orders/1", token));
        let row = app.query_one(statement, &[&ticket]).await.unwrap();
        // The client libraries recognise a gateway by the `{` at the start of the value that
        // `set_config` returns.
        assert!(row.get::<_, &str>(0).starts_with('{'));
        app.batch_execute(&format!("{WRITE}; commit"))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn other_settings_pass_through_set_config() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    let long = "x".repeat(100_000);
    for value in ["alice", &long] {
        let text = "select set_config($1, $2, $3)";
        let row = app.query_one(text, &[&"app.user", &value, &false]).await;
        assert_eq!(row.unwrap().get::<_, &str>(0), value);
    }
}

#[tokio::test]
async fn savepoints_end_only_later_tickets() {
    let bed = Bed::new().await;
    let routes = routes(&bed).await;
    let (orders, stock) = (local("orders/1", 5), local("stock/1", 6));
    let restock = "update stock set v = 'x'";
    for Route { name, address, .. } in &routes {
        let mut raw = bed.raw(address).await;
        raw.run(&["begin", &orders, "savepoint s", &stock]).await;
        let retry = format!("rollback to s; {WRITE}");
        let said = raw
            .run(&[restock, WRITE, &retry, restock, "rollback"])
            .await;
        assert_eq!(said, "ok FN002 ok FN002 ok", "{name}");
    }
}

#[tokio::test]
async fn pipelines_and_scripts_present_tickets() {
    let bed = Bed::new().await;
    let routes = routes(&bed).await;
    let expected = |said: Vec<String>, name| {
        let writes = said.iter().filter(|word| *word == "done UPDATE 1");
        assert_eq!(writes.count(), 2, "{name}: {said:?}");
        assert!(
            said.last().unwrap().starts_with("FN002"),
            "{name}: {said:?}"
        );
    };
    for (Route { name, address, .. }, token) in routes.iter().zip([10, 20, 30, 40]) {
        let mut raw = bed.raw(address).await;
        let script = |token| format!("begin; {}; {WRITE}; commit", local("orders/1", token));
        // The gateway inspects only the start of a long message.
        let padding = format!("/* {} */", "x".repeat(100_000));
        let text = format!("{}; {}; {padding} {WRITE}", script(token), script(token));
        expected(raw.say(&[&text]).await, name);
        let form = |token| forms(token).swap_remove(4);
        let pipeline = |token| [pbe("begin"), form(token), pbe(WRITE), pbe("commit")].concat();
        let sent = [pipeline(token + 1), pipeline(token + 2), pbe(WRITE), sync()];
        expected(raw.outcome(&sent.concat(), 1).await, name);
        // After an error the server skips the ticket, and the session continues.
        let sent = [pbe("select 1/0"), form(token + 2), pbe(WRITE), sync()];
        assert_eq!(raw.outcome(&sent.concat(), 1).await.len(), 1);
        let sent = [pbe("select 1"), form(token + 2), pbe(WRITE), sync()];
        assert_eq!(raw.outcome(&sent.concat(), 1).await[2], "done UPDATE 1");
    }
}

#[tokio::test]
async fn transaction_tickets_add_to_startup_tickets() {
    let bed = Bed::new().await;
    let (rows, [direct, _]) = (bed.gateway().await, ways(&bed).await);
    let restock = "update stock set v = 'x'";
    for (address, token) in [(rows.address, 10), (direct.address, 20)] {
        let mut raw = holder(&bed, address, token).await;
        let further = local("stock/1", token);
        let script = ["begin", &further, WRITE, restock, "commit", restock];
        assert_eq!(raw.run(&script).await, "ok ok ok ok ok FN002");
        let withdraw = "set local fence.ticket = ''";
        let none = ["begin", &further, withdraw, WRITE, "commit"];
        assert_eq!(raw.run(&none).await, "ok ok ok ok ok");
        // The successor of the further ticket stops that transaction, and not the connection.
        raw.run(&["begin", &further]).await;
        bed.holder(address, &[("stock/1", token + 1)]).await;
        assert_eq!(raw.run(&[WRITE, "rollback", WRITE]).await, "FN001 ok ok");
    }
}

#[tokio::test]
async fn a_paused_holder_of_rows_is_ended() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let lock_row = "select from orders where id = 1 for update";
    for (holds, token) in [(WRITE, 10), (lock_row, 20)] {
        let mut old = bed.raw(gateway.address).await;
        let mut new = bed.raw(gateway.address).await;
        let said = old.run(&["begin", &local("orders/1", token), holds]).await;
        assert_eq!(said, "ok ok ok");
        let newer = ["begin", &local("orders/1", token + 1), WRITE, "commit"];
        assert_eq!(new.run(&newer).await, "ok ok ok ok");
        assert!(old.until(1).await[0].starts_with("error 57P01"));
    }
}

#[tokio::test]
async fn a_read_only_session_writes_under_its_ticket() {
    let bed = Bed::new().await;
    let gateway = bed.gateway_where(|it| it.unguarded = Unguarded::ReadOnly);
    let gateway = gateway.await;
    let mut raw = bed.raw(gateway.address).await;
    let free = "update free set v = 'x'";
    for form in forms(5) {
        raw.run(&["begin"]).await;
        assert!(present(&mut raw, &form).await.starts_with("done"));
        let said = raw.run(&[WRITE, free, "commit", free]).await;
        assert_eq!(said, "ok ok ok 25006");
    }
}

#[tokio::test]
async fn deallocated_statements_free_their_room() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    let ticket = ticket("orders/1", 5);
    for number in 0..=2 * gateway_postgres::limits::TICKET_STATEMENTS_MAX {
        let name = format!("s{number}");
        let dropped = match number > gateway_postgres::limits::TICKET_STATEMENTS_MAX {
            true => "all",
            false => &name,
        };
        let sent = [
            query("begin"),
            parse(&name, PRESENT),
            bind_values(&name, &[&ticket]),
            execute(),
            sync(),
            query(&format!("commit; deallocate {dropped}")),
        ];
        let said = raw.outcome(&sent.concat(), 3).await;
        assert!(said.iter().all(|word| word.starts_with("done")), "{said:?}");
    }
}

#[tokio::test]
async fn a_statement_that_never_ran_can_be_deallocated() {
    let bed = Bed::new().await;
    let (gateway, server) = (bed.gateway().await, bed.server.address());
    let (mut through, mut direct) = (bed.raw(gateway.address).await, bed.raw(server).await);
    let prepare = [parse("a1", "select set_config($1, $2, true)"), sync()].concat();
    for (dropped, ready) in [
        (query("deallocate a1"), 1),
        (query("DEALLOCATE PREPARE A1; deallocate a1"), 1),
        (unit(&["select 1", "deallocate \"a1\""]), 1),
        (queries(&["select 1 / 0", "rollback; deallocate a1"]), 2),
    ] {
        let sent = [query("begin"), prepare.clone(), dropped, query("commit")].concat();
        through.send(&sent).await;
        direct.send(&sent).await;
        assert_eq!(
            through.until(ready + 3).await,
            direct.until(ready + 3).await
        );
    }
}

#[tokio::test]
async fn a_missing_ticket_is_told_from_a_wrong_one_and_a_forgotten_one() {
    let bed = Bed::new().await;
    bed.guard("stock", "stock/{id}").await;
    let (admin, gateway) = (bed.admin().await, bed.gateway().await);
    let mut raw = bed.raw(gateway.address).await;
    for write in [WRITE, "update stock set v = 'x'"] {
        for (present, change, end) in [
            ("select 1", "", "and has none"),
            (
                &local("other/1", 5),
                "",
                "and has only tickets of other locks: \"other/1\"",
            ),
            (
                &format!("{}; select 1", local("other/1", 5)),
                "update fence.epoch set closing = true",
                "no longer admitted: \"other/1\"",
            ),
        ] {
            raw.run(&["rollback", "begin", present]).await;
            run(&admin, change).await;
            let said = raw.ask(write).await.remove(0);
            let end = format!("{end} (FN002)");
            assert!(said.starts_with("FN002") && said.ends_with(&end), "{said}");
            let reopen = "update fence.epoch set closing = false";
            run(&admin, reopen).await;
        }
    }
}

#[tokio::test]
async fn startup_tickets_cover_each_pipelined_transaction() {
    let bed = Bed::new().await;
    for (way, token) in ways(&bed).await.iter().zip([10, 20]) {
        let mut raw = holder(&bed, way.address, token).await;
        let texts = ["begin", WRITE, "commit", "begin", WRITE, "rollback", WRITE];
        let said = raw.outcome(&unit(&texts), 1).await;
        let writes = said.iter().filter(|word| *word == "done UPDATE 1");
        assert_eq!(writes.count(), 3, "{}: {said:?}", way.name);
        let retry = format!("rollback to s; {WRITE}");
        let script = ["begin", "savepoint s", "rollback to s", WRITE, &retry];
        assert_eq!(raw.run(&script).await, "ok ok ok ok ok");
        let script = ["select 1/0", &retry, "rollback and chain", WRITE];
        assert_eq!(raw.run(&script).await, "22012 ok ok ok", "{}", way.name);
        assert_eq!(raw.run(&["commit"]).await, "ok");
    }
}
