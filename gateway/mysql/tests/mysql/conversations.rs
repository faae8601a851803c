//! Seeded random conversations get the same answers through the gateway as directly: results,
//! errors, status flags, insert ids, row counts and warnings. [`handovers`] adds a successor.
//!
//! A [`Script`] looks for traces of the gateway's own statements. A [`Plan`] varies the ways in
//! which tickets and transactions begin and end.
//!
//! `CONVERSATIONS` is the number of seeds, and `CONVERSATIONS_FIRST` the first one. Both runs of a
//! seed use the same tables, which have no guard rule, so that their packets can be compared.

pub(super) mod client;
mod handovers;
mod plan;
mod promise;
mod script;
pub(super) mod statements;

use std::collections::BTreeSet;
use std::ops::Range;

use gateway_fixtures::Running;
use gateway_fixtures::mysql::{MysqlBed, is_mysql, run_all};
use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::mysql::without_rules::serve;
use client::{Answer, Client, Command};
use plan::{LOCKS, Plan, Role, Stage};
use script::{Script, Step};

const SCHEMA: &[&str] = &[
    "create table items (id int auto_increment primary key, k int unique, v varchar(4))",
    "create procedure two_results() begin select count(*) from items; \
     insert into items (v) values ('call'); select last_insert_id(); end",
    "create procedure fails() begin update items set v = 'half'; select 1; \
     signal sqlstate '45000'; end",
    "create procedure handles() begin declare continue handler for 1062 set @n = 7; \
     insert into items (k) values (1); signal sqlstate '01000'; end",
    "create procedure commits() begin set transaction isolation level read committed; \
     start transaction; update items set v = 'own'; commit; end",
];

/// Seeds in which `SHOW WARNINGS` follows a procedure that has committed.
const REGRESSIONS: [u64; 2] = [1921, 3568];

const FRESH_ROWS: &str = "truncate items; insert into items (k, v) values (1, 'a'), (2, 'b')";

/// The answers to all steps of a conversation, and the rows that it has committed.
type Outcome = (Vec<Answer>, Vec<(u32, Option<u32>, Option<String>)>);

type PlanOutcome = (Vec<Answer>, Vec<(u64, Option<Vec<u8>>)>);

#[tokio::test]
async fn random_conversations_match_a_direct_connection() {
    let bed = MysqlBed::new().await;
    let mut admin = bed.admin().await;
    run_all(&mut admin, SCHEMA).await;
    let gateways = gateways(&bed).await;
    let server = ([127, 0, 0, 1], bed.server.port()).into();
    let connect_pair = async |kind: usize, ticket: Option<&str>| {
        let connect = |address| Client::connect_with(address, &bed.database, kind % 2 == 1, ticket);
        (
            connect(server).await,
            connect(gateways[kind / 2].address).await,
        )
    };
    let mut pairs = Vec::new();
    for kind in 0..4 {
        pairs.push(connect_pair(kind, None).await);
    }
    let mut differences = Vec::new();
    for seed in seeds(60).chain(REGRESSIONS).collect::<BTreeSet<_>>() {
        let ticket = |lock: &str, token| bed.tickets(&[(&format!("{lock}/{seed}"), token)]);
        let script = Script::draw(seed, &ticket);
        let kind = seed as usize % 4;
        let (direct, relayed) = match &script.start_up_ticket {
            Some(ticket) => &mut connect_pair(kind, Some(ticket)).await,
            None => &mut pairs[kind],
        };
        let expected = converse(direct, &mut admin, &script).await;
        let found = converse(relayed, &mut admin, &script).await;
        if let Some(difference) = difference(&script, expected, found) {
            eprintln!("CONVERSATIONS=1 CONVERSATIONS_FIRST={seed}\n{difference}\n");
            differences.push(seed);
        }
    }
    assert!(differences.is_empty(), "seeds {differences:?}");
}

#[tokio::test]
async fn random_plans_match_a_direct_connection() {
    let bed = MysqlBed::new().await;
    let mut admin = bed.admin().await;
    for sql in statements::schema(0) {
        run_all(&mut admin, &[&sql]).await;
    }
    let gateways = gateways(&bed).await;
    let server = ([127, 0, 0, 1], bed.server.port()).into();
    let mut differences = Vec::new();
    let unsigned = |lock, token| format!("{lock}{token}");
    // Such plans are rare, so every run searches for them.
    let pings = [true, false].map(|is_fenced| {
        (0..100_000).find(|seed| draw_plan(*seed, &unsigned).0.pings_after_error(is_fenced))
    });
    let seeds: BTreeSet<_> = seeds(60).chain(pings.map(Option::unwrap)).collect();
    for seed in seeds {
        let ticket = |lock, token| bed.tickets(&[(&format!("{seed}/{lock}"), token)]);
        let (plan, start_up) = draw_plan(seed, &ticket);
        let (gateway, has_eof) = (&gateways[seed as usize % 2], seed % 4 < 2);
        let connect =
            |address| Client::connect_with(address, &bed.database, has_eof, start_up.as_deref());
        let expected = follow(connect(server).await, &mut admin, &plan).await;
        let found = follow(connect(gateway.address).await, &mut admin, &plan).await;
        if let Some(difference) = difference_in_plan(&plan, expected, found) {
            eprintln!("CONVERSATIONS=1 CONVERSATIONS_FIRST={seed}\n{difference}\n");
            differences.push(seed);
        }
    }
    assert!(differences.is_empty(), "seeds {differences:?}");
}

