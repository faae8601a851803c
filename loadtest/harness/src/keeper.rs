//! Third-party servers. Each service has a keeper process, which stops its servers and removes
//! their files however this process exits. The keeper takes commands to kill, pause and start
//! servers.

use std::path::Path;
use std::time::Duration;

use lockd_testbed::process::{Process, ProcessError, input_lines};
use lockd_testbed::{Server, ServerError, etcd, mariadb, postgres, redis, zookeeper};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::names::Named as _;
use crate::terminal::print_line;

/// The hidden subcommand that starts and supervises third-party servers.
pub const KEEPER_COMMAND: &str = "__keep";

/// Timeout for initializing and starting servers.
const START_GRACE: Duration = Duration::from_secs(90);

/// Timeout for a command to the process that supervises the third-party servers.
const ORDER_GRACE: Duration = Duration::from_secs(90);

/// The line with which the servers' supervising process answers a successful command.
const DONE: &str = "done";

/// The number of connections that a server must allow in addition to those of the clients.
const OTHER_CONNECTIONS: u64 = 100;

/// Number of Redis instances, as in the description of Redlock.
pub const REDLOCK_INSTANCES: usize = 5;

/// The number of nodes in an etcd or ZooKeeper cluster.
pub const NODES: usize = 3;

/// Heap limit of each ZooKeeper server, as `zkServer.sh` sets it.
const HEAP: &str = "-Xmx1000m";

/// The kinds of third-party servers that a supervising process can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Kept {
    /// A PostgreSQL server with its default durability.
    Postgres,
    /// A MariaDB server with its default durability.
    Mariadb,
    /// A Redis server that keeps nothing on disk.
    Redis,
    /// A Redis server that syncs its append-only file every second.
    RedisEverysec,
    /// A Redis server that syncs its append-only file before it answers.
    RedisAlways,
    /// Five Redis servers that keep nothing on disk.
    Redlock,
    /// Three nodes of etcd with their default durability.
    Etcd,
    /// Three servers of ZooKeeper with their default durability.
    Zookeeper,
}

/// The timeouts after which the nodes of a cluster consider each other failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Timeouts {
    /// The servers' default timeouts.
    #[default]
    Default,
    /// Timeouts as close as the servers permit to those of lockd, which considers a leader failed
    /// after half a second of silence.
    LikeLockd,
}

impl Timeouts {
    /// Returns the etcd flags that set these timeouts, in milliseconds.
    fn of_etcd(self) -> &'static [&'static str] {
        match self {
            Timeouts::Default => &[],
            Timeouts::LikeLockd => &["--heartbeat-interval=50", "--election-timeout=500"],
        }
    }

    /// Returns the ZooKeeper settings for these timeouts; the short ones are 5 ticks of 0.1 s. The
    /// maximum session timeout stays at its default.
    fn of_zookeeper(self) -> &'static str {
        match self {
            Timeouts::Default => "",
            Timeouts::LikeLockd => {
                "tickTime=100\ninitLimit=100\nminSessionTimeout=1000\nmaxSessionTimeout=40000\n"
            }
        }
    }
}

/// Settings for third-party servers that run under a supervising process.
#[derive(Clone, Debug, Default)]
pub struct KeepOptions {
    /// Expected number of clients.
    pub clients: u64,
    /// The timeouts after which the nodes of a cluster consider each other failed.
    pub timeouts: Timeouts,
    /// Environment variables for the supervising process, which its servers inherit.
    pub environment: Vec<(String, String)>,
}

/// An action on a server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fate {
    /// Kill the server, as a power cut would.
    Kill,
    /// Ask the server to stop (SIGTERM), as for an upgrade.
    Stop,
    /// Pause the server (SIGSTOP).
    Pause,
    /// Resume a paused server (SIGCONT).
    Resume,
    /// Restart the server on its existing data.
    Run,
}

impl Fate {
    const ALL: [Fate; 5] = [Fate::Kill, Fate::Stop, Fate::Pause, Fate::Resume, Fate::Run];

    /// Returns the action's name in commands and reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Fate::Kill => "kill",
            Fate::Stop => "stop",
            Fate::Pause => "pause",
            Fate::Resume => "resume",
            Fate::Run => "run",
        }
    }

    /// Returns the action that undoes this one.
    #[must_use]
    pub fn remedy(self) -> Fate {
        match self {
            Fate::Pause => Fate::Resume,
            _ => Fate::Run,
        }
    }

    /// Sends this action's signal to a process. Does nothing for `Kill` and `Run`.
    ///
    /// # Errors
    /// [`ProcessError`], if the process has exited.
    pub fn meet(self, process: &mut Process) -> Result<(), ProcessError> {
        match self {
            Fate::Stop => process.ask_to_stop(),
            Fate::Pause => process.pause(),
            Fate::Resume => process.resume(),
            Fate::Kill | Fate::Run => Ok(()),
        }
    }
}

/// A handle to the child process that starts and supervises third-party servers.
pub struct Keeper {
    process: Process,
    urls: Vec<String>,
}

impl Keeper {
    /// Starts servers under a supervising process, by running `program` with [`KEEPER_COMMAND`].
    ///
    /// # Errors
    /// [`ProcessError`], with the end of that process's log.
    pub async fn start(
        program: &Path,
        directory: &Path,
        kept: Kept,
        options: &KeepOptions,
    ) -> Result<Keeper, ProcessError> {
        let name = kept.name();
        let log = directory.join(format!("{name}.log"));
        let clients = options.clients.to_string();
        let timeouts = options.timeouts.name();
        let arguments = [
            KEEPER_COMMAND,
            &name,
            "--clients",
            &clients,
            "--timeouts",
            &timeouts,
        ];
        let what = format!("the supervisor of {name}");
        let environment = &options.environment;
        let process = Process::start_in(&what, program, &arguments, environment, &log)?;
        let mut keeper = Keeper {
            process,
            urls: Vec::new(),
        };
        let line = keeper.process.first_line(START_GRACE).await?;
        keeper.urls = line.split_whitespace().map(str::to_owned).collect();
        Ok(keeper)
    }

