//! Administration of a fence in PostgreSQL: runs each command of the guide as written. Also covers
//! upgrades from earlier releases, and replication into and out of guarded tables.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::SystemTime;

use gateway::backend::postgres::check::check;
use gateway::backend::postgres::install::install;
use gateway::backend::postgres::uninstall::uninstall;
use gateway::config::Upstream;
use gateway::rules::TableLock;
use gateway::telemetry::findings::Severity;
use lockd_testbed::manual::blocks;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Statement};

use crate::common::{
    Bed, attempt, connect, refused, start_server, start_server_with, try_connect, until,
};

const GUIDE: &str = include_str!("../../../../docs/gateway/postgresql.md");
const RECIPES: &str = include_str!("../../../../docs/operate/grow.md");

/// A private server with the guide's database, and a directory to run the guide's commands in.
struct Shell {
    bed: Bed,
}

impl Shell {
    async fn new() -> Shell {
        let bed = Bed::on(Arc::new(start_server())).await;
        let shell = Shell { bed };
        let file = shell.bed.dir.path().join("gateway.toml");
        fs::write(file, shell.bed.config_text()).unwrap();
        shell
    }

    /// Runs a block of the guide, as this role.
    fn run(&self, block: &str, role: &str) {
        let programs = std::path::Path::new(env!("CARGO_BIN_EXE_gateway"));
        let path = format!(
            "{}:{}:{}",
            programs.parent().unwrap().display(),
            lockd_testbed::postgres::programs().unwrap().display(),
            std::env::var("PATH").unwrap()
        );
        let server = self.bed.server.url("postgres", "");
        let block = block
            .replace("postgres://postgres@127.0.0.1/", &server)
            .replace("postgres://fence_admin@10.0.1.1", &server)
            .replace("postgres://fence_admin@10.0.1.3", &server)
            .replace("/etc/lockd/", "")
            .replace("shop", &self.bed.database);
        let output = Command::new("bash")
            .args(["-e", "-u", "-o", "pipefail", "-c", &block])
            .current_dir(self.bed.dir.path())
            .env("PATH", path)
            .env("RUST_LOG", "error")
            .env("PGHOST", "127.0.0.1")
            .env("PGPORT", self.bed.server.port().to_string())
            .env("PGUSER", role)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{block}\n{said}");
    }

