//! The guard in MariaDB and MySQL while the schema changes: the class of each finding, installing
//! on a server in use, patterns of schemas, and migrations.

use gateway_fixtures::mysql::{MysqlBed, code, is_mysql, number, refused, run, run_all};
use gateway_fixtures::scenarios::commands::{self, Class, assert_only_notes};
use gateway_mysql::check::check;
use gateway_mysql::config::MysqlConfig;
use gateway_mysql::{install, uninstall};
use lockd_testbed::manual::block_with;

const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// Test cases, each with a schema change, a part of the finding that it causes, the finding's
/// class, and the SQL that undoes it. The table `notes` has a lock for each row. The module
/// `topology` tests the findings about replicas and clusters.
const FINDINGS: [(&str, &str, Class, &str); 19] = [
    (
        "drop trigger fence_u_orders",
        "orders is not under guard",
        Class::Stops,
        "",
    ),
    (
        "rename table orders to moved; create view orders as select * from free",
        "orders is a view",
        Class::Stops,
        "drop view orders; rename table moved to orders",
    ),
    (
        "rename table orders to moved; create table orders like free",
        "orders is not under guard",
        Class::Stops,
        "drop table orders; rename table moved to orders",
    ),
    (
        "alter table stock add constraint up foreign key (id) references free (id) \
         on delete cascade",
        "through the foreign key up",
        Class::Stops,
        "alter table stock drop foreign key up",
    ),
    (
        "alter table stock engine = MyISAM",
        "MyISAM",
        Class::Stops,
        "alter table stock engine = InnoDB",
    ),
    (
        "alter table notes modify id float",
        "notes.id (float)",
        Class::Stops,
        "alter table notes modify id int",
    ),
    (
        "grant update on fence.* to native",
        "'native'@'%' can switch the fence off",
        Class::Stops,
        "revoke update on fence.* from native",
    ),
    (
        "set global binlog_format = statement",
        "binary log takes statements",
        Class::Stops,
        "set global binlog_format = row",
    ),
    (
        "drop table fence.held",
        "fence.held is missing",
        Class::Stops,
        "",
    ),
    (
        "alter table fence.added engine = MyISAM",
        "fence.added has been changed",
        Class::Stops,
        "alter table fence.added engine = InnoDB",
    ),
    (
        "alter table fence.floor comment = 'lockd fence, version 2'",
        "version 2",
        Class::Stops,
        "",
    ),
    ("drop database fence", "not installed", Class::Stops, ""),
    (
        "alter table fence.floor comment = 'lockd fence, version 99'",
        "version 99",
        Class::Harmless,
        "alter table fence.floor comment = ''",
    ),
    (
        "set global read_only = on",
        "read-only",
        Class::Harmless,
        "set global read_only = off",
    ),
    (
        "drop table stock",
        "stock was under guard and has been dropped or renamed",
        Class::Harmless,
        "",
    ),
    (
        "alter table notes modify id varchar(9) collate utf8mb4_general_ci",
        "notes.id has the collation",
        Class::Note,
        "",
    ),
    (
        "create user nearby@'127.0.0.1'",
        "'nearby'@'127.0.0.1' logs in without a password",
        Class::Note,
        "",
    ),
    (
        "grant insert on *.* to native",
        "'native'@'%' can switch the fence off",
        Class::Note,
        "",
    ),
    ("do 0", "can go around the guard", Class::Note, ""),
];

async fn notes_bed(mut bed: MysqlBed, more: &str) -> MysqlBed {
    bed.sql("create table notes (id int primary key)").await;
    bed.add_rule("notes", "notes/{id}");
    let more = more.replace("{db}", &bed.database);
    bed.rules += &more;
    bed.install().await;
    bed
}

async fn assert_found(config: &MysqlConfig, expected: Class, part: &str) {
    commands::assert_found(&check(config).await.unwrap(), expected, part);
}

