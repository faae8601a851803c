//! The database servers of the manual's production set-up, with the users of its page.

use lockd_testbed::postgres::{self, Options};
use lockd_testbed::{Server, mariadb};

use super::Site;
use crate::common::Database;
use crate::common::mysql::is_mysql;

/// The tutorial's table, with a count of each row's updates.
pub const ORDERS: &str = r"
    create database shop;
    \connect shop
    create table orders (id bigint primary key, shipped boolean, writes int default 0);
    insert into orders values (41), (42), (43);
    create function count_write() returns trigger language plpgsql
      as 'begin new.writes = old.writes + 1; return new; end';
    create trigger count before update on orders for each row execute function count_write();";

/// The table of [`ORDERS`] in MariaDB and MySQL.
const MYSQL_ORDERS: &str = "
    create database shop;
    create table shop.orders (id bigint primary key, shipped boolean, writes int default 0);
    insert into shop.orders (id) values (41), (42), (43);
    create trigger shop.count before update on shop.orders
      for each row set new.writes = old.writes + 1;";

/// Keeps the page's users from the test server's lines that trust everybody.
const NO_OTHER_ACCESS: &str = "host all fence_admin,fence_gateway,nightly,app all reject";

impl Site {
    /// Starts a primary with the page's users, and its replica.
    pub fn start_pair(&self) -> (Server, Server) {
        let primary = self.start_primary();
        if self.kind == Database::Postgres {
            let replica = postgres::replica(&primary).unwrap();
            return (primary, replica);
        }
        let replica = self.start_mysql(2);
        let (follow, source) = match is_mysql() {
            true => ("change replication source to", "source"),
            false => ("change master to", "master"),
        };
        let follow = format!(
            "set global read_only = on; {follow} {source}_host = '127.0.0.1', {source}_port = {}, \
             {source}_user = 'root', {source}_ssl = 1 \
             /*M! , master_ssl_verify_server_cert = 0 */; start replica",
            primary.port()
        );
        self.query(&replica, &follow);
        (primary, replica)
    }

    pub fn start_primary(&self) -> Server {
        if self.kind == Database::Mysql {
            let primary = self.start_mysql(1);
            let [users, in_mariadb, in_mysql] = self.database_blocks("sql", "");
            let grants = if is_mysql() { in_mysql } else { in_mariadb };
            self.query(&primary, &format!("{MYSQL_ORDERS}\n{users}{grants}"));
            return primary;
        }
        let [settings] = self.database_blocks("ini", ".");
        let [access] = self.database_blocks("text", ".");
        let [users] = self.database_blocks("sql", ".");
        let listen = format!("listen_addresses = '{}'", self.database_address());
        let primary = postgres::start(&Options {
            settings: vec![settings, listen, "shared_buffers = 16MB".into()],
            access: vec![access, NO_OTHER_ACCESS.into()],
            files: self.database_files(),
            initdb: vec!["--wal-segsize=1"],
        })
        .unwrap();
        self.psql(&primary, "postgres", &format!("{ORDERS}\n{users}"));
        primary
    }

    /// Returns the number of updates of the orders 41, 42 and 43.
    pub fn writes(&self, server: &Server) -> [u32; 3] {
        let table = self.choose("orders", "shop.orders");
        let rows = self.query(server, &format!("select writes from {table} order by id"));
        let counts = Vec::from_iter(rows.lines().map(|it| it.parse().expect(&rows)));
        counts.try_into().expect(&rows)
    }

    /// Runs statements as the superuser, in PostgreSQL in the database `shop`.
    pub fn query(&self, server: &Server, sql: &str) -> String {
        if self.kind == Database::Postgres {
            return self.psql(server, "shop", sql);
        }
        let socket = server.directory().join("socket");
        let client = "mariadb --no-defaults --skip-ssl --skip-column-names --user=root --socket";
        let script = format!("{client} {} <<'END'\n{sql}\nEND", socket.display());
        self.run("own", &script)
    }

    pub fn psql(&self, server: &Server, database: &str, sql: &str) -> String {
        let url = server.url("postgres", database);
        let psql = format!("psql -qAt -v ON_ERROR_STOP=1 {url} <<'END'\n{sql}\nEND");
        self.run("own", &psql)
    }

    /// Starts a server with the page's settings and a binary log.
    fn start_mysql(&self, id: u32) -> Server {
        let [settings] = self.database_blocks("ini", "{dir}");
        let address = self.database_address();
        let own = format!("server_id = {id}\nlog_bin = {{dir}}/binlog\nbind_address = {address}");
        let settings = settings.lines().chain(own.lines());
        let flags: Vec<_> = settings
            .map(|line| format!("--{}", line.replace(" = ", "=")))
            .collect();
        let flags: Vec<_> = flags.iter().map(String::as_str).collect();
        mariadb::start(&flags, &self.database_files()).unwrap()
    }
}
