//! Running clients and nodes report the revocation of their certificates.

use crate::cli_support::{Process, Said, lockd, wait_until, with_config};
use crate::nodes::Nodes;

const NOT_ITSELF: i32 = 117;
const LOST: i32 = 121;
const REFUSED: i32 = 123;

pub(crate) fn revoke(nodes: &Nodes, words: &[&str]) {
    let mut command = lockd(&["client", "revoke"]);
    command.arg(nodes.root()).args(words);
    let said = Said::of(Process::start(command).wait());
    assert_eq!(said.code, 0, "{}", said.err);
}

fn remove_revocation_list(nodes: &Nodes, node: u64) {
    let config = nodes.home(node).join("node.toml");
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, text.replace("crl = \"crl.pem\"\n", "")).unwrap();
}

#[test]
fn a_holder_and_a_watcher_are_told_of_their_revocation() {
    let nodes = Nodes::started_with(1);
    let start = |words: &[&str]| Process::start(with_config(&nodes.layout.clients[0], words));
    let mut holder = start(&["lock", "a", "--", "sh", "-c", "echo held; exec sleep 600"]);
    assert_eq!(holder.line(), "held");
    let mut watcher = start(&["watch", "a"]);
    assert!(watcher.line().contains("these hold it now"));
    revoke(&nodes, &["client"]);
    assert!(watcher.error_line().contains("has been revoked"));
    let said = Said::of(holder.wait());
    assert_eq!(said.code, LOST, "{}", said.err);
    assert!(said.err.contains("has been revoked"), "{}", said.err);
    assert!(!said.err.contains("did not answer"), "{}", said.err);
}

#[tokio::test]
async fn a_guard_names_the_revocation_as_the_reason_of_its_loss() {
    let nodes = Nodes::started_with(1);
    let client = lockd_client::Client::builder().config_file(&nodes.layout.clients[0]);
    let client = client.unwrap().connect().await.unwrap();
    let guard = client.lock("a").acquire().await.unwrap();
    revoke(&nodes, &["client"]);
    let reason = guard.lost().await;
    assert!(reason.to_string().contains("has been revoked"), "{reason}");
}

#[test]
fn status_and_check_config_name_a_node_without_a_revocation_list() {
    let mut nodes = Nodes::new();
    remove_revocation_list(&nodes, 2);
    let checked = nodes.run_line("check-config cell/node-2/node.toml");
    assert!(checked.out.contains("no line `crl`"), "{}", checked.out);
    (1..=3).for_each(|node| nodes.start(node));
    wait_until("status names the node and the remedy", || {
        let said = nodes.operate(&["status", "--wide"]).out;
        assert!(!said.contains("different revocation lists"), "{said}");
        said.contains("node 2 accepts revoked certificates: add `crl") && said.contains(" off")
    });
    assert!(nodes.log(2).contains("accepts revoked certificates"));
}

#[test]
fn revoke_and_ls_warn_of_a_node_without_a_revocation_list() {
    let nodes = Nodes::new();
    remove_revocation_list(&nodes, 2);
    assert_eq!(nodes.run_line("client ls cell").err, "");
    for line in ["client revoke cell client", "client ls cell"] {
        let said = nodes.run_line(line);
        assert_eq!(
            (said.code, said.err.lines().count()),
            (0, 1),
            "{}",
            said.err
        );
        let warning = "node-2/node.toml has no line `crl`";
        assert!(said.err.contains(warning), "{}", said.err);
    }
}

#[test]
fn status_reports_a_revocation_that_a_follower_does_not_know() {
    let mut nodes = Nodes::new();
    remove_revocation_list(&nodes, 3);
    revoke(&nodes, &["client"]);
    (1..=3).for_each(|node| nodes.start(node));
    wait_until("status ends with the revocation", || {
        let said = nodes.run_line("status --config cell/client/client.toml");
        if said.code == 0 {
            // Node 3 leads and serves the client, so make it hand over.
            nodes.ask_to_end(3);
            nodes.wait_for_end(3);
            nodes.start(3);
        }
        said.code == REFUSED && said.out.contains("follower") && said.err.contains("revoked")
    });
}

#[test]
fn status_reports_a_revocation_although_the_first_node_is_down() {
    let mut nodes = Nodes::started();
    nodes.kill(1);
    revoke(&nodes, &["client"]);
    wait_until("status ends with the revocation", || {
        let status = with_config(&nodes.layout.clients[0], &["status"]);
        let said = Said::of(Process::start(status).wait());
        said.code == REFUSED && said.err.contains("has been revoked")
    });
}

#[test]
fn a_revoked_node_exits_and_its_peer_keeps_running() {
    let mut nodes = Nodes::started_with(1);
    assert_eq!(nodes.prepare_and_add(), 2);
    revoke(&nodes, &["node-1", "--force"]);
    assert_eq!(nodes.wait_for_end(1), NOT_ITSELF);
    let log = nodes.log(1);
    assert!(
        log.contains("this node's certificate has been revoked"),
        "{log}"
    );
    assert_eq!(nodes.has_ended(2), None, "{}", nodes.log(2));
}
