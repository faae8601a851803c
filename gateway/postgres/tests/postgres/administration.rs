//! Administration of a fence in PostgreSQL: runs each command of the guide as written. Also covers
//! upgrades from earlier releases, and replication into and out of guarded tables.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::SystemTime;

use gateway_core::rules::TableLock;
use gateway_fixtures::production::search_path;
use gateway_fixtures::released::captured;
use gateway_fixtures::scenarios::commands::{assert_only_notes, succeed};
use gateway_fixtures::{
    Bed, Database, Fixture, attempt, connect, refused, start_server, start_server_with,
    try_connect, until,
};
use gateway_postgres::check::check;
use gateway_postgres::install::install;
use gateway_postgres::uninstall::uninstall;
use lockd_testbed::manual::blocks;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Statement};

const GUIDE: &str = include_str!("../../../../docs/gateway/postgresql.md");
const RECIPES: &str = include_str!("../../../../docs/operate/grow.md");

/// Creates the guide's database on a private server, and writes `gateway.toml`.
async fn guides_bed() -> Bed {
    let bed = Bed(Fixture::alone(Database::Postgres).await);
    bed.settings().write(&bed.dir);
    bed
}

/// Runs a block of the guide, as this role.
fn run_block(bed: &Fixture, block: &str, role: &str) {
    let server = bed.server.url("postgres", "");
    let block = block
        .replace("postgres://postgres@127.0.0.1/", &server)
        .replace("postgres://fence_admin@10.0.1.1", &server)
        .replace("postgres://fence_admin@10.0.1.3", &server)
        .replace("/etc/lockd/", "")
        .replace("shop", &bed.database);
    succeed(
        Command::new("bash")
            .args(["-e", "-u", "-o", "pipefail", "-c", &block])
            .current_dir(bed.dir.path())
            .env("PATH", search_path())
            .env("RUST_LOG", "error")
            .env("PGHOST", "127.0.0.1")
            .env("PGPORT", bed.server.port().to_string())
            .env("PGUSER", role),
    );
}

const WRITE: &str = "update orders set v = 'x' where id = 1";

