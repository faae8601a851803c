//! A holder's `BEGIN` and its newly admitted ticket, which the gateway answers itself and sends
//! with the next statement.

use gateway_fixtures::raw::{Raw, bind_values, execute, msg, parse, pbe, query, sync};
use gateway_fixtures::{Bed, ticket};

use crate::postgres::batches::WRITE;
use crate::postgres::kept_locks::holder;
use crate::postgres::routes::{Route, routes};
use crate::postgres::schema::run;
use crate::postgres::transaction_tickets::{PRESENT, local};

fn present(token: u64) -> String {
    PRESENT.replace("$1", &format!("'{}'", ticket("orders/1", token)))
}

/// Returns units that call `set_config`. The gateway leaves the last ones to the server.
fn presentations(token: u64) -> Vec<Vec<u8>> {
    let value = ticket("orders/1", token);
    let unit = |parts: &[&[u8]]| [parts.concat(), sync()].concat();
    let (unnamed, bind, run) = (parse("", PRESENT), bind_values("", &[&value]), execute());
    let binary = msg(b'B', &[&bind[5..bind.len() - 2], &[0, 1, 0, 1]].concat());
    let typed = |oid: u32| {
        let text = format!("\0{PRESENT} as \"Passes\"\0\0\x01");
        msg(b'P', &[text.as_bytes(), &oid.to_be_bytes()].concat())
    };
    let (portal, statement) = (msg(b'D', b"P\0"), msg(b'D', b"S\0"));
    vec![
        query(&format!("{} AS passes;", present(token))),
        unit(&[&pbe(&present(token))]),
        unit(&[&unnamed, &bind, &portal, &run]),
        unit(&[&unnamed, &binary, &portal, &run]),
        unit(&[&typed(1043), &binary, &statement, &run]),
        unit(&[&unnamed, &bind, &msg(b'E', &[0, 0, 0, 0, 1])]),
        unit(&[&typed(23), &bind, &run]),
        unit(&[&unnamed, &bind_values("", &[&value, ""]), &run]),
        unit(&[&pbe(&format!("{}; select 1", present(token)))]),
        query(&format!(
            "{}, set_config('app.a', 'b', true)",
            present(token)
        )),
    ]
}

/// Sends a unit, and returns the server's messages byte for byte. Errors keep only their type.
async fn exchange(raw: &mut Raw, unit: &[u8]) -> Vec<(u8, Vec<u8>)> {
    raw.send(unit).await;
    let mut answers = Vec::new();
    while answers.last().is_none_or(|(kind, _)| *kind != b'Z') {
        let (kind, body) = raw.receive().await.unwrap();
        answers.push((kind, if kind == b'E' { Vec::new() } else { body }));
    }
    answers
}

#[tokio::test]
async fn a_held_ticket_gets_the_same_answers_as_a_forwarded_one() {
    let bed = Bed::new().await;
    let (routes, mut token) = (routes(&bed).await, 10);
    for Route { name, address, .. } in &routes {
        let mut raw = holder(&bed, *address, "orders/first").await;
        for number in 0..presentations(0).len() {
            for next in ["show fence.scope", "deallocate all", WRITE, "rollback"] {
                token += 1;
                let (unit, mut answers) = (&presentations(token)[number], Vec::new());
                // The second time, the gateway remembers the pass, and forwards the statement.
                for _ in 0..2 {
                    raw.ask("begin").await;
                    let presented = exchange(&mut raw, unit).await;
                    answers.push((presented, raw.ask(next).await, raw.ask("commit").await));
                }
                assert_eq!(answers[0], answers[1], "{name}, form {number}, {next}");
            }
        }
    }
}

#[tokio::test]
async fn no_work_runs_behind_a_held_ticket_that_has_become_stale() {
    let bed = Bed::new().await;
    let (routes, admin, mut token) = (routes(&bed).await, bed.admin().await, 10);
    let write = "insert into free values (1)";
    for Route { name, address, .. } in &routes {
        for work in [
            query(&format!("{write}; commit")),
            [pbe(write), pbe("commit"), sync()].concat(),
            [query("select 1"), query("commit"), query(write)].concat(),
            [sync(), pbe(write), sync()].concat(),
        ] {
            token += 2;
            let mut old = holder(&bed, *address, "orders/first").await;
            let mut new = bed.raw(routes[0].address).await;
            assert_eq!(old.run(&["begin", &present(token)]).await, "ok ok");
            let successor = ["begin", &local("orders/1", token + 1), "commit"];
            assert_eq!(new.run(&successor).await, "ok ok ok");
            // On a slow machine the pin is taken first, and the successor ends the backend.
            old.try_send(&work).await;
            let said = old.until(1).await;
            let is_refused = ["FN001", "error 57P01"].map(|it| said[0].starts_with(it));
            assert!(is_refused.contains(&true), "{name}: {said:?}");
            while old.receive().await.is_some() {}
            assert!(admin.query("table free", &[]).await.unwrap().is_empty());
        }
    }
}

#[tokio::test]
async fn the_servers_timeout_ends_a_client_that_pauses_after_its_opening() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    for opening in [&["begin"][..], &["begin", &present(7)]] {
        let mut raw = holder(&bed, gateway.address, "orders/first").await;
        raw.ask("set idle_in_transaction_session_timeout = '1s'")
            .await;
        raw.run(opening).await;
        assert!(raw.until(1).await[0].starts_with("error 25P03"));
    }
}

#[tokio::test]
async fn an_answered_begin_stops_the_timeout_of_idle_sessions() {
    let bed = Bed::new().await;
    let (gateway, admin) = (bed.gateway().await, bed.admin().await);
    let mut raw = holder(&bed, gateway.address, "orders/first").await;
    let mut idle = bed.raw(bed.server.address()).await;
    run(&admin, "begin; lock table fence.hw").await;
    let limit = "set idle_session_timeout = '2s'";
    assert_eq!(raw.run(&[limit, "begin"]).await, "ok ok");
    // The admission waits for the table until the timeout has ended a session that was idle later.
    raw.send(&query(&present(7))).await;
    assert_eq!(idle.run(&[limit]).await, "ok");
    assert!(idle.until(1).await[0].starts_with("error 57P05"));
    run(&admin, "commit").await;
    assert_eq!(raw.outcome(b"", 1).await, ["done SELECT 1"]);
    assert_eq!(raw.run(&[WRITE, "commit"]).await, "ok ok");
    assert!(raw.until(1).await[0].starts_with("error 57P05"));
}

#[tokio::test]
async fn an_opening_needs_no_prepared_statement_of_an_earlier_one() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let reset = "create function reset_session() returns void language plpgsql
        as 'begin execute ''deallocate all''; end'";
    bed.sql(reset).await;
    let mut raw = holder(&bed, gateway.address, "orders/first").await;
    for token in 7..10 {
        let transaction = ["begin", &present(token), WRITE, "commit"];
        assert_eq!(raw.run(&transaction).await, "ok ok ok ok");
        let prepared = raw.say(&["table pg_prepared_statements"]).await;
        assert_eq!(prepared, ["done SELECT 0"]);
        assert_eq!(raw.run(&["select reset_session()"]).await, "ok");
    }
}
