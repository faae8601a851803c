//! A further ticket for a transaction adds to its earlier ones, and to those of its connection.

use std::net::SocketAddr;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{parse, pbe, query, sync};
use gateway_fixtures::{Bed, ticket};
use gateway_postgres::limits::DEFERRED_PINS_MAX;

use super::{count, gateway, unguarded};
use crate::postgres::schema::run;

/// The steps before a handover, and whether the ticket `a` counts after them. `=a` stands for `SET
/// LOCAL`, and `(a)` for `set_config`. The ticket `x` is refused. `start-up` connects with `a`.
const CASES: [(&str, bool); 20] = [
    ("begin, =a, =b", true),
    ("begin, =a, (b)", true),
    (
        "begin, =b, =a, =c, set transaction isolation level serializable",
        true,
    ),
    ("begin, =a, reset all", true),
    ("begin, =a, set local fence.ticket to default", true),
    ("begin, =a, savepoint s, =b", true),
    (
        "begin, =a, savepoint s, =b, select 1, rollback to s, =c",
        true,
    ),
    ("begin, =a, savepoint s, =, rollback to s, =b", true),
    ("begin, =a, savepoint s, =x, rollback to s, =b", true),
    ("begin, savepoint s, =a, release s, =b", true),
    ("begin, savepoint s, =a, reset all", true),
    (
        "begin, savepoint s, =a, savepoint t, =b, rollback to t, =c",
        true,
    ),
    ("begin, =a, =", false),
    ("begin, =a, =b, (), =c", false),
    ("begin, =a, savepoint s, =, =b", false),
    ("begin, =b, savepoint s, =a, =c, rollback to s, =c", false),
    ("begin, =a, =b, commit and chain, =c", false),
    ("start-up, begin, =b", true),
    ("start-up, begin, (b)", true),
    ("start-up, begin, =b, =", true),
];

/// Returns the SQL of a step, with the locks of one round.
fn statement(step: &str, round: usize) -> String {
    let text = |name: &str| match name {
        "" | "x" => name.to_owned(),
        name => ticket(&format!("{name}/{round}"), 5),
    };
    match step.split_at(1) {
        ("=", name) => format!("set local fence.ticket = '{}'", text(name)),
        ("(", rest) => {
            let text = text(rest.trim_end_matches(')'));
            format!("select set_config('fence.ticket', '{text}', true)")
        }
        _ => step.to_owned(),
    }
}

/// Returns the statement that admits the successor of `a`.
fn admission(round: usize) -> String {
    let successor = ticket(&format!("a/{round}"), 6);
    format!("select set_config('fence.ticket', '{successor}', true)")
}

/// Runs the steps, admits the successor of `a`, and returns whether a later write commits.
async fn commits_after_handover(bed: &Bed, address: SocketAddr, steps: &str, round: usize) -> bool {
    let mut old = match steps.starts_with("start-up") {
        true => bed.raw_holder(address, &[(&format!("a/{round}"), 5)]).await,
        false => bed.raw(address).await,
    };
    let mut new = bed.raw(address).await;
    for step in steps.trim_start_matches("start-up, ").split(", ") {
        let sql = statement(step, round);
        let said = match round % 2 {
            0 => old.say(&[&sql]).await,
            _ => old.outcome(&[pbe(&sql), sync()].concat(), 1).await,
        };
        assert_eq!(
            said[0].starts_with("done"),
            step != "=x",
            "{steps}: {said:?}"
        );
    }
    let admitted = new.outcome(&query(&admission(round)), 1).await;
    assert_eq!(admitted, ["done SELECT 1"]);
    let work = format!("insert into free values ({round}); commit");
    old.try_send(&query(&work)).await;
    old.until(1).await;
    count(&bed.admin().await, &format!("free where id = {round}")).await == 1
}

#[tokio::test]
async fn a_ticket_counts_until_it_is_withdrawn_or_rolled_back() {
    let bed = unguarded(Bed::new().await).await;
    let pooler = PrivatePooler::start(bed.server.port(), 3);
    let mut rounds = 0..;
    for pooler in [None, Some(&pooler)] {
        let gateway = gateway(&bed, pooler).await;
        for (steps, counts) in CASES {
            // Odd rounds use the extended protocol.
            for round in rounds.by_ref().take(2) {
                let commits = commits_after_handover(&bed, gateway.address, steps, round).await;
                assert_eq!(commits, !counts, "{steps}, in round {round}");
            }
        }
    }
}

#[tokio::test]
async fn the_first_ticket_counts_after_more_presentations_than_are_deferred() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway(&bed, None).await;
    for (round, further) in [DEFERRED_PINS_MAX - 2, DEFERRED_PINS_MAX]
        .into_iter()
        .enumerate()
    {
        let steps = format!("begin, savepoint s, =a{}", ", =b".repeat(further));
        assert!(!commits_after_handover(&bed, gateway.address, &steps, round).await);
    }
}

#[tokio::test]
async fn several_tickets_precede_a_lasting_snapshot() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway(&bed, None).await;
    let app = bed.app(&gateway).await;
    run(&app, "begin isolation level repeatable read").await;
    for step in [
        "=a",
        "savepoint s",
        "=b",
        "savepoint t",
        "=c",
        "rollback to t",
        "(d)",
    ] {
        run(&app, &statement(step, 0)).await;
    }
    run(&app, "insert into free values (1); commit").await;
    assert_eq!(count(&app, "free").await, 1);
}

#[tokio::test]
async fn a_read_only_savepoint_hides_no_stale_ticket_behind_a_further_one() {
    let bed = unguarded(Bed::new().await).await;
    let (first, second) = (gateway(&bed, None).await, gateway(&bed, None).await);
    let new = bed.app(&second).await;
    for (round, further) in ["select 1; (b)", "=", "reset all"].into_iter().enumerate() {
        let mut old = bed.raw(first.address).await;
        // The gateway remembers both passes, and does not notice the snapshot of a Parse.
        for step in ["(a)", "(b)", "begin isolation level repeatable read"] {
            old.ask(&statement(step, round)).await;
        }
        old.outcome(&[parse("", "select 1"), sync()].concat(), 1)
            .await;
        run(&new, &format!("{}; select 1", admission(round))).await;
        for steps in [
            "savepoint s; set transaction read only",
            "(a)",
            further,
            "release s",
        ] {
            let statements = Vec::from_iter(steps.split("; ").map(|it| statement(it, round)));
            old.ask(&statements.join("; ")).await;
        }
        old.ask("insert into free values (1); commit").await;
        assert_eq!(count(&new, "free").await, 0, "{further}");
    }
}
