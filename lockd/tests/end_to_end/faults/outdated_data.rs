//! Data from which a cell would repeat tokens is refused, and each refusal's advice works.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use paxos::store::CREATED_FILE;

use crate::cli_support::once_reachable;
use crate::nodes::{Nodes, files};

const NOT_ITSELF: i32 = 117;
const ADOPT: &str = "member adopt-data --config cell/node-1/node.toml";

/// Dates the initial data in a node's directory back by 25 hours.
pub(crate) fn expire(home: &Path) {
    let made = SystemTime::now() - Duration::from_secs(25 * 3600);
    let date = humantime::format_rfc3339_seconds(made).to_string();
    fs::write(home.join("data").join(CREATED_FILE), date).unwrap();
}

#[track_caller]
fn succeed(nodes: &Nodes, line: &str) -> String {
    let said = once_reachable(|| nodes.run_line(line));
    assert_eq!(said.code, 0, "{line}: {}", said.err);
    said.out
}

fn shell(nodes: &Nodes, script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(&nodes.dir);
    assert!(shell.status().unwrap().success(), "{script}");
}

fn token(nodes: &Nodes) -> u64 {
    let lock = "lock a --config cell/client/client.toml -- printenv LOCKD_TOKEN";
    succeed(nodes, lock).trim().parse().unwrap()
}

fn stop(nodes: &mut Nodes, node: u64) {
    nodes.ask_to_end(node);
    assert_eq!(nodes.wait_for_end(node), 0, "{}", nodes.log(node));
}

#[track_caller]
fn assert_expired(nodes: &mut Nodes, home: &Path, node: u64, reason: &str) {
    // A refusal must not count as a start.
    for _ in 0..2 {
        assert_eq!(nodes.run_to_end(home, node), NOT_ITSELF);
    }
    assert!(nodes.log(node).contains(reason), "{}", nodes.log(node));
}

#[test]
fn a_short_copy_is_not_adopted_but_can_be_restored_with_higher_tokens() {
    let mut nodes = Nodes::started_with(1);
    let (home, first) = (nodes.home(1), token(&nodes));
    stop(&mut nodes, 1);
    let move_data = "cd cell/node-1; mv data old; cp -r old data; rm -r old";
    shell(&nodes, move_data);
    succeed(&nodes, ADOPT);
    nodes.start(1);
    assert_eq!(token(&nodes), first + 1);
    let log = files::with_extension(&home, "seg").remove(0);
    let (length, last) = (files::used(&log), token(&nodes));
    stop(&mut nodes, 1);

    shell(&nodes, move_data);
    let log = fs::File::options().write(true).open(log).unwrap();
    log.set_len(length).unwrap();
    let refused = nodes.run_line(ADOPT);
    let advice = refused.one_line(125);
    assert!(advice.contains("run `lockd backup`"), "{advice}");
    assert_eq!(nodes.run_to_end(&home, 1), NOT_ITSELF);

    succeed(&nodes, "backup --config cell/node-1/node.toml --to backup");
    succeed(&nodes, "restore backup new --cell cell --without-locks");
    nodes.start_at(&nodes.dir.path().join("new/node-101"), 101);
    assert!(token(&nodes) > last);
}

#[test]
fn an_expired_archive_of_initial_data_starts_no_node() {
    let mut nodes = Nodes::of(1);
    let home = nodes.home(1);
    expire(&home);
    // Unpacking with -m renews the modification times.
    let repack = "cd cell/node-1; tar -cf data.tar data; rm -r data; tar -xmf data.tar";
    shell(&nodes, repack);
    succeed(&nodes, ADOPT);
    assert_expired(&mut nodes, &home, 1, "more than a day ago");
    let checked = nodes.run_line("check-config cell/node-1/node.toml");
    assert!(checked.one_line(2).contains("has expired"));
    fs::remove_file(home.join("data").join(CREATED_FILE)).unwrap();
    assert_expired(&mut nodes, &home, 1, "it has no date");
}

#[test]
fn started_data_needs_no_date_and_ignores_an_old_one() {
    let mut nodes = Nodes::started_with(1);
    let first = token(&nodes);
    assert!(!nodes.home(1).join("data").join(CREATED_FILE).exists());
    nodes.restart_all();
    expire(&nodes.home(1));
    nodes.restart_all();
    assert!(token(&nodes) > first);
}

#[test]
fn a_late_founder_and_a_late_joiner_are_replaced_as_member_prepare_says() {
    let mut nodes = Nodes::new();
    (1..=2).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    let prepare = format!("member prepare cell --address {}", nodes.address(3));
    let mut steps = String::new();
    for late in [3, 4] {
        let home = nodes.home(late);
        expire(&home);
        assert_expired(&mut nodes, &home, late, "`lockd member prepare`");
        fs::remove_dir_all(home.join("data")).unwrap();
        steps = succeed(&nodes, &prepare);
    }
    nodes.start(5);
    let (_, change) = steps.split_once("let it vote:   lockd ").expect(&steps);
    succeed(&nodes, change.trim());
    assert_eq!(nodes.voters(), [1, 2, 5]);
}

#[test]
fn an_expired_restore_can_be_repeated() {
    let mut nodes = Nodes::started_with(1);
    let last = token(&nodes);
    stop(&mut nodes, 1);
    succeed(&nodes, "backup --config cell/node-1/node.toml --to backup");
    succeed(&nodes, "restore backup late --cell cell --without-locks");
    let late = nodes.dir.path().join("late/node-101");
    expire(&late);
    assert_expired(&mut nodes, &late, 101, "`lockd restore` with a new");
    fs::remove_dir_all(late.join("data")).unwrap();
    succeed(&nodes, "restore backup new --cell late --without-locks");
    nodes.start_at(&nodes.dir.path().join("new/node-201"), 201);
    assert!(token(&nodes) > last);
}
