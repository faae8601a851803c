//! The process with the Rust holders of one machine. It answers each line of input with one line,
//! as loadtest/README.md specifies for all workers.

use std::cell::Cell;
use std::net::TcpStream;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use lockd_client::{Background, Client, ClientConfig, Transport, Wait};
use lockd_harness::terminal::print_line;
use lockd_testbed::process::input_lines;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};

use super::TTL;
use crate::chaos::reason;

/// The hidden subcommand that runs the holders.
pub(super) const COMMAND: &str = "__hold";

/// The answer to a command that has succeeded.
pub(super) const OK: &str = "ok";

const SAMPLE_EVERY: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Holders {
    /// Each holder's client, and the least time that its lease has had left.
    all: Vec<(Client, Rc<Cell<Duration>>)>,
    /// The tasks that own the guards.
    samplers: JoinSet<()>,
}

/// Executes commands until the input ends.
///
/// # Errors
/// Never: the error of a command is its answer.
pub async fn run() -> Result<(), String> {
    let (mut lines, mut holders) = (input_lines(), Holders::default());
    let serving = async {
        while let Some(line) = lines.recv().await {
            let answer = holders.execute(&line).await;
            print_line(&answer.unwrap_or_else(|why| why.replace('\n', " ")));
        }
        Ok(())
    };
    LocalSet::new().run_until(serving).await
}

impl Holders {
    async fn execute(&mut self, line: &str) -> Result<String, String> {
        match Vec::from_iter(line.splitn(3, ' '))[..] {
            ["hold", lock, config] => self.hold(lock, Path::new(config)).await?,
            ["acquire", lock] => {
                let (client, _) = self.all.first().ok_or("no client is connected")?;
                let acquired = timeout(TTL, client.lock(lock).wait(Wait::Forever).acquire()).await;
                let acquired = acquired.map_err(|_| format!("no grant within {TTL:?}"))?;
                drop(acquired.map_err(reason)?);
            }
            ["leases"] => {
                let least = self.all.iter().map(|it| it.1.get().as_millis().to_string());
                return Ok(Vec::from_iter(least).join(" "));
            }
            ["close"] => *self = Holders::default(),
            // Only this worker has this command. The attempt's packets count, and not its result.
            ["probe", address] => {
                let address = address.to_owned();
                std::thread::spawn(move || drop(TcpStream::connect(address)));
            }
            _ => return Err(format!("unknown command: {line}")),
        }
        Ok(OK.to_owned())
    }

    async fn hold(&mut self, lock: &str, config: &Path) -> Result<(), String> {
        let builder = Client::builder().config(ClientConfig::load(config).map_err(reason)?);
        let builder = builder
            .transport(Transport::Auto)
            .background(Background::CallersRuntime);
        let client = builder.connect().await.map_err(reason)?;
        let guard = client
            .lock(lock)
            .wait(Wait::Forever)
            .acquire()
            .await
            .map_err(reason)?;
        let least = Rc::new(Cell::new(TTL));
        self.all.push((client, Rc::clone(&least)));
        self.samplers.spawn_local(async move {
            while guard.check().is_ok() {
                least.set(least.get().min(guard.remaining()));
                sleep(SAMPLE_EVERY).await;
            }
            least.set(Duration::ZERO);
        });
        Ok(())
    }
}
