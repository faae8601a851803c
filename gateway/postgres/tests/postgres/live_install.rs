//! `gateway install` on a PostgreSQL database that is in use, and beside other gateways.

use std::cell::Cell;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;

use gateway_core::config::Policy;
use gateway_fixtures::released::captured;
use gateway_fixtures::scenarios::commands::{expect_gateway, postgres_tool};
use gateway_fixtures::{Bed, start_server, start_server_with, until};
use gateway_postgres::check::check;
use tokio_postgres::Client;

use crate::postgres::administration::{RELEASED, Released};
use crate::postgres::installing::bare_bed;
use crate::postgres::old_fences::{OLDEST_SERVED, REVISION_9, install_released};
use crate::postgres::schema::{
    assert_no_problem, code, installed, parsed, rule, run, settings_with, try_install, with_rules,
};

const WRITE: &str = "update orders set v = 'x' where id = 1";

/// Runs a transaction again and again until `done`, and once more.
async fn keep_writing(writer: &Client, statements: &[&str], done: &Cell<bool>) {
    loop {
        let is_last = done.get();
        for statement in [&["begin"][..], statements, &["commit"]].concat() {
            run(writer, statement).await;
        }
        if is_last {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn installs_beside_writers_and_a_dump_abort_nothing() {
    let bed = Bed::new().await;
    let admin = bed.admin().await;
    let history = "create table history as select repeat('x', 100) from generate_series(1, 20000)";
    run(&admin, history).await;
    // The dump's output is never read, so it keeps its locks on all tables, the fence's too.
    let mut dump = postgres_tool("pg_dump");
    dump.arg(bed.admin_url());
    let mut dump = dump.stdout(Stdio::piped()).spawn().unwrap();
    let locked = "select from pg_locks l join pg_stat_activity a using (pid)
        where a.datname = current_database() and a.application_name = 'pg_dump'
          and l.relation = any ('{orders, fence.session, fence.boot}'::regclass[])";
    until(async || admin.query(locked, &[]).await.unwrap().len() == 3).await;

    let gateway = bed.gateway().await;

    let one = bed
        .holder(gateway.address, &[("orders/1", 5), ("stock/1", 5)])
        .await;
    let two = bed
        .holder(gateway.address, &[("orders/2", 5), ("stock/2", 5)])
        .await;
    let done = Cell::new(false);
    let installs = async {
        for round in 0..100 {
            // Every tenth install replaces the triggers of both tables.
            let slash = if round / 10 % 2 == 0 { "/" } else { "" };
            let rules = ["orders", "stock"].map(|table| rule(table, &format!("{table}{slash}%")));
            installed(&bed, &rules.concat()).await;
        }
        done.set(true);
    };
    let logins = async {
        let mut token = 5;
        while !done.get() {
            token += 1;
            let app = bed.holder(gateway.address, &[("orders/3", token)]).await;
            run(&app, "delete from orders where id = 3").await;
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    // The two writers update `orders` and `stock` in opposite orders.
    let forward = [WRITE, "update stock set n = n + 1"];
    let backward = [
        "delete from stock where id = 2",
        "update orders set n = n + 1 where id = 2",
    ];
    tokio::join!(
        installs,
        logins,
        keep_writing(&one, &forward, &done),
        keep_writing(&two, &backward, &done)
    );
    assert_eq!(dump.try_wait().unwrap(), None);
    dump.kill().unwrap();
    dump.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn install_waits_only_for_tables_that_change() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    run(&app, "set application_name = 'billing'").await;
    run(&app, &format!("begin; {WRITE}")).await;
    installed(&bed, &(rule("orders", "orders/%") + &rule("free", "a"))).await;

    let settings = settings_with(&bed, &rule("orders", "orders/{id}"));
    let url = bed.admin_url();
    let mut install = Command::new(env!("CARGO_BIN_EXE_gateway"));
    install.args(["install", "--admin", &url, "--config"]);
    install.arg(settings.write(&bed.dir)).env_remove("RUST_LOG");
    install.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut install = install.spawn().unwrap();
    let mut said = BufReader::new(install.stderr.take().unwrap()).lines();
    let waiting = said.find(|line| line.as_ref().unwrap().contains("waiting: the table"));
    let waiting = waiting.unwrap().unwrap();
    assert!(
        waiting.contains("public.orders is in use by process"),
        "{waiting}"
    );
    assert!(waiting.contains("(app, billing)"), "{waiting}");
    run(&app, &format!("{WRITE}; commit")).await;
    assert!(install.wait().unwrap().success());
    assert_no_problem(&parsed(&bed, &settings)).await;
}

#[tokio::test]
async fn several_first_installs_at_once_all_succeed() {
    let server = Arc::new(start_server());
    let (one, two) = (Bed::on(Arc::clone(&server)).await, Bed::on(server).await);
    for bed in [&one, &two] {
        bed.uninstall_fence().await;
    }
    let (orders, stock) = (rule("orders", "orders/{id}"), rule("stock", "stock/%"));
    let configs = tokio::join!(
        installed(&one, &orders),
        installed(&one, &stock),
        installed(&two, &orders),
    );
    for config in [configs.0, configs.1, configs.2] {
        assert_no_problem(&config).await;
    }
}

#[tokio::test]
async fn a_failed_install_changes_nothing() {
    let bed = Bed::new().await;
    let odd = "create view seen as table free; create table heir () inherits (free);
        create table measured (id float8); create table first (id int);
        grant all on first to public";
    bed.sql(odd).await;
    for (table, reason) in [
        ("missing", "there is no table public.missing"),
        ("seen", "public.seen is a view"),
        ("heir", "Write the guard rule for public.free"),
        ("measured", "double precision"),
    ] {
        let rules = rule("first", "a") + &rule(table, "b/{id}");
        let refusal = try_install(&bed, &with_rules(&bed, &rules)).await;
        let refusal = refusal.unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
        run(&bed.bypass().await, "insert into first values (1)").await;
    }
}

#[tokio::test]
async fn observing_cannot_switch_off_other_rules() {
    let bed = Bed::new().await;
    let mut other = with_rules(&bed, &rule("free", "free/%"));
    other.policy = Policy::Observe;
    let refusal = try_install(&bed, &other).await.unwrap_err().to_string();
    assert!(refusal.contains("public.orders, public.stock"), "{refusal}");
    assert_eq!(code(&bed.bypass().await, WRITE).await, "FN002");

    let mut own = bed.postgres();
    own.policy = Policy::Observe;
    let notes = try_install(&bed, &own).await.unwrap();
    assert!(
        notes[0].what.contains("only OBSERVES from now on"),
        "{notes:?}"
    );
    try_install(&bed, &other).await.unwrap();
    let notes = try_install(&bed, &bed.postgres()).await.unwrap();
    assert!(notes[0].what.contains("also to public.free"), "{notes:?}");
}

#[tokio::test]
async fn another_gateways_password_is_never_changed() {
    let access = "host all fence_gateway 127.0.0.1/32 scram-sha-256".to_owned();
    let server = Arc::new(start_server_with(|options| options.access.push(access)));
    let shop = Bed::on(Arc::clone(&server)).await;
    let mut first = shop.postgres();
    first.password = Some("first".into());
    try_install(&shop, &first).await.unwrap();

    let same_database = with_rules(&shop, &rule("free", "free/%"));
    let billing = Bed::on(server).await;
    for (bed, mut config) in [(&shop, same_database), (&billing, billing.postgres())] {
        config.password = Some("second".into());
        let refusal = try_install(bed, &config).await.unwrap_err().to_string();
        assert!(
            refusal.contains("is also that of the gateway for"),
            "{refusal}"
        );
        assert_no_problem(&first).await;
        config.password.clone_from(&first.password);
        try_install(bed, &config).await.unwrap();
        assert_no_problem(&config).await;
    }
}

#[tokio::test]
async fn a_password_blocked_by_a_detached_table_names_unguard() {
    let access = "host all fence_gateway 127.0.0.1/32 scram-sha-256".to_owned();
    let server = Arc::new(start_server_with(|options| options.access.push(access)));
    let bed = Bed::on(server).await;
    let admin = bed.admin().await;
    let events = "create table events (id int) partition by list (id);
        create table e3 partition of events for values in (3)";
    admin.batch_execute(events).await.unwrap();
    let mut config = parsed(&bed, &bed.settings().with_guard("events", "events/%"));
    config.password = Some("first".into());
    try_install(&bed, &config).await.unwrap();
    let detach = "alter table events detach partition e3";
    admin.batch_execute(detach).await.unwrap();
    config.password = Some("second".into());
    let refusal = try_install(&bed, &config).await.unwrap_err().to_string();
    assert!(
        refusal.contains("public.e3") && refusal.contains("fence.unguard("),
        "{refusal}"
    );
    let unguard = "select fence.unguard('public.e3')";
    admin.batch_execute(unguard).await.unwrap();
    try_install(&bed, &config).await.unwrap();
    assert_no_problem(&config).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_url_of_another_place_stops_both_commands() {
    let (bed, copy) = (Bed::new().await, Bed::on(Arc::new(start_server())).await);
    let file = bed.settings().write(&bed.dir);
    let (port, database) = (bed.server.port(), &bed.database);
    for url in [
        copy.server.url("postgres", database),
        bed.server.url("postgres", "staging"),
    ] {
        for command in ["install", "uninstall"] {
            expect_gateway(&[command, "--admin", &url], &file, 2, "names another");
        }
    }
    assert_eq!(code(&bed.bypass().await, WRITE).await, "FN002");
    let socket = bed.sql("show unix_socket_directories").await.remove(0);
    for url in [
        format!("postgres://postgres@localhost:{port}/{database}"),
        format!("postgres://postgres@127.0.0.1:{port}"),
        format!("postgres://postgres@127.0.0.1/{database}"),
        format!("postgres://postgres@/{database}?host={socket}"),
        format!("host={socket} port={port} user=postgres"),
    ] {
        expect_gateway(&["install", "--admin", &url], &file, 0, "");
    }
}

/// Upgrades a released fence while holders write. If a rolling upgrade works from that fence, its
/// gateway also admits holders meanwhile.
async fn upgrade_under_load(released: &str, revision: u32) {
    let bed = bare_bed().await;
    let config = parsed(&bed, &install_released(&bed, captured(released)).await);
    let rules = rule("orders", "orders/%") + &rule("stock", "stock/{id}");
    let found = check(&config).await.unwrap();
    let is_rolling = released == OLDEST_SERVED;
    let way = if is_rolling { "" } else { "; upgrade through" };
    let differs = format!(", revision {revision}{way}");
    assert!(
        found.iter().any(|it| it.what.contains(&differs)),
        "{found:?}"
    );

    let gateway = Released::connect(&bed).await;
    let (stale, one, two) = (bed.bypass().await, bed.bypass().await, bed.bypass().await);
    gateway.admit_to("orders/1", &stale, 4).await;
    gateway.admit_to("orders/1", &one, 5).await;
    gateway.admit_to("stock/1", &two, 5).await;
    let done = Cell::new(false);
    let upgrade = async {
        // The first install changes only the fence, and the second a table too.
        installed(&bed, &rule("orders", "orders/%")).await;
        installed(&bed, &rules.replace("orders/%", "orders%")).await;
        installed(&bed, &rules).await;
        done.set(true);
    };
    let holders = async {
        let (holder, mut token) = (bed.bypass().await, 5);
        while is_rolling && !done.get() {
            token += 1;
            gateway.admit_to("orders/2", &holder, token).await;
            run(&holder, "update orders set n = n + 1 where id = 2").await;
        }
    };
    tokio::join!(
        upgrade,
        holders,
        keep_writing(&one, &[WRITE], &done),
        keep_writing(&two, &["update stock set n = n + 1"], &done)
    );
    assert_no_problem(&config).await;
    assert_eq!(code(&stale, WRITE).await, "FN001");
    assert_eq!(gateway.admit_to("stock/1", &stale, 4).await, "stale");
    assert_eq!(code(&two, "insert into stock values (2)").await, "FN002");
}

#[tokio::test]
async fn the_fence_of_8254c1e_is_upgraded_under_load() {
    upgrade_under_load(RELEASED, 1).await;
}

#[tokio::test]
async fn the_fence_of_version_1_is_upgraded_under_load() {
    upgrade_under_load("postgres_0.2.0", 1).await;
}

#[tokio::test]
async fn the_fence_of_version_4_is_upgraded_under_load() {
    upgrade_under_load("postgres_0.2.0_late", 4).await;
}

#[tokio::test]
async fn the_fence_of_version_5_is_upgraded_under_load() {
    upgrade_under_load("postgres_0.3.0", 5).await;
}

#[tokio::test]
async fn the_fence_of_version_6_is_upgraded_under_load() {
    upgrade_under_load("postgres_0.4.0", 6).await;
}

#[tokio::test]
async fn the_fence_of_version_7_is_upgraded_under_load() {
    upgrade_under_load("postgres_0.5.0", 7).await;
}

#[tokio::test]
async fn the_fence_of_version_8_is_upgraded_under_load() {
    upgrade_under_load("postgres_0.6.0", 8).await;
}

#[tokio::test]
async fn the_fence_of_0_10_0_is_upgraded_under_load() {
    upgrade_under_load(REVISION_9, 9).await;
}

#[tokio::test]
async fn the_fence_of_0_11_0_is_upgraded_under_load() {
    upgrade_under_load(OLDEST_SERVED, 10).await;
}
