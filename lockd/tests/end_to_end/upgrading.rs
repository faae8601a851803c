//! An earlier release and the current program in one cell: created by that release, upgraded
//! node by node under load, and downgraded in the same way.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::nodes::Nodes;
use crate::nodes::ledger::{Crowd, Holdings};

/// The environment variable that names the directory of the released programs.
const RELEASED: &str = "LOCKD_RELEASED";

#[test]
#[ignore = "needs the released program in LOCKD_RELEASED: `cargo xtask test --long` builds it"]
fn rolling_upgrade_and_downgrade_lose_no_lock() {
    let released = std::env::var_os(RELEASED).expect("LOCKD_RELEASED is set");
    let released = PathBuf::from(released).join("lockd");
    let today = PathBuf::from(env!("CARGO_BIN_EXE_lockd"));
    let mut nodes = Nodes::made_by(&released, &[]);
    for node in 1..=3 {
        nodes.start_as(&released, node);
    }
    nodes.wait_for_leader();
    let client = nodes.layout.clients[0].clone();
    let mut holdings = Holdings::take(&client, 10);
    waits_in_vain(&today, &client);
    let logs: String = (1..=3).map(|node| nodes.log(node)).collect();
    assert!(logs.matches("closing a client").count() <= 1, "{logs}");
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

fn takes_a_lock(program: &Path, config: &Path) {
    let mut lock = Command::new(program);
    lock.args(["lock", "upgrade/1", "--config"]).arg(config);
    let said = lock.args(["--", "true"]).output().expect("it starts");
    assert!(said.status.success(), "{program:?}: {said:?}");
}

/// Waits for a held lock. The command asks whether the cell is paused, and the first release closes
/// the connection on that query.
fn waits_in_vain(program: &Path, config: &Path) {
    let mut lock = Command::new(program);
    lock.args(["lock", "held/0", "--wait", "3s", "--config"]);
    let said = lock.arg(config).args(["--", "true"]).output();
    let said = said.expect("it starts");
    assert_eq!(said.status.code(), Some(120), "{said:?}");
}
