//! The process that runs a database's two servers and changes their roles. It stops them and
//! removes their files when its input closes, however its parent has exited.

use std::path::Path;
use std::time::Duration;

use lockd_harness::names::Named as _;
use lockd_harness::terminal::print_line;
use lockd_testbed::mariadb::MYSQL_PROGRAM;
use lockd_testbed::mariadb::mysql_pair::MysqlPair;
use lockd_testbed::mariadb::replication::GtidPair;
use lockd_testbed::postgres::patroni::PatroniPair;
use lockd_testbed::postgres::replication::StreamingPair;
use lockd_testbed::process::Process;
use lockd_testbed::redis::sentinel::SentinelPair;
use lockd_testbed::{Frozen, Pair, Server, ServerError};
use serde::{Deserialize, Serialize};

use super::database::{Database, Ports};
use super::text;

/// The hidden subcommand that runs a database's primary and replica.
const COMMAND: &str = "__pair";

/// Timeout for an answer from the process that runs the servers. It is longer than that process's
/// own timeouts, whose errors are more specific.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);

/// A command to the process that runs the servers. The first four call the [`Pair`] method of the
/// same name.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::chaos) enum Order {
    CutReplication,
    SwitchOver,
    KillPrimary,
    Rejoin,
    FreezePrimary,
    FreezeReplica,
    /// Freezes the Sentinel with this index.
    FreezeSentinel(usize),
    /// Resumes all frozen servers.
    Thaw,
}

/// The parent's handle to the process that runs a database's primary and replica.
pub(in crate::chaos) struct Keeper {
    process: Process,
    pub(in crate::chaos) ports: Ports,
}

impl Keeper {
    /// Starts the servers, and returns once the replica follows the primary.
    pub(in crate::chaos) async fn start(
        database: Database,
        program: &Path,
        directory: &Path,
    ) -> Result<Keeper, String> {
        let (arguments, log) = ([COMMAND, &database.name()], directory.join("servers.log"));
        let process = Process::start("the servers' supervisor", program, &arguments, &log);
        let mut keeper = Keeper {
            process: process.map_err(text)?,
            ports: Ports::default(),
        };
        keeper.hear().await?;
        Ok(keeper)
    }

    /// Sends a command to the process that runs the servers, and returns once it has been carried
    /// out.
    pub(in crate::chaos) async fn order(&mut self, order: Order) -> Result<(), String> {
        let line = serde_json::to_string(&order).map_err(text)?;
        self.process.tell(&line).map_err(text)?;
        self.hear().await
    }

    async fn hear(&mut self) -> Result<(), String> {
        let line = self.process.next_line(ANSWER_TIMEOUT).await.map_err(text)?;
        self.ports = serde_json::from_str::<Result<Ports, String>>(&line).map_err(text)??;
        Ok(())
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.process.close();
    }
}

/// Runs the primary and its replica, and carries out the commands on standard input until it is
/// closed.
///
/// # Errors
/// If the servers do not start, or a command is malformed.
pub fn keep(database: Database) -> Result<(), String> {
    // Leave the parent's process group, so that Ctrl-C cannot end this supervisor process before
    // the servers that it started.
    rustix::process::setpgid(None, None).map_err(text)?;
    let mut pair = start(database).map_err(text)?;
    answer(pair.as_ref(), Ok(()))?;
    let mut frozen = Vec::new();
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let done = match serde_json::from_str(&line).map_err(text)? {
            Order::CutReplication => pair.cut_replication(),
            Order::SwitchOver => pair.switch_over(),
            Order::KillPrimary => pair.kill_primary(),
            Order::Rejoin => pair.rejoin(),
            Order::FreezePrimary => Frozen::new(pair.servers()[0]).map(|it| frozen.push(it)),
            Order::FreezeReplica => Frozen::new(pair.servers()[1]).map(|it| frozen.push(it)),
            Order::FreezeSentinel(index) => {
                let sentinel = pair.sentinels().get(index).ok_or("no such Sentinel")?;
                Frozen::new(sentinel).map(|it| frozen.push(it))
            }
            Order::Thaw => {
                frozen.clear();
                Ok(())
            }
        };
        answer(pair.as_ref(), done)?;
    }
    // Print the servers' logs, because their directories are about to be removed and a failed run
    // needs the logs.
    for server in pair.servers() {
        eprintln!("==== {} ====\n{}", server.address(), server.log());
    }
    Ok(())
}

fn start(database: Database) -> Result<Box<dyn Pair>, ServerError> {
    Ok(match database {
        Database::Postgres => Box::new(StreamingPair::start()?),
        Database::Patroni => Box::new(PatroniPair::start()?),
        Database::Mariadb => match std::env::var_os(MYSQL_PROGRAM) {
            Some(program) => Box::new(MysqlPair::start(program.as_ref())?),
            None => Box::new(GtidPair::start()?),
        },
        Database::Redis | Database::RedisData => Box::new(SentinelPair::start()?),
    })
}

fn answer(pair: &dyn Pair, done: Result<(), ServerError>) -> Result<(), String> {
    let [primary, replica] = pair.servers();
    let ports = done.map_err(text).map(|()| Ports {
        primary: primary.port(),
        replica: replica.port(),
        sentinels: pair.sentinels().iter().map(Server::port).collect(),
    });
    print_line(&serde_json::to_string(&ports).map_err(text)?);
    Ok(())
}
