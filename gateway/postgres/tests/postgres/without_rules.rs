//! A fence without guard rules: a ticket fences its whole transaction or connection, and work
//! without a ticket is untouched.

mod bystanders;
mod connection_limits;
mod connections;
mod departures;
mod eras;
mod fenced_logins;
mod flood;
mod forms;
mod further_tickets;
mod lost_registrations;
mod maintenance;
mod transactions;

use std::sync::Arc;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::{Bed, GatewayConfig, Running, start_server, ticket};
use gateway_postgres::config::{FenceMode, PostgresConfig};
use gateway_postgres::uninstall::uninstall;
use tokio_postgres::Client;

use crate::postgres::schema::run;

const LOCK: &str = "mail";
const BEGIN_ERA: &str = "select fence.set_horizon(fence.begin_era(), 0)";
const LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

/// Removes the guards of a test database.
pub(super) async fn unguarded(bed: Bed) -> Bed {
    let sql = "select fence.unguard('public.orders'); select fence.unguard('public.stock')";
    bed.sql(sql).await;
    bed
}

/// Builds a test database on a private server, without the fence and its roles.
async fn unfenced() -> Bed {
    let bed = Bed::on(Arc::new(start_server())).await;
    let url = bed.server.url("postgres", &bed.database);
    uninstall(&bed.postgres(), Some(&url)).await.unwrap();
    bed
}

/// Returns the settings of a gateway without rules.
fn settings(bed: &Bed) -> GatewayConfig {
    bed.settings().without("guard")
}

/// Starts a gateway without rules.
pub(super) async fn gateway_with(bed: &Bed, change: impl FnOnce(&mut PostgresConfig)) -> Running {
    bed.gateway_where(|postgres| {
        postgres.guards.clear();
        change(postgres);
    })
    .await
}

/// Starts a gateway without rules, in transaction mode if it has a pooler.
pub(super) async fn gateway(bed: &Bed, pooler: Option<&PrivatePooler>) -> Running {
    gateway_with(bed, |postgres| {
        if let Some(pooler) = pooler {
            (postgres.mode, postgres.pooler) = (FenceMode::Transaction, Some(pooler.config()));
        }
    })
    .await
}

/// Begins a transaction with these options, and presents a ticket as the clients do.
async fn begin(client: &Client, options: &str, token: u64) -> Result<(), tokio_postgres::Error> {
    client.batch_execute(&format!("begin {options}")).await?;
    client.batch_execute(&present(token)).await
}

fn present(token: u64) -> String {
    format!(
        "select set_config('fence.ticket', '{}', true)",
        ticket(LOCK, token)
    )
}

fn write(value: &str) -> String {
    format!("update orders set v = '{value}' where id = 1")
}

/// Commits one write under a ticket.
async fn commit(client: &Client, token: u64, value: &str) {
    begin(client, "", token).await.unwrap();
    run(client, &write(value)).await;
    run(client, "commit").await;
}

pub(super) async fn count(client: &Client, rows: &str) -> i64 {
    let sql = format!("select count(*) from {rows}");
    client.query_one(&sql, &[]).await.unwrap().get(0)
}
