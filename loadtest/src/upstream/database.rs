//! The demo's own database on a PostgreSQL server: created before the demo and removed after it,
//! along with the roles that the demo created.

use lockd_testbed::fenced::GatewayConfig;
use rand::random;
use tokio_postgres::config::Host;
use tokio_postgres::{Client, NoTls};

use crate::target::{PLAIN_TABLE, ROWS, TABLE};

/// Name of the demo's database, which must not exist yet.
pub(super) const DATABASE: &str = "lockd_demo";

/// The application's database role.
const APPLICATION: &str = "lockd_demo_application";

/// The gateway's database role.
const GATEWAY: &str = "lockd_demo_gateway";

/// Owner of the fence's schema, made by the gateway's installation.
const FENCE_OWNER: &str = "fence_owner";

/// The PostgreSQL database that the demo creates for itself.
pub struct Database {
    admin_url: String,
    address: String,
    application_password: String,
    gateway_password: String,
    /// Whether the fence's owner role existed before the demo, and so must not be dropped.
    keep_fence_owner: bool,
}

impl Database {
    /// Creates the database with its table and the application's role.
    ///
    /// # Errors
    /// If the URL is invalid or the server refuses a statement.
    pub async fn create(admin_url: &str) -> Result<Database, String> {
        let database = Database {
            admin_url: admin_url.to_owned(),
            address: address(admin_url)?,
            application_password: password(),
            gateway_password: password(),
            keep_fence_owner: false,
        };
        let admin = connect(admin_url, None).await?;
        database.refuse_leftovers(&admin).await?;
        let keep_fence_owner = exists(&admin, "pg_roles", "rolname", FENCE_OWNER).await?;
        let database = Database {
            keep_fence_owner,
            ..database
        };
        if let Err(error) = database.fill(&admin).await {
            // Remove the half-created database, which would block the demo's next run.
            let _ = database.remove().await;
            return Err(error);
        }
        Ok(database)
    }

    async fn refuse_leftovers(&self, admin: &Client) -> Result<(), String> {
        if exists(admin, "pg_database", "datname", DATABASE).await? {
            return Err(format!(
                "there is a database {DATABASE} already, perhaps from a demo that was killed: \
                 if nobody needs it, `drop database {DATABASE}` and start again"
            ));
        }
        for role in [APPLICATION, GATEWAY] {
            if exists(admin, "pg_roles", "rolname", role).await? {
                return Err(format!(
                    "there is a role {role} already, perhaps from a demo that was killed: if \
                     nobody needs it, `drop role {role}` and start again"
                ));
            }
        }
        Ok(())
    }

    async fn fill(&self, admin: &Client) -> Result<(), String> {
        let create = [
            format!("create database {DATABASE}"),
            format!(
                "create role {APPLICATION} login password '{}'",
                self.application_password
            ),
        ];
        for statement in &create {
            run(admin, statement).await?;
        }
        let inside = connect(&self.admin_url, Some(DATABASE)).await?;
        let table = format!(
            "create table {TABLE} (id bigint primary key, state text not null);
             insert into {TABLE} select id, 'new' from generate_series(1, {ROWS}) id;
             grant select, insert, update, delete on {TABLE} to {APPLICATION}"
        );
        run(&inside, &table).await
    }

    /// Creates an unguarded copy of the table, as a baseline. Returns a connection string that
    /// bypasses the gateway.
    ///
    /// # Errors
    /// If the server refuses a statement.
    pub async fn make_plain_table(&self) -> Result<String, String> {
        let inside = connect(&self.admin_url, Some(DATABASE)).await?;
        let table = format!(
            "create table {PLAIN_TABLE} (like {TABLE} including all);
             insert into {PLAIN_TABLE} select * from {TABLE};
             grant select, update on {PLAIN_TABLE} to {APPLICATION}"
        );
        run(&inside, &table).await?;
        Ok(self.url(&self.address))
    }

    /// Returns this database's section of the gateway's configuration. Like the direct
    /// connections, the gateway's have no TLS.
    #[must_use]
    pub fn gateway_settings(&self) -> GatewayConfig {
        let (password, address) = (&self.gateway_password, &self.address);
        let url = format!("postgres://{GATEWAY}:{password}@{address}/{DATABASE}");
        GatewayConfig::parse("postgres.tls = 'disable'").with_url(&url)
    }

