//! Tests of clients that cannot use UDP: the fallback to TCP, and a forwarded port or load balancer
//! as the only way into a cell. The `port` module tests the node's side of TCP.

mod middlebox;
mod port;
mod short_ttl;
mod site;

use std::fs;

use lockd_client::{Client, Transport};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::cli_support::{Process, Said, pid, wait_until, with_config};
use middlebox::Middlebox;
use site::{Holder, Site, run, succeed};

const USAGE: i32 = 2;

/// A session TTL so long that no renewal is due during a test, so the client must detect a failure
/// without renewing.
const LONG_TTL: &str = "10m";

#[test]
fn client_falls_back_to_tcp_and_returns_to_quic() {
    let site = Site::start(1, "");
    let port = Middlebox::to(&site.inside);
    let holder = Holder::start(&site.config("client", port.address), "a", "10s");
    assert_eq!(site.connections(1), [0, 1]);
    port.open_to_all();
    wait_until("the client uses QUIC", || site.connections(1) == [1, 0]);
    holder.release();
}

#[test]
fn relayed_client_moves_to_the_leader_when_it_can() {
    let site = Site::start(3, "");
    let follower = site.leader() % 3 + 1;
    let port = Middlebox::to(&[site.address(follower)]);
    let holder = Holder::start(&site.config("client", port.address), "a", "10s");
    let relays = || site.metric(follower, "relayed_connections", "");
    wait_until("the follower relays", || relays() == 1);
    site.firewalls.iter().for_each(Middlebox::open_to_all);
    wait_until("the client has left the relay", || {
        relays() == 0 && site.connections(site.leader()) != [0, 0]
    });
    holder.release();
}

#[test]
fn holder_that_loses_its_route_to_the_leader_is_relayed() {
    let site = Site::start(3, "");
    site.firewalls.iter().for_each(Middlebox::open_to_all);
    let holder = Holder::start(&site.nodes.layout.clients[0], "a", LONG_TTL);
    wait_until("the client uses QUIC", || {
        site.connections(site.leader()) == [1, 0]
    });
    let route = &site.firewalls[site.leader() as usize - 1];
    route.close_tcp();
    route.close_udp();
    holder.release();
    wait_until("the lock is free", || site.metric(1, "sessions", "") == 0);
}

