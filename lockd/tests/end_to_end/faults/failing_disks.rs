//! Full, stuck, failing or damaged disks under running nodes, as real processes. A fault may cost a
//! node or its leadership, but never a grant.

use std::time::Duration;

use lockd_testbed::disk::{self, SyncFault};

use crate::cli_support::wait_until;
use crate::nodes::Nodes;
use crate::nodes::files;
use crate::nodes::ledger::{Crowd, Holdings};

const DISK_FULL: i32 = 116;
const DISK_FAILED: i32 = 119;

/// An strace fault that delays a system call by ten minutes, longer than any of these tests runs.
const STUCK: &str = "delay_enter=600000000";

/// A delay that is long compared with granting a lock, and short compared with the timeouts of
/// these tests.
const A_WHILE: Duration = Duration::from_secs(2);

#[test]
fn leader_exits_on_full_disk_and_rejoins_with_room() {
    let mut nodes = Nodes::new();
    for node in 1..=3 {
        nodes.give_small_disk(node, 16 << 20);
        nodes.start(node);
    }
    nodes.wait_for_leader();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 5);
    let crowd = Crowd::start(&nodes.layout.clients[0], 8);
    let leader = nodes.leader();
    disk::fill(&nodes.disk(leader).path()).unwrap();
    assert_eq!(
        nodes.wait_for_end(leader),
        DISK_FULL,
        "{}",
        nodes.log(leader)
    );
    let log = nodes.log(leader);
    assert!(log.contains("the disk is full"), "{log}");
    crowd.go_on(20);
    holdings.all_are_held();
    // Restarted without free space, the node exits again and does no harm.
    nodes.start(leader);
    assert_eq!(
        nodes.wait_for_end(leader),
        DISK_FULL,
        "{}",
        nodes.log(leader)
    );
    disk::make_room(&nodes.disk(leader).path()).unwrap();
    nodes.start(leader);
    let (one, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let wanted = nodes.applied(one).max(nodes.applied(other));
    wait_until("it has caught up", || nodes.applied(leader) >= wanted);
    // With another node down, every decision needs the restarted one.
    nodes.kill(one);
    crowd.go_on(20);
    let seen = crowd.finish();
    holdings.are_free(seen.names());
    holdings.all_are_held();
    holdings.release_all();
}

#[test]
fn leader_with_a_stuck_disk_steps_down() {
    let nodes = Nodes::started();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 5);
    let crowd = Crowd::start(&nodes.layout.clients[0], 4);
    let leader = nodes.leader();
    let fault = SyncFault::inject(nodes.pid(leader), STUCK).unwrap();
    wait_until("another node leads", || {
        let others = (1..=3).filter(|node| *node != leader);
        let mut statuses = others.filter_map(|node| nodes.status(node));
        statuses.any(|status| status.leading)
    });
    wait_until("the stuck node answers, and no longer leads", || {
        nodes.status(leader).is_some_and(|status| !status.leading)
    });
    crowd.go_on(50);
    holdings.all_are_held();
    fault.end();
    let wanted = (1..=3).map(|node| nodes.applied(node)).max();
    wait_until("it has caught up", || {
        nodes.applied(leader) >= wanted.unwrap_or(0)
    });
    let seen = crowd.finish();
    holdings.are_free(seen.names());
    holdings.all_are_held();
    holdings.release_all();
}

#[test]
fn a_node_whose_disk_is_stuck_ends_when_it_is_told_to() {
    let mut nodes = Nodes::started();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 5);
    let fault = SyncFault::inject(nodes.pid(1), STUCK).unwrap();
    // A grant needs only two nodes, so node 1 may not have received it yet.
    holdings.take_one();
    wait_until("node 1 is stuck in a sync", || fault.has_seen_sync());
    nodes.ask_to_end(1);
    wait_until("it ends without that thread", || {
        nodes
            .log(1)
            .contains("a thread is stuck in a disk operation")
    });
    // The process cannot be reaped while a tracer is attached to one of its threads.
    drop(fault);
    assert_eq!(nodes.wait_for_end(1), 0, "{}", nodes.log(1));
    nodes.start(1);
    holdings.all_are_held();
    holdings.release_all();
}

#[test]
fn failed_sync_at_startup_is_a_disk_failure() {
    let mut nodes = Nodes::new();
    let home = nodes.home(1);
    assert_eq!(
        nodes.run_to_end_with(&home, 1, "error=EIO:when=1"),
        DISK_FAILED
    );
    let log = nodes.log(1);
    assert!(
        log.contains("the disk failed") && log.contains("replace the node"),
        "{log}"
    );
}

