//! What is behind the gateway in the demo, and the gateway itself, a process of its own.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use gateway::backend::postgres::install::install;
use gateway::config::Config;
use lockd_servers::process::{Process, ProcessError};

use super::database::Database;
use super::target::{PLAIN_TABLE, ROW, ROWS, TABLE, Target};
use crate::keeper::{KeepOptions, Keeper, Kept};

/// The hidden subcommand that runs a gateway.
pub const GATEWAY_COMMAND: &str = "__gateway";

/// Most clients of a server of our own.
const CLIENTS_MAX: u64 = ROWS as u64;

/// How long the gateway may take until it serves.
const START_GRACE: Duration = Duration::from_secs(20);

/// What the user chose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamChoice {
    /// The gateway's own store.
    Embedded,
    /// A PostgreSQL server of the demo's own.
    PrivatePostgres,
    /// A PostgreSQL server that exists.
    Postgres {
        /// Where it is, with a role that may create what the demo needs.
        url: String,
    },
}

impl UpstreamChoice {
    /// Its name in reports.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            UpstreamChoice::Embedded => "embedded",
            UpstreamChoice::PrivatePostgres | UpstreamChoice::Postgres { .. } => "postgres",
        }
    }
}

impl FromStr for UpstreamChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<UpstreamChoice, String> {
        match text.split_once('=') {
            None if text == "embedded" => Ok(UpstreamChoice::Embedded),
            None if text == "postgres" => Ok(UpstreamChoice::PrivatePostgres),
            Some(("postgres", url)) if !url.is_empty() => Ok(UpstreamChoice::Postgres {
                url: url.to_owned(),
            }),
            _ => Err("give embedded, postgres, or postgres=URL".to_owned()),
        }
    }
}

/// The lock service whose tickets the gateway accepts.
#[derive(Clone, Debug)]
pub enum Locks {
    /// The cell of this `client.toml`.
    Cell(PathBuf),
    Other {
        /// Its name in the gateway's configuration.
        service: &'static str,
        /// Where its servers are.
        endpoints: Vec<String>,
        /// What a lock of this name is called there.
        name: fn(&str) -> String,
    },
}

impl From<&Path> for Locks {
    fn from(client_config: &Path) -> Locks {
        Locks::Cell(client_config.to_owned())
    }
}

impl Locks {
    /// What a lock of this name is called.
    fn name(&self, lock: &str) -> String {
        match self {
            Locks::Cell(_) => lock.to_owned(),
            Locks::Other { name, .. } => name(lock),
        }
    }

    /// The section of the gateway's configuration.
    fn section(&self) -> String {
        match self {
            Locks::Cell(file) => {
                let file = file.display().to_string();
                format!("[cell]\nclient_config = {file:?}\n")
            }
            Locks::Other {
                service, endpoints, ..
            } => format!("[locks]\nservice = {service:?}\nendpoints = {endpoints:?}\n"),
        }
    }
}

/// There is nothing to write to.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// The gateway did not run.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// The gateway did not say where it listens.
    #[error("the gateway said {0:?} where it should have told its address")]
    Announcement(String),
    /// A file could not be written.
    #[error("cannot set up the gateway: {0}")]
    Machine(#[from] io::Error),
    /// The database was not as it must be.
    #[error("cannot set up PostgreSQL: {0}")]
    Postgres(String),
}

/// A gateway with something behind it.
pub struct Upstream {
    starter: Starter,
    // In this order they end.
    gateway: Process,
    database: Option<Database>,
    keeper: Option<Keeper>,
    target: Target,
    description: String,
}

impl Upstream {
    /// Starts what was chosen, and the gateway in front of it, which takes tickets of these locks.
    ///
    /// # Errors
    /// [`UpstreamError`].
    pub async fn start(
        choice: &UpstreamChoice,
        program: &Path,
        directory: &Path,
        locks: impl Into<Locks>,
    ) -> Result<Upstream, UpstreamError> {
        let anywhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Upstream::start_at(anywhere, choice, program, directory, locks).await
    }

    /// The same with a gateway that listens there.
    ///
    /// # Errors
    /// [`UpstreamError`].
    pub async fn start_at(
        listen: SocketAddr,
        choice: &UpstreamChoice,
        program: &Path,
        directory: &Path,
        locks: impl Into<Locks>,
    ) -> Result<Upstream, UpstreamError> {
        let start = Starter {
            listen,
            program: program.to_owned(),
            command: GATEWAY_COMMAND,
            directory: directory.to_owned(),
            locks: locks.into(),
        };
        match choice {
            UpstreamChoice::Embedded => start.embedded().await,
            UpstreamChoice::PrivatePostgres => {
                let options = KeepOptions {
                    clients: CLIENTS_MAX,
                    ..KeepOptions::default()
                };
                let keeper = Keeper::start(program, directory, Kept::Postgres, &options).await?;
                let what = "a PostgreSQL server of its own";
                let mut upstream = start.postgres(keeper.url(), what).await?;
                upstream.keeper = Some(keeper);
                Ok(upstream)
            }
            UpstreamChoice::Postgres { url } => start.postgres(url, "your PostgreSQL server").await,
        }
    }

