//! `gateway setup` with a provider's master user, `--check` and `--fenced-user`.

use std::fs;

use gateway_fixtures::Database;
use lockd_testbed::free_ports;

use super::fleet::{ADMIN_PASSWORD, Fleet, Machine};
use super::{assert_says, last_line};

const DATABASE_PAGE: &str = include_str!("../../../../docs/operate/database.md");

#[test]
fn a_master_user_checks_and_fences_a_user_in_postgres() {
    let fleet = hosted_postgres();
    let (url, bare) = (fleet.admin_url(), bare_machine(&fleet));
    let unprepared = [
        "setup",
        "--check",
        "--listen=0",
        "--metrics=0",
        "--admin",
        &url,
    ];
    assert_says(&bare.run(1, &unprepared), "--backups-prepared");
    fleet.sql("alter role boss nocreaterole");
    assert_says(&bare.setup(1, &["--check"]), "alter role boss createrole;");
    fleet.sql("alter role boss createrole; create role readers");
    let said = bare.setup(2, &["--check", "--fenced-user=readers"]);
    assert_says(&said, "may not log in");

    a_check_changes_nothing(&fleet, &bare);
    a_fenced_user_needs_a_lock(&fleet);
}

#[test]
fn an_administrator_checks_and_fences_a_user_in_mysql() {
    let fleet = Fleet::new(Database::Mysql);
    let bare = bare_machine(&fleet);
    for start in ["grant process, connection", "set global log_bin_trust"] {
        let said = bare.setup(1, &["--check"]);
        assert!(last_line(&said).starts_with(start), "{said}");
        fleet.sql(last_line(&said));
    }
    a_check_changes_nothing(&fleet, &bare);
    a_fenced_user_needs_a_lock(&fleet);
}

#[test]
fn a_master_user_creates_the_manuals_administrator_and_is_referred_to_it() {
    let fleet = hosted_postgres();
    let lines = DATABASE_PAGE.lines();
    let lines = lines.filter(|line| line.contains(" fence_admin") && line.ends_with(';'));
    let statements = String::from_iter(lines.filter(|line| !line.contains('@')));
    fleet.sql(&format!("set role boss; {statements}"));
    fleet.admit("hostssl shop fence_admin all scram-sha-256");
    let url = fleet.server.url("fence_admin:admin-password", "shop");
    fleet.machine(1).setup_at(0, &url, &["--ca=ca.pem"]);

    // Before version 16, CREATEROLE lets the master user join every role.
    if fleet.sql("select current_setting('server_version_num')::int >= 160000") == ["f"] {
        fleet.machine(2).setup(0, &[]);
    } else {
        let said = fleet.machine(2).setup(1, &[]);
        assert_says(&said, "the first fence on this server, fence_admin.");
    }
}

/// Returns a fleet whose `boss` has the rights of a master user in RDS.
fn hosted_postgres() -> Fleet {
    let fleet = Fleet::new(Database::Postgres);
    fleet.sql(
        "revoke pg_read_all_stats from boss; grant pg_monitor to boss with admin option;
         alter database shop owner to boss",
    );
    fleet.admit("hostssl shop +fence_gateways_shop all scram-sha-256");
    fleet
}

/// Returns a machine on which `lockd setup` has not run.
fn bare_machine(fleet: &Fleet) -> Machine {
    let machine = fleet.machine(9);
    fs::remove_dir_all(machine.file("")).unwrap();
    machine
}

fn a_check_changes_nothing(fleet: &Fleet, bare: &Machine) {
    let (url, check) = (fleet.admin_url(), ["--check"]);
    bare.setup_at(3, &url.replace(ADMIN_PASSWORD, "wrong"), &check);
    // Only the exact name `localhost` counts as local, so this server must be verified.
    let remote = url.replace("127.0.0.1", "LOCALHOST");
    assert_says(&bare.setup_at(3, &remote, &check), "--ca FILE");

    let machine = fleet.machine(8);
    for (user, reason) in [
        ("jbo", "no such user"),
        ("Job", "no such user"),
        ("job ", "no such user"),
        ("job@%", "no such user"),
        ("", "own name"),
        ("lk~1~nightly~job", "own name"),
        ("boss", "the administrator of --admin"),
        (fleet.kind.superuser(), "a superuser"),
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
    fleet.sql(fleet.kind.choose(
        "alter database shop connection limit 25",
        "set global max_connections = 25",
    ));
    assert_says(&bare.setup(0, &check), "the server allows 25 connections");
    assert!(fleet.roles().is_empty() && machine.files().is_empty() && !bare.file("").exists());
}

fn a_fenced_user_needs_a_lock(fleet: &Fleet) {
    let (fenced, open) = (fleet.machine(1), fleet.machine(2));
    let said = fenced.setup(0, &["--fenced-user=job"]);
    assert_says(&said, &fleet.job_url().replace("USER", "job"));
    let gateway = fenced.serve();
    assert_says(&fleet.refused_login(&gateway, "job:job"), "FN002");
    let (guard, mut job) = fleet.start_job(&gateway);
    let roles = fleet.roles();
    fenced.setup(0, &["--check", "--fenced-user=job"]);
    let said = bare_machine(fleet).setup(0, &["--check"]);
    assert_says(&said, "a cell has already used this fence");
    assert_eq!(fleet.roles(), roles);
    assert!(fleet.write(&mut job));
    fleet.release(guard);

    // The printed line keeps the users that a file already lists.
    fleet.sql("create user other");
    let said = fenced.setup(2, &["--check", "--fenced-user=other"]);
    assert_eq!(last_line(&said), r#"fenced_users = ["job", "other"]"#);

    let (url, port) = (fleet.admin_url(), free_ports(1).unwrap()[0].to_string());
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
    assert_says(&fleet.refused_login(&gateway, "job:job"), "FN002");
}