    async fn database(&self, name: &str) -> Client {
        connect(&self.bed.server.url("postgres", name)).await
    }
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
    let shell = Shell::new().await;
    let blocks = blocks(GUIDE, "## Backups", "sh");
    let [dump, restore] = &blocks[..] else {
        panic!("{blocks:?}")
    };
    shell.run(dump, "app");
    let admin = shell.bed.admin().await;
    admin
        .batch_execute("drop table orders, stock, free")
        .await
        .unwrap();
    shell.run(restore, "postgres");
    assert_eq!(shell.bed.value("orders").await, "start");
    assert!(is_fenced(&admin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_for_tests_has_no_fence_and_takes_none_away() {
    let shell = Shell::new().await;
    let without = blocks(RECIPES, "### From a dump", "sh")[0];
    let uninstall = blocks(RECIPES, "### From a snapshot", "sh")[0];
    shell.run(without, "postgres");
    let copy = shell.database("staging").await;
    assert!(!is_fenced(&copy).await);
    // A copy made from a template includes the fence.
    let server = shell.database("postgres").await;
    let again = format!("create database staging template {}", shell.bed.database);
    let drop_copy = "drop database staging with (force)";
    server.batch_execute(drop_copy).await.unwrap();
    until(async || server.batch_execute(&again).await.is_ok()).await;
    let file = shell.bed.dir.path().join("staging.toml");
    let address = format!("/{}\"", shell.bed.database);
    fs::write(
        file,
        shell.bed.config_text().replace(&address, "/staging\""),
    )
    .unwrap();
    let copy = shell.database("staging").await;
    assert!(is_fenced(&copy).await);
    shell.run(uninstall, "postgres");
    assert!(!is_fenced(&copy).await);
    let gateway = shell.bed.gateway().await;
    let app = shell.bed.app(&gateway).await;
    assert!(is_fenced(&app).await);
    let app = shell.bed.holder(gateway.address, &[("orders/1", 5)]).await;
    assert!(!is_fenced(&app).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn swapped_table_is_guarded_as_documented() {
    let shell = Shell::new().await;
    let blocks = blocks(GUIDE, "### Tables that are rebuilt", "sh");
    let [in_one, afterwards] = &blocks[..] else {
        panic!("{blocks:?}")
    };
    let admin = shell.bed.admin().await;
    // Disable the fence's event trigger, to simulate a server where the administrator may not
    // create one.
    let without = "alter event trigger fence_guard_new_tables disable";
    admin.batch_execute(without).await.unwrap();
    let rebuild = "create table orders_new (like orders including all);
        insert into orders_new select * from orders";
    admin.batch_execute(rebuild).await.unwrap();
    shell.run(in_one, "postgres");
    assert!(is_fenced(&admin).await);
    let findings = check(&shell.bed.postgres()).await.unwrap();
    assert!(
        findings.iter().all(|one| one.severity == Severity::Note),
        "{findings:?}"
    );

    let swap = "begin; alter table orders rename to orders_older;
        create table orders (like orders_old including all);
        insert into orders select * from orders_old; commit";
    admin.batch_execute(swap).await.unwrap();
    assert!(!is_fenced(&admin).await);
    shell.run(afterwards, "postgres");
    assert!(is_fenced(&admin).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_survives_a_password_change() {
    let access = "host all fence_gateway 127.0.0.1/32 scram-sha-256".to_owned();
    let server = start_server_with(|options| options.access.push(access));
    let bed = Bed::on(Arc::new(server)).await;
    let shell = Shell { bed };
    let (dir, bed) = (shell.bed.dir.path(), &shell.bed);
    let section = "[postgres]\npassword_file = \"password\"";
    let text = bed.config_text().replace("[postgres]", section);
    fs::write(dir.join("gateway.toml"), text).unwrap();
    let login = |password: &str| {
        let login = format!("fence_gateway:{password}");
        bed.server.url(&login, &bed.database)
    };
    let blocks = blocks(GUIDE, "### The gateway's own password", "sh");
    let change = |password: &str| {
        fs::write(dir.join("password"), format!("{password}\n")).unwrap();
        for block in &blocks {
            shell.run(block, "postgres");
        }
    };
    change("first");
    let gateway = bed.gateway_with(|config| {
        if let Upstream::Postgres(postgres) = &mut config.upstream {
            postgres.password_file = Some(dir.join("password"));
        }
    });
    let gateway = gateway.await;
    bed.holder(gateway.address, &[("orders/1", 5)]).await;
    change("next");
    assert_eq!(refused(try_connect(&login("first")).await).0, "28P01");
    let cut =
        "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'fence_gateway'";
    bed.admin().await.batch_execute(cut).await.unwrap();
    let app = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    assert!(!is_fenced(&app).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn uninstalling_removes_everything_that_was_installed() {
    let shell = Shell::new().await;
    let gateway = shell.bed.gateway().await;
    let holder = shell.bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let app = shell.bed.app(&gateway).await;
    shell.bed.guard("free", "free/{id}").await;
    shell.run(blocks(RECIPES, "## Remove everything", "sh")[1], "postgres");
    let admin = shell.bed.admin().await;
    let left = "select
        (select count(*) from pg_namespace where nspname = 'fence')
        + (select count(*) from pg_trigger where tgname like 'fence%')
        + (select count(*) from pg_roles where rolname like 'fence%')
        + (select count(*) from pg_database where datacl::text like '%fence%')";
    assert_eq!(
        admin.query_one(left, &[]).await.unwrap().get::<_, i64>(0),
        0
    );
    assert_eq!(attempt(&holder, WRITE).await, "ended");
    assert!(!is_fenced(&app).await);
    shell.bed.install().await;
    assert!(is_fenced(&admin).await);
}

/// The install script of release 8254c1e, for the test configuration with a lock for each row of
/// `stock`.
pub(crate) const RELEASED: &str = include_str!("../released/postgres_0.1.0.sql");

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
    let url = bed.server.url("postgres", &bed.database);
    let mut config = bed.postgres();
    config.guards[1].lock = TableLock::parse("stock/{id}").unwrap();
    uninstall(&config, Some(&url)).await.unwrap();
    let admin = bed.admin().await;
    let released = RELEASED.replace("{database}", &bed.database);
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
    let found = check(&config).await.unwrap();
    assert!(
        found.iter().all(|one| one.severity == Severity::Note),
        "{found:?}"
    );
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
        let publisher = self.publisher.admin().await;
        publisher.batch_execute(slot).await.unwrap();
        let subscription = format!(
            "create subscription s connection 'host=127.0.0.1 port={} user=postgres dbname={}'
               publication {publication} with (create_slot = false, slot_name = 's')",
            self.publisher.server.port(),
            self.publisher.database
        );
        let subscriber = self.subscriber.admin().await;
        subscriber.batch_execute(&subscription).await.unwrap();
    }

    async fn arrives(&self, rows: &str) {
        let subscriber = self.subscriber.admin().await;
        let sql = "select coalesce(string_agg(v, ',' order by id), '') from orders";
        until(async || {
            subscriber
                .query_one(sql, &[])
                .await
                .unwrap()
                .get::<_, &str>(0)
                == rows
        })
        .await;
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
    let (publisher, subscriber) = (both.publisher.admin().await, both.subscriber.admin().await);
    publisher
        .batch_execute("create publication everything for all tables")
        .await
        .unwrap();
    let bare = "drop schema fence cascade; truncate orders, stock";
    subscriber.batch_execute(bare).await.unwrap();
    let found = check(&both.publisher.postgres()).await.unwrap();
    let named = found.iter().find(|one| one.what.ends_with(": everything"));
    let remedy = named.and_then(|one| one.remedy.as_deref());
    subscriber.batch_execute(remedy.unwrap()).await.unwrap();
    both.subscribe("everything").await;
    both.arrives("start,start").await;
    let gateway = both.publisher.gateway().await;
    let app = both
        .publisher
        .holder(gateway.address, &[("orders/1", 5)])
        .await;
    app.batch_execute("update orders set v = 'fenced'")
        .await
        .unwrap();
    both.arrives("fenced,fenced").await;
}
