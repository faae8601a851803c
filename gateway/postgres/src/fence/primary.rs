//! Probes PostgreSQL servers for the one that takes writes, and for the evidence of a replica.

use std::sync::Arc;

use gateway_core::config::{Endpoint, Upstream};
use gateway_core::net::topology::{self, Call, Hosts, Probe, Prober, Replicas, Role, Topology};
use gateway_core::net::upstream::CallError;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage};

use super::admin::{self, server_error};
use super::incarnation;
use crate::config::PostgresConfig;
use crate::wire::upstream;

/// The condition that the server has a replica or a subscription now. The views hide some columns
/// from an unprivileged role, but no rows.
pub(crate) const HAS_REPLICA: &str = "exists (select from pg_catalog.pg_replication_slots) \
    or exists (select from pg_catalog.pg_stat_replication) \
    or exists (select from pg_catalog.pg_subscription)";

/// Records a replica in one message, so that neither a paused gateway nor a missing standby keeps a
/// lock held.
const RECORD_REPLICA: &str = "begin isolation level read committed; \
    set local synchronous_commit = local; select fence.rows_record_replica(); commit";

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
        Upstream::new(pinned(self, endpoint))
    }

    fn connect<'a>(&'a self, endpoint: &'a Endpoint) -> Call<'a, Box<dyn Prober>> {
        Box::pin(async move {
            let prober: Box<dyn Prober> = Box::new(Link {
                client: connect_at(self, endpoint).await?,
                is_pooled: self.pooler.is_some(),
                may_look: true,
                logs_changes: true,
            });
            Ok(prober)
        })
    }

    fn record_replica<'a>(&'a self, endpoint: &'a Endpoint) -> Call<'a, ()> {
        Box::pin(async move {
            let client = connect_at(self, endpoint).await?;
            let recorded = client.batch_execute(RECORD_REPLICA).await;
            recorded.map_err(|error| server_error(&error))
        })
    }
}

async fn connect_at(config: &PostgresConfig, endpoint: &Endpoint) -> Result<Client, CallError> {
    let target = upstream::server(&pinned(config, endpoint))?;
    admin::connect(&target, &admin::driver_config(config)).await
}

struct Link {
    client: Client,
    is_pooled: bool,
    /// False once the server has denied the query for replicas, which it would log at each probe.
    may_look: bool,
    /// False if the last probe found no `wal_level = logical`. Replicas do not matter then.
    logs_changes: bool,
}

impl Link {
    /// Returns the probe's query. Its last column names the [`Replicas`], or is NULL in doubt. It
    /// reads the record from the catalog, because a call would fail on an older fence.
    fn query(&self) -> String {
        let replicas = match self.may_look && self.logs_changes {
            true => format!(
                "(select case when obj_description(p.oid, 'pg_proc') is not null then 'recorded' \
                   when not has_function_privilege(p.oid, 'execute') then null \
                   when pg_is_in_recovery() or {HAS_REPLICA} then 'unrecorded' else 'absent' end \
                 from pg_proc p where p.pronamespace = to_regnamespace('fence') \
                   and p.proname = 'rows_record_replica')"
            ),
            false => "null".to_owned(),
        };
        format!(
            "select {}, pg_is_in_recovery(), current_setting('transaction_read_only'), \
             current_setting('wal_level'), {replicas}",
            incarnation::EXPRESSION
        )
    }

    async fn ask(&mut self) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        let denials = [
            SqlState::INSUFFICIENT_PRIVILEGE,
            SqlState::FEATURE_NOT_SUPPORTED,
        ];
        loop {
            match self.client.simple_query(&self.query()).await {
                Err(it) if self.may_look && it.code().is_some_and(|it| denials.contains(it)) => {
                    self.may_look = false;
                }
                answer => return answer,
            }
        }
    }
}

impl Prober for Link {
    fn probe(&mut self) -> Call<'_, Probe> {
        Box::pin(async move {
            let answer = self.ask().await.map_err(|error| server_error(&error))?;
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
                self.logs_changes = column(3)? == "logical";
                Some(Probe {
                    incarnation,
                    role,
                    is_in_recovery: column(1)? == "t",
                    replicas: match self.logs_changes {
                        true => Replicas::parse(column(4)),
                        false => Replicas::Unlogged,
                    },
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