async fn is_fenced(client: &Client) -> bool {
    match client.execute(WRITE, &[]).await {
        Ok(1) => false,
        done => {
            assert_eq!(refused(done).0, "FN002");
            true
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_and_its_restoration_are_as_the_guide_says() {
    let bed = guides_bed().await;
    let [dump, restore] = blocks(GUIDE, "## Backups", "sh").try_into().unwrap();
    run_block(&bed, dump, "app");
    let admin = bed.admin().await;
    bed.sql("drop table orders, stock, free").await;
    run_block(&bed, restore, "postgres");
    assert_eq!(bed.value("orders").await, "start");
    assert!(is_fenced(&admin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_for_tests_has_no_fence_and_takes_none_away() {
    let bed = guides_bed().await;
    let without = blocks(RECIPES, "### From a dump", "sh")[0];
    let uninstall = blocks(RECIPES, "### From a snapshot", "sh")[0];
    run_block(&bed, without, "postgres");
    let copy = connect(&bed.server.url("postgres", "staging")).await;
    assert!(!is_fenced(&copy).await);
    // A copy made from a template includes the fence.
    let server = connect(&bed.server.url("postgres", "postgres")).await;
    let again = format!("create database staging template {}", bed.database);
    let drop_copy = "drop database staging with (force)";
    server.batch_execute(drop_copy).await.unwrap();
    until(async || server.batch_execute(&again).await.is_ok()).await;
    let staging = bed
        .settings()
        .with_url(&bed.server.url("fence_gateway", "staging"));
    fs::write(bed.dir.path().join("staging.toml"), staging.to_string()).unwrap();
    let copy = connect(&bed.server.url("postgres", "staging")).await;
    assert!(is_fenced(&copy).await);
    run_block(&bed, uninstall, "postgres");
    assert!(!is_fenced(&copy).await);
    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    assert!(is_fenced(&app).await);
    let app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    assert!(!is_fenced(&app).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn swapped_table_is_guarded_as_documented() {
    let bed = guides_bed().await;
    let [in_one, afterwards] = blocks(GUIDE, "### Tables that are rebuilt", "sh")
        .try_into()
        .unwrap();
    let admin = bed.admin().await;
    // Disable the fence's event trigger, to simulate a server where the administrator may not
    // create one.
    let without = "alter event trigger fence_guard_new_tables disable";
    admin.batch_execute(without).await.unwrap();
    let rebuild = "create table orders_new (like orders including all);
        insert into orders_new select * from orders";
    admin.batch_execute(rebuild).await.unwrap();
    run_block(&bed, in_one, "postgres");
    assert!(is_fenced(&admin).await);
    assert_only_notes(&check(&bed.postgres()).await.unwrap());

    let swap = "begin; alter table orders rename to orders_older;
        create table orders (like orders_old including all);
        insert into orders select * from orders_old; commit";
    admin.batch_execute(swap).await.unwrap();
    assert!(!is_fenced(&admin).await);
    run_block(&bed, afterwards, "postgres");
    assert!(is_fenced(&admin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_survives_a_password_change() {
    let access = "host all fence_gateway 127.0.0.1/32 scram-sha-256".to_owned();
    let server = start_server_with(|options| options.access.push(access));
    let bed = Bed::on(Arc::new(server)).await;
    let dir = bed.dir.path();
    let settings = bed.settings().with_server("password_file = 'password'");
    settings.write(dir);
    let login = |password: &str| {
        let login = format!("fence_gateway:{password}");
        bed.server.url(&login, &bed.database)
    };
    let blocks = blocks(GUIDE, "### The gateway's own password", "sh");
    let change = |password: &str| {
        fs::write(dir.join("password"), format!("{password}\n")).unwrap();
        for block in &blocks {
            run_block(&bed, block, "postgres");
        }
    };
    change("first");
    let gateway = bed.gateway_of(&settings, |_| {}).await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
    change("next");
    assert_eq!(refused(try_connect(&login("first")).await).0, "28P01");
    let cut =
        "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'fence_gateway'";
    bed.sql(cut).await;
    let app = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    assert!(!is_fenced(&app).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn uninstalling_removes_everything_that_was_installed() {
    let bed = guides_bed().await;
    let gateway = bed.gateway().await;
    let holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let app = bed.app(&gateway).await;
    bed.guard("free", "free/{id}").await;
    run_block(
        &bed,
        blocks(RECIPES, "## Remove everything", "sh")[1],
        "postgres",
    );
    let admin = bed.admin().await;
    let left = "select
        (select count(*) from pg_namespace where nspname = 'fence')
        + (select count(*) from pg_trigger where tgname like 'fence%')
        + (select count(*) from pg_roles where rolname like 'fence%')
        + (select count(*) from pg_database where datacl::text like '%fence%')";
    assert_eq!(bed.sql(left).await, ["0"]);
    assert_eq!(attempt(&holder, WRITE).await, "ended");
    assert!(!is_fenced(&app).await);
    bed.install().await;
    assert!(is_fenced(&admin).await);
}

/// The install script of release 8254c1e, for the test configuration with a lock for each row of
/// `stock`.
pub(crate) const RELEASED: &str = "postgres_0.1.0";

/// The statements that the gateway of release 8254c1e prepares.
const RELEASED_CALLS: [&str; 14] = [
    "select started, superuser, port, here from fence.identify($1)",
    "select status, at_lock, at_shown, at_needed, era, told
       from fence.admit($1, $2, $3, $4, $5, $6, $7)",
    "select fence.evict($1, $2, $3, $4)",
    "select fence.give_back($1, $2, $3)",
    "select fence.forget($1, $2, $3)",
    "select fence.begin_era()",
    "select fence.set_horizon($1, $2)",
    "select fence.seed($1, $2, $3)",
    "select fence.retire($1, $2)",
    "select lock, token, drained, sessions, stale_sessions from fence.marks($1)",
    "select fence.is_behind($1, $2)",
    "select fence.is_current($1, $2)",
    "select code, resource, lock, role, application, client, writes,
            extract(epoch from last)::bigint from fence.refusals($1)",
    "select fence.is_guarded(0, 'rows', 'a/{id}'), fence.observes(), fence.unusable_column(0, 'a')",
];

/// Simulates the admin connection of an earlier release's gateway, with its prepared statements.
pub(crate) struct Released {
    client: Client,
    calls: Vec<Statement>,
}

impl Released {
    pub(crate) async fn connect(bed: &Bed) -> Released {
        let client = connect(&bed.server.url("fence_gateway", &bed.database)).await;
        let mut calls = Vec::new();
        for call in RELEASED_CALLS {
            calls.push(client.prepare(call).await.unwrap());
        }
        Released { client, calls }
    }

    async fn admit(&self, session: &Client, token: i64) -> String {
        self.admit_to("orders/1", session, token).await
    }

    /// Presents a ticket for a session, as the gateway of the earlier release does.
    pub(crate) async fn admit_to(&self, lock: &str, session: &Client, token: i64) -> String {
        let pid = "select pg_backend_pid()";
        let pid: i32 = session.query_one(pid, &[]).await.unwrap().get(0);
        let who = self.client.query_one(&self.calls[0], &[&pid]).await;
        let who = who.unwrap();
        let (started, port): (SystemTime, i32) = (who.get("started"), who.get("port"));
        let (locks, tokens) = (vec![lock], vec![token]);
        let presented: [&(dyn ToSql + Sync); 7] =
            [&locks, &tokens, &pid, &started, &port, &token, &200_i32];
        let answer = self.client.query_one(&self.calls[1], &presented).await;
        answer.unwrap().get("status")
    }
}

#[tokio::test]
async fn a_released_gateway_survives_a_fence_upgrade() {
    let bed = Bed::on(Arc::new(start_server())).await;
    let url = bed.admin_url();
    let mut config = bed.postgres();
    config.guards[1].lock = TableLock::parse("stock/{id}").unwrap();
    uninstall(&config, Some(&url)).await.unwrap();
    let admin = bed.admin().await;
    let released = captured(RELEASED).replace("{database}", &bed.database);
    admin.batch_execute(&released).await.unwrap();
    let begin = "select fence.set_horizon(fence.begin_era(), 0)";
    admin.batch_execute(begin).await.unwrap();

    let gateway = Released::connect(&bed).await;
    let (old, new) = (bed.bypass().await, bed.bypass().await);
    assert_eq!(gateway.admit(&old, 5).await, "ok");
    assert!(!is_fenced(&old).await);
    assert_eq!(gateway.admit(&new, 6).await, "advanced");
    let found = check(&config).await.unwrap();
    let remedy = found[0].remedy.as_deref().unwrap();
    assert!(remedy.contains("`gateway install`"), "{found:?}");

    install(&config, Some(&url)).await.unwrap();
    assert_only_notes(&check(&config).await.unwrap());
    // The upgrade leaves marks and sessions unchanged, and the gateway of the earlier release keeps
    // working.
    assert_eq!(refused(old.execute(WRITE, &[]).await).0, "FN001");
    assert!(!is_fenced(&new).await);
    assert_eq!(gateway.admit(&old, 5).await, "stale");
    assert_eq!(gateway.admit(&old, 7).await, "advanced");
    assert!(!is_fenced(&old).await);
    assert_eq!(refused(new.execute(WRITE, &[]).await).0, "FN001");
    Released::connect(&bed).await;
    // Uninstalling also removes the role that the earlier release created.
    assert_eq!(uninstall(&config, Some(&url)).await.unwrap(), []);
}

/// Two databases of one server for logical replication: a publisher and a subscriber.
struct Replication {
    publisher: Bed,
    subscriber: Bed,
}

impl Replication {
    async fn new() -> Replication {
        let server =
            start_server_with(|options| options.settings.push("wal_level = logical".into()));
        let server = Arc::new(server);
        Replication {
            publisher: Bed::on(Arc::clone(&server)).await,
            subscriber: Bed::on(server).await,
        }
    }

    /// Subscribes to a publication. Creates the slot first, because a subscription within one
    /// server cannot create its own.
    async fn subscribe(&self, publication: &str) {
        let slot = "select pg_create_logical_replication_slot('s', 'pgoutput')";
        self.publisher.sql(slot).await;
        let subscription = format!(
            "create subscription s connection 'host=127.0.0.1 port={} user=postgres dbname={}'
               publication {publication} with (create_slot = false, slot_name = 's')",
            self.publisher.server.port(),
            self.publisher.database
        );
        self.subscriber.sql(&subscription).await;
    }

    async fn arrives(&self, rows: &str) {
        let mut subscriber = self.subscriber.0.admin().await;
        let sql = "select coalesce(string_agg(v, ',' order by id), '') from orders";
        until(async || subscriber.run(sql).await == [rows]).await;
    }
}

#[tokio::test]
async fn a_subscription_can_write_to_guarded_tables() {
    let both = Replication::new().await;
    let (publisher, subscriber) = (both.publisher.admin().await, both.subscriber.admin().await);
    let free = "drop trigger fence_guard on orders; create publication p for table orders";
    publisher.batch_execute(free).await.unwrap();
    let empty = "alter table orders disable trigger all; truncate orders;
        alter table orders enable always trigger fence_guard";
    subscriber.batch_execute(empty).await.unwrap();
    both.subscribe("p").await;
    both.arrives("start,start").await;
    for statement in ["truncate orders", "insert into orders values (1, 'next')"] {
        publisher.batch_execute(statement).await.unwrap();
    }
    both.arrives("next").await;
    // Repeat the test with a guard rule that gives each row its own lock, because such a rule uses
    // other triggers.
    both.subscriber.guard("orders", "orders/{id}").await;
    let more = "truncate orders; insert into orders values (1, 'a'), (2, 'b')";
    publisher.batch_execute(more).await.unwrap();
    both.arrives("a,b").await;
    assert!(is_fenced(&subscriber).await);
}

#[tokio::test]
async fn the_remedy_for_an_all_tables_publication_works() {
    let both = Replication::new().await;
    let (publisher, subscriber) = (&both.publisher.0, &both.subscriber);
    publisher
        .sql("create publication everything for all tables")
        .await;
    subscriber
        .sql("drop schema fence cascade; truncate orders, stock")
        .await;
    let found = check(&both.publisher.postgres()).await.unwrap();
    let named = found.iter().find(|one| one.what.ends_with(": everything"));
    let remedy = named.and_then(|one| one.remedy.as_deref());
    subscriber.sql(remedy.unwrap()).await;
    both.subscribe("everything").await;
    both.arrives("start,start").await;
    let gateway = publisher.gateway().await;
    let mut app = publisher.holder(gateway.address, &[("orders/1", 5)]).await;
    app.run("update orders set v = 'fenced'").await;
    both.arrives("fenced,fenced").await;
}
