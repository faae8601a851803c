//! Calls the fence's SQL functions directly, in states and races that gateways rarely produce.
//!
//! A scenario is a paragraph of a file in `scenarios/`: a title, and then one step in each line.
//! `fixture.sql` has the functions that the steps call.
//!
//! | step | meaning |
//! |---|---|
//! | `SQL` | runs in the session `admin`, and must succeed |
//! | `one: SQL` | runs in the session of that name |
//! | `SQL => x` | the last row's first value, or the SQLSTATE, must be `x`; null is empty |
//! | `pause: SQL` | runs in the session `gateway`, until it is about to lock a mark |
//! | `resume => x` | lets that statement finish |
//!
//! A scenario with `{either}` runs twice: for a pass, and for the session `gateway`.

use std::collections::BTreeMap;
use std::sync::Arc;

use gateway_fixtures::{Bed, start_server_with, until};
use tokio_postgres::{Client, Error, SimpleQueryMessage};

use crate::postgres::schema::run;

#[tokio::test]
async fn sweeps_remove_only_redundant_marks() {
    play_all(include_str!("scenarios/sweep.txt")).await;
}

#[tokio::test]
async fn batches_admit_only_current_tickets() {
    play_all(include_str!("scenarios/batches.txt")).await;
}

#[tokio::test]
async fn observed_refusals_are_bounded() {
    play_all(include_str!("scenarios/observed.txt")).await;
}

async fn play_all(scenarios: &str) {
    // Autovacuum's locks and other tests' snapshots would change the results.
    let server = start_server_with(|options| options.settings.push("autovacuum = off".into()));
    let bed = Bed::on(Arc::new(server)).await;
    bed.guard("orders", "a").await;
    let mut sessions = BTreeMap::new();
    for name in ["admin", "gateway", "one", "two"] {
        let session = bed.admin().await;
        // No step may wait for a lock, because its holder runs only in a later step.
        let settings = "set lock_timeout = 1; set statement_timeout = '60s'; set jit = off";
        run(&session, settings).await;
        run(&session, &format!("set application_name = {name}")).await;
        sessions.insert(name, Arc::new(session));
    }
    run(&sessions["admin"], include_str!("scenarios/fixture.sql")).await;
    for scenario in scenarios.split("\n\n") {
        play(&sessions, &scenario.replace("{either}", "null")).await;
        if scenario.contains("{either}") {
            play(&sessions, &scenario.replace("{either}", "'gateway'")).await;
        }
    }
}

async fn play(sessions: &BTreeMap<&str, Arc<Client>>, scenario: &str) {
    let admin = &sessions["admin"];
    for session in sessions.values() {
        run(session, "rollback").await;
    }
    run(admin, "select start_scenario()").await;
    let (title, steps) = scenario.split_once('\n').unwrap();
    let mut paused = None;
    for step in steps.lines() {
        let (action, expected) = match step.split_once(" =>") {
            Some((action, expected)) => (action, Some(expected.trim())),
            None => (step, None),
        };
        let result = match action.split_once(": ").unwrap_or(("admin", action)) {
            ("pause", sql) => {
                run(admin, "select pg_advisory_lock(0)").await;
                let (gateway, sql) = (Arc::clone(&sessions["gateway"]), sql.to_owned());
                paused = Some(tokio::spawn(async move { value(&gateway, &sql).await }));
                let waiting = "select count(*) from pg_locks where not granted";
                until(async || value(admin, waiting).await.unwrap() == "1").await;
                continue;
            }
            (_, "resume") => {
                run(admin, "select pg_advisory_unlock(0)").await;
                paused.take().unwrap().await.unwrap()
            }
            (name, sql) => value(&sessions[name], sql).await,
        };
        let is_right = match &result {
            Ok(value) => expected.is_none_or(|it| it == value),
            Err(error) => error.code().is_some_and(|it| Some(it.code()) == expected),
        };
        assert!(is_right, "{title}\n{step}\n{result:?}");
    }
}

/// Returns the first value in the last row of the statements.
async fn value(session: &Client, sql: &str) -> Result<String, Error> {
    let messages = session.simple_query(sql).await?;
    let last = messages.iter().rev().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row.try_get(0).ok().flatten()),
        _ => None,
    });
    Ok(last.flatten().unwrap_or_default().to_owned())
}