#[tokio::test]
async fn every_finding_has_its_class() {
    let bed = notes_bed(MysqlBed::alone().await, "").await;
    let mut admin = bed.admin().await;
    let mut other = bed.mysql();
    other.guards[0].lock = other.guards[1].lock.clone();
    assert_found(&other, Class::Stops, "not as its rule says").await;
    other.guards[0].table = "typo".into();
    assert_found(&other, Class::Stops, "there is no table").await;
    other.guards.remove(0);
    assert_found(&other, Class::Note, "by no rule").await;
    other.guards[1].lock = other.guards[1]
        .lock
        .clone()
        .with_migration_lock("m")
        .unwrap();
    assert_found(&other, Class::Harmless, "migration lock").await;
    for (change, says, class, undo) in FINDINGS {
        run_all(&mut admin, &change.split("; ").collect::<Vec<_>>()).await;
        assert_found(&bed.mysql(), class, says).await;
        run_all(&mut admin, &undo.split_terminator("; ").collect::<Vec<_>>()).await;
        bed.install().await;
    }
}

#[tokio::test]
async fn a_bulk_insert_keeps_no_refused_row() {
    let mut bed = notes_bed(MysqlBed::new().await, "").await;
    let mut admin = bed.admin().await;
    let parts = "create table parts (id int primary key) partition by hash (id) partitions 2";
    run_all(&mut admin, &[parts, "insert into parts values (1)"]).await;
    bed.add_rule("parts", "notes/{id}");
    bed.install().await;
    let gateway = bed.gateway().await;
    for (token, table) in [(10, "notes"), (20, "parts")] {
        for (lock, expected) in [("notes/42", "FN001"), ("notes/7", "FN002")] {
            let mut app = bed.unbound_holder(&[(lock, token)]).await;
            let bulk = "set unique_checks = 0, foreign_key_checks = 0, autocommit = 0";
            run_all(&mut app, &[bulk]).await;
            bed.holder(gateway.address, &[("notes/42", token + 1)])
                .await;
            let insert = format!("insert into {table} values (42)");
            assert_eq!(code(&mut app, &insert).await, expected);
            assert_eq!(run(&mut app, "commit").await.is_ok(), is_mysql());
            let kept = format!("select count(*) from {table} where id = 42");
            assert_eq!(number(&mut admin, &kept).await, 0, "{table} {expected}");
        }
    }
}

#[tokio::test]
async fn install_warns_of_keys_with_two_spellings() {
    let mut bed = MysqlBed::alone().await;
    let carts = "create table carts (owner varchar(80) primary key)";
    bed.sql(carts).await;
    bed.add_rule("carts", "carts/{owner}");
    let root = bed.server.url("root", "");
    let notes = install::install(&bed.mysql(), Some(&root)).await.unwrap();
    assert!(
        notes[0].what.contains("carts.owner has the collation"),
        "{notes:?}"
    );
    let exact = if is_mysql() {
        "utf8mb4_0900_bin"
    } else {
        "utf8mb4_nopad_bin"
    };
    assert!(notes[0].remedy.as_ref().unwrap().contains(exact));
    let change = format!("alter table carts modify owner varchar(80) collate {exact}");
    bed.sql(&change).await;
    assert_eq!(
        install::install(&bed.mysql(), Some(&root)).await.unwrap(),
        []
    );
}

#[tokio::test]
async fn tables_with_the_longest_names_are_guarded() {
    let mut bed = MysqlBed::new().await;
    let tables = ["a", "b"].map(|last| "t".repeat(63) + last);
    for table in &tables {
        let create = format!("create table {table} (id int primary key)");
        bed.sql(&create).await;
        bed.add_rule(table, "long/{id}");
    }
    bed.install().await;
    for table in &tables {
        let insert = format!("insert into {table} values (1)");
        assert_eq!(code(&mut bed.bypass().await, &insert).await, "FN002");
    }
    assert_only_notes(&check(&bed.mysql()).await.unwrap());
}

#[tokio::test]
async fn a_migration_lock_covers_all_rows_and_is_fenced() {
    let bed = notes_bed(MysqlBed::new().await, "migration_lock = \"{db}/migrate\"\n").await;
    let gateway = bed.gateway().await;
    let (insert, update) = (
        "insert into notes values (1), (2)",
        "update notes set id = id + 10",
    );
    assert_eq!(code(&mut bed.app(&gateway).await, insert).await, "FN002");
    let mut old = bed.holder(gateway.address, &[("migrate", 5)]).await;
    run_all(&mut old, &[insert, update]).await;
    assert_eq!(code(&mut old, WRITE).await, "FN002");
    let retype = "alter table notes modify id bigint";
    let mut new = bed.holder(gateway.address, &[("migrate", 6)]).await;
    run_all(&mut new, &[retype, update]).await;
    assert_eq!(code(&mut old, "delete from notes").await, "FN001");
}

