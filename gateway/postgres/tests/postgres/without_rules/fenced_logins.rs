//! Logins whose user name has locks, and `fenced_users`.

use std::sync::Arc;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{msg, query};
use gateway_fixtures::tamper::{Tamper, once};
use gateway_fixtures::{
    Bed, Running, certificate, connect, granting, login, refused, start_server_with, ticket,
    try_connect, with_startup_tickets,
};
use gateway_postgres::config::{FenceMode, Unguarded};
use tokio_postgres::Client;

use super::{LOCK, commit, gateway, gateway_with, unguarded, write};
use crate::postgres::routes::section;
use crate::postgres::schema::{code, run};
use crate::postgres::transaction_tickets::local;

const OTHER: &str = "other";

pub(super) async fn bed() -> Bed {
    let mut bed = unguarded(Bed::new().await).await;
    bed.cell = granting(&[LOCK, OTHER], 1000);
    bed
}

/// Starts a gateway in each mode, the second behind the pooler.
pub(super) async fn gateways(bed: &Bed, pooler: &PrivatePooler) -> [Running; 2] {
    [gateway(bed, None).await, gateway(bed, Some(pooler)).await]
}

async fn job(bed: &Bed, gateway: &Running, locks: &[(&str, u64)]) -> Client {
    connect(&bed.url(&login(locks, "app"), gateway.address)).await
}

async fn refusal(bed: &Bed, gateway: &Running, user: &str) -> (String, String) {
    refused(try_connect(&bed.url(user, gateway.address)).await)
}

#[tokio::test]
async fn no_statement_removes_the_locks_of_a_login_or_a_startup_ticket() {
    let bed = bed().await;
    let pooler = PrivatePooler::start(bed.server.port(), 3);
    let (other, stale, clear) = (local(OTHER, 5), local(OTHER, 4), "set fence.ticket = ''");
    let escapes: [&[&str]; 13] = [
        &[],
        &[clear],
        &["reset fence.ticket"],
        &["set fence.ticket to default"],
        &["reset all"],
        &["discard all"],
        &["begin", clear],
        &["begin", &other, "reset all"],
        &[&stale, clear],
        &["set local fence.ticket = 'lk1.nonsense'", "begin", &other],
        &["begin", &other],
        &["begin", &other, "set local fence.ticket = ''"],
        &[
            "begin",
            &other,
            "select set_config('fence.ticket', '', true)",
        ],
    ];
    let mut token = 10;
    for gateway in &gateways(&bed, &pooler).await {
        for escape in escapes {
            token += 2;
            let olds = [
                job(&bed, gateway, &[(LOCK, token)]).await,
                bed.holder(gateway.address, &[(LOCK, token)]).await,
            ];
            for old in &olds {
                for sql in escape {
                    let is_refused = *sql == stale || sql.contains("nonsense");
                    let result = old.batch_execute(sql).await;
                    assert_eq!(result.is_err(), is_refused, "{escape:?}: {result:?}");
                }
                run(old, "update free set v = 'valid'").await;
            }
            commit(&bed.app(gateway).await, token + 1, "new").await;
            for old in &olds {
                assert!(
                    old.batch_execute(&write("late")).await.is_err(),
                    "{escape:?}"
                );
                let _ = old.batch_execute("rollback").await;
                let _ = old.batch_execute(clear).await;
                assert!(old.batch_execute(&write("late")).await.is_err());
            }
            assert_eq!(bed.value("orders").await, "new", "{escape:?}");
        }
    }
}

#[tokio::test]
async fn the_successor_of_any_lock_or_further_ticket_stops_the_connection() {
    let bed = bed().await;
    let pooler = PrivatePooler::start(bed.server.port(), 3);
    let mut token = 10;
    for gateway in &gateways(&bed, &pooler).await {
        for form in ["name", "start-up", "transaction"] {
            token += 2;
            let locks = [(OTHER, 5), (LOCK, token)];
            let user = login(&locks[..if form == "name" { 2 } else { 1 }], "app");
            let mut url = bed.url(&user, gateway.address);
            if form == "start-up" {
                url = with_startup_tickets(&url, &ticket(LOCK, token));
            }
            let old = connect(&url).await;
            if form == "transaction" {
                run(&old, &format!("begin; {}", local(LOCK, token))).await;
            }
            run(&old, &write("old")).await;
            commit(&bed.app(gateway).await, token + 1, "new").await;
            assert!(old.batch_execute(&write("late")).await.is_err(), "{form}");
        }
    }
    assert_eq!(bed.value("orders").await, "new");
}

#[tokio::test]
async fn a_login_runs_what_no_transaction_can() {
    let bed = bed().await;
    let gateway = gateway_with(&bed, |_| {}).await;
    let job = job(&bed, &gateway, &[(LOCK, 5)]).await;
    for sql in [
        "create table mine (id int)",
        "create index concurrently on mine (id)",
        "do $$ begin insert into mine values (1); commit; insert into mine values (2); end $$",
        "vacuum mine",
    ] {
        run(&job, sql).await;
    }
    let user = job.query_one("select session_user::text", &[]).await;
    assert_eq!(user.unwrap().get::<_, &str>(0), "app");
    for length in [1, 200_000] {
        let text = "x".repeat(length);
        let prepare = format!("begin; select '{text}'; prepare transaction 'a'");
        assert_eq!(code(&job, &prepare).await, "0A000");
    }
}

