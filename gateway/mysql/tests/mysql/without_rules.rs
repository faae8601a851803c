//! Tickets that fence whole transactions and connections, on tables without a guard rule.

mod bystanders;
mod connection_limits;
mod departures;
mod fenced_logins;
mod flood;
mod losses;
mod maintenance;
mod read_locks;
mod session_statements;
mod start_up_tickets;
mod superseded;

use gateway_fixtures::metrics::{get, metric};
use gateway_fixtures::mysql::{MysqlBed, connect, number, run, run_all};
use gateway_fixtures::mysql_raw::{RawMysql, query};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{Running, run_gateway, start_gateway, until};
use gateway_mysql::config::MysqlConfig;
use mysql_async::prelude::Queryable;

const WRITE: &str = "update free set n = n + 1 where id = 1";
const MANUAL: &str = "set autocommit = 0";
const READ_COMMITTED: &str = "set session transaction isolation level read committed";

async fn serve_with(bed: &MysqlBed, change: impl FnOnce(&mut MysqlConfig)) -> Running {
    bed.gateway_where(|mysql| {
        mysql.guards.clear();
        change(mysql);
    })
    .await
}

pub(super) async fn serve(bed: &MysqlBed) -> Running {
    serve_with(bed, |_| {}).await
}

fn job(bed: &MysqlBed, token: u64) -> String {
    bed.present(&[("job", token)])
}

/// Admits a token of the lock `job`, on a connection of its own.
async fn overtake(bed: &MysqlBed, gateway: &Running, token: u64) {
    run_all(&mut bed.app(gateway).await, &[&job(bed, token)]).await;
}

/// Returns the number of committed writes, once no transaction holds their row.
async fn writes(bed: &MysqlBed) -> i64 {
    let sql = "select n from free where id = 1 for update";
    number(&mut bed.admin().await, sql).await
}

async fn until_gone(bed: &MysqlBed, connection: u32) {
    let mut admin = bed.admin().await;
    let sql =
        format!("select count(*) from information_schema.processlist where id = {connection}");
    until(async || number(&mut admin, &sql).await == 0).await;
}

#[tokio::test]
async fn a_statement_in_transit_has_no_effect_after_the_successors_admission() {
    let bed = MysqlBed::new().await;
    let stall = Stall::start(([127, 0, 0, 1], bed.mysql().port).into()).await;
    let far = serve_with(&bed, |mysql| mysql.port = stall.address.port()).await;
    let near = serve(&bed).await;
    for (token, first, late) in [
        (10, WRITE, "commit /* late */"),
        (20, "do 1", "alter table free drop column n /* late */"),
    ] {
        let mut old = bed.app(&far).await;
        run_all(&mut old, &["begin", &job(&bed, token), first]).await;
        stall.hold("/* late */");
        let overtaking = async {
            stall.holds_one().await;
            overtake(&bed, &near, token + 1).await;
            stall.release().await;
        };
        assert!(tokio::join!(run(&mut old, late), overtaking).0.is_err());
        assert_eq!(writes(&bed).await, 0);
    }
}

#[tokio::test]
async fn a_statement_stays_fenced_after_its_client_has_hung_up() {
    let bed = MysqlBed::new().await;
    let stall = Stall::start(([127, 0, 0, 1], bed.mysql().port).into()).await;
    let gateway = serve_with(&bed, |mysql| mysql.port = stall.address.port()).await;
    let mut old = RawMysql::connect(gateway.address, &bed.database, 0).await;
    old.one(&query("begin")).await;
    old.one(&query(&job(&bed, 5))).await;
    stall.hold("/* late */");
    let flight = [WRITE, "commit /* late */"].map(query).concat();
    assert_eq!(old.one(&flight).await[0], 0);
    stall.holds_one().await;
    rustix::net::sockopt::set_socket_linger(&old.stream, Some(std::time::Duration::ZERO)).unwrap();
    drop(old);
    overtake(&bed, &gateway, 6).await;
    stall.release().await;
    assert_eq!(writes(&bed).await, 0);
}

#[tokio::test]
async fn the_metrics_count_an_old_holders_rollback_or_end() {
    let bed = MysqlBed::new().await;
    let dir = bed.dir.path();
    let socket = format!("unix:{}/metrics", dir.display());
    let gateway = start_gateway(&bed.settings().set("metrics", socket).write(dir));
    let url = bed.url("app", gateway.address);
    let (mut old, mut new) = (connect(&url).await, connect(&url).await);
    run_all(&mut old, &["begin", &job(&bed, 1), WRITE]).await;
    run_all(&mut new, &["begin", &job(&bed, 2), WRITE, "commit"]).await;
    let metrics = get(dir, "/metrics").await;
    let value = |name| metric(&metrics, &format!("lockd_gateway_{name}_total"), "") as u64;
    assert_eq!(value("fenced_transactions"), 2);
    assert_ne!(value("evictions"), 0);
}

#[tokio::test]
async fn replaced_tickets_still_fence_their_transaction() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    for (token, second) in [(10, bed.present(&[("other", 5)])), (20, bed.present(&[]))] {
        let mut old = bed.app(&gateway).await;
        let work = [READ_COMMITTED, "begin", &job(&bed, token), WRITE, &second];
        run_all(&mut old, &work).await;
        overtake(&bed, &gateway, token + 1).await;
        assert!(run(&mut old, "commit").await.is_err());
        assert_eq!(writes(&bed).await, 0);
    }
}