#[tokio::test]
async fn a_pattern_guards_every_matching_schema() {
    let mut bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    let mut add_tenant = async |schema: &str| {
        let database = format!("create database {schema}");
        let table = format!("create table {schema}.bills (id int primary key)");
        let grant = format!("grant insert on {schema}.* to app");
        run_all(&mut admin, &[&database, &table, &grant]).await;
    };
    add_tenant("tenant_a").await;
    add_tenant("tenants").await;
    bed.add_rule("tenant_*.bills", "bills/%");
    bed.install().await;
    add_tenant("tenant_b").await;
    let config = bed.mysql();
    assert_found(&config, Class::Stops, "tenant_b.bills matches").await;
    bed.install().await;
    let mut app = bed.bypass().await;
    assert_eq!(
        code(&mut app, "insert into tenant_a.bills values (1)").await,
        "FN002"
    );
    assert_eq!(
        code(&mut app, "insert into tenant_b.bills values (1)").await,
        "FN002"
    );
    run(&mut app, "insert into tenants.bills values (1)")
        .await
        .unwrap();
    run(&mut admin, "drop database tenant_a").await.unwrap();
    assert_only_notes(&check(&config).await.unwrap());
    bed.sql("drop trigger tenant_b.fence_i_bills").await;
    assert_found(&config, Class::Stops, "tenant_b.bills is not under guard").await;
}

/// Returns the statements of the manual's first SQL block that contains these words.
fn recipe(words: &str) -> Vec<&'static str> {
    let manual = include_str!("../../../../docs/gateway/mariadb.md");
    let block = block_with(manual, "sql", words);
    block.split_terminator(";\n").collect()
}

/// Asserts that gateways keep serving, and that only the current holder can write row 1.
async fn assert_fenced(bed: &MysqlBed, table: &str, token: u64) {
    let findings = check(&bed.mysql()).await.unwrap();
    assert!(findings.iter().all(|it| !it.opens), "{findings:#?}");
    let gateway = bed.gateway().await;
    // No gateway ends a direct connection, so its refusals come from the triggers.
    let mut old = bed.bypass().await;
    let write = format!("replace into {table} (id) values (1)");
    assert_eq!(code(&mut old, &write).await, "FN002");
    bed.register(&old, &[("orders/1", token)]).await;
    let mut new = bed
        .holder(gateway.address, &[("orders/1", token + 1)])
        .await;
    run_all(&mut new, &[&write]).await;
    assert_eq!(code(&mut old, &write).await, "FN001");
}

/// Installs the fence with one more guard rule, which is not added to the running gateway's
/// configuration.
async fn install_also(bed: &mut MysqlBed, table: &str, lock: &str) {
    let rules = bed.rules.clone();
    bed.add_rule(table, lock);
    bed.install().await;
    bed.rules = rules;
}

#[tokio::test]
async fn the_manuals_new_tenant_has_no_gap_or_outage() {
    let mut bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    run_all(&mut admin, &["grant all on `tenant\\_%`.* to app"]).await;
    bed.add_rule("tenant_*.orders", "orders/{id}");
    bed.install().await;
    run_all(&mut admin, &recipe("create database tenant_g")).await;
    let findings = check(&bed.mysql()).await.unwrap();
    assert!(findings.iter().all(|it| !it.opens), "{findings:#?}");
    install_also(&mut bed, "tenant_g.orders_new", "orders/{id}").await;
    run_all(&mut admin, &recipe("rename table tenant_g")).await;
    assert_fenced(&bed, "tenant_g.orders", 10).await;
    bed.install().await;
    run_all(&mut admin, &recipe("revoke select, trigger")).await;
    assert_fenced(&bed, "tenant_g.orders", 20).await;
}

#[tokio::test]
async fn the_manuals_table_swap_has_no_gap_or_outage() {
    let mut bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    run_all(&mut admin, &["create table orders_new like orders"]).await;
    install_also(&mut bed, "orders_new", "orders/%").await;
    run_all(&mut admin, &recipe("orders to orders_old")).await;
    assert_fenced(&bed, "orders", 10).await;
    bed.install().await;
    assert_fenced(&bed, "orders", 20).await;
    let triggers = "select count(*) from information_schema.triggers \
                    where event_object_table = 'orders'";
    assert_eq!(number(&mut admin, triggers).await, 3);
}

