//! A fenced database of any kind, and gateways in front of it.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use gateway::backend;
use gateway::config::{Config, TlsFiles};
use gateway::kinds::{AnySection, KINDS};
use gateway::lock_service::{Cell, StaticCell};
use lockd_testbed::Server;
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::mysql::MysqlBed;
use super::{
    Bed, Connection, Database, Failure, GatewayConfig, GatewayProcess, Running, start_gateway,
    start_server, start_server_with, ticket, verifier, write_client_config,
};

/// Declares a test for each scenario, which is an `async fn(Database)`.
///
/// `tests!(Mysql => module: a, b)` declares them in the calling module. `tests!(Postgres, Mysql: a,
/// b)` declares the caller's own scenarios in a submodule for each database. With `Mysql as
/// in_mysql`, that submodule gets the name by which `cargo xtask` also runs it on MySQL.
macro_rules! tests {
    ($kind:ident => $module:path: $($name:ident),+ $(,)?) => {$(
        #[tokio::test]
        async fn $name() {
            use $module as scenarios;
            Box::pin(scenarios::$name($crate::common::Database::$kind)).await;
        }
    )+};
    (Postgres, Mysql, Redis: $($name:tt)+) => {
        $crate::common::tests!(Postgres, Mysql: $($name)+);
        mod on_redis {
            $crate::common::tests!(Redis => super: $($name)+);
        }
    };
    (Postgres, Mysql: $($name:tt)+) => {
        $crate::common::tests!(Postgres, Mysql as on_mariadb: $($name)+);
    };
    (Postgres, Mysql as $mysql:ident: $($name:tt)+) => {
        mod on_postgresql {
            $crate::common::tests!(Postgres => super: $($name)+);
        }
        mod $mysql {
            $crate::common::tests!(Mysql => super: $($name)+);
        }
    };
}
pub(crate) use tests;

/// A database with the tables `orders` (guarded by `orders/%`), `stock` (by `stock/%`) and `free`,
/// or in Redis with such keys. [`Bed`] and [`MysqlBed`] are the same with a driver's own types.
pub struct Fixture {
    pub kind: Database,
    pub server: Arc<Server>,
    pub database: String,
    pub dir: TempDir,
    /// The lock service of the gateways inside the test's process.
    pub cell: StaticCell,
    /// Further settings, such as guard rules, as TOML.
    pub rules: String,
}

impl Fixture {
    /// Creates a fenced database, in SQL on the server that all tests share.
    pub async fn new(kind: Database) -> Fixture {
        match kind {
            Database::Postgres => Box::pin(Bed::new()).await.0,
            Database::Mysql => Box::pin(MysqlBed::new()).await.0,
            Database::Redis => Box::pin(super::redis::RedisBed::new()).await.into(),
        }
    }

    /// Creates a fenced database on a server of its own.
    pub async fn alone(kind: Database) -> Fixture {
        match kind {
            Database::Postgres => Fixture::on(kind, start_server()).await,
            Database::Mysql => Fixture::on(kind, super::mysql::start_server(&[])).await,
            Database::Redis => Fixture::new(kind).await,
        }
    }

    /// Creates a fenced database on this SQL server.
    pub async fn on(kind: Database, server: impl Into<Arc<Server>>) -> Fixture {
        match kind {
            Database::Postgres => Box::pin(Bed::on(server.into())).await.0,
            _ => Box::pin(MysqlBed::on(server.into())).await.0,
        }
    }

    /// Chooses the name of a database that does not exist yet.
    pub(super) fn named(kind: Database, server: Arc<Server>) -> Fixture {
        static DATABASES: AtomicU32 = AtomicU32::new(0);
        let dir = tempfile::tempdir().unwrap();
        write_client_config(&dir.path().join("client.toml"));
        Fixture {
            kind,
            server,
            database: format!("bed{}", DATABASES.fetch_add(1, Ordering::Relaxed)),
            dir,
            cell: StaticCell::default(),
            rules: String::new(),
        }
    }

