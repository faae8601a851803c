//! Runs the manual's production set-up on MariaDB or MySQL with a replica.

use lockd_testbed::{Server, mariadb};

use crate::common::mysql::is_mysql;
use crate::common::production::{Kind, Site, counts, retry};

/// The tutorial's table, with a count of each row's updates.
const ORDERS: &str = "
    create database shop;
    create table shop.orders (id bigint primary key, shipped boolean, writes int default 0);
    insert into shop.orders (id) values (41), (42), (43);
    create trigger shop.count before update on shop.orders
      for each row set new.writes = old.writes + 1;";

#[test]
fn production_page_fences_a_cron_job_before_and_after_a_switchover() {
    let mut site = Site::new(Kind::Mysql);
    let (primary, replica) = start_pair(&site);
    site.set_up(primary.port(), replica.port());

    site.assert_job_writes(|site| writes(site, &primary));
    site.assert_fenced(|site| writes(site, &primary));
    site.assert_application_writes();

    // The marker is the old primary's last transaction, so the replica has all others before it.
    let demote = "set global read_only = on; create database marker";
    query(&site, &primary, demote);
    retry(|| match query(&site, &replica, "show databases") {
        databases if databases.contains("marker") => Ok(()),
        _ => Err(replica.log()),
    });
    let promote = "stop replica; reset replica all; set global read_only = off";
    query(&site, &replica, promote);
    site.await_gateways();
    site.assert_fenced(|site| writes(site, &replica));
}

/// Starts a server with the page's settings and a binary log.
fn start(site: &Site, id: u32) -> Server {
    let [settings] = site.database_blocks("ini", "{dir}");
    let address = site.database_address();
    let own = format!("server_id = {id}\nlog_bin = {{dir}}/binlog\nbind_address = {address}");
    let settings = settings.lines().chain(own.lines());
    let flags: Vec<_> = settings
        .map(|line| format!("--{}", line.replace(" = ", "=")))
        .collect();
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    mariadb::start(&flags, &site.database_files()).unwrap()
}

/// Starts a primary with the page's users, and its replica.
pub(crate) fn start_pair(site: &Site) -> (Server, Server) {
    let (primary, replica) = (start_primary(site), start(site, 2));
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
    query(site, &replica, &follow);
    (primary, replica)
}

pub(crate) fn start_primary(site: &Site) -> Server {
    let primary = start(site, 1);
    let [users, in_mariadb, in_mysql] = site.database_blocks("sql", "");
    let grants = if is_mysql() { in_mysql } else { in_mariadb };
    query(site, &primary, &format!("{ORDERS}\n{users}{grants}"));
    primary
}

pub(crate) fn writes(site: &Site, server: &Server) -> [u32; 3] {
    let sql = "select writes from shop.orders order by id";
    counts(&query(site, server, sql))
}

/// Runs statements as `root`.
pub(crate) fn query(site: &Site, server: &Server, sql: &str) -> String {
    let socket = server.directory().join("socket");
    let client = "mariadb --no-defaults --skip-ssl --skip-column-names --user=root --socket";
    let script = format!("{client} {} <<'END'\n{sql}\nEND", socket.display());
    site.run("own", &script)
}