#[tokio::test]
async fn a_logins_long_query_is_streamed_to_a_server_without_prepared_transactions() {
    let bed = Bed::on(Arc::new(start_server_with(|it| it.settings.clear()))).await;
    let server = bed.server.address().parse().unwrap();
    let notice = msg(b'N', b"SNOTICE\0\0");
    let proxy = Tamper::start(server, "unfinished", once(notice)).await;
    let gateway = bed.gateway_where(|it| it.port = proxy.address.port()).await;
    let mut job = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let text = "x".repeat(200_000);
    let script = format!("update orders set v = '{text}' where id = 1; select 1");
    assert_eq!(
        job.say(&[&script]).await,
        ["done UPDATE 1", "done SELECT 1"]
    );
    let unfinished = query(&format!("select 'unfinished', '{text}'"));
    job.send(&unfinished[..100_000]).await;
    assert_eq!(job.receive().await.unwrap().0, b'N');
}

#[tokio::test]
async fn psql_logs_in_with_scram_and_tls() {
    let bed = bed().await;
    let tls = certificate(bed.dir.path());
    let authority = tls.certificate.display().to_string();
    let gateway = bed.gateway_with(|config| {
        config.tls = Some(tls);
        section(config).guards.clear();
    });
    let gateway = gateway.await;
    let url = bed.url(&login(&[(LOCK, 5)], "scram_user:pencil"), gateway.address);
    let url = format!("{url}?sslmode=verify-full&sslrootcert={authority}");
    let psql = lockd_testbed::postgres::programs().unwrap().join("psql");
    let mut psql = tokio::process::Command::new(psql);
    let output = psql.args(["-X", &url, "-c", &write("secure")]).output();
    let output = output.await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(bed.value("orders").await, "secure");
}

#[tokio::test]
async fn a_login_that_cannot_be_fenced_fails_with_its_cause() {
    let bed = bed().await;
    let gateway = gateway_with(&bed, |_| {}).await;
    commit(&bed.app(&gateway).await, 6, "new").await;
    for (user, expected, cause) in [
        (login(&[(LOCK, 5)], "app"), "FN001", "needs 6"),
        (login(&[(LOCK, 2000)], "app"), "FN001", "does not grant"),
        (login(&[(LOCK, 6), (LOCK, 7)], "app"), "FN001", "needs 7"),
        (login(&[(LOCK, 6)], "md5_user:pencil"), "FN005", "scram"),
        (login(&[(LOCK, 6)], "postgres"), "FN005", "allow_superusers"),
        (login(&[(LOCK, 6)], "fence_gateway"), "28000", "own role"),
        (login(&[(LOCK, 2000)], "scram_user:x"), "28P01", "password"),
        ("lk~6~mai".to_owned(), "FN003", "truncate"),
    ] {
        let (code, text) = refusal(&bed, &gateway, &user).await;
        assert!(code == expected && text.contains(cause), "{user}: {text}");
    }
    let user = login(&[(LOCK, 6)], "app");
    let elsewhere = format!("postgres://{user}@{}/postgres", gateway.address);
    let (_, text) = refused(try_connect(&elsewhere).await);
    assert!(text.contains("another database"), "{text}");
    let direct = try_connect(&bed.server.url(&user, &bed.database)).await;
    assert_eq!(refused(direct).0, "28000");
    // The unsigned form is no ticket.
    let unsigned = format!("begin; set local fence.ticket = '{user}'");
    assert_eq!(code(&bed.app(&gateway).await, &unsigned).await, "FN003");

    let lenient = gateway_with(&bed, |it| it.allow_superusers = true).await;
    connect(&bed.url(&login(&[(LOCK, 6)], "postgres"), lenient.address)).await;
}

#[tokio::test]
async fn a_fenced_user_logs_in_only_under_a_lock() {
    let bed = bed().await;
    let gateway = gateway_with(&bed, |it| it.fenced_users = vec!["app".into()]);
    let gateway = gateway.await;
    let (code, text) = refusal(&bed, &gateway, "app").await;
    assert!(
        code == "FN002" && text.contains("only under a lock"),
        "{text}"
    );
    // A start-up ticket does not replace the lock in the user name.
    let with_ticket = bed.try_holder(gateway.address, &[(LOCK, 5)]).await;
    assert_eq!(refused(with_ticket).0, "FN002");
    run(&job(&bed, &gateway, &[(LOCK, 5)]).await, &write("valid")).await;
    connect(&bed.url("scram_user:pencil", gateway.address)).await;
}

#[tokio::test]
async fn where_tickets_grant_rights_only_fenced_users_may_claim_a_lock() {
    let mut bed = Bed::new().await;
    bed.cell = granting(&["orders/1"], 10);
    let user = login(&[("orders/1", 5)], "app");
    let is_refused = async |bed: &Bed, gateway: Running| {
        let (code, text) = refusal(bed, &gateway, &user).await;
        code == "FN003" && text.contains("fenced_users")
    };
    assert!(is_refused(&bed, bed.gateway().await).await);
    assert!(is_refused(&bed, gateway_with(&bed, |_| {}).await).await);

    for mode in [FenceMode::Row, FenceMode::Transaction] {
        let gateway =
            bed.gateway_where(|it| (it.mode, it.fenced_users) = (mode, vec!["app".into()]));
        let gateway = gateway.await;
        let job = connect(&bed.url(&user, gateway.address)).await;
        let stock = "update stock set n = n + 1";
        run(&job, &write("valid")).await;
        assert_eq!(code(&job, stock).await, "FN002");
        // A further ticket adds its rights to those of the login.
        let (further, valid) = (local("stock/1", 5), write("valid"));
        run(&job, &format!("begin; {further}; {stock}; {valid}; commit")).await;
        let url = bed.url(&user, gateway.address);
        let job = connect(&with_startup_tickets(&url, &ticket("stock/1", 5))).await;
        run(&job, &format!("{stock}; {valid}")).await;
    }

    let bed = unguarded(bed).await;
    let read_only = gateway_with(&bed, |it| it.unguarded = Unguarded::ReadOnly).await;
    assert!(is_refused(&bed, read_only).await);
}
