//! `gateway setup` on a machine whose gateway already runs, and with a further database.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;

use gateway_fixtures::{self as common, Database, GatewayConfig, GatewayProcess};
use lockd_server::dev::DevCell;
use lockd_testbed::free_ports;

use super::fleet::{Fleet, Machine, PREPARED};
use super::{assert_says, last_line};

const CONFIG: &str = "--config=etc/lockd/gateway.toml";

pub(super) fn a_machine_is_maintained_and_grows(mut fleet: Fleet) {
    let machine = fleet.machine(1);
    let ports = Vec::from_iter(free_ports(4).unwrap().iter().map(u16::to_string));
    let flags = ["--ca=ca.pem", "--listen", &ports[0], "--metrics", &ports[1]];
    let said = setup(&machine, 0, &fleet.admin_url(), &flags);
    assert_says(&said, "warning: no gateway runs yet");
    let dumps = said
        .matches("note: tools that read the whole database")
        .count();
    assert_eq!(dumps, fleet.kind.choose(1, 0));
    a_gateway_keeps_its_ports(&fleet, &machine, &ports[1]);
    a_listener_without_a_status_draws_a_warning(&fleet, &machine, &ports[0]);
    only_an_unassigned_address_is_worth_a_restart(&fleet, &machine);

    let gateway = machine.serve();
    let (guard, mut job) = fleet.start_job(&gateway);
    a_gateway_keeps_its_ports(&fleet, &machine, &ports[1]);
    an_authority_that_fails_is_not_recommended(&fleet, &machine);
    let said = setup(&machine, 0, &fleet.admin_url(), &["--ca=ca.pem"]);
    assert_says(&said, &format!("and uses {}/shop", fleet.server.address()));
    for needless in ["warning", "NOT applied", "Start it", "mysql.session"] {
        assert!(!said.contains(needless), "{needless}");
    }
    let calls = machine.add_systemd();
    a_further_database_gets_its_own_gateway(&fleet, &machine, &ports[2..]);
    machine.activate(&gateway);
    a_change_that_no_reload_applies_fails_each_time(&fleet, &machine);
    assert_eq!(
        fs::read_to_string(calls).unwrap(),
        "enable --now lockd-gateway@crm\n".to_owned()
            + &"reload lockd-gateway\nenable --now lockd-gateway\n".repeat(2)
    );
    assert!(fleet.write(&mut job));
    fleet.release(guard);
    assert!(
        fleet
            .server
            .address()
            .ends_with(&fleet.port_behind(&gateway, "shop"))
    );

    a_moved_database_is_served_after_its_new_authority_is_copied(&mut fleet, &machine, &gateway);
    only_a_cell_that_answers_can_fail_the_identity(&mut fleet, &machine);
}

fn an_authority_that_fails_is_not_recommended(fleet: &Fleet, machine: &Machine) {
    let said = setup(
        machine,
        3,
        &fleet.admin_url(),
        &["--ca=etc/lockd/gateway/ca.pem"],
    );
    assert!(!said.contains("install -m"), "{said}");
}

fn a_gateway_keeps_its_ports(fleet: &Fleet, machine: &Machine, port: &str) {
    let (url, before) = (fleet.admin_url(), machine.files());
    let flags = ["--name=crm", "--listen", port, "--metrics=0"];
    assert_says(&setup(machine, 2, &url, &flags), "gateway.toml also has");
    assert_says(&setup(machine, 2, &url, &flags[..3]), "--metrics");
    assert_eq!(machine.files(), before);
}

fn a_listener_without_a_status_draws_a_warning(fleet: &Fleet, machine: &Machine, port: &str) {
    let _released_gateway = TcpListener::bind(format!("127.0.0.1:{port}")).unwrap();
    let said = setup(machine, 0, &fleet.admin_url(), &[]);
    assert_says(&said, "warning: the program on");
    assert_says(&machine.run(0, &["check", CONFIG]), "an outdated gateway");
}

fn only_an_unassigned_address_is_worth_a_restart(fleet: &Fleet, machine: &Machine) {
    let settings = GatewayConfig::parse(&machine.config()).with("tls.required = false");
    for key in ["listen", "metrics"] {
        // The first address is reserved for documentation.
        for (address, code) in [("192.0.2.200:0", 3), (&fleet.server.address(), 2)] {
            let changed = settings.clone().set(key, address).to_string();
            fs::write(machine.file("late.toml"), changed).unwrap();
            let said = machine.run(code, &["serve", "--config=etc/lockd/late.toml"]);
            assert_says(&said, "cannot listen on");
        }
    }
}