/// Returns the plan of a seed, and its start-up ticket if it has one.
fn draw_plan(seed: u64, ticket: &dyn Fn(char, u64) -> String) -> (Plan, Option<String>) {
    let mut dice = StdRng::seed_from_u64(seed);
    let stage = Stage {
        table: 0,
        first_row: 0,
        locks: &LOCKS,
        first_token: 1,
        start_up: plan::draw_start_up(&mut dice),
        ticket,
    };
    (
        plan::draw(dice.random(), stage, 1..6),
        stage.start_up_ticket(),
    )
}

/// Starts two gateways: one with rules for other tables, and one without.
async fn gateways(bed: &MysqlBed) -> [Running; 2] {
    [bed.gateway().await, serve(bed).await]
}

fn seeds(default_count: u64) -> Range<u64> {
    let first = variable("CONVERSATIONS_FIRST", 0);
    first..first + variable("CONVERSATIONS", default_count)
}

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

async fn converse(client: &mut Client, admin: &mut Conn, script: &Script) -> Outcome {
    run_all(admin, &[FRESH_ROWS]).await;
    let answers = client.run(script).await;
    let rows = admin.query("select * from items order by id").await;
    (answers, rows.unwrap())
}

/// Describes a conversation up to its first unexpected answer, if it has one.
fn difference(script: &Script, direct: Outcome, relayed: Outcome) -> Option<String> {
    let mut story = String::new();
    let (mut is_announced, mut is_after_begin) = (false, false);
    let answers = direct.0.into_iter().zip(relayed.0);
    for (step, (mut expected, mut found)) in script.flights.iter().flatten().zip(answers) {
        story += &format!("  {:.150}\n", format!("{step:?}"));
        // The manual names two differences: the answer to tickets counts them as affected rows,
        // and their transaction is reported as open until the client ends it.
        if let Step::Ticket(_) = step {
            expected.set_affected_rows(1);
            is_announced = true;
        }
        if let Step::Query(text) = step {
            is_after_begin |= text.contains("begin") || text.contains("start transaction");
        }
        is_after_begin |= matches!(step, Step::Execute("begin", _));
        if let Step::End(_) = step {
            (is_announced, is_after_begin) = (false, false);
        }
        if is_announced {
            expected.open_implicit_transaction(is_after_begin);
            found.open_implicit_transaction(is_after_begin);
        }
        if expected != found {
            return Some(format!("{story}direct:  {expected:?}\nrelayed: {found:?}"));
        }
    }
    let (expected, found) = (direct.1, relayed.1);
    (expected != found).then(|| format!("{story}direct:  {expected:?}\nrelayed: {found:?}"))
}

/// Returns the answers to a plan's steps, and the rows that it has committed.
async fn follow(mut client: Client, admin: &mut Conn, plan: &Plan) -> PlanOutcome {
    run_all(admin, &["delete from log_0"]).await;
    let mut answers = Vec::new();
    for flight in plan.flights(0..plan.steps.len()) {
        client.send(flight.iter().map(|step| &step.command)).await;
        for step in flight {
            answers.push(client.answer(&step.command).await);
        }
    }
    let rows = admin.query("select * from log_0 order by id").await;
    (answers, rows.unwrap())
}

/// Describes how a plan's results differ through the gateway, if they do. Expects the two
/// exceptions of [`difference`], and on MySQL allows an older count of warnings for a ping.
fn difference_in_plan(plan: &Plan, direct: PlanOutcome, relayed: PlanOutcome) -> Option<String> {
    let mut story = String::new();
    let answers = direct.0.into_iter().zip(relayed.0);
    let mut warnings = 0;
    for (index, (mut expected, mut found)) in answers.enumerate() {
        let step = &plan.steps[index];
        story += &format!("  {step}\n");
        // MySQL answers a ping with the last statement's count of warnings. If the gateway answers
        // a repeated ticket itself, the count is that of the statement before the ticket. It does
        // not do so while an error has left it without the server's status.
        if step.command == Command::Ping {
            if is_mysql() && plan.repeats_tickets(index - 1) && found.warnings() == warnings {
                expected.set_warnings(warnings);
            }
        } else if !plan.repeats_tickets(index) {
            warnings = expected.warnings();
        }
        if let Role::Tickets(count) = step.role {
            expected.set_affected_rows(count);
        }
        if !step.exposed_to.is_empty() {
            expected.open_implicit_transaction(step.outlasts_commit);
            found.open_implicit_transaction(step.outlasts_commit);
        }
        if expected != found {
            return Some(format!("{story}direct:  {expected:?}\nrelayed: {found:?}"));
        }
    }
    let (expected, found) = (direct.1, relayed.1);
    (expected != found).then(|| format!("{story}direct:  {expected:?}\nrelayed: {found:?}"))
}
