//! Probes PostgreSQL servers for the one that takes writes.

use std::sync::Arc;

use tokio_postgres::{Client, SimpleQueryMessage};

use super::admin::{self, server_error};
use super::incarnation;
use crate::backend::postgres::wire::upstream;
use crate::config::{Endpoint, PostgresConfig, Upstream};
use crate::net::topology::{self, Call, Hosts, Probe, Prober, Role, Topology};
use crate::net::upstream::CallError;

/// Logs in at the primary with another login than the gateway's own, whose role may not exist yet.
pub(crate) async fn connect(
    config: &PostgresConfig,
    driver_config: &tokio_postgres::Config,
) -> Result<Client, CallError> {
    let probing = PostgresConfig {
        user: driver_config.get_user().unwrap_or(&config.user).to_owned(),
        password: driver_config
            .get_password()
            .map(|it| String::from_utf8_lossy(it).into_owned()),
        password_file: None,
        channel_binding: driver_config.get_channel_binding(),
        ..config.clone()
    };
    let probing: Arc<dyn Topology> = Arc::new(probing);
    let config = pinned(config, &topology::find(&probing).await?);
    admin::connect(&upstream::server(&config)?, driver_config).await
}

fn pinned(config: &PostgresConfig, endpoint: &Endpoint) -> PostgresConfig {
    PostgresConfig {
        host: endpoint.host.clone(),
        port: endpoint.port,
        address: endpoint.address,
        other_hosts: Vec::new(),
        ..config.clone()
    }
}

impl Topology for PostgresConfig {
    fn hosts(&self) -> Call<'_, Hosts> {
        Box::pin(async { Ok(self.endpoints().into()) })
    }

    fn outwaits_stalls(&self) -> bool {
        true
    }

    fn at(&self, endpoint: &Endpoint) -> Upstream {
        Upstream::Postgres(pinned(self, endpoint))
    }

    fn connect<'a>(&'a self, endpoint: &'a Endpoint) -> Call<'a, Box<dyn Prober>> {
        Box::pin(async move {
            let target = upstream::server(&pinned(self, endpoint))?;
            let client = admin::connect(&target, &admin::driver_config(self)).await?;
            let prober: Box<dyn Prober> = Box::new(Link {
                client,
                is_pooled: self.pooler.is_some(),
            });
            Ok(prober)
        })
    }
}

struct Link {
    client: Client,
    is_pooled: bool,
}

impl Prober for Link {
    fn probe(&mut self) -> Call<'_, Probe> {
        Box::pin(async move {
            let sql = format!(
                "select {}, pg_is_in_recovery(), current_setting('transaction_read_only'), \
                 current_setting('wal_level')",
                incarnation::EXPRESSION
            );
            let answer = self.client.simple_query(&sql).await;
            let answer = answer.map_err(|error| server_error(&error))?;
            let probe = answer.iter().find_map(|message| {
                let SimpleQueryMessage::Row(row) = message else {
                    return None;
                };
                let column = |at: usize| row.try_get(at).ok().flatten();
                let role = match (column(1)?, column(2)?) {
                    ("f", "off") => Role::Primary,
                    // Behind a pooler, a read-only server counts as a standby and admits nothing,
                    // because the pooler may have moved its open sessions to the new primary.
                    ("f", _) if !self.is_pooled => Role::ReadOnly,
                    _ => Role::Standby,
                };
                let incarnation = column(0)?.to_owned();
                Some(Probe {
                    incarnation,
                    role,
                    is_in_recovery: column(1)? == "t",
                    logs_changes: column(3)? == "logical",
                })
            });
            probe.ok_or_else(|| {
                CallError::Broken(
                    "the query that checks whether the server is a primary returned no row; check \
                     that [postgres] names a PostgreSQL server"
                        .into(),
                )
            })
        })
    }
}
