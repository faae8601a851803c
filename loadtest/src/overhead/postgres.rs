//! PostgreSQL under pgbench: directly, through PgBouncer, and through the gateway, with a table
//! that no rule guards, and with one under guard.

use std::path::Path;
use std::time::Duration;

use hdrhistogram::Histogram;
use lockd_harness::keeper::Kept;
use lockd_testbed::fenced::{Connection, GatewayConfig};
use lockd_testbed::pgbouncer;
use tokio::process::Command;

use super::advance::Site;
use super::ticket::LOCK_PATTERN;
use super::tool::{Bed, Load, Measured, Way, number_after, output};
use super::{BedSetup, Database, words};

/// pgbench's built-in `select-only` (one row by key) and `simple-update` (update, read and insert
/// in a transaction of five statements), and our single-statement update.
const LOADS: &[Load] = &[
    Load {
        name: "select, simple protocol",
        script: "select-only",
        manner: "simple",
    },
    Load {
        name: "select, extended protocol",
        script: "select-only",
        manner: "extended",
    },
    Load {
        name: "update, simple protocol",
        script: "simple-update",
        manner: "simple",
    },
    Load {
        name: "update, extended protocol",
        script: "simple-update",
        manner: "extended",
    },
    Load {
        name: "one update, simple protocol",
        script: ONE_UPDATE,
        manner: "simple",
    },
];

/// File name of our own script, [`ONE_UPDATE_TEXT`].
const ONE_UPDATE: &str = "one-update.sql";

const ONE_UPDATE_TEXT: &str = "\\set aid random(1, 100000)
update pgbench_accounts set abalance = abalance + 1 where aid = :aid;
";

/// pgbench's scale factor, in units of 100,000 rows.
const SCALE: &str = "5";

/// The schema with a guarded copy of the tables.
const GUARDED_SCHEMA: &str = "guarded";

/// PgBouncer in session mode, which is closest to the gateway. Server connections are not reused,
/// because warm backend caches would favour it over the other routes.
const POOLER: &str = "auth_type = trust\nauth_file = users\npool_mode = session\n\
                      default_pool_size = 1000\nmax_client_conn = 1000\n\
                      server_reset_query =\nserver_lifetime = 0\n";

/// Starts a server, a pooler and a gateway, and fills the tables.
///
/// # Errors
/// If a program is missing or the setup fails.
pub async fn start(place: &BedSetup<'_>, flush_delay: Option<Duration>) -> Result<Bed, String> {
    let keeper = place.keep(Kept::Postgres).await?;
    let url = keeper.url();
    let server = port_of(url)?;
    fill(url, server, flush_delay).await?;
    std::fs::write(place.directory.join(ONE_UPDATE), ONE_UPDATE_TEXT).map_err(words)?;
    let own = format!("postgres://fence_gateway:secret@127.0.0.1:{server}/postgres");
    let table = format!("{GUARDED_SCHEMA}.pgbench_accounts");
    let settings = GatewayConfig::new(&own).with_guard(&table, LOCK_PATTERN);
    let (gateway, address) = place.start_gateway(&settings, url).await?;
    let users = ("users", b"\"app\" \"\"\n".to_vec());
    let mut pooler = pgbouncer::start(server, POOLER, &[users]).map_err(words)?;
    let pooled = (pooler.port(), pooler.process().map(|process| process.pid()));
    let gated = (address.port(), Some(gateway.pid()));
    let way = |name, (port, relay), guarded| Way {
        name,
        port,
        relay,
        guarded,
    };
    Ok(Bed {
        database: Database::Postgres,
        loads: LOADS,
        ways: vec![
            way("direct", (server, None), false),
            way("PgBouncer, session mode", pooled, false),
            way("gateway, no guard", gated, false),
            way("gateway, guarded table", gated, true),
        ],
        ticket: place.ticket.text().to_owned(),
        directory: place.directory.to_owned(),
        gateway,
        pooler: Some(pooler),
        keeper,
    })
}

/// Describes the guarded table behind the gateway at this port.
#[must_use]
pub fn site(port: u16) -> Site {
    Site {
        url: format!("postgres://app@127.0.0.1:{port}/postgres"),
        write: |row| {
            let table = format!("{GUARDED_SCHEMA}.pgbench_accounts");
            format!("update {table} set abalance = abalance + 1 where aid = {row}")
        },
    }
}

