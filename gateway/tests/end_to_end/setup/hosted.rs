//! `gateway setup` with a provider's master user, `--check` and `--fenced-user`.

use std::fs;

use lockd_testbed::free_ports;

use super::site::{ADMIN_PASSWORD, Machine, Site};
use super::{assert_says, last_line};
use crate::common::Database;

const DATABASE_PAGE: &str = include_str!("../../../../docs/operate/database.md");

#[test]
fn a_master_user_checks_and_fences_a_user_in_postgres() {
    let site = hosted_postgres();
    let (url, bare) = (site.admin_url(), bare_machine(&site));
    let unprepared = [
        "setup",
        "--check",
        "--listen=0",
        "--metrics=0",
        "--admin",
        &url,
    ];
    assert_says(&bare.run(1, &unprepared), "--backups-prepared");
    site.sql("alter role boss nocreaterole");
    assert_says(&bare.setup(1, &["--check"]), "alter role boss createrole;");
    site.sql("alter role boss createrole; create role readers");
    let said = bare.setup(2, &["--check", "--fenced-user=readers"]);
    assert_says(&said, "may not log in");

    a_check_changes_nothing(&site, &bare);
    a_fenced_user_needs_a_lock(&site);
}

#[test]
fn an_administrator_checks_and_fences_a_user_in_mysql() {
    let site = Site::new(Database::Mysql);
    let bare = bare_machine(&site);
    for start in ["grant process, connection", "set global log_bin_trust"] {
        let said = bare.setup(1, &["--check"]);
        assert!(last_line(&said).starts_with(start), "{said}");
        site.sql(last_line(&said));
    }
    a_check_changes_nothing(&site, &bare);
    a_fenced_user_needs_a_lock(&site);
}

#[test]
fn a_master_user_creates_the_manuals_administrator_and_is_referred_to_it() {
    let site = hosted_postgres();
    let lines = DATABASE_PAGE.lines();
    let lines = lines.filter(|line| line.contains(" fence_admin") && line.ends_with(';'));
    let statements = String::from_iter(lines.filter(|line| !line.contains('@')));
    site.sql(&format!("set role boss; {statements}"));
    site.admit("hostssl shop fence_admin all scram-sha-256");
    let url = site.server.url("fence_admin:admin-password", "shop");
    site.machine(1).setup_at(0, &url, &["--ca=ca.pem"]);

    // Before version 16, CREATEROLE lets the master user join every role.
    if site.sql("select current_setting('server_version_num')::int >= 160000") == ["f"] {
        site.machine(2).setup(0, &[]);
    } else {
        let said = site.machine(2).setup(1, &[]);
        assert_says(&said, "the first fence on this server, fence_admin.");
    }
}

/// Returns a site whose `boss` has the rights of a master user in RDS.
fn hosted_postgres() -> Site {
    let site = Site::new(Database::Postgres);
    site.sql(
        "revoke pg_read_all_stats from boss; grant pg_monitor to boss with admin option;
         alter database shop owner to boss",
    );
    site.admit("hostssl shop +fence_gateways_shop all scram-sha-256");
    site
}

/// Returns a machine on which `lockd setup` has not run.
fn bare_machine(site: &Site) -> Machine {
    let machine = site.machine(9);
    fs::remove_dir_all(machine.file("")).unwrap();
    machine
}

fn a_check_changes_nothing(site: &Site, bare: &Machine) {
    let (url, check) = (site.admin_url(), ["--check"]);
    bare.setup_at(3, &url.replace(ADMIN_PASSWORD, "wrong"), &check);
    // Only the exact name `localhost` counts as local, so this server must be verified.
    let remote = url.replace("127.0.0.1", "LOCALHOST");
    assert_says(&bare.setup_at(3, &remote, &check), "--ca FILE");

    let machine = site.machine(8);
    for (user, reason) in [
        ("jbo", "no such user"),
        ("Job", "no such user"),
        ("job ", "no such user"),
        ("job@%", "no such user"),
        ("", "own name"),
        ("lk~1~nightly~job", "own name"),
        ("boss", "the administrator of --admin"),
        (site.kind.superuser(), "a superuser"),
        ("fence_gateway_1_0123abcd", "belongs to the gateway"),
    ] {
        let flags = ["--check", "--fenced-user=job", "--fenced-user", user];
        assert_says(&bare.setup(2, &flags), reason);
        assert_says(&machine.setup(2, &flags[1..]), reason);
    }
    let said = bare.setup(0, &["--check", "--fenced-user=job"]);
    assert_says(&said, "the database is ready");
    assert!(!said.contains("busy gateways"));
    let flags = "setup --check --listen=0 --metrics=0 --backups-prepared --fenced-user=job --admin";
    let flags = Vec::from_iter(flags.split(' ').chain([url.as_str(), "--ca=ca.pem"]));
    bare.run_with(0, &flags, &[("LOCKD_JOB_PASSWORD", "job")]);
    let said = bare.run_with(3, &flags, &[("LOCKD_JOB_PASSWORD", "jbo")]);
    assert_says(&said, "\"job\" cannot log in");
    site.sql(site.kind.choose(
        "alter database shop connection limit 25",
        "set global max_connections = 25",
    ));
    assert_says(&bare.setup(0, &check), "the server allows 25 connections");
    assert!(site.roles().is_empty() && machine.files().is_empty() && !bare.file("").exists());
}

fn a_fenced_user_needs_a_lock(site: &Site) {
    let (fenced, open) = (site.machine(1), site.machine(2));
    let said = fenced.setup(0, &["--fenced-user=job"]);
    assert_says(&said, &site.job_url().replace("USER", "job"));
    let gateway = fenced.serve();
    assert_says(&site.refused_login(&gateway, "job:job"), "FN002");
    let (guard, mut job) = site.start_job(&gateway);
    let roles = site.roles();
    fenced.setup(0, &["--check", "--fenced-user=job"]);
    let said = bare_machine(site).setup(0, &["--check"]);
    assert_says(&said, "a cell has already used this fence");
    assert_eq!(site.roles(), roles);
    assert!(site.write(&mut job));
    site.release(guard);

    // The printed line keeps the users that a file already lists.
    site.sql("create user other");
    let said = fenced.setup(2, &["--check", "--fenced-user=other"]);
    assert_eq!(last_line(&said), r#"fenced_users = ["job", "other"]"#);

    let (url, port) = (site.admin_url(), free_ports(1).unwrap()[0].to_string());
    open.run(
        0,
        &["setup", "--admin", &url, "--listen", &port, "--metrics=0"],
    );
    let (gateway, before) = (open.serve(), open.config());
    let said = open.setup(2, &["--fenced-user=job"]);
    assert_eq!(open.config(), before);
    let edited = before.replace("\n[cell]", &format!("{}\n[cell]", last_line(&said)));
    fs::write(open.file("gateway.toml"), edited).unwrap();
    open.setup(0, &["--fenced-user=job"]);
    assert_says(&site.refused_login(&gateway, "job:job"), "FN002");
}
