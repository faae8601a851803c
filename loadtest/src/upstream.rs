//! A gateway process and the data store behind it.

pub mod database;
mod mariadb;
mod redis;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use gateway::kinds::{AnySection, KINDS};
use gateway_core::config::Config;
use lockd_harness::gateway::{self as child, GATEWAY_COMMAND, StartError};
use lockd_harness::keeper::{KeepOptions, Keeper, Kept};
use lockd_testbed::fenced::GatewayConfig;
use lockd_testbed::process::{Process, ProcessError};

use self::database::Database;
use crate::target::{PLAIN_TABLE, ROW, ROWS, TABLE, Target};

/// The subcommand with which a `gateway` program serves.
const SERVE_COMMAND: &str = "serve";

/// Maximum number of clients of a private server.
const CLIENTS_MAX: u64 = ROWS as u64;

/// The data store chosen with `--upstream`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamChoice {
    /// The gateway's own store.
    Embedded,
    /// A private PostgreSQL server that the demo starts.
    PrivatePostgres,
    /// An existing PostgreSQL server.
    Postgres {
        /// URL with a role that may create the demo's database and roles.
        url: String,
    },
    /// A private MariaDB server that the demo starts.
    Mariadb,
    /// A private Redis server that the demo starts, which keeps nothing on disk.
    Redis,
    /// Like [`UpstreamChoice::Redis`], with the data fence instead of the access list.
    RedisData,
}

impl UpstreamChoice {
    /// Returns the upstream's name in reports.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            UpstreamChoice::Embedded => "embedded",
            UpstreamChoice::PrivatePostgres | UpstreamChoice::Postgres { .. } => "postgres",
            UpstreamChoice::Mariadb => "mariadb",
            UpstreamChoice::Redis => "redis",
            UpstreamChoice::RedisData => "redis-data",
        }
    }

    /// Returns whether tickets can be presented for one transaction.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        !matches!(
            self,
            UpstreamChoice::Embedded | UpstreamChoice::Redis | UpstreamChoice::RedisData
        )
    }

    /// Returns whether the driver can send a write without waiting for the ticket's answer.
    #[must_use]
    pub fn can_pipeline(&self) -> bool {
        !matches!(self, UpstreamChoice::Embedded | UpstreamChoice::Mariadb)
    }
}

impl FromStr for UpstreamChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<UpstreamChoice, String> {
        match text.split_once('=') {
            None if text == "embedded" => Ok(UpstreamChoice::Embedded),
            None if text == "postgres" => Ok(UpstreamChoice::PrivatePostgres),
            None if text == "mariadb" => Ok(UpstreamChoice::Mariadb),
            None if text == "redis" => Ok(UpstreamChoice::Redis),
            Some(("postgres", url)) if !url.is_empty() => Ok(UpstreamChoice::Postgres {
                url: url.to_owned(),
            }),
            _ => Err("give embedded, postgres, postgres=URL, mariadb or redis".to_owned()),
        }
    }
}

