//! Commands point out addresses that a change of members has outdated.

use std::fs;
use std::path::Path;

use lockd_client::{ClientConfig, NodeAccess};
use lockd_protocol::NodeId;

use crate::cli_support::{Cell, once_reachable};
use crate::nodes::Nodes;

fn set_nodes(file: &Path, line: &str) {
    let text = fs::read_to_string(file).unwrap();
    let old = text.lines().find(|line| line.starts_with("nodes")).unwrap();
    fs::write(file, text.replace(old, line)).unwrap();
}

#[test]
fn member_add_status_and_restore_name_the_new_addresses() {
    let mut nodes = Nodes::started_with(1);
    let backup = nodes.run_line("backup --config cell/node-1/node.toml --to backup");
    assert_eq!(backup.code, 0, "{}", backup.err);
    nodes.prepare_and_add();
    let (_, address) = nodes.prepare();
    let added = nodes
        .succeed(&["member", "add", "3", "--address", &address])
        .out;
    let line = added.lines().last().unwrap();
    assert!(
        line.starts_with("nodes = ") && line.contains(&address),
        "{added}"
    );

    let status = |words: &[&str]| once_reachable(|| nodes.operate(words)).out;
    assert!(status(&["status"]).contains(line));
    assert!(status(&["status", "--json"]).contains("only 1 of the 3"));
    set_nodes(&nodes.layout.operator, line);
    assert!(!status(&["status"]).contains("warning"));

    nodes.kill_all();
    let said = nodes
        .run_line("restore backup first --cell cell --without-locks")
        .err;
    assert!(
        said.contains("--address") && said.contains(&address),
        "{said}"
    );
    let again = format!("restore backup second --cell cell --without-locks --address {address}");
    let said = nodes.run_line(&again);
    assert_eq!((said.code, said.err.as_str()), (0, ""));
}

#[tokio::test]
async fn balancers_host_names_and_stopped_members_cause_no_warning() {
    let cell = Cell::start();
    let mut access = NodeAccess::from(ClientConfig::load(&cell.config).unwrap());
    // A member answers at an address that is not in the list, as behind a balancer.
    let balancer = access.config.nodes[0].clone();
    let silent = Nodes::of(5);
    let at = ClientConfig::load(&silent.layout.operator).unwrap().nodes;
    let members = Vec::from_iter((1..=3).map(NodeId).zip(at.clone()));
    let name = |node: usize| at[node].replace("127.0.0.1", "localhost");
    let retired = || at[4].clone();
    for (nodes, warns) in [
        (vec![balancer, retired()], false),
        (vec![name(0)], false),
        (vec![name(0), at[1].clone(), retired()], false),
        (vec![name(0), at[0].clone(), retired()], true),
        (vec![retired()], true),
    ] {
        access.config.nodes = nodes;
        let warning = access.address_warning(&members).await;
        assert_eq!(warning.is_some(), warns, "{access:?}: {warning:?}");
    }
}