    /// Returns the application's connection string through the gateway.
    #[must_use]
    pub fn application(&self, gateway: std::net::SocketAddr) -> String {
        self.url(&gateway.to_string())
    }

    fn url(&self, address: &str) -> String {
        let password = &self.application_password;
        format!("postgresql://{APPLICATION}:{password}@{address}/{DATABASE}")
    }

    /// Returns the administrator's URL without its database name, which names another database than
    /// the demo's.
    #[must_use]
    pub fn admin_url(&self) -> String {
        without_database(&self.admin_url)
    }

    /// Drops the database and the roles that the demo created.
    ///
    /// # Errors
    /// If a statement fails, which leaves objects behind.
    pub async fn remove(self) -> Result<(), String> {
        let admin = connect(&self.admin_url, None).await?;
        let mut statements = vec![
            format!("drop database if exists {DATABASE} with (force)"),
            format!("drop role if exists {APPLICATION}"),
            format!("drop role if exists {GATEWAY}"),
        ];
        if !self.keep_fence_owner {
            statements.push(format!("drop role if exists {FENCE_OWNER}"));
        }
        for statement in &statements {
            run(&admin, statement).await?;
        }
        Ok(())
    }
}

/// Connects to `database`, or to the database in the URL.
pub async fn connect(url: &str, database: Option<&str>) -> Result<Client, String> {
    let mut config = parse(url)?;
    if let Some(database) = database {
        config.dbname(database);
    }
    let (client, connection) = config.connect(NoTls).await.map_err(|e| words(&e))?;
    // Ignore the connection task's result: a connection error also fails the statements.
    tokio::spawn(async move { drop(connection.await) });
    Ok(client)
}

async fn exists(client: &Client, table: &str, column: &str, name: &str) -> Result<bool, String> {
    let query = format!("select 1 from {table} where {column} = $1");
    let found = client.query_opt(&query, &[&name]).await;
    found
        .map(|row| row.is_some())
        .map_err(|error| words(&error))
}

/// Runs statements that have no parameters.
pub async fn run(client: &Client, statement: &str) -> Result<(), String> {
    let done = client.batch_execute(statement).await;
    done.map_err(|error| format!("{} (in `{}`)", words(&error), without_password(statement)))
}

fn without_password(statement: &str) -> &str {
    statement.split(" password ").next().unwrap_or_default()
}

fn words(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(refusal) => format!("{}: {}", refusal.code().code(), refusal.message()),
        None => error.to_string(),
    }
}

fn parse(url: &str) -> Result<tokio_postgres::Config, String> {
    let wrong = |error| format!("{error}; write postgres=postgres://user:password@host:port/db");
    url.parse().map_err(wrong)
}

fn without_database(url: &str) -> String {
    let (location, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    let server = location.rsplit_once('/');
    let server = server.filter(|(server, _)| !server.ends_with('/'));
    format!("{}{query}", server.map_or(location, |(server, _)| server))
}

/// Returns the `host:port` of the server in this URL.
fn address(url: &str) -> Result<String, String> {
    let config = parse(url)?;
    let port = config.get_ports().first().copied().unwrap_or(5432);
    match config.get_hosts() {
        [Host::Tcp(host)] if host.contains(':') => Ok(format!("[{host}]:{port}")),
        [Host::Tcp(host)] => Ok(format!("{host}:{port}")),
        _ => Err("the PostgreSQL URL must name exactly one TCP host".to_owned()),
    }
}

pub(super) fn password() -> String {
    format!("{:032x}", random::<u128>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_is_taken_from_the_url() {
        let of = |url: &str| address(url);
        assert_eq!(
            of("postgres://u:p@db.example:5433/x"),
            Ok("db.example:5433".into())
        );
        assert_eq!(of("postgres://u@[::1]/x"), Ok("[::1]:5432".into()));
        assert!(of("postgres://u@/x?host=/tmp").is_err());
        assert!(of("nonsense").is_err());
    }

    #[test]
    fn the_database_is_removed_from_the_url() {
        let removed = without_database("postgres://u@h:1/x?sslmode=disable");
        assert_eq!(removed, "postgres://u@h:1?sslmode=disable");
        assert_eq!(without_database("postgres://u@h"), "postgres://u@h");
    }

    #[test]
    fn a_password_is_not_shown_in_an_error() {
        let statement = format!("create role x login password '{}'", password());
        assert_eq!(without_password(&statement), "create role x login");
    }
}
