//! `gateway setup` on several machines, with a hosted server's administrator. Each kind of server
//! goes through one story, because every step needs the state that the earlier ones leave.

mod fleet;
#[cfg(target_os = "linux")]
mod growth;
#[cfg(target_os = "linux")]
mod hosted;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use gateway_fixtures::{Database, GatewayConfig};

use self::fleet::{ADMIN_PASSWORD, Fleet, Machine};

#[test]
fn machines_share_a_fence_in_postgres() {
    let fleet = Fleet::new(Database::Postgres);
    let first = fleet.machine(1);
    wrong_flags_and_dry_runs_change_nothing(&fleet, &first);
    let said = first.setup(1, &[]);
    fleet.sql(said.split_once("As its owner: ").expect(&said).1);
    let said = first.setup(1, &[]);
    assert_eq!(
        last_line(&said),
        "hostssl shop +fence_gateways_shop 127.0.0.1/32 scram-sha-256"
    );
    fleet.admit(last_line(&said));
    first.administer("uninstall");

    let machines = machines_join_at_once_and_under_a_running_job(&fleet, first);
    other_fences_are_left_alone(&fleet, &machines[0]);
    fleet.sql("drop schema fence, fence_api cascade");
    one_machine_installs_and_uninstalls_for_all(&fleet, &machines);
    #[cfg(target_os = "linux")]
    growth::a_machine_is_maintained_and_grows(fleet);
}

#[test]
fn machines_share_a_fence_in_mysql() {
    let fleet = Fleet::new(Database::Mysql);
    let first = fleet.machine(1);
    wrong_flags_and_dry_runs_change_nothing(&fleet, &first);
    let said = first.setup(1, &[]);
    assert!(
        last_line(&said).starts_with("grant process, connection"),
        "{said}"
    );
    fleet.sql(last_line(&said));
    // This failure leaves half a fence.
    fleet.sql(last_line(&first.setup(1, &[])));

    let machines = machines_join_at_once_and_under_a_running_job(&fleet, first);
    other_fences_are_left_alone(&fleet, &machines[0]);
    // An upgrade in MySQL replaces procedures in this way, which revokes their grants.
    for name in ["admit", "identify", "overtaken"] {
        fleet.sql(&format!("drop procedure fence.{name}"));
    }
    one_machine_installs_and_uninstalls_for_all(&fleet, &machines);
    #[cfg(target_os = "linux")]
    growth::a_machine_is_maintained_and_grows(fleet);
}

fn wrong_flags_and_dry_runs_change_nothing(fleet: &Fleet, machine: &Machine) {
    let before = (fleet.roles(), machine.files());
    let said = machine.setup(0, &["--dry-run"]);
    assert_says(&said, "would write");
    assert_eq!(said.contains("Doctrine"), fleet.kind == Database::Postgres);
    // Only the exact name `localhost` counts as local, so this server is taken for a remote one.
    let remote = fleet.admin_url().replace("127.0.0.1", "LOCALHOST");
    let said = machine.setup_at(3, &remote, &[]);
    assert_says(&said, "--ca FILE");
    assert_says(&said, "without its name, ?");
    let several = remote.replace('@', "@127.0.0.1:1,");
    assert_says(&machine.setup_at(3, &several, &[]), "--ca FILE");
    let weaker = fleet.kind.choose(
        ["sslmode=require", "sslmode=prefer"],
        ["verify_ca=false", "require_ssl=false"],
    );
    for url in weaker.map(|mode| format!("{remote}?{mode}")) {
        machine.setup_at(0, &url, &["--dry-run"]);
        machine.setup_at(2, &url, &["--ca", "ca.pem"]);
    }
    for url in [
        "",
        "redis://boss@localhost",
        "postgres://boss@localhost",
        "postgres:///shop",
    ] {
        assert_says(&machine.setup_at(2, url, &[]), "user@host");
    }
    for (address, remedy) in [
        ("0.0.0.0:0", "certificate"),
        (&fleet.server.address(), "--listen"),
    ] {
        let arguments = ["setup", "--admin", &remote, "--listen", address];
        assert_says(&machine.run(2, &arguments), remedy);
    }
    if fleet.kind == Database::Postgres {
        let url = fleet.admin_url();
        let unprepared = ["setup", "--admin", &url, "--listen=0", "--metrics=0"];
        for flags in [&["--dry-run"][..], &[]] {
            let said = machine.run(1, &[&unprepared, flags].concat());
            assert_says(&said, "for these roles: boss, job\n");
        }
    }
    let bare = fleet.machine(9);
    fs::remove_file(bare.file("gateway")).unwrap();
    assert_says(&bare.setup(2, &[]), "`lockd setup`");
    assert_eq!((fleet.roles(), machine.files()), before);
}