/// The lock service whose tickets the gateway accepts.
#[derive(Clone, Debug)]
pub enum Locks {
    /// A lockd cell, given by the path of its `client.toml`.
    Cell(PathBuf),
    Other {
        /// The service's name in the gateway's configuration.
        service: &'static str,
        endpoints: Vec<String>,
        /// Maps a lock's name to the name that the lock has in the external lock service.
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

    /// Adds this service's section to the gateway's configuration.
    fn add_to(&self, settings: GatewayConfig) -> GatewayConfig {
        match self {
            Locks::Cell(file) => settings.with_cell(file),
            Locks::Other {
                service, endpoints, ..
            } => settings
                .set("locks.service", *service)
                .set("locks.endpoints", endpoints.clone()),
        }
    }
}

/// An error setting up the gateway or its data store.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// The gateway's process failed to start or exited.
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error(transparent)]
    Start(#[from] StartError),
    /// A file could not be written.
    #[error("cannot set up the gateway: {0}")]
    Machine(#[from] io::Error),
    #[error("cannot set up PostgreSQL: {0}")]
    Postgres(String),
    #[error("cannot set up MariaDB: {0}")]
    Mariadb(String),
    #[error("cannot set up Redis: {0}")]
    Redis(String),
    #[error("cannot install the fence: {0}")]
    Install(String),
}

/// A running gateway and its data store.
pub struct Upstream {
    starter: Starter,
    // Field order matters: the gateway is dropped before its database and the database's server.
    gateway: Process,
    database: Option<Database>,
    keeper: Option<Keeper>,
    target: Target,
    /// An unguarded record in MariaDB or Redis. PostgreSQL's is created on demand.
    plain: Option<Target>,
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
        let starter = Starter::new(program, None, directory, locks.into());
        Box::pin(Upstream::start_with(starter, choice, program)).await
    }

    /// Starts the chosen data store by running `program`, and a gateway with the settings in
    /// `starter`.
    ///
    /// # Errors
    /// [`UpstreamError`].
    pub async fn start_with(
        starter: Starter,
        choice: &UpstreamChoice,
        program: &Path,
    ) -> Result<Upstream, UpstreamError> {
        let kept = match choice {
            UpstreamChoice::Embedded => return starter.embedded().await,
            UpstreamChoice::Postgres { url } => {
                return starter.postgres(url, "your PostgreSQL server").await;
            }
            UpstreamChoice::PrivatePostgres => Kept::Postgres,
            UpstreamChoice::Mariadb => Kept::Mariadb,
            UpstreamChoice::Redis | UpstreamChoice::RedisData => Kept::Redis,
        };
        let options = KeepOptions {
            clients: CLIENTS_MAX,
            ..KeepOptions::default()
        };
        let keeper = Keeper::start(program, &starter.directory, kept, &options).await?;
        let mut upstream = starter.in_front_of(choice, keeper.url()).await?;
        upstream.keeper = Some(keeper);
        Ok(upstream)
    }

    /// Returns the record that the clients write.
    #[must_use]
    pub fn target(&self) -> &Target {
        &self.target
    }

    #[must_use]
    pub fn gateway_pid(&self) -> u32 {
        self.gateway.pid()
    }

    /// Returns the ID of the process that supervises a private database server, and is that
    /// server's parent.
    #[must_use]
    pub fn database_pid(&self) -> Option<u32> {
        self.keeper.as_ref().map(Keeper::pid)
    }

    /// Returns the administrator's URL for the fence of a private SQL server.
    #[must_use]
    pub fn admin_url(&self) -> Option<String> {
        let server = self.keeper.as_ref()?.url();
        Some(match &self.database {
            Some(postgres) => format!("{}/{}", postgres.admin_url(), database::DATABASE),
            None => server.to_owned(),
        })
    }

    /// Returns an unguarded record as a baseline, or `None` for the embedded store. Creates its
    /// table in PostgreSQL.
    ///
    /// # Errors
    /// [`UpstreamError::Postgres`].
    pub async fn make_plain_table(&self) -> Result<Option<Target>, UpstreamError> {
        let Some(database) = &self.database else {
            return Ok(self.plain.clone());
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

    /// Restarts the gateway, and does not wait until it serves.
    ///
    /// # Errors
    /// [`UpstreamError::Process`].
    pub fn start_again(&mut self) -> Result<(), UpstreamError> {
        // A gateway that is still running would keep the new one from opening its store.
        self.gateway.kill();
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
        // Only a user-supplied server needs a cleanup, because a private server is deleted as a
        // whole.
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
    /// Whether the table in an SQL database has a guard rule. Other stores always have one.
    pub has_rules: bool,
}

impl Starter {
    /// Prepares a gateway on a free loopback port: the program `gateway` if given, and otherwise
    /// the gateway that is built into `program`.
    #[must_use]
    pub fn new(program: &Path, gateway: Option<&Path>, directory: &Path, locks: Locks) -> Starter {
        Starter {
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            program: gateway.unwrap_or(program).to_owned(),
            command: gateway.map_or(GATEWAY_COMMAND, |_| SERVE_COMMAND),
            directory: directory.to_owned(),
            locks,
            has_rules: true,
        }
    }

    /// Starts the gateway in front of a private server of the chosen kind, which the caller runs.
    ///
    /// # Errors
    /// [`UpstreamError`].
    pub async fn in_front_of(
        self,
        choice: &UpstreamChoice,
        admin_url: &str,
    ) -> Result<Upstream, UpstreamError> {
        match choice {
            UpstreamChoice::Embedded => self.embedded().await,
            UpstreamChoice::PrivatePostgres | UpstreamChoice::Postgres { .. } => {
                self.postgres(admin_url, "a temporary PostgreSQL server")
                    .await
            }
            UpstreamChoice::Mariadb => self.mariadb(admin_url).await,
            UpstreamChoice::Redis => self.redis(admin_url, redis::Fence::AccessList).await,
            UpstreamChoice::RedisData => self.redis(admin_url, redis::Fence::Data).await,
        }
    }

    async fn embedded(self) -> Result<Upstream, UpstreamError> {
        self.configure(&GatewayConfig::parse("store.data = 'store'"))?;
        let (gateway, address) = self.start().await?;
        let key = crate::target::LOCK.to_owned();
        Ok(Upstream {
            starter: self,
            gateway,
            keeper: None,
            database: None,
            target: Target::Store { address, key },
            plain: None,
            description: format!("listens on {address}, in front of its embedded store"),
        })
    }

    async fn postgres(self, admin_url: &str, what: &str) -> Result<Upstream, UpstreamError> {
        let created = Database::create(admin_url).await;
        let database = created.map_err(UpstreamError::Postgres)?;
        let settings = self.add_rule(database.gateway_settings(), TABLE);
        match self.guard(&settings, &database.admin_url()).await {
            Ok((gateway, address)) => Ok(Upstream {
                starter: self,
                gateway,
                keeper: None,
                target: Target::Row {
                    connection: database.application(address),
                    table: TABLE.to_owned(),
                    id: ROW,
                },
                plain: None,
                description: format!("listens on {address}, in front of {what}"),
                database: Some(database),
            }),
            Err(error) => {
                // Report the original error, even if the cleanup fails too.
                let _ = database.remove().await;
                Err(error)
            }
        }
    }

    async fn mariadb(self, admin_url: &str) -> Result<Upstream, UpstreamError> {
        let created = mariadb::Database::create(admin_url).await;
        let database = created.map_err(UpstreamError::Mariadb)?;
        let settings = self.add_rule(database.gateway_settings(), mariadb::TABLE);
        let (gateway, address) = self.guard(&settings, &database.admin_url()).await?;
        Ok(Upstream {
            starter: self,
            gateway,
            keeper: None,
            database: None,
            target: database.target(address),
            plain: Some(database.plain_target()),
            description: format!("listens on {address}, in front of a temporary MariaDB server"),
        })
    }

    async fn redis(self, url: &str, fence: redis::Fence) -> Result<Upstream, UpstreamError> {
        let created = redis::Database::create(url, fence).await;
        let database = created.map_err(UpstreamError::Redis)?;
        let settings = database.gateway_settings(&self.lock_pattern());
        let (gateway, address) = self.guard(&settings, &database.admin_url()).await?;
        Ok(Upstream {
            starter: self,
            gateway,
            keeper: None,
            database: None,
            target: database.target(address),
            plain: Some(database.plain_target()),
            description: format!("listens on {address}, in front of a temporary Redis server"),
        })
    }

    /// Adds the guard rule for a table, if the run has rules.
    fn add_rule(&self, settings: GatewayConfig, table: &str) -> GatewayConfig {
        match self.has_rules {
            true => settings.with_guard(table, &self.lock_pattern()),
            false => settings,
        }
    }

    /// Returns the pattern of the locks that cover the guarded records.
    fn lock_pattern(&self) -> String {
        self.locks.name("orders/%")
    }

    /// Configures the gateway, installs its fence, and starts it.
    ///
    /// # Errors
    /// [`UpstreamError`].
    pub async fn guard(
        &self,
        settings: &GatewayConfig,
        admin_url: &str,
    ) -> Result<(Process, SocketAddr), UpstreamError> {
        self.configure(settings)?;
        Box::pin(self.install(admin_url)).await?;
        self.start().await
    }

    /// Installs the configured fence. A separate gateway program installs its own version.
    ///
    /// # Errors
    /// [`UpstreamError`].
    pub async fn install(&self, admin_url: &str) -> Result<(), UpstreamError> {
        const REPLICAS_PREPARED: &str = "--replicas-prepared";
        let config = Config::load(&self.config(), KINDS).map_err(io::Error::other)?;
        let (admin, is_own) = (Some(admin_url), self.command == GATEWAY_COMMAND);
        let installed = match AnySection::of(&config.upstream) {
            // The server has no `aclfile`, so a program can only upgrade this fence.
            AnySection::Redis(it) => gateway_redis::install::install(it, admin).await,
            _ if !is_own => Ok(Vec::new()),
            AnySection::Postgres(it) => gateway_postgres::install::install(it, admin).await,
            AnySection::Mysql(it) => gateway_mysql::install::install(it, admin).await,
            AnySection::Store(_) | AnySection::Http(_) => Ok(Vec::new()),
        };
        installed.map_err(|error| UpstreamError::Install(format!("{error}")))?;
        match is_own {
            true => Ok(()),
            false => match self.install_by_program(admin_url, &[]).await {
                // Older programs lack this flag.
                Err(error) if error.to_string().contains(REPLICAS_PREPARED) => {
                    self.install_by_program(admin_url, &[REPLICAS_PREPARED])
                        .await
                }
                installed => installed,
            },
        }
    }

    async fn install_by_program(
        &self,
        admin_url: &str,
        flags: &[&str],
    ) -> Result<(), UpstreamError> {
        let mut install = tokio::process::Command::new(&self.program);
        // The database is the test's own, and has no backups.
        install
            .args(["install", "--backups-prepared"])
            .args(flags)
            .kill_on_drop(true);
        install.args(["--admin", admin_url, "--config"]);
        let output = install.arg(self.config()).output().await;
        let reason = match output {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        let program = self.program.display();
        Err(UpstreamError::Install(format!("{program}: {reason}")))
    }

    /// Writes the gateway's configuration: `settings` with its address and its lock service.
    pub fn configure(&self, settings: &GatewayConfig) -> io::Result<()> {
        let settings = settings.clone().set("listen", self.listen.to_string());
        std::fs::write(self.config(), self.locks.add_to(settings).to_string())
    }

    /// Starts the configured gateway, and returns it with its listening address.
    pub async fn start(&self) -> Result<(Process, SocketAddr), UpstreamError> {
        Ok(child::start(&self.program, self.command, &self.directory).await?)
    }

    fn spawn(&self) -> Result<Process, ProcessError> {
        child::spawn(&self.program, self.command, &self.directory)
    }

    fn config(&self) -> PathBuf {
        child::config_file(&self.directory)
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
        assert_eq!(choose("mariadb"), Ok(UpstreamChoice::Mariadb));
        assert_eq!(choose("redis"), Ok(UpstreamChoice::Redis));
        let url = "postgres://u:p@h:1/d?x=y".to_owned();
        let with_url = choose(&format!("postgres={url}"));
        assert_eq!(with_url, Ok(UpstreamChoice::Postgres { url }));
        for wrong in ["", "postgres=", "mysql", "embedded=x"] {
            assert!(choose(wrong).is_err(), "{wrong}");
        }
    }
}
