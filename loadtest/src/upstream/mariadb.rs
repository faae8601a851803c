//! The demo's database on a private MariaDB or MySQL server. It is deleted with the server.

use std::net::SocketAddr;

use lockd_testbed::fenced::GatewayConfig;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Opts};

use super::database::password;
use crate::target::{ROW, ROWS, Target};

const DATABASE: &str = "lockd_demo";

/// The name of the demo's guarded table in MariaDB or MySQL.
pub(super) const TABLE: &str = "orders";

/// An unguarded table with the same columns and rows as [`TABLE`].
const PLAIN_TABLE: &str = "plain_orders";

/// The application's account.
const APPLICATION: &str = "lockd_demo_application";

/// The gateway's account, which the installation creates.
const GATEWAY: &str = "lockd_demo_gateway";

/// The MariaDB or MySQL database that the demo creates for itself.
pub(super) struct Database {
    admin_url: String,
    /// `host:port` of the server.
    address: String,
    application_password: String,
    gateway_password: String,
}

impl Database {
    /// Creates the database with its tables and the application's account.
    ///
    /// # Errors
    /// If the URL is invalid or the server refuses a statement.
    pub(super) async fn create(admin_url: &str) -> Result<Database, String> {
        let options = Opts::from_url(admin_url).map_err(|error| error.to_string())?;
        let address = format!("{}:{}", options.ip_or_hostname(), options.tcp_port());
        let database = Database {
            admin_url: format!("mysql://{}@{address}", login(&options)),
            address,
            application_password: password(),
            gateway_password: password(),
        };
        let filled = database.fill(options).await;
        filled.map(|()| database).map_err(|error| error.to_string())
    }

    async fn fill(&self, options: Opts) -> Result<(), mysql_async::Error> {
        let rows: Vec<String> = (1..=ROWS).map(|id| format!("({id}, 'new', 0)")).collect();
        let (rows, password) = (rows.join(", "), &self.application_password);
        let mut statements = vec![
            format!("create database {DATABASE}"),
            format!("create user {APPLICATION} identified by '{password}'"),
            format!("grant select, insert, update, delete on {DATABASE}.* to {APPLICATION}"),
        ];
        for table in [TABLE, PLAIN_TABLE] {
            statements.push(format!(
                "create table {DATABASE}.{table} (id bigint primary key, \
                 state varchar(255) not null, writes bigint not null) engine = innodb"
            ));
            statements.push(format!("insert into {DATABASE}.{table} values {rows}"));
        }
        let mut admin = Conn::new(options).await?;
        for statement in statements {
            admin.query_drop(statement).await?;
        }
        admin.disconnect().await
    }

    /// Returns this database's section of the gateway's configuration.
    #[must_use]
    pub(super) fn gateway_settings(&self) -> GatewayConfig {
        let (password, address) = (&self.gateway_password, &self.address);
        let url = format!("mysql://{GATEWAY}:{password}@{address}/{DATABASE}?require_ssl=false");
        GatewayConfig::default().set("mysql.url", url)
    }

    /// Returns the administrator's URL, without a database.
    #[must_use]
    pub(super) fn admin_url(&self) -> String {
        self.admin_url.clone()
    }

    /// Returns a row of the guarded table, reached through the gateway.
    #[must_use]
    pub(super) fn target(&self, gateway: SocketAddr) -> Target {
        self.row(&gateway.to_string(), TABLE)
    }

    /// Returns a row of the unguarded table, reached directly.
    #[must_use]
    pub(super) fn plain_target(&self) -> Target {
        self.row(&self.address, PLAIN_TABLE)
    }

    fn row(&self, address: &str, table: &str) -> Target {
        let password = &self.application_password;
        Target::MariadbRow {
            // Set `prefer_socket=false`: by default, the driver would switch to the server's Unix
            // socket and bypass the gateway.
            url: format!(
                "mysql://{APPLICATION}:{password}@{address}/{DATABASE}?prefer_socket=false"
            ),
            table: table.to_owned(),
            id: ROW,
        }
    }
}

/// Returns the login part of a URL: `user` or `user:password`.
fn login(options: &Opts) -> String {
    let parts = [options.user(), options.pass()];
    parts.into_iter().flatten().collect::<Vec<_>>().join(":")
}