/// `first` has the files of an attempt that failed before its role existed.
fn machines_join_at_once_and_under_a_running_job(fleet: &Fleet, first: Machine) -> Vec<Machine> {
    let interrupted = first.files();
    let machines = vec![first, fleet.machine(2), fleet.machine(3)];
    // The second machine was interrupted after its first file.
    fs::write(machines[1].file("gateway-password"), "Gw-1earlier\n").unwrap();
    std::thread::scope(|scope| {
        for machine in &machines {
            scope.spawn(|| assert_says(&machine.setup(0, &[]), "Start it with: "));
        }
    });
    let first = &machines[0];
    assert_eq!(first.files(), interrupted);
    assert!(!interrupted.concat().contains(ADMIN_PASSWORD));
    assert_says(&interrupted.concat(), "tls = \"verify-full\"");
    let password = first.file("gateway-password");
    assert_eq!(
        password.metadata().unwrap().permissions().mode() & 0o777,
        0o600
    );

    let gateway = first.serve();
    let (guard, mut job) = fleet.start_job(&gateway);
    assert!(fleet.write(&mut job));
    // A rebuilt machine takes nothing away from its predecessor, even with the same node number.
    let rebuilt = fleet.machine(1);
    let calls = rebuilt.add_systemd();
    // A further machine is not asked about backups.
    let url = fleet.admin_url();
    let flags = ["--ca=ca.pem", "--listen=0", "--metrics=0"];
    let said = rebuilt.run(0, &[&["setup", "--admin", &url][..], &flags].concat());
    assert_says(&said, &fleet.job_url());
    assert_eq!(
        fs::read_to_string(calls).unwrap(),
        "enable --now lockd-gateway\n"
    );

    // A repetition keeps an edit, and replaces a lost password.
    let third = &machines[2];
    let edited = third.config().replace("metrics =", "# metrics =");
    fs::write(third.file("gateway.toml"), &edited).unwrap();
    fs::remove_file(third.file("gateway-password")).unwrap();
    assert_says(&third.setup(0, &[]), "NOT applied");
    assert_eq!(third.config(), edited);
    assert!(fleet.write(&mut job));

    fleet.release(guard);
    let other = rebuilt.serve();
    let (guard, mut successor) = fleet.start_job(&other);
    assert!(fleet.write(&mut successor) && !fleet.write(&mut job));
    assert_eq!(fleet.sql("select concat(count(*)) from orders"), ["3"]);
    fleet.release(guard);
    machines
}

fn other_fences_are_left_alone(fleet: &Fleet, first: &Machine) {
    let (newcomer, plain) = (fleet.machine(5), first.config());
    let assert_refused = |reason| {
        let before = (fleet.roles(), newcomer.files());
        assert_says(&newcomer.setup(1, &[]), reason);
        assert_eq!((fleet.roles(), newcomer.files()), before);
    };
    fleet.sql(fleet.kind.choose(
        "select fence.rows_list_cell(repeat('a', 32), true)",
        "call fence.record_cell(repeat('a', 32))",
    ));
    for said in [newcomer.setup(0, &["--dry-run"]), first.setup(0, &[])] {
        assert_says(&said, "another cell has used this fence: aaaa");
    }
    fleet.sql("insert into fence.hw values ('foreign', 1e18, 0, 0)");
    assert_refused("another cell");
    fleet.sql("delete from fence.hw where token = 1e18");
    let comment = fleet.kind.choose(
        "comment on schema fence is",
        "alter table fence.floor comment",
    );
    for (version, reason) in [(99, "later release"), (3, "earlier release")] {
        fleet.sql(&format!("{comment} 'lockd fence, version {version}'"));
        assert_refused(reason);
    }
    let table = fleet.kind.choose("public.orders", "orders");
    let settings = GatewayConfig::parse(&plain);
    let guarded = settings.clone().with_guard(table, "nightly");
    let mut changes = vec![(guarded, "guard rules")];
    if fleet.kind == Database::Postgres {
        changes.insert(0, (settings.with("policy = 'observe'"), "only observes"));
    }
    for (config, reason) in changes {
        config.write(first.file(""));
        first.setup(2, &[]);
        first.administer("install");
        assert_refused(reason);
    }
    fs::write(first.file("gateway.toml"), plain).unwrap();
    // The guard goes with its table.
    fleet.sql("drop table orders");
    fleet.sql("create table orders (id int)");
    fleet.sql("grant insert on orders to job");
}

fn one_machine_installs_and_uninstalls_for_all(fleet: &Fleet, machines: &[Machine]) {
    machines[0].administer("install");
    let gateway = machines[2].serve();
    let (guard, mut job) = fleet.start_job(&gateway);
    assert!(fleet.write(&mut job));
    fleet.release(guard);
    drop(gateway);
    fleet.sql("create user fence_gateway_mine");
    fleet.sql(fleet.kind.choose(
        "grant fence_gateways_shop to fence_gateway_mine",
        "grant execute on procedure fence.admit to fence_gateway_mine",
    ));
    let said = machines[1].administer("uninstall");
    assert_says(&said, "repeat `gateway setup` on each machine");
    assert_eq!(fleet.roles(), ["fence_gateway_mine"]);
}

#[track_caller]
fn assert_says(said: &str, part: &str) {
    assert!(said.contains(part), "{part:?} is not in: {said}");
}

fn last_line(said: &str) -> &str {
    said.lines().next_back().unwrap()
}
