//! The demo's gateway process and the data store behind it.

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

/// Maximum number of clients of a private server.
const CLIENTS_MAX: u64 = ROWS as u64;

/// Timeout for the gateway to start serving.
const START_GRACE: Duration = Duration::from_secs(20);

/// The data store chosen with `--upstream`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamChoice {
    /// The gateway's own store.
    Embedded,
    /// A PostgreSQL server of the demo's own.
    PrivatePostgres,
    /// An existing PostgreSQL server.
    Postgres {
        /// URL with a role that may create the demo's database and roles.
        url: String,
    },
}

impl UpstreamChoice {
    /// Returns the upstream's name in reports.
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
        /// The service's name in the gateway's configuration.
        service: &'static str,
        endpoints: Vec<String>,
        /// Maps a lock's name to its name in that service.
        name: fn(&str) -> String,
    },
}

impl From<&Path> for Locks {
    fn from(client_config: &Path) -> Locks {
        Locks::Cell(client_config.to_owned())
    }
}

impl Locks {
    /// Returns a lock's name in this service.
    fn name(&self, lock: &str) -> String {
        match self {
            Locks::Cell(_) => lock.to_owned(),
            Locks::Other { name, .. } => name(lock),
        }
    }

    /// Returns this service's section of the gateway's configuration.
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

/// An error setting up the gateway or its data store.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// The gateway did not run.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// The gateway did not announce its listening address.
    #[error("the gateway said {0:?} where it should have told its address")]
    Announcement(String),
    /// A file could not be written.
    #[error("cannot set up the gateway: {0}")]
    Machine(#[from] io::Error),
    #[error("cannot set up PostgreSQL: {0}")]
    Postgres(String),
}

/// A running gateway and its data store.
pub struct Upstream {
    starter: Starter,
    // These fields are dropped in this order.
    gateway: Process,
    database: Option<Database>,
    keeper: Option<Keeper>,
    target: Target,
    description: String,
}

impl Upstream {
    /// Starts the chosen data store, and a gateway in front of it that accepts tickets from
    /// `locks`.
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

    /// Like [`Upstream::start`], with the gateway listening on `listen`.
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

    /// Returns the record that the clients write.
    #[must_use]
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Returns the process IDs of the gateway and of the database's keeper, if there is one.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        let keeper = self.keeper.as_ref().map(Keeper::pid);
        [Some(self.gateway.pid()), keeper]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Creates an unguarded table as a baseline, and returns a record in it. Returns `None` for the
    /// embedded store.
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

    /// Describes the gateway for the timeline.
    #[must_use]
    pub fn describe(&self) -> &str {
        &self.description
    }

    /// Stops all processes, and removes the demo's objects from a user-supplied server.
    ///
    /// # Errors
    /// [`UpstreamError::Postgres`], if something was left behind.
    pub async fn stop(mut self) -> Result<(), UpstreamError> {
        self.gateway.stop();
        // A private server is deleted as a whole.
        match self.database.take() {
            Some(database) if self.keeper.is_none() => {
                database.remove().await.map_err(UpstreamError::Postgres)
            }
            _ => Ok(()),
        }
    }
}

/// The settings needed to start a gateway.
pub struct Starter {
    pub listen: SocketAddr,
    pub program: PathBuf,
    /// The subcommand that runs `program` as a gateway.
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
                // Report the original error, even if the cleanup fails too.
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
            install(postgres, Some(&database.admin_url()))
                .await
                .map_err(|error| UpstreamError::Postgres(error.to_string()))?;
        }
        self.start().await
    }

    /// Writes the gateway's configuration, with `settings` as the upstream's section.
    pub fn configure(&self, settings: &str) -> Result<Config, UpstreamError> {
        let path = self.config();
        let (listen, locks) = (self.listen, self.locks.section());
        let text = format!("listen = \"{listen}\"\n\n{settings}\n{locks}");
        std::fs::write(&path, text)?;
        Ok(Config::load(&path).map_err(io::Error::other)?)
    }

    /// Starts the configured gateway, and returns it with its listening address.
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
