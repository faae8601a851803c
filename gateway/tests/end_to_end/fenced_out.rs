//! The record of holders that were fenced out, and the pages of marks, on both SQL servers.

mod records;

use gateway_core::telemetry::{Consequence, FencedOut, Side};
use gateway_fixtures::mysql::{MysqlBed, number, run_all};
use gateway_fixtures::presenting::present_in_query;
use gateway_fixtures::{
    Connection, Database, Failure, Fixture, Watched, login, tests, ticket, until,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use self::records::for_logins;

const WRITE: &str = "update orders set n = n + 1 where id = 1";

tests!(Postgres, Mysql as in_mysql:
    a_holder_that_loses_its_transaction_is_recorded_once,
    a_holder_that_is_ended_during_a_statement_is_recorded,
    the_successors_gateway_records_a_holder_whose_gateway_is_paused,
    an_idle_holder_is_recorded_when_it_loses_its_connection_or_a_write,
    a_fenced_login_is_recorded_under_its_database_user,
    a_holder_that_has_finished_leaves_no_record,
    an_idle_login_is_recorded_as_disconnected,
    marks_are_found_by_name_through_any_gateway,
    a_refused_login_is_listed_with_its_own_lock_and_cause,
);

/// Creates a database with one gateway.
async fn start(kind: Database) -> (Fixture, Watched) {
    let fixture = Fixture::new(kind).await;
    let gateway = Watched::start(fixture.settings()).await;
    (fixture, gateway)
}

/// Returns a lock whose tickets may write the table `orders`.
fn order(fixture: &Fixture, name: &str) -> String {
    fixture.lock(&format!("orders/{name}"))
}

fn present(fixture: &Fixture, lock: &str, token: u64) -> String {
    present_in_query(fixture.kind, &ticket(lock, token))
}

/// Connects with a start-up ticket of the token 5.
async fn old_holder(fixture: &Fixture, at: &Watched, lock: &str) -> Result<Connection, Failure> {
    let url = fixture.url("app", at.address) + fixture.kind.choose("?application_name=worker", "");
    Connection::open_under(&url, &ticket(lock, 5)).await
}

/// Opens a transaction that writes under the token 5.
async fn begin(fixture: &Fixture, gateway: &Watched, lock: &str) -> Connection {
    let (mut old, present) = (
        fixture.app(gateway.address).await,
        present(fixture, lock, 5),
    );
    old.run_all(&["begin", &present, WRITE]).await;
    old
}

/// Commits a write under the token 7.
async fn succeed(fixture: &Fixture, gateway: &Watched, lock: &str) {
    let (mut new, present) = (
        fixture.app(gateway.address).await,
        present(fixture, lock, 7),
    );
    new.run_all(&["begin", &present, WRITE, "commit"]).await;
}

fn names_client(record: &FencedOut) -> bool {
    record.side == Side::Holder
}

fn has_lost_work(record: &FencedOut) -> bool {
    names_client(record) && record.outcome >= Consequence::RolledBack
}

#[track_caller]
fn assert_describes_holder(record: &FencedOut) {
    let tokens = (record.token.as_deref(), record.newer_token.as_deref());
    assert_eq!((tokens, &*record.user), ((Some("5"), Some("7")), "app"));
    let is_at_home = record
        .client
        .as_ref()
        .map(|it| it.starts_with("127.0.0.1:"));
    assert_eq!(is_at_home, names_client(record).then_some(true));
}

async fn a_holder_that_loses_its_transaction_is_recorded_once(kind: Database) {
    let (fixture, near) = start(kind).await;
    let far = Watched::start(fixture.settings()).await;
    for (name, successors) in [("near", &near), ("far", &far)] {
        for is_at_startup in [false, true] {
            let lock = order(&fixture, &format!("{name} \"{is_at_startup}\" é"));
            let mut old = match is_at_startup {
                true => old_holder(&fixture, &near, &lock).await.unwrap(),
                false => begin(&fixture, &near, &lock).await,
            };
            if is_at_startup {
                old.run_all(&["begin", WRITE]).await;
            }
            succeed(&fixture, successors, &lock).await;
            let record = near.record(&lock, has_lost_work).await;
            assert_describes_holder(&record);

            // A retry with the same ticket is the same accident.
            old.refusal("commit").await;
            let ticket = present(&fixture, &lock, 5);
            let retry = match is_at_startup {
                true => old_holder(&fixture, &near, &lock).await.map(drop),
                false => fixture
                    .app(near.address)
                    .await
                    .try_run(&ticket)
                    .await
                    .map(drop),
            };
            assert!(retry.unwrap_err().contains("FN001"));
            let after_retry = near.record(&lock, has_lost_work).await;
            assert_eq!(after_retry.client, record.client);
        }
    }
    assert_eq!(near.ended_holders("holder").await, 4);
    assert_eq!(far.ended_holders("holder").await, 0);
    assert_eq!(near.sum("recently_stale", "orders/near ").await, 2);
    for record in far.records().await {
        assert_eq!(record.side, Side::Successor);
        assert_describes_holder(&record);
    }

    let records = near.records().await;
    let [newest, _, _, _] = &records[..] else {
        panic!("{records:?}");
    };
    assert_eq!(newest.lock, order(&fixture, "far \"true\" é"));
    if kind == Database::Postgres {
        assert_eq!(newest.application, "worker");
    }
    let client = newest.client.as_deref().unwrap();
    let logged = ["fenced out an old holder", "orders/far", client, "app"];
    near.until_logged(&logged).await;
    let text = near.command(&["refusals"]);
    let grant = format!("lock {}, token 5, overtaken by 7", newest.lock);
    assert!(text.contains(&grant) && text.contains(client), "{text}");
    let listed: Value = serde_json::from_str(&near.command(&["refusals", "--json"])).unwrap();
    assert_eq!(listed["fenced_out"][0]["client"], client);
}

async fn a_holder_that_is_ended_during_a_statement_is_recorded(kind: Database) {
    let (fixture, gateway) = start(kind).await;
    let lock = order(&fixture, "slow");
    let mut old = begin(&fixture, &gateway, &lock).await;
    let mut blocker = fixture.admin().await;
    let blocked = "update free set n = 1";
    let insert = "insert into free (id) values (9)";
    blocker.run_all(&[insert, "begin", blocked]).await;
    let (result, ()) = tokio::join!(old.try_run(blocked), succeed(&fixture, &gateway, &lock));
    assert!(result.is_err());
    assert_describes_holder(&gateway.record(&lock, has_lost_work).await);
}

async fn the_successors_gateway_records_a_holder_whose_gateway_is_paused(kind: Database) {
    let (fixture, paused) = start(kind).await;
    let other = Watched::start(fixture.settings()).await;
    let lock = order(&fixture, "paused é");
    let _old = begin(&fixture, &paused, &lock).await;
    let (finished_lock, mut finished) = (
        order(&fixture, "finished"),
        fixture.app(paused.address).await,
    );
    let ticket = present(&fixture, &finished_lock, 5);
    finished.run_all(&["begin", &ticket, "commit"]).await;
    paused.signal(Signal::STOP);
    succeed(&fixture, &other, &lock).await;
    succeed(&fixture, &other, &finished_lock).await;

    let record = other.record(&lock, |_| true).await;
    assert_describes_holder(&record);
    assert_eq!(
        (record.side, record.outcome),
        (Side::Successor, Consequence::Ended)
    );
    let connection = format!("connection={}", record.connection.unwrap());
    other
        .until_logged(&["fenced out", &lock, &connection])
        .await;
    assert_eq!(other.records().await.len(), 1);
    assert_eq!(other.ended_holders("successor").await, 1);

    paused.signal(Signal::CONT);
    assert_describes_holder(&paused.record(&lock, has_lost_work).await);
    assert_eq!(paused.records().await.len(), 1);
}

async fn an_idle_holder_is_recorded_when_it_loses_its_connection_or_a_write(kind: Database) {
    let (fixture, gateway) = start(kind).await;
    let lock = order(&fixture, &"x".repeat(100));
    let mut old = old_holder(&fixture, &gateway, &lock).await.unwrap();
    old.run(WRITE).await;
    succeed(&fixture, &gateway, &lock).await;
    if kind == Database::Mysql {
        old.refusal(WRITE).await;
        let record = gateway.record(&lock, names_client).await;
        assert_describes_holder(&record);
        // The successor ends the connection only if its gateway is slow to release it.
        let outcomes = [Consequence::Refused, Consequence::Disconnected];
        assert!(outcomes.contains(&record.outcome), "{record:?}");
        return;
    }
    let record = gateway.record(&lock, names_client).await;
    assert_describes_holder(&record);
    assert_eq!(record.outcome, Consequence::Disconnected);
    gateway.until_logged(&["its idle connection"]).await;
    until(async || gateway.sum("idle_holders", "\"holder\"").await == 1).await;
    assert_eq!(gateway.sum("ended_holders", "").await, 0);

    // Another connection's loss is counted, although its holder is already on record.
    let lock = order(&fixture, "pool");
    let _idle = old_holder(&fixture, &gateway, &lock).await.unwrap();
    let mut busy = old_holder(&fixture, &gateway, &lock).await.unwrap();
    busy.run_all(&["begin", WRITE]).await;
    succeed(&fixture, &gateway, &lock).await;
    until(async || gateway.sum("idle_holders", "\"holder\"").await == 2).await;
    until(async || gateway.ended_holders("holder").await == 1).await;
}

async fn a_fenced_login_is_recorded_under_its_database_user(kind: Database) {
    let fixture = Fixture::new(kind).await;
    let lock = order(&fixture, "login");
    let (gateway, report) = for_logins(&fixture, &lock).await;
    let user = |token| login(&[(&lock, token)], "app");
    let mut old = fixture.log_in(&user(5), gateway.address).await.unwrap();
    old.run_all(&["begin", WRITE]).await;
    let mut new = fixture.log_in(&user(7), gateway.address).await.unwrap();
    new.run(WRITE).await;
    until(async || report().fenced_out.iter().any(has_lost_work)).await;
    let [record] = report().fenced_out.try_into().unwrap();
    assert_eq!(record.lock, lock);
    assert_describes_holder(&record);
}

async fn an_idle_login_is_recorded_as_disconnected(kind: Database) {
    let fixture = Fixture::new(kind).await;
    let lock = order(&fixture, "idle");
    let (gateway, report) = for_logins(&fixture, &lock).await;
    let user = |token| login(&[(&lock, token)], "app");
    let mut old = fixture.log_in(&user(5), gateway.address).await.unwrap();
    old.run(WRITE).await;
    let mut new = fixture.log_in(&user(7), gateway.address).await.unwrap();
    new.run(WRITE).await;
    until(async || report().fenced_out.iter().any(names_client)).await;
    let [record] = report().fenced_out.try_into().unwrap();
    assert_eq!(record.outcome, Consequence::Disconnected);
    assert_eq!(report().refusals, []);
}

async fn a_refused_login_is_listed_with_its_own_lock_and_cause(kind: Database) {
    let fixture = Fixture::new(kind).await;
    let lock = order(&fixture, "refused");
    let (gateway, report) = for_logins(&fixture, &lock).await;
    let (other, code, cause) = kind.choose(
        ("postgres", "FN005", "superuser"),
        ("native:pencil", "FN003", "`fenced_users`"),
    );
    for user in ["app".to_owned(), login(&[(&lock, 5)], other)] {
        let login = fixture.log_in(&user, gateway.address).await;
        assert!(login.is_err(), "{user}");
    }
    let [bare, claiming] = report().refusals.try_into().unwrap();
    assert_eq!([&bare.cause.code, &bare.cause.lock], ["FN002", ""]);
    assert!(bare.message.contains("only under a lock"), "{bare:?}");
    assert_eq!([&claiming.cause.code, &claiming.cause.lock], [code, &lock]);
    assert!(claiming.message.contains(cause), "{claiming:?}");
}

async fn a_holder_that_has_finished_leaves_no_record(kind: Database) {
    let (fixture, gateway) = start(kind).await;
    let [committed, left, last] = ["committed", "left", "last"].map(|name| order(&fixture, name));
    let mut idle = begin(&fixture, &gateway, &committed).await;
    idle.run("commit").await;
    succeed(&fixture, &gateway, &committed).await;
    idle.run("select 1").await;

    let mut leaving = old_holder(&fixture, &gateway, &left).await.unwrap();
    leaving.run(WRITE).await;
    leaving.close().await;
    let has_left = async || !gateway.page("/clients").await.contains(&left);
    until(has_left).await;
    succeed(&fixture, &gateway, &left).await;

    // The record of a later accident shows that the earlier handovers have been dealt with.
    let _old = begin(&fixture, &gateway, &last).await;
    succeed(&fixture, &gateway, &last).await;
    gateway.record(&last, has_lost_work).await;
    assert_eq!(gateway.records().await.len(), 1);
}

async fn marks_are_found_by_name_through_any_gateway(kind: Database) {
    let (fixture, one) = start(kind).await;
    let other = Watched::start(fixture.settings()).await;
    let [older, newer, unused] = ["a&b=é +", "z", "unused"].map(|name| order(&fixture, name));
    drop(begin(&fixture, &one, &older).await);
    succeed(&fixture, &one, &newer).await;
    let found = other.json(&query(&[&older, &newer, &unused])).await;
    let mark = |lock, token| json!({ "lock": lock, "token": token, "drained": true });
    let marks = [mark(&newer, "7"), mark(&older, "5")];
    assert_eq!(
        found,
        json!({ "marks": marks, "eager": false, "policy": "require" })
    );

    // Other tests may share the fence, and have higher tokens.
    let listed = other.json("/fences?limit=1").await;
    assert_eq!(
        (listed["fences"].as_array().unwrap().len(), &listed["more"]),
        (1, &json!(true))
    );
    let text = other.command(&["fences"]);
    assert!(
        text.find(&newer).unwrap() < text.find(&older).unwrap(),
        "{text}"
    );
}

#[tokio::test]
async fn a_mark_behind_the_end_of_the_listing_is_found_or_reported_as_unknown() {
    let (fixture, gateway) = start(Database::Postgres).await;
    let lock = order(&fixture, "last");
    let mut admin = fixture.admin().await;
    let many = "insert into fence.hw select 'a/' || n, 1, 1, 1 from generate_series(1, 10001) n";
    admin.run(many).await;
    succeed(&fixture, &gateway, &lock).await;
    assert_eq!(
        gateway.json(&query(&[&lock])).await["marks"][0]["token"],
        "7"
    );
    assert_eq!(
        gateway.json("/fences?limit=1").await["fences"][0]["lock"],
        *lock
    );

    // A damaged fence must not make the mark look absent.
    admin.run("drop function fence.marks_of").await;
    let answer = gateway.page(&query(&[&lock])).await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
}

#[tokio::test]
async fn a_ticket_that_the_pin_refuses_is_recorded() {
    let (fixture, near) = start(Database::Postgres).await;
    let far = Watched::start(fixture.settings()).await;
    for level in ["read committed", "repeatable read"] {
        // The holder's gateway remembers the pass, so that only the pin notices the successor.
        let lock = order(&fixture, level);
        let mut old = begin(&fixture, &near, &lock).await;
        let again = format!("begin isolation level {level}");
        old.run_all(&["commit", &again]).await;
        succeed(&fixture, &far, &lock).await;
        old.refusal(&present(&fixture, &lock, 5)).await;
        let record = near.record(&lock, names_client).await;
        assert_eq!(record.outcome, Consequence::Refused);
        assert_describes_holder(&record);
    }
}

#[tokio::test]
async fn an_eager_gateway_tells_a_presented_token_from_a_raised_mark() {
    let (fixture, other) = start(Database::Postgres).await;
    let eager = Watched::start(fixture.settings().with_server("eager = true")).await;
    let [here, elsewhere] = ["here", "elsewhere"].map(|name| order(&fixture, name));
    for (lock, gateway, presented) in [
        (here, &eager, json!(true)),
        (elsewhere, &other, json!(null)),
    ] {
        succeed(&fixture, gateway, &lock).await;
        let found = eager.json(&query(&[&lock])).await;
        assert_eq!(
            (&found["eager"], &found["marks"][0]["presented"]),
            (&json!(true), &presented)
        );
    }
}

#[tokio::test]
async fn an_upgrade_in_mysql_keeps_the_rights_of_another_gateways_account() {
    let bed = MysqlBed::alone().await;
    let mut other = bed.mysql();
    other.user = "other_gateway".into();
    bed.try_install(&other).await.unwrap();
    let mut admin = bed.admin().await;
    let rights = "select count(*) from mysql.procs_priv where user = 'other_gateway'";
    let before = number(&mut admin, rights).await;
    // MySQL replaces a procedure in this way.
    run_all(&mut admin, &["drop procedure fence.end_older"]).await;
    assert_eq!(number(&mut admin, rights).await, before - 1);
    bed.install().await;
    assert_eq!(number(&mut admin, rights).await, before);
}

fn query(locks: &[&str]) -> String {
    let encode = |lock: &&str| {
        let bytes = lock.bytes().map(|byte| format!("%{byte:02x}"));
        format!("lock={}", String::from_iter(bytes))
    };
    format!(
        "/marks?{}",
        Vec::from_iter(locks.iter().map(encode)).join("&")
    )
}
