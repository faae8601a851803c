//! Programs that leak locks or clients: their refusals, and the signs that the operator gets.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lockd_client::{AcquireError, Client, ClientBuilder, LockGuard, Wait};
use lockd_testbed::cell::edit_config;
use lockd_testbed::manual::block_with;
use tokio::runtime::Runtime;

use super::{get, nodes_with, value};
use crate::cli_support::{PATIENCE, Process, Said, wait_until, with_config};
use crate::nodes::Nodes;

const PAGE: &str = include_str!("../../../../docs/operate/monitoring.md");

/// A program that has taken locks until its quota of bytes had no room for the smallest one.
pub(crate) struct Leak {
    guards: Vec<LockGuard>,
    _client: Client,
    runtime: Runtime,
}

impl Leak {
    /// Fills a quota of up to 1 MiB.
    pub(crate) fn fill(config: &Path) -> Leak {
        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(leaky(config).connect()).unwrap();
        let mut guards = Vec::new();
        for metadata in ["x".repeat(4000), String::new()] {
            let error = loop {
                assert!(guards.len() < 300, "nothing is refused");
                let lock = client
                    .lock(format!("leak/{}", guards.len()).as_str())
                    .wait(Wait::Try);
                match runtime.block_on(lock.metadata(metadata.as_str()).acquire()) {
                    Ok(guard) => guards.push(guard),
                    Err(error) => break error,
                }
            };
            assert!(matches!(error, AcquireError::Refused(_)), "{error}");
            assert!(error.to_string().contains("bytes_per_identity"), "{error}");
        }
        Leak {
            guards,
            _client: client,
            runtime,
        }
    }

    /// Makes room for a session with a plain lock, but not for 4,000 bytes of metadata as well.
    pub(crate) fn release_one(&mut self) {
        let _ = self
            .runtime
            .block_on(self.guards.remove(0).release())
            .unwrap();
    }

    pub(crate) fn assert_held(&self, nodes: &Nodes) {
        let listed = nodes.succeed(&["ls"]).out;
        assert_eq!(listed.matches("leak/").count(), self.guards.len());
    }
}

fn leaky(config: &Path) -> ClientBuilder {
    let builder = Client::builder().config_file(config).unwrap();
    let builder = builder.description("leaky").ttl(Duration::from_secs(300));
    builder.connect_timeout(PATIENCE).request_timeout(PATIENCE)
}

fn lock(config: &Path, wait: &str) -> Said {
    let arguments = ["lock", "a", "--wait", wait, "--", "true"];
    Said::of(Process::start(with_config(config, &arguments)).wait())
}

fn metric(nodes: &Nodes, node: u64, name: &str, labels: &str) -> f64 {
    let (_, page) = get(&nodes.home(node).join("metrics"), "/metrics");
    value(&page, &format!("lockd_node_{name}"), labels)
}

#[test]
fn leaked_locks_are_refused_and_kept_and_their_program_is_found() {
    let mut nodes = Nodes::of(1);
    let node = nodes.home(1).join("node.toml");
    let lines = "metrics = 'unix:metrics'\nquota.bytes_per_cell = 2097152\n";
    edit_config(&node, |text| format!("{lines}{text}")).unwrap();
    nodes.start(1);
    nodes.wait_for_leader();
    assert_eq!(nodes.run_line("client add cell billing").code, 0);
    let billing = nodes.root().join("billing/client.toml");
    let mut leak = Leak::fill(&billing);

    let labels = r#"quota="bytes_per_identity",identity="billing""#;
    let used = metric(&nodes, 1, "quota_usage_ratio", labels);
    assert!((0.999..1.001).contains(&used), "{used}");
    assert!(metric(&nodes, 1, "identity_refusals_total", "billing") >= 2.0);
    wait_until("the log names the program", || {
        let words = ["bytes_per_identity", "billing", "127.0.0.1:", "leaky"];
        nodes
            .log(1)
            .lines()
            .any(|line| words.iter().all(|word| line.contains(word)))
    });
    let runbook = block_with(PAGE, "sh", "lockd sessions").replace("lockd ", "\"$0\" ");
    let mut shell = Command::new("sh");
    shell.args(["-ec", &runbook, env!("CARGO_BIN_EXE_lockd")]);
    let found = Said::of(shell.current_dir(nodes.dir.path()).output().unwrap());
    assert_eq!(found.code, 0, "{}", found.err);
    assert!(found.out.contains("127.0.0.1:") && found.out.contains("leaky"));

    // The state is now twice the cell's quota, as it may be after an upgrade.
    edit_config(&node, |text| text.replace("= 2097152", "= 524288")).unwrap();
    nodes.restart_all();
    leak.release_one();
    leak.assert_held(&nodes);
    // This command holds no lock, so it must not be told to release any.
    let neighbour = lock(&billing, "50s");
    let refusal = neighbour.one_line(123);
    assert!(
        refusal.contains("identity or the cell is full"),
        "{refusal}"
    );
    assert!(refusal.contains("bytes_per_") && !refusal.contains("release"));
    let gateway = lock(&nodes.root().join("gateway/client.toml"), "50s");
    assert_eq!(gateway.code, 0, "{}", gateway.err);
}

#[test]
fn connection_quota_is_named_to_the_command_and_to_the_operator() {
    let nodes = nodes_with("metrics = 'unix:metrics'\nquota.connections_per_identity = 4");
    let config = &nodes.layout.clients[0];
    let (mut leaked, mut error) = (Vec::new(), String::new());
    wait_until("the leader refuses a command", || {
        while leaked.len() < 4 {
            let Ok(client) = leaky(config).connect_blocking() else {
                return false;
            };
            leaked.push(client);
        }
        let said = lock(config, "1s");
        error = said.err;
        // `lockd once` retries only after this exit code.
        said.code == 122 && error.contains("connections_per_identity")
    });
    assert!(!error.contains("firewall"), "{error}");

    let sum = |name, labels| {
        (1..=3)
            .map(|node| metric(&nodes, node, name, labels))
            .sum::<f64>()
    };
    assert!(sum("refusals_total", "reason=\"quota\"") >= 1.0);
    assert!(sum("quota_refusals_total", "connections_per_identity") >= 1.0);
    let line = r#"quota="connections_per_identity" identity="client" address="127.0.0.1:"#;
    wait_until("the log names the identity", || {
        nodes.all_logs().contains(line)
    });
    leaked.clear();
    wait_until("a command is admitted again", || {
        lock(config, "50s").code == 0
    });
}
