//! Fenced connections whose fence is removed or replaced, or has dropped their registration.

use std::path::Path;

use gateway_fixtures::raw::query;
use gateway_fixtures::released::captured;
use gateway_fixtures::{
    Bed, Running, connect, granting, in_time, login, ticket, try_connect, until,
    with_startup_tickets,
};
use gateway_postgres::config::Unguarded;
use gateway_postgres::install::install;
use gateway_postgres::uninstall::uninstall;
use rustix::process::Signal;
use tokio::task::JoinHandle;
use tokio_postgres::Client;

use super::{BEGIN_ERA, LOCK, commit, count, gateway, gateway_with, unfenced, unguarded, write};
use crate::postgres::hosted::hosted;
use crate::postgres::old_fences::OLDEST_SERVED;
use crate::postgres::schema::{installed, run};

/// The backends of [`Holder`].
const BACKENDS: &str =
    "pg_stat_activity where datname = current_database() and application_name = 'holder'";

/// One holder's fenced connections, each in another state.
struct Holder {
    idle: Vec<Client>,
    in_flight: JoinHandle<Result<(), tokio_postgres::Error>>,
}

impl Holder {
    async fn new(bed: &Bed, gateway: &Running, token: u64) -> Holder {
        let name = "set application_name = holder";
        let mut idle = vec![bed.holder(gateway.address, &[(LOCK, token)]).await];
        for _ in 0..3 {
            idle.push(job(bed, gateway, token).await);
        }
        for client in &idle {
            run(client, name).await;
        }
        run(&idle[1], "begin; select 1").await;
        let slow = format!("select pg_sleep(600); {}", write("late"));
        let mut vanished = bed.raw_holder(gateway.address, &[(LOCK, token)]).await;
        // Otherwise the server would end this backend itself, a second after its client has gone.
        let unwatched = format!("{name}; set client_connection_check_interval = 0");
        vanished.say(&[&unwatched]).await;
        vanished.outcome(&query(&slow), 0).await;
        let busy = idle.pop().unwrap();
        let in_flight = tokio::spawn(async move { busy.batch_execute(&slow).await });
        let sleeping = format!("{BACKENDS} and wait_event = 'PgSleep'");
        let admin = bed.admin().await;
        until(async || count(&admin, &sleeping).await == 2).await;
        Holder { idle, in_flight }
    }

    async fn assert_ended(self, admin: &Client) {
        assert_eq!(count(admin, BACKENDS).await, 0);
        assert!(in_time(self.in_flight).await.unwrap().is_err());
        until(async || self.idle.iter().all(Client::is_closed)).await;
    }
}

async fn job(bed: &Bed, gateway: &Running, token: u64) -> Client {
    connect(&bed.url(&login(&[(LOCK, token)], "app"), gateway.address)).await
}

/// Runs `pg_dump` or `pg_restore` as the superuser.
async fn tool(bed: &Bed, name: &str, options: &[&str], file: &Path) {
    let program = lockd_testbed::postgres::programs().unwrap().join(name);
    let mut command = tokio::process::Command::new(program);
    command.args(["--dbname", &bed.server.url("postgres", &bed.database)]);
    let output = command.args(options).arg(file).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test]
async fn nobody_is_admitted_to_a_replaced_fence_beside_the_earlier_ones_connections() {
    let mut bed = unfenced().await;
    bed.cell = granting(&[LOCK], 100);
    installed(&bed, "").await;
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let (bystander, dump) = (bed.app(&gateway).await, bed.dir.path().join("dump"));
    for (way, token) in [("restore", 10), ("truncate", 20), ("earlier release", 30)] {
        commit(&bystander, token, "before").await;
        let old = Holder::new(&bed, &gateway, token).await;
        match way {
            "restore" => {
                tool(&bed, "pg_dump", &["--format=custom", "--file"], &dump).await;
                tool(&bed, "pg_restore", &["--clean", "--if-exists"], &dump).await;
            }
            "truncate" => run(&admin, "truncate fence.session").await,
            _ => {
                run(&admin, "drop schema fence, fence_api cascade").await;
                run(&admin, captured(OLDEST_SERVED)).await;
                run(&admin, "select fence.unguard('public.orders')").await;
                // Another gateway begins the era, so that this one is not asked to.
                run(&admin, BEGIN_ERA).await;
            }
        }
        match way {
            "restore" => run(&job(&bed, &gateway, token + 1).await, &write(way)).await,
            _ => commit(&bystander, token + 1, way).await,
        }
        old.assert_ended(&admin).await;
        assert_eq!(bed.value("orders").await, way);
    }
}

#[tokio::test]
async fn a_gateway_that_admits_nobody_finds_a_replaced_fence_by_itself() {
    let mut bed = unguarded(Bed::new().await).await;
    bed.cell = granting(&[LOCK], 100);
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let old = Holder::new(&bed, &gateway, 5).await;
    run(&admin, "truncate fence.session").await;
    until(async || old.in_flight.is_finished()).await;
    until(async || count(&admin, BACKENDS).await == 0).await;
    old.assert_ended(&admin).await;
}

