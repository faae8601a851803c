//! The parts of a fenced database that tests and measurements share: its kind, a connection to it,
//! and its gateway's configuration.

mod config;
#[cfg(feature = "drivers")]
mod connection;

pub use config::GatewayConfig;
#[cfg(feature = "drivers")]
pub use connection::{Connection, Driver, Failure, connect_mysql, connect_postgres, connect_redis};

/// A kind of database that a gateway fences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    /// PostgreSQL.
    Postgres,
    /// MariaDB or MySQL.
    Mysql,
    /// Redis or Valkey.
    Redis,
}

impl Database {
    /// Returns the kind that a URL's scheme names.
    #[must_use]
    pub fn of(url: &str) -> Option<Database> {
        let all = [Database::Postgres, Database::Mysql, Database::Redis];
        all.into_iter().find(|it| url.starts_with(it.scheme()))
    }

    /// Returns the scheme of its URLs, which is also the name of its section in `gateway.toml`.
    #[must_use]
    pub fn scheme(self) -> &'static str {
        match self {
            Database::Postgres => "postgres",
            Database::Mysql => "mysql",
            Database::Redis => "redis",
        }
    }

    /// Returns the value for an SQL server of this kind.
    ///
    /// # Panics
    /// For Redis.
    #[track_caller]
    pub fn choose<T>(self, postgres: T, mysql: T) -> T {
        assert_ne!(self, Database::Redis, "Redis is no SQL server");
        match self {
            Database::Postgres => postgres,
            _ => mysql,
        }
    }

    /// Returns the superuser of a private SQL server.
    #[must_use]
    pub fn superuser(self) -> &'static str {
        self.choose("postgres", "root")
    }

    /// Builds the command that presents tickets: in SQL for one transaction, and in Redis until the
    /// next such command.
    #[must_use]
    pub fn present(self, tickets: &str) -> String {
        match self {
            Database::Postgres => format!("set local fence.ticket = '{tickets}'"),
            Database::Mysql => format!("set @fence_transaction_ticket = '{tickets}'"),
            Database::Redis => format!("FENCE TICKET {tickets}"),
        }
    }
}
