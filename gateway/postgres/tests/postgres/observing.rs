//! `policy = "observe"` spares the guard rules, and nothing else.

use std::process::Command;

use gateway_core::config::{Policy, Upstream};
use gateway_fixtures::metrics::{get, metric};
use gateway_fixtures::{
    Bed, Running, connect, granting, login, refused, ticket, try_connect, until,
};
use gateway_postgres::check::check;
use gateway_postgres::config::{PostgresConfig, Unguarded};
use rustix::process::Signal;

use crate::postgres::routes::gateway_with_metrics;
use crate::postgres::schema::{code, run, try_install};

const LOCK: &str = "orders/1";
const WRITE: &str = "update orders set v = 'written' where id = 1";

pub(super) async fn observed() -> (Bed, PostgresConfig) {
    let mut bed = Bed::new().await;
    bed.cell = granting(&[LOCK], 100);
    let mut config = bed.postgres();
    config.policy = Policy::Observe;
    try_install(&bed, &config).await.unwrap();
    (bed, config)
}

pub(super) async fn observing_gateway(bed: &Bed, postgres: PostgresConfig) -> Running {
    bed.gateway_with(|config| {
        (config.policy, config.upstream) = (Policy::Observe, Upstream::new(postgres));
    })
    .await
}

#[tokio::test]
async fn a_login_is_fenced_and_need_not_be_listed_yet() {
    let (bed, config) = observed().await;
    let gateway = observing_gateway(&bed, config).await;
    let url = |token| bed.url(&login(&[(LOCK, token)], "app"), gateway.address);
    let old = connect(&url(5)).await;
    run(&old, WRITE).await;
    run(&connect(&url(6)).await, WRITE).await;
    assert!(old.batch_execute(WRITE).await.is_err());
    assert_eq!(refused(try_connect(&url(5)).await).0, "FN001");
    for user in ["app", "postgres"] {
        run(&connect(&bed.url(user, gateway.address)).await, WRITE).await;
    }
}

#[tokio::test]
async fn fenced_users_and_read_only_sessions_stay_in_force() {
    let (bed, config) = observed().await;
    let (mut listing, mut read_only) = (config.clone(), config);
    listing.fenced_users = vec!["app".into()];
    let listing = observing_gateway(&bed, listing).await;
    let without_lock = try_connect(&bed.url("app", listing.address)).await;
    assert_eq!(refused(without_lock).0, "FN002");

    read_only.unguarded = Unguarded::ReadOnly;
    let read_only = observing_gateway(&bed, read_only).await;
    assert_ne!(code(&bed.app(&read_only).await, WRITE).await, "");
    let guess = bed.url(&login(&[(LOCK, 5)], "app"), read_only.address);
    assert_eq!(refused(try_connect(&guess).await).0, "FN003");
}

#[tokio::test]
async fn a_damaged_rule_stops_nothing_and_a_damaged_fence_only_tickets() {
    let (bed, _) = observed().await;
    let (dir, admin) = (bed.dir.path(), bed.admin().await);
    let gateway = gateway_with_metrics(&bed, bed.settings().set("policy", "observe"));
    let app = connect(&bed.url("app", gateway.address)).await;
    let present = format!(
        "select set_config('fence.ticket', '{}', true)",
        ticket(LOCK, 5)
    );
    let value = async |name| metric(&get(dir, "/metrics").await, name, "") as u64;

    run(&admin, "alter table orders disable trigger all").await;
    gateway.signal(Signal::HUP);
    until(async || value("lockd_gateway_problems").await > 0).await;
    run(&app, &present).await;

    let damage = "alter table fence.epoch disable trigger keep_pinned";
    run(&admin, damage).await;
    gateway.signal(Signal::HUP);
    until(async || value("lockd_gateway_fence_open").await == 1).await;
    assert_eq!(code(&app, &present).await, "FN004");
    run(&app, WRITE).await;
}

#[tokio::test]
async fn the_databases_list_of_refusals_alone_is_called_incomplete() {
    let (bed, _) = observed().await;
    run(&bed.bypass().await, WRITE).await;
    let file = bed.settings().set("policy", "observe").write(&bed.dir);
    let mut refusals = Command::new(env!("CARGO_BIN_EXE_gateway"));
    let output = refusals.args(["refusals", "--config"]).arg(file).output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&output.stdout).contains("FN002"));
    assert!(String::from_utf8_lossy(&output.stderr).contains("set `metrics`"));
}

#[tokio::test]
async fn a_fence_that_observes_is_served_from_the_revision_of_0_11_0() {
    let (bed, config) = observed().await;
    let is_open = async || check(&config).await.unwrap().iter().any(|it| it.opens);
    assert!(!is_open().await);
    for (revision, is_too_old) in [(10, false), (9, true)] {
        let older = format!(
            "update pg_proc set prosrc = regexp_replace(prosrc, '-- revision \\d+', \
             '-- revision {revision}') where proname = 'is_guarded'"
        );
        bed.sql(&older).await;
        assert_eq!(is_open().await, is_too_old, "revision {revision}");
    }
}