#[tokio::test]
async fn the_last_of_64_tickets_with_long_names_fences_the_transaction() {
    let bed = MysqlBed::new().await;
    let gateway = bed.gateway().await;
    let names: Vec<_> = (0..64).map(|it| format!("orders/{it:0235}")).collect();
    let tickets: Vec<_> = names.iter().map(|it| (it.as_str(), 1 << 40)).collect();
    let mut old = bed.app(&gateway).await;
    let work = ["begin", &bed.present(&tickets), WRITE, "delete from orders"];
    run_all(&mut old, &work).await;
    let successor = bed.present(&[(&names[63], 1 << 41)]);
    run_all(&mut bed.app(&gateway).await, &[&successor]).await;
    assert!(run(&mut old, "commit").await.is_err());
    assert_eq!(writes(&bed).await, 0);
}

#[tokio::test]
async fn a_new_era_ends_the_holders_whose_registrations_it_deletes() {
    let bed = MysqlBed::alone().await;
    let gateway = serve(&bed).await;
    let mut old = bed.app(&gateway).await;
    run_all(&mut old, &["begin", &job(&bed, 5), WRITE]).await;
    bed.sql("truncate fence.hw").await;
    bed.begin_era().await;
    until_gone(&bed, old.id()).await;
    assert_eq!(writes(&bed).await, 0);
}

#[tokio::test]
async fn uninstall_ends_the_holders_whose_registrations_it_deletes() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway_process();
    let mut old = connect(&bed.url("app", gateway.address)).await;
    run_all(&mut old, &["begin", &job(&bed, 5), WRITE]).await;
    // A running gateway might roll the transaction back by itself.
    gateway.signal(rustix::process::Signal::STOP);
    let arguments = ["uninstall", "--admin", &bed.server.url("root", "mysql")];
    let (status, text) = run_gateway(&arguments, &bed.dir.path().join("gateway.toml"));
    assert_eq!(status, Some(0), "{text}");
    until_gone(&bed, old.id()).await;
    assert_eq!(writes(&bed).await, 0);
}

#[tokio::test]
async fn a_repeated_ticket_keeps_the_row_count_and_is_checked_again() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway_process();
    let url = bed.url("app", gateway.address);
    let (mut app, ticket) = (connect(&url).await, job(&bed, 5));
    for opening in ["do 1", "begin", MANUAL] {
        run_all(&mut app, &[opening, &ticket, WRITE, &ticket]).await;
        assert_eq!(number(&mut app, "select row_count()").await, 1, "{opening}");
        run_all(&mut app, &["commit"]).await;
    }
    run_all(&mut connect(&url).await, &[&job(&bed, 6)]).await;
    assert!(run(&mut app, &ticket).await.is_err());
    assert_eq!(writes(&bed).await, 3);
}

#[tokio::test]
async fn an_earlier_gateways_admission_waits_for_bound_connections() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let (mut old, mut admin) = (bed.app(&gateway).await, bed.admin().await);
    run_all(&mut old, &["begin", &job(&bed, 5), WRITE]).await;
    let (lock, id, boot) = (bed.lock("job"), admin.id(), bed.boot().await);
    // A session on another server may have the same number.
    run_all(&mut admin, &[&format!("call fence.identify({})", old.id())]).await;
    for (number, wait, expected) in [(1, 0, "busy"), (0, 5, "ok")] {
        let admit = format!("call fence.admit('{lock}', '6', 1, {id}, {boot}, {number}, {wait})");
        let row: mysql_async::Row = admin.query_first(admit).await.unwrap().unwrap();
        assert_eq!(row.get::<String, _>(0).unwrap(), expected);
    }
    assert!(run(&mut old, "commit").await.is_err());
    assert_eq!(writes(&bed).await, 0);
}

#[tokio::test]
async fn only_a_gateway_reports_the_scope() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let sql = "SELECT @fence_scope";
    for (mut conn, scope) in [
        (bed.app(&gateway).await, Some("transaction")),
        (bed.bypass().await, None),
    ] {
        for _ in 0..2 {
            let prepared = conn.prep(sql).await.unwrap();
            run_all(&mut conn, &["begin", &job(&bed, 5)]).await;
            let found: Option<String> = conn.exec_first(prepared, ()).await.unwrap().unwrap();
            assert_eq!(found.as_deref(), scope);
            conn.reset().await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_procedure_can_set_its_isolation_level_and_leave_warnings() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let procedure = format!(
        "create procedure p() begin set transaction isolation level serializable;
           start transaction; {WRITE}; commit; signal sqlstate '01000'; end"
    );
    bed.sql(&procedure).await;
    let mut app = bed.app(&gateway).await;
    run_all(&mut app, &[MANUAL, &job(&bed, 5), "call p()"]).await;
    let warning: Option<(String, u32, String)> = app.query_first("show warnings").await.unwrap();
    assert_eq!(warning.unwrap().1, 1642);
    // The client's commit ends the ticket, so a successor does not concern this session.
    run_all(&mut app, &["commit"]).await;
    overtake(&bed, &gateway, 6).await;
    run_all(&mut app, &[WRITE, "commit"]).await;
    assert_eq!(writes(&bed).await, 2);
}
