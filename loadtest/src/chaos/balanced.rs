//! The process whose clients know only a TCP balancer, and hold one lock each.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use lockd_client::{Background, Client, ClientConfig, LockGuard, Transport, Wait};
use lockd_harness::actor;
use lockd_harness::terminal::print_line;
use lockd_testbed::process::Process;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

use super::network::links::Host;
use super::reason;
use super::stage::Stage;

/// The hidden subcommand that runs the holders.
const COMMAND: &str = "__balanced";

/// The number of holders: enough that the balancer leads some to the frozen node when they
/// reconnect.
pub(super) const HOLDERS: usize = 9;

/// TTL of the holders' sessions. It is too short for a client that waits for the frozen node before
/// it tries again.
const TTL: Duration = Duration::from_secs(4);

/// Timeout for the holders' answer, long enough for the pause of a restored cell.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The parent's handle to the holders' process.
pub(super) struct Holders(Process);

impl Holders {
    /// Returns once all holders have their locks.
    pub(super) async fn start(stage: &Stage, balancer: SocketAddr) -> Result<Holders, String> {
        let program = stage.network.program(Host::Balanced, &[]).map_err(reason)?;
        let log = stage.directory.join("balanced.log");
        let process = Process::start("the balanced holders", &program, &[COMMAND], &log);
        let mut holders = Holders(process.map_err(reason)?);
        stage.network.belongs(holders.0.pid(), Host::Balanced);
        let setting = serde_json::json!([stage.cell.client_config(), balancer]);
        holders.ask(&setting.to_string()).await?;
        Ok(holders)
    }

    /// Waits until each holder has renewed its session or lost its lock. Returns the number of lost
    /// locks.
    pub(super) async fn wait_for_renewals(&mut self) -> Result<usize, String> {
        self.ask("renew").await?.parse().map_err(reason)
    }

    async fn ask(&mut self, line: &str) -> Result<String, String> {
        self.0.tell(line).map_err(reason)?;
        self.0.next_line(ANSWER_TIMEOUT).await.map_err(reason)
    }
}

/// Runs the holders' process. The first line of standard input has the cell's `client.toml` and the
/// balancer's address, and each further line asks for the number of lost locks.
///
/// # Errors
/// If a holder cannot acquire its lock.
pub async fn run() -> Result<(), String> {
    let ((file, balancer), mut questions) = actor::told::<(PathBuf, String)>().await?;
    let mut config = ClientConfig::load(&file).map_err(reason)?;
    config.nodes = vec![balancer];
    let holding = async {
        let mut acquiring = JoinSet::new();
        for number in 0..HOLDERS {
            acquiring.spawn_local(hold(config.clone(), number));
        }
        let held: Result<Vec<_>, _> = acquiring.join_all().await.into_iter().collect();
        let held = held?;
        print_line("held");
        while questions.recv().await.is_some() {
            // Only a renewal that is sent from now on can extend a lease beyond this time.
            let beyond = Instant::now() + TTL;
            let is_open =
                |it: &LockGuard| it.check().is_ok() && Instant::now() + it.remaining() < beyond;
            while held.iter().any(|(_, guard)| is_open(guard)) {
                sleep(LOOK_EVERY).await;
            }
            let lost = held.iter().filter(|(_, guard)| guard.check().is_err());
            print_line(&lost.count().to_string());
        }
        Ok(())
    };
    LocalSet::new().run_until(holding).await
}

async fn hold(config: ClientConfig, number: usize) -> Result<(Client, LockGuard), String> {
    let builder = Client::builder().config(config).transport(Transport::Tcp);
    let builder = builder.ttl(TTL).background(Background::CallersRuntime);
    let client = builder.connect().await.map_err(reason)?;
    let lock = client.lock(format!("chaos/balanced/{number}").as_str());
    let guard = lock.wait(Wait::Forever).acquire().await.map_err(reason)?;
    Ok((client, guard))
}