#[test]
fn nothing_is_acknowledged_after_a_failed_sync() {
    let mut nodes = Nodes::started();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 5);
    let leader = nodes.leader();
    let (away, failing) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    // With one of three nodes down, every grant needs the sync that fails.
    nodes.kill(away);
    holdings.all_are_held();
    let fault = SyncFault::inject(nodes.pid(failing), "error=EIO").unwrap();
    assert!(
        !holdings.try_within("undecided", A_WHILE),
        "one of three decides nothing"
    );
    assert_eq!(
        nodes.wait_for_end(failing),
        DISK_FAILED,
        "{}",
        nodes.log(failing)
    );
    drop(fault);
    let log = nodes.log(failing);
    assert!(
        log.contains("the disk failed") && log.contains("replace the node"),
        "{log}"
    );
    let home = nodes.home(failing);
    let restarted = nodes.run_to_end(&home, failing);
    assert_eq!(restarted, DISK_FAILED, "{}", nodes.log(failing));
    assert!(nodes.log(failing).contains("must not vote again"));
    assert!(
        !holdings.try_within("undecided too", A_WHILE),
        "nor without it"
    );
    nodes.start(away);
    nodes.wait_for_leader();
    holdings.all_are_held();
    let (new, address) = nodes.prepare();
    let (old, with) = (failing.to_string(), new.to_string());
    nodes.succeed(&[
        "member",
        "replace",
        &old,
        "--with",
        &with,
        "--address",
        &address,
    ]);
    nodes.restart_all();
    holdings.all_are_held();
    holdings.release_all();
}

#[test]
fn failed_sync_of_the_leader_loses_no_grant() {
    let mut nodes = Nodes::started();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 5);
    let crowd = Crowd::start(&nodes.layout.clients[0], 4);
    let leader = nodes.leader();
    let _fault = SyncFault::inject(nodes.pid(leader), "error=EIO:when=5").unwrap();
    assert_eq!(
        nodes.wait_for_end(leader),
        DISK_FAILED,
        "{}",
        nodes.log(leader)
    );
    crowd.go_on(50);
    let seen = crowd.finish();
    holdings.are_free(seen.names());
    holdings.all_are_held();
    holdings.release_all();
}

#[test]
fn running_node_finds_and_repairs_a_flipped_byte() {
    let mut nodes = Nodes::new();
    for node in 1..=3 {
        nodes.snapshot_after(node, 100);
        nodes.scrub_often(node);
        nodes.start(node);
    }
    nodes.wait_for_leader();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 5);
    let crowd = Crowd::start(&nodes.layout.clients[0], 4);
    let snapshots = |nodes: &Nodes| files::with_extension(&nodes.home(3), "snap");
    wait_until("there is a snapshot", || !snapshots(&nodes).is_empty());
    let seen = crowd.finish();
    holdings.are_free(seen.names());
    // Make the cell idle, so that nothing else reads or replaces the damaged data.
    let catch_up = || {
        let wanted = (1..=3).map(|node| nodes.applied(node)).max();
        wait_until("node 3 has caught up", || Some(nodes.applied(3)) >= wanted);
    };
    wait_until("no snapshot is due", || {
        catch_up();
        let status = nodes.status(3).expect("it runs");
        status.applied - status.snapshot < 50 || {
            holdings.take_one();
            false
        }
    });
    holdings.take_one();
    catch_up();
    let damage = |nodes: &Nodes| {
        let status = nodes.status(3).expect("it runs");
        (status.damaged, status.repaired)
    };
    assert_eq!(damage(&nodes), (0, 0), "{}", nodes.log(3));
    let segment = files::with_extension(&nodes.home(3), "seg").pop();
    let segment = segment.expect("a log");
    let entry = files::newest_entry(&segment).expect("there are entries");
    files::flip(&segment, entry, 1);
    wait_until("the entry is repaired", || damage(&nodes).1 >= 1);
    assert!(says(&nodes, "(scrub) found a damaged entry of the log"));
    let snapshot = snapshots(&nodes).pop().expect("one");
    files::flip(&snapshot, files::used(&snapshot) - 100, 1);
    wait_until("the snapshot is replaced", || {
        says(&nodes, "the damaged snapshot was replaced")
    });
    assert!(says(&nodes, "(scrub) found the last snapshot damaged"));
    let (found, repaired) = damage(&nodes);
    assert!(
        found >= 2 && repaired >= 2,
        "{found} found, {repaired} repaired"
    );
    let before = nodes.log(3).len();
    wait_until("a later scrub finds nothing more", || {
        let log = nodes.log(3).split_off(before);
        log.lines()
            .any(|line| line.contains("(scrub) has read") && line.contains("damaged=0"))
    });
    assert_eq!(nodes.has_ended(3), None, "all of this without a restart");
    holdings.all_are_held();
    let before = nodes.log(3).len();
    nodes.restart_all();
    holdings.all_are_held();
    // The entry has been rewritten, so its damaged original is unused and must not be reported
    // after a restart.
    let log = nodes.log(3).split_off(before);
    assert!(!log.contains("damaged; the other nodes"), "{log}");
    holdings.release_all();
}

fn says(nodes: &Nodes, what: &str) -> bool {
    nodes.log(3).contains(what)
}