    /// Administrator URLs of the servers.
    #[must_use]
    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Administrator URL of the first server.
    #[must_use]
    pub fn url(&self) -> &str {
        self.urls.first().map_or("", String::as_str)
    }

    /// Applies an action to one server. After [`Fate::Run`], the server is serving when this
    /// returns.
    ///
    /// # Errors
    /// [`ProcessError`], if the action failed.
    pub async fn order(&mut self, fate: Fate, server: usize) -> Result<(), ProcessError> {
        self.process.tell(&format!("{} {server}", fate.name()))?;
        let answer = self.process.next_line(ORDER_GRACE).await?;
        match answer.as_str() {
            DONE => Ok(()),
            _ => Err(self.process.refused(answer)),
        }
    }

    /// Returns the ID of the supervising process, which is the servers' parent and is otherwise
    /// idle.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.process.close();
    }
}

impl Kept {
    /// Starts the servers as children of this process, sized for `clients` clients.
    fn start(self, clients: u64, timeouts: Timeouts) -> Result<Vec<Server>, ServerError> {
        // Allow twice as many connections as clients, because those of an earlier measurement may
        // still be closing.
        let connections = clients.saturating_mul(2);
        let connections = connections.saturating_add(OTHER_CONNECTIONS);
        let redis = |settings| redis::start(settings);
        match self {
            Kept::Postgres => {
                let settings = format!("max_connections = {connections}\nfsync = on");
                let options = postgres::Options {
                    settings: vec![settings],
                    ..Default::default()
                };
                Ok(vec![postgres::start(&options)?])
            }
            Kept::Mariadb => {
                let flags = [
                    // Restore InnoDB's default of a sync at each commit, which private test servers
                    // relax for speed.
                    "--innodb-flush-log-at-trx-commit=1",
                    "--innodb-buffer-pool-size=128M",
                    &format!("--max-connections={connections}"),
                ];
                Ok(vec![mariadb::start(&flags, &[])?])
            }
            Kept::Redis => Ok(vec![redis(&["--appendonly", "no"])?]),
            Kept::RedisEverysec => {
                let settings = ["--appendonly", "yes", "--appendfsync", "everysec"];
                Ok(vec![redis(&settings)?])
            }
            Kept::RedisAlways => {
                let settings = ["--appendonly", "yes", "--appendfsync", "always"];
                Ok(vec![redis(&settings)?])
            }
            Kept::Redlock => (0..REDLOCK_INSTANCES)
                .map(|_| redis(&["--appendonly", "no"]))
                .collect(),
            Kept::Etcd => etcd::start(NODES, "http", timeouts.of_etcd()),
            Kept::Zookeeper => zookeeper::start(NODES, &[HEAP], timeouts.of_zookeeper()),
        }
    }

    /// Returns a server's administrator URL.
    fn url(self, server: &Server) -> String {
        match self {
            Kept::Postgres => server.url("postgres", "postgres"),
            Kept::Mariadb => server.url("root", "mysql"),
            Kept::Redis | Kept::RedisEverysec | Kept::RedisAlways | Kept::Redlock => {
                format!("redis://{}", server.address())
            }
            Kept::Etcd => format!("http://{}", server.address()),
            Kept::Zookeeper => server.address(),
        }
    }
}

/// Executes a command, which names a [`Fate`] and a server.
fn carry_out(order: &str, servers: &mut [Server]) -> Result<(), String> {
    let words = order.split_once(' ');
    let fate = |name: &str| Fate::ALL.into_iter().find(|fate| fate.name() == name);
    let order = words.and_then(|(name, number)| Some((fate(name)?, number.parse().ok()?)));
    let (fate, number): (Fate, usize) =
        order.ok_or("unknown command: send an action and a server, such as `kill 0`")?;
    let server = servers.get_mut(number);
    let server = server.ok_or_else(|| format!("there is no server {number}"))?;
    match (fate, server.process()) {
        (Fate::Kill, _) => {
            server.crash();
            Ok(())
        }
        (Fate::Run, _) => server.run().map_err(|error| error.to_string()),
        (_, None) => Err(format!("server {number} is not running")),
        (fate, Some(process)) => fate.meet(process).map_err(|error| error.to_string()),
    }
}

/// Runs the servers and executes commands from standard input until it is closed.
///
/// # Errors
/// If the servers do not start.
pub async fn keep(kept: Kept, clients: u64, timeouts: Timeouts) -> Result<(), String> {
    // A signal that ends the parent may reach this process too, but it must wait for the parent to
    // close its input. Registering a listener disables a signal's default action for good.
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        drop(signal(kind).map_err(|error| error.to_string())?);
    }
    let started = kept.start(clients, timeouts);
    let mut servers = started.map_err(|error| error.to_string())?;
    let urls: Vec<String> = servers.iter().map(|server| kept.url(server)).collect();
    print_line(&urls.join(" "));
    let mut orders = input_lines();
    while let Some(order) = orders.recv().await {
        match carry_out(&order, &mut servers) {
            Ok(()) => print_line(DONE),
            // Replace newlines in the error, because the parent process reads one line per answer.
            Err(reason) => print_line(&reason.replace('\n', " | ")),
        }
    }
    Ok(())
}