#[test]
fn commands_work_through_one_port_of_a_follower() {
    let site = Site::start(3, "");
    let leader = site.leader();
    let (follower, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let port = Middlebox::to(&[site.address(follower)]);
    let config = site.config("operator", port.address);
    let holder = Holder::start(&config, "ledger", "10s");
    assert!(succeed(&config, &["who", "ledger"]).contains("operator"));
    wait_until("the follower has applied the grant", || {
        site.metric(follower, "locks", "") == 1
    });
    assert!(succeed(&config, &["ls", "--stale"]).contains("ledger"));

    let status: Value = serde_json::from_str(&succeed(&config, &["status", "--json"])).unwrap();
    let answered = status.as_array().unwrap().iter();
    let answered: Vec<_> = answered.filter_map(|it| it["sessions"].as_u64()).collect();
    assert_eq!(answered, [1, 1], "the follower and the leader: {status}");
    // Only the leader knows the other nodes' replication progress, so a listing without `?` shows
    // that the leader was reached.
    assert!(!succeed(&config, &["member", "ls"]).contains('?'));

    succeed(&config, &["break", "ledger", "--reason", "a test"]);
    assert_ne!(holder.0.wait_open().status.code(), Some(0));
    succeed(&config, &["member", "remove", &third.to_string()]);
}

#[test]
fn status_tells_an_unreachable_node_from_a_dead_one() {
    let mut site = Site::start(3, "");
    let leader = site.leader();
    let (follower, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let port = Middlebox::to(&[site.address(follower)]);
    let config = site.config("operator", port.address);
    // After a stall of the machine, another node may lead, or the leader may report a silence.
    wait_until("a healthy node is reported as unreachable", || {
        let table = run(&config, &["status"]);
        table.code == 0
            && table.out.lines().any(|line| line.ends_with(" unreachable"))
            && table.out.contains("answers the leader, but is unreachable")
            && !table.out.contains("down")
            && !table.out.contains("no node")
    });
    let heard = |json: &str| -> Vec<Value> {
        let nodes: Vec<Value> = serde_json::from_str(json).unwrap();
        let failed = nodes.iter().filter(|node| node["error"].is_string());
        failed.map(|node| node["heard_by_leader"].clone()).collect()
    };
    let json = || run(&config, &["status", "--json"]).out;
    wait_until("the leader hears it", || heard(&json()) == [true]);

    site.nodes.kill(third);
    wait_until("the leader does not hear it", || {
        let heard = heard(&json());
        assert!(!heard.contains(&true.into()), "the node is dead");
        heard == [false]
    });
    let silence = format!("node {third} has not answered the leader");
    wait_until("the dead node is reported as down", || {
        let table = run(&config, &["status"]).out;
        table.lines().any(|line| line.ends_with(" down")) && table.contains(&silence)
    });
}

#[test]
fn locks_survive_the_leaders_death_behind_one_port() {
    let mut site = Site::start(3, "");
    let leader = site.leader();
    let port = Middlebox::to(&[site.address(leader % 3 + 1)]);
    hand_over_after(&mut site, &port, |site| site.nodes.kill(leader));
}

#[test]
fn frozen_leader_is_left_behind_a_load_balancer() {
    let mut site = Site::start(3, "");
    let leader = pid(site.nodes.pid(site.leader()));
    let balancer = Middlebox::to(&site.inside);
    hand_over_after(&mut site, &balancer, |_| {
        kill_process(leader, Signal::STOP).unwrap();
    });
}

#[test]
fn first_connection_passes_silent_nodes_behind_a_load_balancer() {
    let site = Site::start(1, "");
    site.leader();
    // The firewall accepts a client's connection and never answers, as a frozen node does.
    let (silent, node) = (site.firewalls[0].address, site.address(1));
    let balancer = Middlebox::to(&[silent, silent, node]);
    let config = site.config("client", balancer.address);
    succeed(&config, &["lock", "a", "--", "true"]);
}

/// Checks that a holder keeps its lock through `failure`, and that a waiting client gets the lock
/// afterwards.
fn hand_over_after(site: &mut Site, port: &Middlebox, failure: impl FnOnce(&mut Site)) {
    let config = site.config("client", port.address);
    let holder = Holder::start(&config, "a", "20s");
    let waiting = ["lock", "a", "--ttl", LONG_TTL, "--wait", "5m", "--", "true"];
    let waiter = Process::start(with_config(&config, &waiting));
    wait_until("it waits", || site.metric(1, "waiters", "") == 1);
    failure(site);
    succeed(&config, &["lock", "b", "--wait", "40s", "--", "true"]);
    holder.release();
    let waiter = Said::of(waiter.wait());
    assert_eq!(waiter.code, 0, "{}", waiter.err);
}

#[test]
fn waiting_client_notices_a_frozen_leader_by_pings() {
    let site = Site::start(3, "");
    site.firewalls.iter().for_each(Middlebox::open_to_all);
    let leader = site.leader();
    let config = &site.nodes.layout.clients[0];
    let holder = Holder::start(config, "a", "20s");
    let mut waiting = with_config(config, &["lock", "a", "--ttl", LONG_TTL, "--", "true"]);
    waiting.env("LOCKD_TRANSPORT", "tcp");
    let waiter = Process::start(waiting);
    wait_until("it waits", || site.metric(1, "waiters", "") == 1);
    kill_process(pid(site.nodes.pid(leader)), Signal::STOP).unwrap();
    holder.release();
    let waiter = Said::of(waiter.wait());
    assert_eq!(waiter.code, 0, "{}", waiter.err);
}

#[test]
fn builder_overrides_environment_overrides_file() {
    let site = Site::start(1, "");
    let port = Middlebox::to(&site.inside);
    let config = site.config("client", port.address);
    let plain = fs::read_to_string(&config).unwrap();
    let choose = |word: &str| fs::write(&config, format!("transport = {word:?}\n{plain}")).unwrap();
    let with_variable = |value: &str| {
        let mut command = with_config(&config, &["lock", "a", "--", "true"]);
        command.env("LOCKD_TRANSPORT", value);
        Said::of(Process::start(command).wait())
    };

    choose("quic");
    let status = run(&config, &["status"]);
    assert!(
        status.err.ends_with("no answer to UDP packets\n"),
        "{}",
        status.err
    );
    assert_eq!(with_variable("tcp").code, 0);
    let builder = Client::builder().config_file(&config).unwrap();
    builder
        .transport(Transport::Tcp)
        .connect_blocking()
        .unwrap();

    let wrong = with_variable("udp");
    assert!(
        wrong
            .one_line(USAGE)
            .contains("`LOCKD_TRANSPORT` must be auto, quic or tcp")
    );
    choose("TPC");
    let wrong = run(&config, &["ls"]);
    assert!(
        wrong
            .one_line(USAGE)
            .contains("line 1, must be auto, quic or tcp")
    );
}
