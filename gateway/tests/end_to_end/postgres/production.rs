//! Runs the manual's production set-up on PostgreSQL with a streaming replica.

use lockd_testbed::Server;
use lockd_testbed::postgres::{self, Options, replication};

use crate::common::production::{Kind, Site, counts, retry};

/// The tutorial's table, with a count of each row's updates.
pub(crate) const ORDERS: &str = r"
    create database shop;
    \connect shop
    create table orders (id bigint primary key, shipped boolean, writes int default 0);
    insert into orders values (41), (42), (43);
    create function count_write() returns trigger language plpgsql
      as 'begin new.writes = old.writes + 1; return new; end';
    create trigger count before update on orders for each row execute function count_write();";

/// Keeps the page's users from the test server's lines that trust everybody.
const NO_OTHER_ACCESS: &str = "host all fence_admin,fence_gateway,nightly,app all reject";

#[test]
fn production_page_fences_a_cron_job_before_and_after_a_switchover() {
    let mut site = Site::new(Kind::Postgres);
    let (mut primary, replica) = start_pair(&site);
    site.set_up(primary.port(), replica.port());
    site.assert_renewable();

    site.assert_job_writes(|site| writes(site, &primary));
    site.assert_fenced(|site| writes(site, &primary));
    site.assert_application_writes();
    let bound = "URL=${DATABASE_URL%&channel_binding*} gateway verify --login URL";
    let said = site.run_job(bound).unwrap_err();
    assert!(said.contains("channel_binding=disable"), "{said}");

    let written = writes(&site, &primary);
    retry(|| match writes(&site, &replica) == written {
        true => Ok(()),
        false => Err(replica.log()),
    });
    primary.stop();
    replication::promote(&replica).unwrap();
    site.await_gateways();
    site.assert_fenced(|site| writes(site, &replica));
}

/// Starts a primary with the page's users, and its replica.
pub(crate) fn start_pair(site: &Site) -> (Server, Server) {
    let primary = start_primary(site);
    let replica = postgres::replica(&primary).unwrap();
    (primary, replica)
}

pub(crate) fn start_primary(site: &Site) -> Server {
    let [settings] = site.database_blocks("ini", ".");
    let [access] = site.database_blocks("text", ".");
    let [users] = site.database_blocks("sql", ".");
    let listen = format!("listen_addresses = '{}'", site.database_address());
    let primary = postgres::start(&Options {
        settings: vec![settings, listen, "shared_buffers = 16MB".into()],
        access: vec![access, NO_OTHER_ACCESS.into()],
        files: site.database_files(),
        initdb: vec!["--wal-segsize=1"],
    })
    .unwrap();
    query(site, &primary, "postgres", &format!("{ORDERS}\n{users}"));
    primary
}

pub(crate) fn writes(site: &Site, server: &Server) -> [u32; 3] {
    let sql = "select writes from orders order by id";
    counts(&query(site, server, "shop", sql))
}

/// Runs statements as the superuser.
pub(crate) fn query(site: &Site, server: &Server, database: &str, sql: &str) -> String {
    let url = server.url("postgres", database);
    let psql = format!("psql -qAt -v ON_ERROR_STOP=1 {url} <<'END'\n{sql}\nEND");
    site.run("own", &psql)
}
