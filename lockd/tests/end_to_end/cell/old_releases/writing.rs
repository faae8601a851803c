//! Fills a cell of a release, with that release's commands, and notes the contents that the cell
//! must have.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use lockd_client::ClientConfig;
use lockd_protocol::client::{Answer, ClientFrame, NodeFrame, Query, Status};
use lockd_protocol::limits::CLIENT_ALPN;

use crate::cli_support::{Process, Said, once_reachable, released_lockd, wait_until};
use crate::nodes::{Nodes, files};
use crate::support::{Raw, dial};

/// The TTL of the sessions, which outlasts the test.
pub(super) const TTL: &str = "30m";

/// The identity whose certificate is revoked.
pub(super) const REVOKED: &str = "gone";

/// The reason with which the lock `broken` is being broken.
pub(super) const BREAK_REASON: &str = "it hangs";

/// The middle numbers of the first versions with `lockd backup` and with `lockd once`.
const BACKUPS_SINCE: u32 = 2;
const RUNS_SINCE: u32 = 6;

/// The command line of each holder after `lockd lock`.
const HOLDERS: [&str; 7] = [
    "plain --metadata größe=1 --owner ann --label team=blue",
    "shared --shared",
    "shared --shared",
    "pool --permits 3",
    "pool --permits 3",
    "both/1 both/2",
    "broken",
];

/// The owners who wait for the lock `plain`, in order.
pub(super) const WAITERS: [&str; 2] = ["bob", "cyd"];

/// The place from which today's node must read the contents.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Store {
    Log,
    Snapshot,
}

/// The contents of the cell that depend on the release or on the run.
pub(super) struct Written {
    /// The lock, session and token of each grant that is still held, sorted.
    pub(super) grants: Vec<(String, u64, u64)>,
    /// The job, token and exit code of each recorded run, oldest first.
    pub(super) runs: Vec<(&'static str, u64, u8)>,
    /// The number and address of each member.
    pub(super) members: Vec<(u64, String)>,
    /// The last token that the release has granted. The backup is newer.
    pub(super) last_token: u64,
    pub(super) has_backup: bool,
}

/// A running cell of the release in `LOCKD_RELEASED`.
pub(super) struct OldCell {
    pub(super) nodes: Nodes,
    program: PathBuf,
    store: Store,
}

impl OldCell {
    pub(super) fn start(store: Store) -> OldCell {
        let program = released_lockd();
        let nodes = Nodes::made_by(&program, &["--client", REVOKED]);
        let mut cell = OldCell {
            nodes,
            program,
            store,
        };
        (1..=3).for_each(|node| cell.start_node(node));
        // Today's node refuses a release's data unless that release has started it.
        (1..=3).for_each(|node| cell.nodes.wait_for_first_start(node));
        cell.take_token();
        cell
    }

    pub(super) fn minor_version(&self) -> u32 {
        let version = self.succeed("--version");
        version.split('.').nth(1).unwrap().parse().unwrap()
    }

    /// Takes and releases a lock, and returns its token.
    pub(super) fn take_token(&self) -> u64 {
        let said = self.succeed("lock released --wait 60s -- printenv LOCKD_TOKEN");
        said.trim().parse().unwrap()
    }

    /// Stores everything that the release can, takes a backup if it can, and stops the nodes.
    pub(super) fn write_and_stop(mut self) -> (Nodes, Written) {
        self.replace_third_node();
        self.succeed(&format!("client revoke cell {REVOKED}"));
        let mut grants = Vec::new();
        let mut holders = Vec::from(HOLDERS.map(|flags| self.hold(flags, &mut grants)));
        grants.sort();
        // A holder that runs would release its lock when it is broken.
        drop(holders.pop());
        self.break_lock();
        let _waiters = WAITERS.map(|owner| self.wait_in_line(owner));
        let runs = self.record_runs();
        if self.store == Store::Snapshot {
            self.await_snapshots();
        }
        let last_token = self.take_token();
        let members = Vec::from([1, 2, 4].map(|node| (node, self.nodes.address(node))));
        let has_backup = self.minor_version() >= BACKUPS_SINCE;
        if has_backup {
            // The backup has only the entries that have reached node 1.
            wait_until("node 1 has caught up", || {
                self.status(1).last_token.0 >= last_token
            });
            self.succeed("backup --config cell/node-1/node.toml --cell cell --to backup");
        }
        self.nodes.ask_to_end(1);
        assert_eq!(self.nodes.wait_for_end(1), 0, "{}", self.nodes.log(1));
        self.nodes.kill_all();
        let written = Written {
            grants,
            runs,
            members,
            last_token,
            has_backup,
        };
        (self.nodes, written)
    }

