//! The table that `fenced-writes` creates behind the user's own gateway, and removes afterwards.
//! No other object of that database is touched, and no message contains the URL's password.

use std::fmt;
use std::str::FromStr;

use crate::target::{ROWS, Target};
use crate::upstream::UpstreamChoice;

use crate::connection;

/// The start of the table's name. Random digits follow, so that runs do not collide.
const NAME_PREFIX: &str = "lockd_loadtest_";

/// An application's URL at a gateway.
#[derive(Clone, PartialEq, Eq)]
pub struct GatewayUrl {
    url: String,
    is_postgres: bool,
}

impl GatewayUrl {
    /// Returns the gateway's `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        let rest = self.url.split_once("://").map_or("", |(_, rest)| rest);
        let rest = rest.rsplit_once('@').map_or(rest, |(_, rest)| rest);
        rest.split(['/', '?']).next().unwrap_or_default()
    }
}

impl FromStr for GatewayUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<GatewayUrl, String> {
        let (url, is_postgres) = match text.split_once("://") {
            Some(("postgres" | "postgresql", _)) => (text.to_owned(), true),
            Some(("mysql" | "mariadb", rest)) => (format!("mysql://{rest}"), false),
            _ => {
                return Err(
                    "--through needs a URL such as postgres://USER:PASSWORD@HOST:PORT/\
                            DATABASE, or the same with mysql://"
                        .to_owned(),
                );
            }
        };
        Ok(GatewayUrl { url, is_postgres })
    }
}

impl fmt::Debug for GatewayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.address())
    }
}

/// A table with one row for each client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    pub gateway: GatewayUrl,
    pub name: String,
}

impl Table {
    /// Creates and fills the table, after checking that the URL leads to a gateway.
    ///
    /// # Errors
    /// A message that names the fix, and the table if it is left behind.
    pub async fn create(gateway: GatewayUrl) -> Result<Table, String> {
        let name = format!("{NAME_PREFIX}{:08x}", rand::random::<u32>());
        let table = Table { gateway, name };
        table.require_gateway().await?;
        let (name, address) = (&table.name, table.gateway.address());
        eprintln!("creating the table {name} through {address}");
        let engine = match table.gateway.is_postgres {
            true => "",
            false => " engine = innodb",
        };
        let create = format!(
            "create table {name} (id bigint primary key, state varchar(255) not null, \
             writes bigint not null){engine}"
        );
        table.run(&create).await.map_err(|error| {
            format!(
                "cannot create the table {name} through {address}: {error}; give --through a \
                 user that may create and drop tables"
            )
        })?;
        let rows = Vec::from_iter((1..=ROWS).map(|id| format!("({id}, 'new', 0)")));
        let fill = format!("insert into {name} values {}", rows.join(", "));
        if let Err(error) = table.run(&fill).await {
            let left = table.remove().await.err();
            let left = left.map_or_else(String::new, |left| format!("; {left}"));
            return Err(format!("cannot fill the table {name}: {error}{left}"));
        }
        Ok(table)
    }

    /// Drops the table.
    ///
    /// # Errors
    /// A message that names the table.
    pub async fn remove(&self) -> Result<(), String> {
        let (name, address) = (&self.name, self.gateway.address());
        let dropped = self.run(&format!("drop table {name}")).await;
        dropped.map_err(|error| {
            format!("cannot remove the table through {address}: {error}; run `drop table {name}`")
        })?;
        eprintln!("removed the table {name}");
        Ok(())
    }

    /// Returns the kind of server, by which a report names it.
    #[must_use]
    pub fn upstream(&self) -> UpstreamChoice {
        match self.gateway.is_postgres {
            true => UpstreamChoice::PrivatePostgres,
            false => UpstreamChoice::Mariadb,
        }
    }

    /// Returns the table's first row.
    #[must_use]
    pub fn target(&self) -> Target {
        let (url, table, id) = (self.gateway.url.clone(), self.name.clone(), 1);
        match self.gateway.is_postgres {
            true => Target::Row {
                connection: url,
                table,
                id,
            },
            false => Target::MariadbRow { url, table, id },
        }
    }

    /// Presents a malformed ticket. A gateway refuses it, while a server alone takes any value, so
    /// that the run would measure unfenced writes.
    async fn require_gateway(&self) -> Result<(), String> {
        let present = match self.gateway.is_postgres {
            true => "select set_config('fence.ticket', 'loadtest', true)",
            false => "set @fence_transaction_ticket = 'loadtest'",
        };
        let address = self.gateway.address();
        match self.run(present).await {
            Err(error) if error.contains("FN003") => Ok(()),
            Err(error) => Err(format!(
                "cannot use the gateway at {address}: {error}; check the URL of --through"
            )),
            Ok(()) => Err(format!(
                "{address} does not check tickets, so it is no gateway: give --through the address \
                 at which the gateway listens"
            )),
        }
    }

    /// Runs a statement on a new connection, because an idle one may not outlast the run.
    async fn run(&self, statement: &str) -> Result<(), String> {
        let mut connection = connection::open(&self.gateway.url).await?;
        let result = connection.try_run(statement).await;
        connection.close().await;
        Ok(result.map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_shown_without_its_password() {
        for url in [
            "postgres://app:secret@gate:6543/shop?sslmode=disable",
            "postgresql://gate:6543?password=secret",
            "mariadb://app:se/c@ret@gate:6543/shop",
        ] {
            let url: GatewayUrl = url.parse().unwrap();
            assert_eq!(format!("{url:?}"), "gate:6543");
        }
        let error = "redis://app:secret@gate".parse::<GatewayUrl>().unwrap_err();
        assert!(!error.contains("secret"), "{error}");
    }
}