    /// Returns the server, to stop or replace it. It must be the test's own.
    pub fn own_server(&mut self) -> &mut Server {
        Arc::get_mut(&mut self.server).expect("the server is shared")
    }

    pub fn server_address(&self) -> SocketAddr {
        self.server.address().parse().unwrap()
    }

    /// Returns a lock's full name. MariaDB has one fence for all databases, so there it begins with
    /// the database's name.
    pub fn lock(&self, lock: &str) -> String {
        match self.kind {
            Database::Mysql => format!("{}/{lock}", self.database),
            _ => lock.into(),
        }
    }

    /// Signs a ticket for each grant, and separates them by spaces.
    pub fn tickets(&self, grants: &[(&str, u64)]) -> String {
        let one = |(lock, token): &(&str, u64)| ticket(&self.lock(lock), *token);
        grants.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    /// Builds the statement that presents tickets for one transaction.
    pub fn present(&self, grants: &[(&str, u64)]) -> String {
        self.kind.present(&self.tickets(grants))
    }

    /// Adds a guard rule to the configuration.
    pub fn add_rule(&mut self, table: &str, lock: &str) {
        let lock = self.lock(lock);
        self.rules += &format!("[[guard]]\ntable = \"{table}\"\nlock = \"{lock}\"\n");
    }

    /// Returns the contents of `gateway.toml`.
    pub fn settings(&self) -> GatewayConfig {
        self.settings_at(self.server.address())
    }

    /// Returns the settings of a gateway that finds the server at these addresses.
    pub fn settings_at(&self, address: impl Display) -> GatewayConfig {
        let sql = || GatewayConfig::new(&self.url("fence_gateway", &address));
        let settings = match self.kind {
            Database::Postgres => sql()
                .with_guard("public.orders", "orders/%")
                .with_guard("stock", "stock/%"),
            // A replica would make the gateway check the tests' tickets with a lock service.
            Database::Mysql => sql()
                .with("failover = false")
                .with_guard("orders", &self.lock("orders/%"))
                .with_guard(&format!("{}.stock", self.database), &self.lock("stock/%")),
            Database::Redis => super::redis::settings(&address.to_string()),
        };
        settings.with(&self.rules)
    }

    pub fn config(&self) -> Config {
        self.parse(&self.settings())
    }

    pub fn parse(&self, settings: &GatewayConfig) -> Config {
        let file = self.dir.path().join("gateway.toml");
        Config::parse(&file, &settings.to_string(), KINDS).unwrap()
    }

    /// Starts a gateway inside the test's process.
    pub async fn gateway(&self) -> Running {
        self.gateway_with(|_| {}).await
    }

    pub async fn gateway_with(&self, change: impl FnOnce(&mut Config)) -> Running {
        self.gateway_of(&self.settings(), change).await
    }

    pub async fn gateway_of(
        &self,
        settings: &GatewayConfig,
        change: impl FnOnce(&mut Config),
    ) -> Running {
        let mut config = self.parse(settings);
        // The stub lock service does not know the test's tickets, so a sweep would remove their
        // marks, and in MariaDB also those of other tests.
        config.sweep_interval = None;
        change(&mut config);
        serve(&config, Arc::new(self.cell.clone())).await
    }

    /// Starts a gateway in a process of its own.
    pub fn gateway_process(&self) -> GatewayProcess {
        start_gateway(&self.settings().write(&self.dir))
    }

    /// Returns the URL of the database at this address, such as a gateway's.
    pub fn url(&self, account: &str, address: impl Display) -> String {
        match self.kind {
            Database::Redis => format!("redis://{account}:{account}@{address}"),
            sql => format!("{}://{account}@{address}/{}", sql.scheme(), self.database),
        }
    }

    /// Returns the superuser's URL, which bypasses the gateway.
    pub fn admin_url(&self) -> String {
        let user = match self.kind {
            Database::Redis => "root",
            sql => sql.superuser(),
        };
        self.url(user, self.server.address())
    }

    /// Connects directly to the server as the superuser.
    pub async fn admin(&self) -> Connection {
        Connection::open(&self.admin_url()).await.unwrap()
    }

    /// Runs a statement as the superuser, and returns the first column.
    pub async fn sql(&self, statement: &str) -> Vec<String> {
        self.admin().await.run(statement).await
    }

    /// Returns the value in the first row of a table.
    pub async fn value(&self, table: &str) -> String {
        let sql = format!("select v from {table} where id = 1");
        self.sql(&sql).await.remove(0)
    }

    /// Builds the query that counts a user's connections to the whole server.
    pub fn connection_count_query(&self, user: &str) -> String {
        let sessions = self.kind.choose(
            "pg_stat_activity where usename",
            "information_schema.processlist where user",
        );
        format!("select count(*) from {sessions} = '{user}'")
    }

    pub async fn log_in(&self, user: &str, address: impl Display) -> Result<Connection, Failure> {
        Connection::open(&self.url(user, address)).await
    }

    /// Connects as the application, without a ticket.
    pub async fn app(&self, address: impl Display) -> Connection {
        self.log_in("app", address).await.unwrap()
    }

    /// Connects as the application, with start-up tickets that must be admitted.
    pub async fn holder(&self, address: impl Display, grants: &[(&str, u64)]) -> Connection {
        let holder = self.try_holder(address, grants).await;
        holder.unwrap_or_else(|failure| panic!("{grants:?}: {failure:?}"))
    }

    pub async fn try_holder(
        &self,
        address: impl Display,
        grants: &[(&str, u64)],
    ) -> Result<Connection, Failure> {
        Connection::open_under(&self.url("app", address), &self.tickets(grants)).await
    }
}

/// Starts a gateway inside the test's process, with this lock service.
pub async fn serve(config: &Config, cell: Arc<dyn Cell>) -> Running {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let task = tokio::spawn(match AnySection::of(&config.upstream) {
        AnySection::Postgres(section) => {
            let gateway = backend::postgres::Gateway::new(config, section, verifier(), cell);
            Arc::new(gateway.unwrap()).serve(listener)
        }
        AnySection::Mysql(section) => {
            let gateway = backend::mysql::Gateway::new(config, section, verifier(), cell);
            Arc::new(gateway.unwrap()).serve(listener)
        }
        AnySection::Redis(section) => {
            let gateway = backend::redis::Gateway::new(config, section, verifier(), cell);
            Arc::new(gateway.unwrap()).serve(listener)
        }
        _ => panic!("not a database"),
    });
    Running { address, task }
}

/// Starts an SQL server that offers TLS, with copies of these files as `server.crt` and
/// `server.key`. `settings` are further lines for PostgreSQL or flags for MariaDB, and `access` the
/// first lines of `pg_hba.conf`.
pub fn start_tls_server(
    kind: Database,
    tls: &TlsFiles,
    settings: &[&str],
    access: &[&str],
) -> Server {
    let files = [("server.crt", &tls.certificate), ("server.key", &tls.key)];
    let files = files.map(|(name, file)| (name, std::fs::read(file).unwrap()));
    if kind == Database::Mysql {
        let flags = ["--ssl-cert={dir}/server.crt", "--ssl-key={dir}/server.key"];
        return super::mysql::start_server_with(&[&flags, settings].concat(), &files);
    }
    start_server_with(|options| {
        options.settings.push("ssl = on".into());
        options
            .settings
            .extend(settings.iter().map(ToString::to_string));
        options.access = access.iter().map(ToString::to_string).collect();
        options.files = files.into();
    })
}

/// Returns the settings of a gateway for the embedded store, without guard rules.
pub fn store_settings() -> GatewayConfig {
    let settings = GatewayConfig::parse("listen = '127.0.0.1:0'\nstore.data = 'store'");
    settings.with_cell("client.toml".as_ref())
}
