//! MariaDB under sysbench: directly, and through the gateway, with a table that no rule guards, and
//! with one under guard.

use std::time::Duration;

use lockd_harness::keeper::Kept;
use lockd_testbed::fenced::{Connection, Failure, GatewayConfig};
use tokio::process::Command;

use super::advance::Site;
use super::ticket::LOCK_PATTERN;
use super::tool::{Bed, Load, Measured, Way, number_after, output};
use super::{BedSetup, Database, words};

/// The sysbench workloads, which read or update one row by its key.
const LOADS: &[Load] = &[
    Load {
        name: "select",
        script: "select balance from %s where id = %d",
        manner: "",
    },
    Load {
        name: "update",
        script: "update %s set balance = balance + 1 where id = %d",
        manner: "",
    },
];

const SCRIPT: &str = include_str!("statement.lua");

/// The user who writes the guarded table, by a fenced login: sysbench has no start-up ticket.
const HOLDER: &str = "holder";

/// The number of rows in each benchmark table.
const ROWS: u32 = 100_000;

/// The name of the file to which the sysbench script [`SCRIPT`] is written.
const SCRIPT_FILE: &str = "statement.lua";

/// Starts a server and a gateway, and fills the tables.
///
/// # Errors
/// If a program is missing or the setup fails.
pub async fn start(place: &BedSetup<'_>) -> Result<Bed, String> {
    let keeper = place.keep(Kept::Mariadb).await?;
    let url = keeper.url();
    let server = mysql_async::Opts::from_url(url).map_err(words)?.tcp_port();
    fill(url).await?;
    let own = format!("mysql://fence_gateway:secret@127.0.0.1:{server}/shop");
    let settings = GatewayConfig::new(&own).with_guard("guarded", LOCK_PATTERN);
    let settings = settings.set("mysql.fenced_users", vec![HOLDER]);
    let (gateway, address) = place.start_gateway(&settings, url).await?;
    std::fs::write(place.directory.join(SCRIPT_FILE), SCRIPT).map_err(words)?;
    let through = |name, guarded| Way {
        name,
        port: address.port(),
        relay: Some(gateway.pid()),
        guarded,
    };
    let direct = Way {
        name: "direct",
        port: server,
        relay: None,
        guarded: false,
    };
    Ok(Bed {
        database: Database::Mariadb,
        loads: LOADS,
        ways: vec![
            direct,
            through("gateway, no guard", false),
            through("gateway, guarded table", true),
        ],
        ticket: place.ticket.login(HOLDER)?,
        directory: place.directory.to_owned(),
        gateway,
        pooler: None,
        keeper,
    })
}

/// Describes the guarded table behind the gateway at this port.
#[must_use]
pub fn site(port: u16) -> Site {
    Site {
        url: format!("mysql://app:app@127.0.0.1:{port}/shop"),
        write: |row| format!("update guarded set balance = balance + 1 where id = {row}"),
    }
}

/// Creates two identical tables and their users.
async fn fill(url: &str) -> Result<(), Failure> {
    let mut statements = vec!["create database shop".to_owned()];
    for table in ["plain", "guarded"] {
        statements.extend([
            format!("create table shop.{table} (id int primary key, balance int not null)"),
            format!("insert into shop.{table} select seq, 0 from mysql.seq_1_to_{ROWS}"),
        ]);
    }
    for user in ["app", HOLDER] {
        statements.extend([
            format!("create user {user} identified by 'app'"),
            format!("grant select, insert, update, delete on shop.* to {user}"),
        ]);
    }
    let mut admin = Connection::open(url).await?;
    for statement in statements {
        admin.try_run(&statement).await?;
    }
    admin.close().await;
    Ok(())
}

/// Runs sysbench once.
///
/// # Errors
/// If sysbench fails or its output cannot be parsed.
pub async fn run(
    bed: &Bed,
    load: &Load,
    way: &Way,
    clients: u64,
    duration: Duration,
) -> Result<Measured, String> {
    let (table, user) = match way.guarded {
        true => ("guarded", bed.ticket.as_str()),
        false => ("plain", "app"),
    };
    let mut sysbench = Command::new("sysbench");
    sysbench
        .args([
            "--db-driver=mysql",
            "--mysql-host=127.0.0.1",
            "--mysql-db=shop",
        ])
        .args(["--mysql-password=app", "--mysql-ssl=off"])
        .arg(format!("--mysql-user={user}"))
        .arg(format!("--mysql-port={}", way.port))
        .arg(format!("--threads={clients}"))
        .arg(format!("--time={}", duration.as_secs().max(1)))
        .args(["--events=0", "--histogram=on"])
        .arg(bed.directory.join(SCRIPT_FILE))
        .arg(format!("--statement={}", load.script))
        .arg(format!("--table={table}"))
        .arg(format!("--rows={ROWS}"))
        .arg("run");
    let said = output(&mut sysbench, "sysbench").await?;
    read(&said).ok_or(format!("cannot parse the output of sysbench: {said:?}"))
}

/// Parses sysbench's report: `(N per sec.)` after the transactions, and the histogram's lines of
/// `milliseconds |*** count`.
fn read(said: &str) -> Option<Measured> {
    let (_, events) = said.split_once("transactions:")?;
    let bars = said.lines().filter_map(|line| {
        let (value, bar) = line.split_once('|')?;
        let count = bar.rsplit([' ', '*']).next()?.parse::<u64>().ok()?;
        Some((value.trim().parse::<f64>().ok()?, count))
    });
    let bars: Vec<(f64, u64)> = bars.collect();
    let operations: u64 = bars.iter().map(|(_, count)| count).sum();
    let at = |quantile: f64| {
        let wanted = (operations as f64 * quantile).ceil() as u64;
        let mut seen = 0;
        let reached = bars.iter().find(|(_, count)| {
            seen += count;
            seen >= wanted
        });
        reached.map(|(value, _)| value * 1000.0)
    };
    Some(Measured {
        operations,
        per_s: number_after(events, "(")?,
        p50_us: at(0.5)?,
        p99_us: at(0.99)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentiles_are_those_of_the_histogram() {
        let said = "Latency histogram (values are in milliseconds)\n       \
            value  ------------- distribution ------------- count\n       \
            0.100 |****************************************  98\n       \
            0.250 |*                                         1\n       \
            2.500 |                                          1\n\n\
            SQL statistics:\n    transactions:                        100    (1234.56 per sec.)\n";
        let measured = Measured {
            operations: 100,
            per_s: 1234.56,
            p50_us: 100.0,
            p99_us: 250.0,
        };
        assert_eq!(read(said), Some(measured));
        assert_eq!(read("FATAL: unable to connect"), None);
    }
}
