//! The previous release and the current program in one cell: created by that release, upgraded
//! node by node under load, and downgraded in the same way.

use std::path::{Path, PathBuf};
use std::process::Command;

use lockd_testbed::cell::edit_config;

use crate::cli_support::{Said, released_lockd, wait_until};
use crate::monitoring::quotas::Leak;
use crate::nodes::Nodes;
use crate::nodes::ledger::{Crowd, Holdings};

#[test]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask long upgrades` builds it"]
fn rolling_upgrade_and_downgrade_lose_no_lock() {
    let released = released_lockd();
    let today = PathBuf::from(env!("CARGO_BIN_EXE_lockd"));
    let mut nodes = Nodes::made_by(&released, &[]);
    for node in 1..=3 {
        nodes.start_as(&released, node);
        nodes.wait_for_first_start(node);
    }
    nodes.wait_for_leader();
    let client = nodes.layout.clients[0].clone();
    let mut holdings = Holdings::take(&client, 10);
    let crowd = Crowd::start(&client, 4);
    for (program, name) in [(&today, "today's"), (&released, "the released")] {
        for node in 1..=3 {
            nodes.ask_to_end(node);
            assert_eq!(nodes.wait_for_end(node), 0, "{}", nodes.log(node));
            nodes.start_as(program, node);
            println!("node {node} runs {name} program");
            crowd.go_on(20);
            holdings.all_are_held();
            for client_program in [&today, &released] {
                takes_a_lock(client_program, &client);
            }
        }
    }
    crowd.finish();
    holdings.release_all();
}

#[test]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask long upgrades` builds it"]
fn both_releases_share_the_records_of_runs() {
    let released = released_lockd();
    let mut nodes = Nodes::made_by(&released, &[]);
    for node in 1..=3 {
        nodes.snapshot_after(node, 4);
        nodes.start_as(&released, node);
        nodes.wait_for_first_start(node);
    }
    share_runs(nodes, &released);
}

#[test]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask long upgrades` builds it"]
fn a_release_reads_refusals_for_bytes_as_a_client_and_in_its_log() {
    const QUOTA: &str = "\n[quota]\nbytes_per_cell = 524288\n";
    let released = released_lockd();
    let mut nodes = Nodes::made_by(&released, &[]);
    nodes.snapshot_after(1, 4);
    for node in 1..=3 {
        edit_config(&nodes.home(node).join("node.toml"), |text| text + QUOTA).unwrap();
        nodes.start(node);
    }
    nodes.wait_for_leader();
    let client = nodes.layout.clients[0].clone();
    let mut leak = Leak::fill(&client);
    for borrowed in ["sessions_per_identity", "acquisitions_per_session"] {
        let mut lock = Command::new(&released);
        lock.args(["lock", "a", "--metadata", &"x".repeat(4096), "--config"]);
        let said = Said::of(lock.arg(&client).args(["--", "true"]).output().unwrap());
        assert!(said.one_line(123).contains(borrowed), "{}", said.err);
        leak.release_one();
    }
    nodes.kill_all();
    for node in 1..=3 {
        edit_config(&nodes.home(node).join("node.toml"), |text| {
            text.replace(QUOTA, "")
        })
        .unwrap();
        nodes.start_as(&released, node);
    }
    nodes.wait_for_leader();
    leak.assert_held(&nodes);
    takes_a_lock(&released, &client);
    let applied = nodes.applied(nodes.leader());
    wait_until("all nodes have applied the log", || {
        (1..=3).all(|node| nodes.applied(node) >= applied)
    });
}

/// Upgrades and downgrades each node. After each step, either program runs a job that the other
/// then skips, and both list all runs so far.
fn share_runs(mut nodes: Nodes, released: &Path) {
    let today = Path::new(env!("CARGO_BIN_EXE_lockd"));
    let config = nodes.layout.clients[0].clone();
    let succeed = |program: &Path, line: &str| {
        let mut command = Command::new(program);
        command.env("LOCKD_CONFIG", &config).args(line.split(' '));
        let said = command.output().expect("it starts");
        assert!(said.status.success(), "{program:?} {line}: {said:?}");
        String::from_utf8_lossy(&said.stdout).into_owned()
    };
    let mut jobs = Vec::new();
    for program in [today, released] {
        for node in 1..=3 {
            nodes.wait_for_leader();
            nodes.ask_to_end(node);
            assert_eq!(nodes.wait_for_end(node), 0, "{}", nodes.log(node));
            nodes.start_as(program, node);
            nodes.wait_for_leader();
            for (first, second) in [(today, released), (released, today)] {
                let job = format!("job-{:02}", jobs.len());
                let once = format!("once {job} --every 1d -- echo ran");
                assert_eq!(succeed(first, &once), "ran\n");
                assert_eq!(succeed(second, &once), "");
                jobs.push(job);
                let listed = succeed(second, "runs");
                assert!(jobs.iter().all(|job| listed.contains(job)), "{listed}");
            }
        }
    }
}

fn takes_a_lock(program: &Path, config: &Path) {
    let mut lock = Command::new(program);
    lock.args(["lock", "upgrade/1", "--config"]).arg(config);
    let said = lock.args(["--", "true"]).output().expect("it starts");
    assert!(said.status.success(), "{program:?}: {said:?}");
}