/// Creates two copies of pgbench's tables, and their users.
async fn fill(url: &str, port: u16, flush_delay: Option<Duration>) -> Result<(), String> {
    let mut admin = Connection::open(url).await?;
    let first = format!("create role app login; create schema {GUARDED_SCHEMA}");
    admin.try_run(&first).await?;
    for schema in ["public", GUARDED_SCHEMA] {
        let mut pgbench = pgbench(port, "postgres");
        pgbench
            .env("PGOPTIONS", format!("-c search_path={schema}"))
            .args(["--initialize", "--quiet", "--scale", SCALE]);
        output(&mut pgbench, PACKAGE).await?;
        let rights = format!(
            "grant usage on schema {schema} to app;
             grant select, insert, update, delete on all tables in schema {schema} to app"
        );
        admin.try_run(&rights).await?;
    }
    if let Some(delay) = flush_delay {
        let delay = format!("alter system set commit_delay = {}", delay.as_micros());
        // Send each setting separately, because ALTER SYSTEM cannot run in a transaction.
        for setting in [
            delay.as_str(),
            "alter system set commit_siblings = 0",
            "select pg_reload_conf()",
        ] {
            admin.try_run(setting).await?;
        }
    }
    Ok(())
}

/// The package that provides pgbench.
const PACKAGE: &str = "postgresql";

fn pgbench(port: u16, role: &str) -> Command {
    let mut command = Command::new("pgbench");
    let port = port.to_string();
    command.args(["-h", "127.0.0.1", "-p", &port, "-U", role]);
    command.env("PGDATABASE", "postgres");
    command
}

fn port_of(url: &str) -> Result<u16, String> {
    let config: tokio_postgres::Config = url.parse().map_err(|_| format!("{url} is not a URL"))?;
    config
        .get_ports()
        .first()
        .copied()
        .ok_or(format!("{url} has no port"))
}

/// Runs pgbench once.
///
/// # Errors
/// If pgbench fails or its output cannot be parsed.
pub async fn run(
    bed: &Bed,
    load: &Load,
    way: &Way,
    clients: u64,
    duration: Duration,
) -> Result<Measured, String> {
    let logs = tempfile::tempdir_in(&bed.directory).map_err(|error| error.to_string())?;
    let mut pgbench = pgbench(way.port, "app");
    pgbench
        .arg("--no-vacuum")
        .args(["--protocol", load.manner])
        .args(["--client", &clients.to_string()])
        .args(["--time", &duration.as_secs().max(1).to_string()])
        .arg("--log")
        .arg("--log-prefix")
        .arg(logs.path().join("log"));
    match load.script {
        ONE_UPDATE => pgbench.arg("--file").arg(bed.directory.join(ONE_UPDATE)),
        own => pgbench.args(["--builtin", own]),
    };
    if way.guarded {
        let ticket = &bed.ticket;
        let options = format!("-c search_path={GUARDED_SCHEMA} -c fence.ticket={ticket}");
        pgbench.env("PGOPTIONS", options);
    }
    let said = output(&mut pgbench, PACKAGE).await?;
    let per_s = number_after(&said, "tps =")
        .ok_or(format!("cannot parse the output of pgbench: {said:?}"))?;
    let latencies = latencies(logs.path()).map_err(|error| error.to_string())?;
    Ok(Measured {
        operations: latencies.len(),
        per_s,
        p50_us: latencies.value_at_quantile(0.5) as f64,
        p99_us: latencies.value_at_quantile(0.99) as f64,
    })
}

/// Parses pgbench's logs: the third field of each line is a transaction's time in microseconds.
fn latencies(directory: &Path) -> std::io::Result<Histogram<u64>> {
    let mut latencies = Histogram::new(3).map_err(std::io::Error::other)?;
    for entry in std::fs::read_dir(directory)? {
        let text = std::fs::read_to_string(entry?.path())?;
        let times = text
            .lines()
            .filter_map(|line| line.split(' ').nth(2)?.parse().ok());
        for time in times {
            let recorded = latencies.record(time);
            recorded.map_err(std::io::Error::other)?;
        }
    }
    Ok(latencies)
}
