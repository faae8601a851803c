//! Fenced logins whose client leaves during a statement.

use std::time::Duration;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{msg, pbe, query, sync};
use gateway_fixtures::{Bed, Running, connect, login, until};

use super::fenced_logins::{bed, gateways};
use super::{LOCK, count, gateway_with, write};
use crate::postgres::schema::run;

const SETTING: &str = "client_connection_check_interval";

/// Sends messages under a login, leaves once its backend has this type of wait, and waits for the
/// backend's end.
async fn leave(bed: &Bed, gateway: &Running, messages: &[u8], wait: &str, resets: bool) {
    let (admin, user) = (bed.admin().await, login(&[(LOCK, 5)], "app"));
    let mut job = bed.raw_login(gateway.address, &user, &[]).await.unwrap();
    job.send(messages).await;
    let backend = format!("pg_stat_activity where pid = {}", job.pid);
    let early = format!("{backend} and wait_event_type is distinct from '{wait}'");
    until(async || count(&admin, &early).await == 0).await;
    let linger = resets.then_some(Duration::ZERO);
    rustix::net::sockopt::set_socket_linger(job.into_stream(), linger).unwrap();
    until(async || count(&admin, &backend).await == 0).await;
}

#[tokio::test]
async fn a_departed_logins_pipeline_stops_waiting_and_has_no_effect() {
    let bed = bed().await;
    let (gateway, report) = (gateway_with(&bed, |_| {}).await, bed.admin().await);
    run(&report, "begin; lock table free").await;
    let pipeline = [pbe("delete from free"), sync(), query(&write("late"))].concat();
    for resets in [false, true] {
        leave(&bed, &gateway, &pipeline, "Lock", resets).await;
        assert_ne!(bed.value("orders").await, "late");
    }
}

#[tokio::test]
async fn a_write_before_terminate_outlasts_its_client() {
    let bed = bed().await;
    let gateway = gateway_with(&bed, |_| {}).await;
    for (value, resets) in [("closed", false), ("reset", true)] {
        let slow = format!("select pg_sleep(1.5); {}", write(value));
        let last = [query(&slow), msg(b'X', b"")].concat();
        leave(&bed, &gateway, &last, "Timeout", resets).await;
        assert_eq!(bed.value("orders").await, value);
    }
}

#[tokio::test]
async fn an_endless_result_before_terminate_ends_with_its_client() {
    let bed = bed().await;
    let gateway = gateway_with(&bed, |_| {}).await;
    let endless = query("select repeat('x', 9000), generate_series(1, 1e15)");
    let last = [endless, msg(b'X', b"")].concat();
    leave(&bed, &gateway, &last, "Client", false).await;
}

#[tokio::test]
async fn the_connection_check_is_only_a_default_for_logins_with_their_own_backend() {
    let bed = bed().await;
    let pooler = PrivatePooler::start(bed.server.port(), 1);
    let [direct, pooled] = gateways(&bed, &pooler).await;
    let (admin, job) = (bed.admin().await, login(&[(LOCK, 5)], "app"));
    let value = async |user: &str, gateway: &Running| -> String {
        let client = connect(&bed.url(user, gateway.address)).await;
        let sql = format!("show {SETTING}");
        client.query_typed(&sql, &[]).await.unwrap()[0].get(0)
    };
    assert_eq!(value(&job, &direct).await, "1s");
    assert_eq!(value("app", &direct).await, "0");
    assert_eq!(value(&job, &pooled).await, "0");
    let alter = format!("alter role app in database {}", bed.database);
    for own in ["0", "7s"] {
        run(&admin, &format!("{alter} set {SETTING} = '{own}'")).await;
        assert_eq!(value(&job, &direct).await, own);
    }
    // A server that refuses the gateway's query still serves the login.
    let revoke = format!("{alter} reset all; revoke all on pg_settings from public");
    run(&admin, &revoke).await;
    assert_eq!(value(&job, &direct).await, "0");
}