    fn start_node(&mut self, node: u64) {
        if self.store == Store::Snapshot {
            self.nodes.snapshot_after(node, 4);
        }
        self.nodes.start_as(&self.program, node);
    }

    fn replace_third_node(&mut self) {
        let address = lockd_testbed::free_address().unwrap();
        self.succeed(&format!("member prepare cell --address {address}"));
        self.start_node(4);
        self.operate(self.command(&format!("member replace 3 --with 4 --address {address}")));
        self.nodes.kill(3);
    }

    /// Starts a holder, and adds its grants to `grants`.
    fn hold(&self, flags: &str, grants: &mut Vec<(String, u64, u64)>) -> Process {
        let mut command = self.command(&format!("lock {flags} --wait 60s --ttl {TTL} -- sh -c"));
        command.arg("echo $LOCKD_SESSION $LOCKD_GRANTS; exec sleep 600");
        let mut holder = Process::start(command);
        let line = holder.line();
        let (session, granted) = line.split_once(' ').unwrap();
        for grant in serde_json::from_str::<Vec<serde_json::Value>>(granted).unwrap() {
            let token = grant["token"].to_string().trim_matches('"').parse();
            let lock = grant["lock"].as_str().unwrap().to_owned();
            grants.push((lock, session.parse().unwrap(), token.unwrap()));
        }
        holder
    }

    fn break_lock(&self) {
        let mut command = self.command("break broken --reason");
        command.arg(BREAK_REASON);
        self.operate(command);
    }

    fn wait_in_line(&self, owner: &str) -> Process {
        let line = format!("lock plain --owner {owner} --wait 1h --ttl {TTL} -- true");
        let waiter = Process::start(self.command(&line));
        wait_until("the waiter is queued", || {
            self.succeed("who plain --json")
                .contains(&format!("\"{owner}\""))
        });
        waiter
    }

    fn record_runs(&self) -> Vec<(&'static str, u64, u8)> {
        if self.minor_version() < RUNS_SINCE {
            return Vec::new();
        }
        let run = |(job, code): (&'static str, u8)| {
            let mut command = self.command(&format!("once {job} --every 1d --again -- sh -c"));
            command.arg(format!("echo $LOCKD_TOKEN; exit {code}"));
            let said = Said::of(Process::start(command).wait());
            assert_eq!(said.code, i32::from(code), "{}", said.err);
            (job, said.out.trim().parse().unwrap(), code)
        };
        Vec::from([("jobs/a", 3), ("jobs/a", 0), ("jobs/b", 0)].map(run))
    }

    /// Waits until each node has a snapshot with everything that was written so far.
    fn await_snapshots(&self) {
        let members = [1, 2, 4];
        let applied = members.map(|node| self.status(node).applied);
        let written = applied.into_iter().max().unwrap();
        assert!(written > 0);
        wait_until("all nodes have a new snapshot", || {
            self.take_token();
            let snapshot = |node| self.status(node).snapshot;
            members.into_iter().all(|node| snapshot(node) >= written)
        });
        for node in members {
            assert!(!files::with_extension(&self.nodes.home(node), "snap").is_empty());
        }
    }

    /// Asks a node for its status in version 4 of the protocol. The first releases refuse the
    /// version of today's client.
    fn status(&self, node: u64) -> Status {
        let operator = &self.nodes.layout.operator;
        let address = self.nodes.address(node).parse().unwrap();
        let asking = async {
            let connection = dial(operator.parent().unwrap(), CLIENT_ALPN, address).await;
            let mut raw = Raw::open(connection.unwrap()).await;
            raw.hello(ClientConfig::load(operator).unwrap().cell).await;
            let (id, query, stale) = (1, Query::Status, true);
            raw.say(&ClientFrame::Query { id, query, stale }).await;
            loop {
                if let NodeFrame::Answer { answer, .. } = raw.hear().await.expect("an answer") {
                    return answer;
                }
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        match runtime.unwrap().block_on(asking) {
            Answer::Status(status) => status,
            other => panic!("node {node} answers {other:?}"),
        }
    }

    /// Builds a command of the release, with the identity `client`.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(line.split(' ')).stdin(Stdio::null());
        command.env("LOCKD_CONFIG", &self.nodes.layout.clients[0]);
        command.current_dir(self.nodes.dir.path());
        command
    }

    fn succeed(&self, line: &str) -> String {
        let said = once_reachable(|| Said::of(Process::start(self.command(line)).wait()));
        assert_eq!(said.code, 0, "{line}: {}", said.err);
        said.out
    }

    fn operate(&self, mut command: Command) {
        command.env("LOCKD_CONFIG", &self.nodes.layout.operator);
        let said = Said::of(Process::start(command).wait());
        assert_eq!(said.code, 0, "{}", said.err);
    }
}