fn a_further_database_gets_its_own_gateway(fleet: &Fleet, machine: &Machine, ports: &[String]) {
    fleet.sql(
        fleet
            .kind
            .choose("create database crm owner boss", "create database crm"),
    );
    match fleet.kind {
        Database::Postgres => {
            fleet.admit("hostssl crm boss,job,+fence_gateways_crm all scram-sha-256")
        }
        _ => drop(fleet.sql("grant select on crm.* to job")),
    }
    let (url, before) = (fleet.admin_url().replace("/shop", "/crm"), machine.files());
    let other_kind = fleet
        .kind
        .choose("mysql://boss@127.0.0.1", "postgres://boss@127.0.0.1/crm");
    for url in [url.as_str(), other_kind] {
        assert_says(&setup(machine, 2, url, &[]), "--name NAME");
    }

    let flags = [
        "--name=crm",
        "--ca=ca.pem",
        "--listen",
        &ports[0],
        "--metrics",
        &ports[1],
    ];
    let file = machine.file("gateway-crm.toml");
    fs::write(
        &file,
        machine.config().replace("-password", "-crm-password"),
    )
    .unwrap();
    assert_says(&setup(machine, 2, &url, &flags), "would be locked out");
    fs::remove_file(&file).unwrap();

    assert_says(
        &setup(machine, 0, &url, &flags),
        &format!(":{}/crm", ports[0]),
    );
    let after = machine.files();
    assert!(before.iter().all(|text| after.contains(text)));
    assert_eq!(after.len(), before.len() + 3);
    let gateway = common::start_gateway(&file);
    assert!(
        fleet
            .server
            .address()
            .ends_with(&fleet.port_behind(&gateway, "crm"))
    );
    machine.run(0, &["check", CONFIG]);
}

fn a_change_that_no_reload_applies_fails_each_time(fleet: &Fleet, machine: &Machine) {
    let (file, plain) = (machine.file("gateway.toml"), machine.config());
    GatewayConfig::parse(&plain)
        .set("listen", "127.0.0.1:0")
        .write(machine.file(""));
    for _ in 0..2 {
        let said = setup(machine, 1, &fleet.admin_url(), &[]);
        assert_says(&said, "a change of listen");
        assert_eq!(last_line(&said), "systemctl restart lockd-gateway");
    }
    assert_says(&machine.run(0, &["check", CONFIG]), "needs a restart");
    fs::write(&file, plain).unwrap();
}

fn a_moved_database_is_served_after_its_new_authority_is_copied(
    fleet: &mut Fleet,
    machine: &Machine,
    gateway: &GatewayProcess,
) {
    let previous = fleet.move_database();
    fleet.sql(
        fleet
            .kind
            .choose("alter role boss superuser", "grant all on *.* to boss"),
    );
    if fleet.kind == Database::Postgres {
        fleet.admit("hostssl shop +fence_gateways_shop all scram-sha-256");
    }
    let (url, address) = (fleet.admin_url(), fleet.server.address());
    assert_says(&setup(machine, 2, &url, &[]), "--name NAME");
    let moved = machine.config().replace(&previous.address(), &address);
    let moved = moved.replace("host = ", "host=");
    fs::write(machine.file("gateway.toml"), moved).unwrap();

    let (new, kept) = (fleet.authority(), machine.file("database-ca.pem"));
    let flags = ["--ca", new.to_str().unwrap()];
    let said = setup(machine, 3, &url, &flags);
    assert_says(&said, "so --ca is NOT applied");
    let copy = format!("install -m 644 {} {}", new.display(), kept.display());
    assert_eq!(last_line(&said), copy);
    fs::copy(&new, kept).unwrap();

    let said = setup(machine, 0, &url, &flags);
    assert_says(&said, "its sessions end");
    assert!(!said.contains("NOT applied"), "{said}");
    assert_says(&said, &format!("and uses {address}/shop"));
    assert!(address.ends_with(&fleet.port_behind(gateway, "shop")));
}

fn only_a_cell_that_answers_can_fail_the_identity(fleet: &mut Fleet, machine: &Machine) {
    // With marks, the comparison of tokens would fail first.
    let url = fleet.admin_url();
    machine.run(0, &["uninstall", CONFIG, "--admin", &url]);
    let other = DevCell::start(None).unwrap();
    let identity = other.gateway_config().with_file_name("");
    fs::remove_file(machine.file("gateway")).unwrap();
    symlink(&identity, machine.file("gateway")).unwrap();
    assert_says(&setup(machine, 1, &url, &[]), "a change of the cell");

    machine.run(0, &["uninstall", CONFIG, "--admin", &url]);
    for name in ["cert.pem", "key.pem"] {
        let foreign = fleet.cell.nodes.gateway_config().with_file_name(name);
        fs::copy(foreign, identity.join(name)).unwrap();
    }
    assert_says(&setup(machine, 3, &url, &[]), "does not accept");

    (0..fleet.cell.nodes.len()).for_each(|node| fleet.cell.nodes.stop_node(node));
    assert_says(&fleet.machine(2).setup(0, &[]), "warning: cannot test");
}

#[track_caller]
fn setup(machine: &Machine, code: i32, url: &str, flags: &[&str]) -> String {
    machine.run(
        code,
        &[&["setup", PREPARED, "--admin", url], flags].concat(),
    )
}
