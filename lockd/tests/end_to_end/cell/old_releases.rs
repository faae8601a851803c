//! Today's node with the data, the backup and the running nodes of a release. xtask runs these
//! tests once for each release.

mod checking;
mod writing;

use super::old_peers::WAY;
use crate::cli_support::{once_reachable, wait_until};
use writing::{OldCell, Store, TTL};

#[test]
#[ignore = "needs a release in LOCKD_RELEASED: `cargo xtask long old-releases` builds it"]
fn log_and_backup_open_whole() {
    open_and_restore(Store::Log);
}

#[test]
#[ignore = "needs a release in LOCKD_RELEASED: `cargo xtask long old-releases` builds it"]
fn snapshot_and_backup_open_whole() {
    open_and_restore(Store::Snapshot);
}

fn open_and_restore(store: Store) {
    let (mut nodes, written) = OldCell::start(store).write_and_stop();
    for (node, _) in &written.members {
        nodes.start(*node);
    }
    nodes.wait_for_leader();
    checking::opened(&nodes, &written);
    nodes.kill_all();

    if written.has_backup {
        let said = nodes.run_line(&format!("restore backup restored --longest-ttl {TTL}"));
        assert_eq!(said.code, 0, "{}", said.err);
        let restored = nodes.dir.path().join("restored");
        for node in 101..=103 {
            nodes.start_at(&restored.join(format!("node-{node}")), node);
        }
        nodes.layout.operator = restored.join("operator/client.toml");
        nodes.wait_for_leader();
        checking::restored(&nodes, &written);
    }
}

/// Nodes speak today's protocol since 0.9.0, so today's node cannot tell those releases apart.
#[test]
#[ignore = "needs a release in LOCKD_RELEASED: `cargo xtask long old-releases` builds it"]
fn peers_before_0_9_0_are_refused_with_advice_and_later_ones_are_joined() {
    let mut cell = OldCell::start(Store::Log);
    cell.nodes.kill(3);
    let token = cell.take_token();
    cell.nodes.start(3);
    let last_token = |cell: &OldCell| cell.nodes.status(3).map(|status| status.last_token.0);
    if cell.minor_version() >= 9 {
        wait_until("node 3 follows", || last_token(&cell) >= Some(token));
        assert!(!cell.nodes.all_logs().contains(WAY));
        return;
    }
    for (own, other) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
        let reason = format!("node {} runs lockd 0.8.0 or earlier", own.min(other));
        wait_until("both sides log the advice", || {
            let is_advice = |line: &str| line.contains(&reason) && line.contains(WAY);
            cell.nodes.log(own).lines().any(is_advice)
        });
    }
    let later = cell.take_token();
    assert!(last_token(&cell) < Some(token), "node 3 has followed");
    for node in 1..=3 {
        assert_eq!(cell.nodes.has_ended(node), None, "{}", cell.nodes.log(node));
    }

    // The second half of the advice works from here.
    cell.nodes.kill_all();
    (1..=3).for_each(|node| cell.nodes.start(node));
    cell.nodes.wait_for_leader();
    let lock = ["lock", "a", "--", "printenv", "LOCKD_TOKEN"];
    let said = once_reachable(|| cell.nodes.operate(&lock));
    assert!(said.out.trim().parse::<u64>().unwrap() > later);
}
