//! Determines a server's role: primary, replica or node of a cluster. Supplies the probe with which
//! the gateway follows the primary, and the problems that `check` and `install` report.

use gateway_core::config::{Endpoint, Upstream};
use gateway_core::net::topology::{self, Call, Hosts, Probe, Prober, Replicas, Role, Topology};
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::Finding;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Params};

use crate::config::MysqlConfig;
use crate::wire::connection::{self, ask, field, no_row, server_error};

const SETTINGS: &str = "show global variables where variable_name in \
    ('read_only', 'wsrep_on', 'log_bin', 'binlog_format', 'require_secure_transport')";

/// Queries the server's name with the second at which it started, whether it is read-only, has a
/// binary log, replicates, and has had a replica. The statements share a round trip, because a
/// probe's latency is limited.
const PROBE: &str = "select concat(@@hostname, ':', @@port, '/', @@global.server_id, '@', \
    unix_timestamp() - cast(cast(g.variable_value as unsigned) as signed)), @@global.read_only, \
    @@global.log_bin \
    from /*M! information_schema.global_status */ /*!80000 performance_schema.global_status */ g \
    where g.variable_name = 'Uptime'; call fence.look_at_server(); call fence.look_at_replicas()";

#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(crate) is_read_only: bool,
    /// Whether the server is a replica. The caller sets this, because only a privileged account can
    /// see it.
    pub(crate) is_replica: bool,
    pub(crate) is_cluster: bool,
    pub(crate) logs_statements: bool,
    pub(crate) requires_tls: bool,
}

impl Settings {
    /// Reads the settings that every account may see.
    pub(crate) async fn read(conn: &mut Conn) -> Result<Settings, CallError> {
        let rows = ask(conn, SETTINGS, Params::Empty).await;
        let mut values: Vec<(String, String)> = Vec::new();
        for row in &rows.map_err(|error| server_error(&error))? {
            values.push((field(row, 0)?, field(row, 1)?));
        }
        let value = |name: &str| {
            values
                .iter()
                .find(|it| it.0 == name)
                .map(|it| it.1.as_str())
        };
        let is_on = |name: &str| value(name).is_some_and(|value| value != "OFF");
        Ok(Settings {
            is_read_only: is_on("read_only"),
            is_replica: false,
            is_cluster: is_on("wsrep_on"),
            logs_statements: is_on("log_bin") && value("binlog_format") == Some("STATEMENT"),
            requires_tls: is_on("require_secure_transport"),
        })
    }
}

/// Returns the reasons why the fence does not work on a server.
pub(crate) fn problems(settings: &Settings) -> Vec<Finding> {
    let cluster = Finding::problem(
        "this server is a node of a Galera cluster or a replication group, whose nodes do not see \
         each other's row locks",
        "use one primary with replicas",
    );
    let replica = Finding::problem(
        "this server is a replica: rows from its primary fire no trigger",
        "name the primary in mysql.host",
    );
    let read_only = Finding::problem(
        "this server is read-only, as a replica is, so no ticket can be admitted",
        "name the primary in mysql.host, or set global read_only = off",
    );
    let statements = Finding::problem(
        "the binary log takes statements (binlog_format = STATEMENT), which does not work with the \
         READ COMMITTED transactions that the fence needs",
        "set global binlog_format = MIXED; -- and in the server's configuration",
    );
    let all = [
        (settings.is_cluster, cluster),
        (settings.is_replica, replica),
        (settings.is_read_only, read_only.harmless()),
        (settings.logs_statements, statements),
    ];
    all.into_iter()
        .filter_map(|(holds, problem)| holds.then_some(problem))
        .collect()
}

/// Returns the configuration with its current primary as the only server.
pub(crate) async fn locate(config: &MysqlConfig) -> Result<MysqlConfig, CallError> {
    if config.other_hosts.is_empty() {
        return Ok(config.clone());
    }
    let located = Box::pin(topology::locate(&Upstream::new(config.clone()))).await?;
    Ok(located.get().unwrap_or(config).clone())
}

pub(crate) fn pinned(config: &MysqlConfig, endpoint: &Endpoint) -> MysqlConfig {
    MysqlConfig {
        host: endpoint.host.clone(),
        port: endpoint.port,
        address: endpoint.address,
        other_hosts: Vec::new(),
        ..config.clone()
    }
}

impl Topology for MysqlConfig {
    fn hosts(&self) -> Call<'_, Hosts> {
        Box::pin(std::future::ready(Ok(self.endpoints().into())))
    }

    fn outwaits_stalls(&self) -> bool {
        true
    }

    fn at(&self, endpoint: &Endpoint) -> Upstream {
        Upstream::new(pinned(self, endpoint))
    }

    fn connect<'a>(&'a self, endpoint: &'a Endpoint) -> Call<'a, Box<dyn Prober>> {
        Box::pin(async move {
            let conn =
                connection::connect(connection::driver_config(&pinned(self, endpoint))).await?;
            Ok(Box::new(Probing(conn)) as Box<dyn Prober>)
        })
    }

    fn record_replica<'a>(&'a self, endpoint: &'a Endpoint) -> Call<'a, ()> {
        Box::pin(async move {
            let mut conn =
                connection::connect(connection::driver_config(&pinned(self, endpoint))).await?;
            let recorded = ask(&mut conn, "call fence.record_replica(true)", Params::Empty).await;
            connection::disconnect(conn).await;
            recorded.map(drop).map_err(|error| server_error(&error))
        })
    }
}

struct Probing(Conn);

impl Prober for Probing {
    fn probe(&mut self) -> Call<'_, Probe> {
        Box::pin(async {
            let broken = |error: mysql_async::Error| match connection::ends_connection(&error) {
                true => CallError::Broken(error.to_string()),
                false => server_error(&error),
            };
            let mut answer = self.0.query_iter(PROBE).await.map_err(broken)?;
            let row = answer.next().await.map_err(broken)?.ok_or_else(no_row)?;
            let incarnation = field(&row, 0)?;
            // MariaDB 12 has made the setting an enumeration.
            let is_read_only = !matches!(field::<String>(&row, 1)?.as_str(), "0" | "OFF");
            let logs_changes = !matches!(field::<String>(&row, 2)?.as_str(), "0" | "OFF");
            // Each procedure returns one row. An older fence lacks the second one. Without a fence,
            // a replica can be recognised only by being read-only.
            let mut rows = Vec::new();
            let calling = async {
                while !answer.is_empty() && rows.len() < 2 {
                    rows.extend(answer.next().await?);
                }
                // The next read reports an error that has ended the statements.
                answer.next().await?;
                answer.drop_result().await
            };
            if let Err(error) = calling.await
                && connection::ends_connection(&error)
            {
                return Err(broken(error));
            }
            let has_any = |at| rows.first().and_then(|it| field::<i64>(it, at).ok()) > Some(0);
            let (has_source, is_cluster) = (has_any(4), has_any(5));
            let evidence = rows.get(1).and_then(|it| field::<String>(it, 0).ok());
            let replicas = match logs_changes {
                false => Replicas::Unlogged,
                true if has_source || is_cluster => Replicas::Recorded,
                true => Replicas::parse(evidence.as_deref()),
            };
            let role = match (has_source, is_read_only) {
                (true, _) => Role::Standby,
                (false, true) => Role::ReadOnly,
                (false, false) => Role::Primary,
            };
            Ok(Probe {
                incarnation,
                role,
                is_in_recovery: false,
                replicas,
            })
        })
    }
}