    /// Where the clients write.
    #[must_use]
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// The processes that were started for it.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        let keeper = self.keeper.as_ref().map(Keeper::pid);
        [Some(self.gateway.pid()), keeper]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Makes a table that no guard covers, to compare with. Returns a record in it; `None`: there
    /// are no tables.
    ///
    /// # Errors
    /// [`UpstreamError::Postgres`].
    pub async fn make_plain_table(&self) -> Result<Option<Target>, UpstreamError> {
        let Some(database) = &self.database else {
            return Ok(None);
        };
        let made = database.make_plain_table().await;
        Ok(Some(Target::Row {
            connection: made.map_err(UpstreamError::Postgres)?,
            table: PLAIN_TABLE.to_owned(),
            id: ROW,
        }))
    }

    pub fn gateway(&mut self) -> &mut Process {
        &mut self.gateway
    }

    /// Starts the gateway again, and does not wait until it serves.
    ///
    /// # Errors
    /// [`UpstreamError::Process`].
    pub fn start_again(&mut self) -> Result<(), UpstreamError> {
        self.gateway = self.starter.spawn()?;
        Ok(())
    }

    /// What it is, for the story.
    #[must_use]
    pub fn describe(&self) -> &str {
        &self.description
    }

    /// Ends it all, and removes what the demo made in a database that is not its own.
    ///
    /// # Errors
    /// [`UpstreamError::Postgres`], if something was left behind.
    pub async fn stop(mut self) -> Result<(), UpstreamError> {
        self.gateway.stop();
        // A server of our own goes as a whole.
        match self.database.take() {
            Some(database) if self.keeper.is_none() => {
                database.remove().await.map_err(UpstreamError::Postgres)
            }
            _ => Ok(()),
        }
    }
}

/// What it takes to start a gateway.
pub struct Starter {
    pub listen: SocketAddr,
    pub program: PathBuf,
    /// What has the program be a gateway.
    pub command: &'static str,
    pub directory: PathBuf,
    pub locks: Locks,
}

impl Starter {
    async fn embedded(self) -> Result<Upstream, UpstreamError> {
        self.configure("[store]\ndata = \"store\"\n")?;
        let (gateway, address) = self.start().await?;
        let key = super::LOCK.to_owned();
        Ok(Upstream {
            starter: self,
            gateway,
            keeper: None,
            database: None,
            target: Target::Store { address, key },
            description: format!("on {address}, guards its embedded store"),
        })
    }

    async fn postgres(self, admin_url: &str, what: &str) -> Result<Upstream, UpstreamError> {
        let created = Database::create(admin_url).await;
        let database = created.map_err(UpstreamError::Postgres)?;
        match self.guard(&database).await {
            Ok((gateway, address)) => Ok(Upstream {
                starter: self,
                gateway,
                keeper: None,
                target: Target::Row {
                    connection: database.application(address),
                    table: TABLE.to_owned(),
                    id: ROW,
                },
                description: format!("on {address}, guards {TABLE} of {what}"),
                database: Some(database),
            }),
            Err(error) => {
                // The error that matters is the first.
                let _ = database.remove().await;
                Err(error)
            }
        }
    }

    /// Installs the fence, and starts the gateway in front of it.
    async fn guard(&self, database: &Database) -> Result<(Process, SocketAddr), UpstreamError> {
        let settings = database.gateway_settings(&self.locks.name("orders/%"));
        let config = self.configure(&settings)?;
        if let gateway::config::Upstream::Postgres(postgres) = &config.upstream {
            install(postgres, Some(database.admin_url()))
                .await
                .map_err(|error| UpstreamError::Postgres(error.to_string()))?;
        }
        self.start().await
    }

    /// Writes the configuration of a gateway in front of what these settings say.
    pub fn configure(&self, settings: &str) -> Result<Config, UpstreamError> {
        let path = self.config();
        let (listen, locks) = (self.listen, self.locks.section());
        let text = format!("listen = \"{listen}\"\n\n{settings}\n{locks}");
        std::fs::write(&path, text)?;
        Ok(Config::load(&path).map_err(io::Error::other)?)
    }

    /// Starts the gateway of the configuration that was written. Returns where it listens, too.
    pub async fn start(&self) -> Result<(Process, SocketAddr), UpstreamError> {
        let mut gateway = self.spawn()?;
        let line = gateway.first_line(START_GRACE).await?;
        let address = line.rsplit(' ').next().and_then(|word| word.parse().ok());
        match address {
            Some(address) => Ok((gateway, address)),
            None => Err(UpstreamError::Announcement(line)),
        }
    }

    fn spawn(&self) -> Result<Process, ProcessError> {
        let config = self.config();
        let arguments = [
            self.command.as_ref(),
            "--config".as_ref(),
            config.as_os_str(),
        ];
        let log = self.directory.join("gateway.log");
        Process::start("the gateway", &self.program, &arguments, &log)
    }

    fn config(&self) -> PathBuf {
        self.directory.join("gateway.toml")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstreams_are_chosen_by_name() {
        let choose = |text: &str| text.parse::<UpstreamChoice>();
        assert_eq!(choose("embedded"), Ok(UpstreamChoice::Embedded));
        assert_eq!(choose("postgres"), Ok(UpstreamChoice::PrivatePostgres));
        let url = "postgres://u:p@h:1/d?x=y".to_owned();
        let with_url = choose(&format!("postgres={url}"));
        assert_eq!(with_url, Ok(UpstreamChoice::Postgres { url }));
        for wrong in ["", "postgres=", "mysql", "embedded=x"] {
            assert!(choose(wrong).is_err(), "{wrong}");
        }
    }
}