#[tokio::test]
async fn an_unchanged_install_waits_for_no_transaction() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let (mut writer, mut backup) = (bed.app(&gateway).await, bed.admin().await);
    run_all(
        &mut writer,
        &[&bed.present(&[("orders/1", 5)]), "begin", WRITE],
    )
    .await;
    // A dump keeps a metadata lock on each table that it has read.
    run_all(
        &mut backup,
        &["begin", "select * from orders", "select * from stock"],
    )
    .await;
    for table in [
        "added", "boot", "era", "floor", "guarded", "held", "hw", "session",
    ] {
        run(&mut backup, &format!("select * from fence.{table}"))
            .await
            .unwrap();
    }
    let (config, root) = (bed.mysql(), bed.server.url("root", ""));
    let once = || install::install(&config, Some(&root));
    let (one, two) = tokio::join!(once(), once());
    assert_eq!((one.unwrap(), two.unwrap()), (vec![], vec![]));
    run_all(&mut writer, &[WRITE, "commit"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_a_rule_neither_aborts_nor_admits_a_write() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let mut stray = bed.bypass().await;
    let (done, is_done) = tokio::sync::watch::channel(false);
    let writers = tokio::spawn(async move {
        while !*is_done.borrow() {
            // A waiting CREATE TRIGGER would deadlock with a write after a read.
            let read = if is_mysql() {
                "do 0"
            } else {
                "select * from orders"
            };
            run_all(&mut holder, &["begin", read, WRITE, "commit"]).await;
            assert_eq!(code(&mut stray, WRITE).await, "FN002");
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    });
    let mut by_row = bed.mysql();
    let lock = format!("{}/orders/{{id}}", bed.database);
    by_row.guards[0].lock = gateway_core::rules::TableLock::parse(&lock).unwrap();
    for config in [&by_row, &bed.mysql(), &by_row] {
        bed.try_install(config).await.unwrap();
    }
    done.send(true).unwrap();
    writers.await.unwrap();
}

#[tokio::test]
async fn a_refused_install_changes_nothing() {
    let mut bed = MysqlBed::alone().await;
    bed.uninstall_fence().await;
    bed.sql("create view seen as select * from free").await;
    for (table, lock, says) in [
        ("missing", "a", "there is no table"),
        ("seen", "a", "is a view"),
        ("free", "a/{nothing}", "no column"),
    ] {
        bed.rules.clear();
        bed.add_rule(table, lock);
        let error = bed.try_install(&bed.mysql()).await.unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
        let schemas = bed.sql("show databases like 'fence'").await;
        assert!(schemas.is_empty(), "{says}");
        run(&mut bed.bypass().await, WRITE).await.unwrap();
    }
}

#[tokio::test]
async fn install_keeps_another_gateways_password() {
    let bed = MysqlBed::alone().await;
    let mut first = bed.mysql();
    first.password = Some("first".into());
    bed.try_install(&first).await.unwrap();
    let mut second = first.clone();
    second.guards.truncate(1);
    second.guards[0].table = "free".into();
    second.password = Some("second".into());
    let error = bed.try_install(&second).await.unwrap_err().to_string();
    assert!(
        error.contains("another password") && !error.contains("second"),
        "{error}"
    );
    check(&first).await.unwrap();
    second.user = "other_gateway".into();
    bed.try_install(&second).await.unwrap();
    first.password = Some("rotated".into());
    bed.try_install(&first).await.unwrap();
    check(&second).await.unwrap();
}

#[tokio::test]
async fn another_database_or_socket_in_admin_stops_uninstall() {
    let bed = MysqlBed::alone().await;
    let by_socket = |name: &str| {
        let socket = bed.server.directory().join(name);
        format!("mysql://root@localhost?socket={}", socket.display())
    };
    for url in [bed.server.url("root", "staging"), by_socket("staging")] {
        let error = uninstall::uninstall(&bed.mysql(), Some(&url))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("Nothing was changed"), "{error}");
    }
    assert_eq!(
        refused(run(&mut bed.bypass().await, WRITE).await).0,
        "FN002"
    );
    for url in [bed.server.url("root", &bed.database), by_socket("socket")] {
        install::install(&bed.mysql(), Some(&url)).await.unwrap();
    }
}
