//! Nodes that lose files while they run, have no peer to repair them, or whose log nobody reads.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use crate::cli_support::{Process, lockd, once_reachable, wait_until};
use crate::nodes::{Nodes, files};

const NOT_ITSELF: i32 = 117;
const DISK_FAILED: i32 = 119;

fn segment(home: &Path) -> PathBuf {
    files::with_extension(home, "seg").remove(0)
}

fn take_locks(nodes: &Nodes, count: usize) {
    for _ in 0..count {
        nodes.succeed(&["lock", "job", "--", "true"]);
    }
}

#[test]
fn idle_node_exits_when_its_files_are_deleted_or_replaced() {
    let accidents: [fn(&Path) -> std::io::Result<()>; 4] = [
        |home| fs::rename(home.join("data"), home.join("elsewhere")),
        |home| fs::remove_file(home.join("data/identity")),
        |home| fs::remove_file(segment(home)),
        |home| {
            fs::copy(segment(home), home.join("copy"))?;
            fs::rename(home.join("copy"), segment(home))
        },
    ];
    let cells = accidents.map(|accident| {
        let nodes = Nodes::started_with(1);
        accident(&nodes.home(1)).expect("done");
        nodes
    });
    for mut nodes in cells {
        assert_eq!(nodes.wait_for_end(1), NOT_ITSELF, "{}", nodes.log(1));
        assert!(nodes.log(1).contains("was deleted, moved or replaced"));
    }
}

#[test]
fn deleted_snapshot_is_written_again() {
    let mut nodes = Nodes::of(1);
    nodes.snapshot_after(1, 16);
    nodes.start(1);
    nodes.wait_for_leader();
    wait_until("there is a snapshot", || {
        take_locks(&nodes, 1);
        nodes.status(1).is_some_and(|status| status.snapshot > 0)
    });
    // A further write makes the log's reference to the snapshot durable.
    take_locks(&nodes, 1);
    let snapshots = || files::with_extension(&nodes.home(1), "snap");
    fs::remove_file(&snapshots()[0]).expect("removed");
    wait_until("there is a snapshot again", || !snapshots().is_empty());
}

#[test]
fn only_node_exits_if_its_log_is_damaged_at_the_start() {
    let mut nodes = Nodes::started_with(1);
    let home = nodes.home(1);
    take_locks(&nodes, 1);
    let entry = files::newest_entry(&segment(&home)).expect("an entry");
    take_locks(&nodes, 1);
    nodes.kill(1);
    files::flip(&segment(&home), entry, 1);
    assert_eq!(nodes.run_to_end(&home, 1), DISK_FAILED, "{}", nodes.log(1));
    assert!(nodes.log(1).contains("lockd restore"), "{}", nodes.log(1));
}

#[test]
fn only_node_repairs_its_log_from_memory_while_it_runs() {
    let mut nodes = Nodes::started_with(1);
    let home = nodes.home(1);
    take_locks(&nodes, 1);
    let entry = files::newest_entry(&segment(&home)).expect("an entry");
    take_locks(&nodes, 1);
    // After a restart, the node has no copy of the entry in memory.
    nodes.scrub_often(1);
    nodes.restart_all();
    take_locks(&nodes, 1);
    files::flip(&segment(&home), entry, 1);
    wait_until("a snapshot covers the damage", || {
        nodes.status(1).is_some_and(|status| status.snapshot > 0)
    });
    take_locks(&nodes, 1);
    nodes.restart_all();
    take_locks(&nodes, 1);
}

#[test]
fn node_serves_while_its_log_is_not_read() {
    let (reader, mut writer) = UnixStream::pair().expect("sockets");
    writer.set_nonblocking(true).expect("set");
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).expect("set");
    let nodes = Nodes::of(1);
    let config = nodes.home(1).join("node.toml");
    let serve = lockd(&["serve", "--config", config.to_str().expect("text")]);
    let _node = Process::with_stderr(serve, OwnedFd::from(writer).into());
    let said = once_reachable(|| nodes.operate(&["lock", "job", "--", "true"]));
    assert_eq!(said.code, 0);

    fs::remove_file(segment(&nodes.home(1))).expect("removed");
    let log: Vec<String> = BufReader::new(reader)
        .lines()
        .map_while(Result::ok)
        .collect();
    assert!(log.iter().any(|line| line.contains("listening on")));
    assert!(log[log.len() - 1].contains("was deleted"), "{log:?}");
}