#[tokio::test]
async fn a_reloaded_gateway_still_knows_its_fenced_connections() {
    let bed = Bed::new().await;
    let gateway = bed.gateway_process();
    let url = |user| bed.url(user, gateway.address);
    let old = bed.holder(gateway.address, &[(LOCK, 5)]).await;
    let lenient = bed.settings().with_server("allow_superusers = true");
    lenient.write(&bed.dir);
    gateway.signal(Signal::HUP);
    until(async || try_connect(&url("postgres")).await.is_ok()).await;
    bed.sql("truncate fence.session").await;
    bed.holder(gateway.address, &[(LOCK, 6)]).await;
    assert!(old.batch_execute("delete from free").await.is_err());
}

#[tokio::test]
async fn an_upgrade_a_rewrite_or_a_timeout_ends_no_login() {
    let mut bed = unfenced().await;
    let admin = bed.admin().await;
    run(&admin, captured(OLDEST_SERVED)).await;
    bed.cell = granting(&[LOCK], 100);
    let bed = unguarded(bed).await;
    let gateway = gateway(&bed, None).await;
    let (holder, other) = (job(&bed, &gateway, 5).await, bed.app(&gateway).await);
    installed(&bed, "").await;
    commit(&other, 5, "upgraded").await;
    for rewrite in [
        "vacuum full fence.session, fence.hw, fence.epoch, fence.boot",
        "cluster fence.session using session_pkey",
    ] {
        run(&admin, rewrite).await;
        job(&bed, &gateway, 5).await;
        run(&holder, &write("valid")).await;
    }

    // The pass of an admitted token needs no registrations, so only their check times out.
    let fresh = format!(
        "select set_config('fence.ticket', ' {}', true)",
        ticket(LOCK, 5)
    );
    run(&admin, "vacuum full fence.session").await;
    run(&admin, "begin; lock table fence.session").await;
    // This succeeds if the periodic check has run before the table was locked.
    let _ = other.batch_execute(&fresh).await;
    run(&admin, "commit").await;
    run(&other, &fresh).await;
    run(&holder, &write("valid")).await;

    commit(&other, 6, "new").await;
    assert!(holder.batch_execute(&write("late")).await.is_err());
}

#[tokio::test]
async fn a_hosted_administrators_uninstall_ends_all_fenced_connections_or_none() {
    let (mut bed, url) = hosted().await;
    bed.cell = granting(&[LOCK], 100);
    let mut config = bed.postgres();
    config.guards.clear();
    install(&config, Some(&url)).await.unwrap();
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let old = Holder::new(&bed, &gateway, 5).await;
    let bystander = bed.app(&gateway).await;

    let lenient = gateway_with(&bed, |it| it.allow_superusers = true).await;
    let superuser = connect(&bed.url(&login(&[(LOCK, 5)], "postgres"), lenient.address)).await;
    let error = uninstall(&config, Some(&url)).await.unwrap_err();
    assert!(error.to_string().contains("superuser"), "{error}");
    assert_eq!(count(&admin, BACKENDS).await, 5);
    drop(superuser);
    until(async || count(&admin, "fence.session").await == 5).await;

    let notes = uninstall(&config, Some(&url)).await.unwrap();
    old.assert_ended(&admin).await;
    assert!(notes[0].what.ends_with(": 5"), "{notes:?}");
    run(&bystander, &write("unfenced")).await;
}

#[tokio::test]
async fn a_connection_whose_locks_cannot_be_registered_again_is_closed() {
    let mut bed = unguarded(Bed::new().await).await;
    bed.cell = granting(&[LOCK], 100);
    // In this mode, the gateway checks a connection's registration before each transaction.
    let gateway = gateway_with(&bed, |it| {
        (it.unguarded, it.fenced_users) = (Unguarded::ReadOnly, vec!["app".into()]);
    });
    let (admin, gateway) = (bed.admin().await, gateway.await);
    let url = bed.url("scram_user:pencil", gateway.address);
    let olds = [
        job(&bed, &gateway, 5).await,
        connect(&with_startup_tickets(&url, &ticket(LOCK, 5))).await,
    ];
    // The successor has raised the mark, and not yet ended the connections.
    let unfinished = "fence.admit('{mail}', '{6}', null, null, null, 0, 1) where status = 'busy'";
    assert_eq!(count(&admin, unfinished).await, 1);
    run(&admin, "delete from fence.session").await;
    for old in olds {
        let error = old.batch_execute(&write("late")).await.unwrap_err();
        let error = error.as_db_error().unwrap();
        assert_eq!((error.severity(), error.code().code()), ("FATAL", "FN001"));
        until(async || old.is_closed()).await;
    }
    assert_eq!(bed.value("orders").await, "start");
}
