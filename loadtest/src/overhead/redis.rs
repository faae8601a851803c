//! Redis under redis-benchmark: directly, and through the gateway. The tool cannot present a
//! ticket, so its keys are unguarded. The server fences other keys by checking the user's rights,
//! and makes that check on both paths.

use std::time::Duration;

use lockd_harness::keeper::Kept;
use lockd_testbed::fenced::{Connection, GatewayConfig};
use tokio::process::Command;

use super::ticket::LOCK_PATTERN;
use super::tool::{Bed, Load, Measured, Way, output};
use super::{BedSetup, Database};

/// The redis-benchmark workloads: each is a command and a pipeline depth.
const LOADS: &[Load] = &[
    Load {
        name: "get",
        script: "get",
        manner: "1",
    },
    Load {
        name: "set",
        script: "set",
        manner: "1",
    },
    Load {
        name: "get, 16 at a time",
        script: "get",
        manner: "16",
    },
    Load {
        name: "set, 16 at a time",
        script: "set",
        manner: "16",
    },
];

/// The number of requests that redis-benchmark sends per second of the requested duration, before
/// multiplying by the pipeline depth. The tool takes a request count, not a duration.
const REQUESTS_PER_S: u64 = 20_000;

/// The gateway's section, except for the server's port.
const SETTINGS: &str = "[redis]
    host = '127.0.0.1'
    user = 'lockd-gateway'
    password = 'secret'
    free = ['key:*']
    app = [{ name = 'app', password = 'app' }]";

/// Starts a server and a gateway.
///
/// # Errors
/// If a program is missing or the setup fails.
pub async fn start(place: &BedSetup<'_>) -> Result<Bed, String> {
    let keeper = place.keep(Kept::Redis).await?;
    let url = keeper.url();
    let port = url.rsplit(':').next().and_then(|port| port.parse().ok());
    let server: u16 = port.ok_or(format!("{url} has no port"))?;
    let rule = format!("[[guard]]\nkeys = 'stock:*'\nlock = '{LOCK_PATTERN}'");
    let settings = GatewayConfig::parse(SETTINGS).with(&rule);
    let settings = settings.set("redis.port", i64::from(server));
    // Installing the fence removes the default user's rights.
    let administrator = "ACL SETUSER root on >root ~* &* +@all";
    Connection::open(url).await?.try_run(administrator).await?;
    let admin_url = "redis://root:root@localhost";
    let (gateway, address) = place.start_gateway(&settings, admin_url).await?;
    let way = |name, port, relay| Way {
        name,
        port,
        relay,
        guarded: false,
    };
    Ok(Bed {
        database: Database::Redis,
        loads: LOADS,
        ways: vec![
            way("direct", server, None),
            way("gateway", address.port(), Some(gateway.pid())),
        ],
        ticket: String::new(),
        directory: place.directory.to_owned(),
        gateway,
        pooler: None,
        keeper,
    })
}

/// Runs redis-benchmark once.
///
/// # Errors
/// If redis-benchmark fails or its output cannot be parsed.
pub async fn run(
    load: &Load,
    way: &Way,
    clients: u64,
    duration: Duration,
) -> Result<Measured, String> {
    let at_a_time: u64 = load.manner.parse().unwrap_or(1);
    let operations = duration.as_secs().max(1) * REQUESTS_PER_S * at_a_time;
    let mut benchmark = Command::new("redis-benchmark");
    benchmark
        .args(["-h", "127.0.0.1", "-p", &way.port.to_string()])
        .args(["--user", "app", "-a", "app", "--csv", "-r", "100000"])
        .args(["-t", load.script, "-P", load.manner])
        .args(["-c", &clients.to_string(), "-n", &operations.to_string()]);
    let said = output(&mut benchmark, "redis-tools").await?;
    read(&said, operations).ok_or(format!(
        "cannot parse the output of redis-benchmark: {said:?}"
    ))
}

/// Parses the last line: name, requests per second, then the average, minimum, p50, p95, p99 and
/// maximum latency in milliseconds.
fn read(said: &str, operations: u64) -> Option<Measured> {
    let fields = said.trim_end().lines().next_back()?.split(',').skip(1);
    let numbers: Option<Vec<f64>> = fields.map(|f| f.trim_matches('"').parse().ok()).collect();
    match numbers?[..] {
        [per_s, _average, _least, p50, _p95, p99, _most] => Some(Measured {
            operations,
            per_s,
            p50_us: p50 * 1000.0,
            p99_us: p99 * 1000.0,
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_of_a_command_is_read() {
        let said = "\"test\",\"rps\",\"avg_latency_ms\",\"min_latency_ms\",\"p50_latency_ms\",\
            \"p95_latency_ms\",\"p99_latency_ms\",\"max_latency_ms\"\n\
            \"GET\",\"50000.00\",\"0.300\",\"0.100\",\"0.250\",\"0.500\",\"1.500\",\"4.000\"\n";
        let measured = Measured {
            operations: 7,
            per_s: 50_000.0,
            p50_us: 250.0,
            p99_us: 1500.0,
        };
        assert_eq!(read(said, 7), Some(measured));
        assert_eq!(read("Error: refused", 7), None);
    }
}
