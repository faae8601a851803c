//! Nodes whose data directory is a copy, empty, of another cell or damaged, and a node that was
//! down for a long time, as real processes.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use bytes::Bytes;
use lockd::init::{InitOptions, PrepareOptions, any_port, init, prepare};
use lockd::server::config::NodeConfig;
use lockd_core::state::command::{Batch, Command};
use lockd_protocol::client::{About, Operation};
use lockd_protocol::{Millis, NodeId, Nonce, Sequence, SessionId};
use paxos::store::{CREATED_FILE, FileStore, LogStore as _};
use paxos::{
    Ballot, Entry, EntryKind, Epoch, Identity, Incarnation, Membership, PersistId, Slot, WriteBatch,
};

use crate::cli_support::{Process, Said, lockd, wait_until};
use crate::nodes::{Load, Nodes, files, trouble};

const NOT_ITSELF: i32 = 117;
const REMOVED: i32 = 118;

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("copied");
        }
    }
}

#[test]
fn a_copied_and_an_emptied_data_directory_are_refused() {
    let mut nodes = Nodes::started();
    nodes.kill(3);
    let copied = nodes.dir.path().join("copy");
    copy(&nodes.home(3), &copied);
    assert_eq!(nodes.run_to_end(&copied, 3), NOT_ITSELF, "{}", nodes.log(3));
    assert!(
        nodes.log(3).contains("was copied or restored"),
        "{}",
        nodes.log(3)
    );
    fs::remove_dir_all(copied.join("data")).expect("removed");
    fs::create_dir(copied.join("data")).expect("made");
    assert_eq!(nodes.run_to_end(&copied, 3), NOT_ITSELF, "{}", nodes.log(3));
    assert!(nodes.log(3).contains("no store here"), "{}", nodes.log(3));
}

#[test]
fn adopted_copy_of_a_running_node_is_refused() {
    let mut nodes = Nodes::started();
    nodes.kill(3);
    let copied = nodes.dir.path().join("copy");
    copy(&nodes.home(3), &copied);
    let before = nodes.log(3).len();
    nodes.start(3);
    wait_until("both others have met the original's latest start", || {
        let log = nodes.log(3).split_off(before);
        log.matches("connected to a peer").count() >= 2
    });
    // The original node is still running, so the node started from its copied directory needs
    // another address.
    let config = copied.join("node.toml");
    let text = fs::read_to_string(&config).expect("a configuration");
    let own = NodeConfig::load(&config).expect("a configuration");
    let own = own.address().expect("an address").to_string();
    let text = text.replace(&own, "127.0.0.1:0");
    fs::write(&config, text).expect("written");
    let config = config.to_str().expect("text");
    let adopt = ["member", "adopt-data", "--config", config];
    assert_eq!(Said::of(Process::start(lockd(&adopt)).wait()).code, 0);
    assert_eq!(nodes.run_to_end(&copied, 3), NOT_ITSELF, "{}", nodes.log(3));
    assert!(
        nodes.log(3).contains("copied or set back"),
        "{}",
        nodes.log(3)
    );
    let others = nodes.log(1) + &nodes.log(2);
    assert!(others.contains("refusing a node"), "{others}");
    assert_eq!(nodes.has_ended(3), None, "the original is not disturbed");
}

#[test]
fn marker_detects_a_rolled_back_data_directory() {
    let mut nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    load.go_on(5);
    let (data, backup) = (nodes.home(3).join("data"), nodes.dir.path().join("backup"));
    nodes.kill(3);
    copy(&data, &backup);
    nodes.start(3);
    let marker = || fs::read(data.join("marker")).expect("a marker");
    wait_until("it is up", || nodes.status(3).is_some());
    let before = marker();
    wait_until("the marker is replaced while the log grows", || {
        marker() != before
    });
    nodes.kill(3);
    copy(&backup, &data);
    let home = nodes.home(3);
    assert_eq!(nodes.run_to_end(&home, 3), NOT_ITSELF, "{}", nodes.log(3));
    let log = nodes.log(3);
    assert!(log.contains("its marker is another file now"), "{log}");
    load.go_on(5);
    load.finish();
}

/// Rolls a data directory back like a volume snapshot: its files keep their inodes.
fn roll_back(data: &Path, backup: &Path) {
    for file in fs::read_dir(data).expect("a directory").flatten() {
        if !backup.join(file.file_name()).exists() {
            fs::remove_file(file.path()).expect("removed");
        }
    }
    fs::rename(backup.join("marker"), data.join("marker")).expect("the same file");
    copy(backup, data);
}

/// Backs up the volume of node 3 while the node is down. Returns the number of writes in its log.
fn back_up(nodes: &mut Nodes, backup: &Path) -> u64 {
    let data = nodes.home(3).join("data");
    nodes.kill(3);
    let writes = nodes.store_at_rest(3).frames();
    copy(&data, backup);
    fs::remove_file(backup.join("marker")).expect("copied");
    fs::hard_link(data.join("marker"), backup.join("marker")).expect("the same file");
    nodes.start(3);
    writes
}

/// Rolls the volume of node 3 back, once the nodes `others` have recorded that its log has more
/// than `writes` writes.
fn roll_back_volume(nodes: &mut Nodes, others: [u64; 2], backup: &Path, writes: u64) {
    wait_until("the others have written down how far it is", || {
        let memory = |node| FileStore::peers_in(&nodes.home(node).join("data"));
        let known = others.map(|node| memory(node).frames(paxos::NodeId(3)));
        known.iter().all(|known| *known > writes)
    });
    nodes.kill(3);
    roll_back(&nodes.home(3).join("data"), backup);
    // Open the store to raise its count of starts, because a volume snapshot of a running node
    // would include the latest start.
    drop(nodes.store_at_rest(3));
}

fn is_refused(nodes: &mut Nodes) {
    let home = nodes.home(3);
    assert_eq!(nodes.run_to_end(&home, 3), NOT_ITSELF, "{}", nodes.log(3));
    let log = nodes.log(3);
    assert!(log.contains("its disk was set back"), "{log}");
    assert!(log.contains("lockd member prepare"), "{log}");
}

#[test]
fn peers_detect_a_rolled_back_volume() {
    let mut nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    load.go_on(5);
    let backup = nodes.dir.path().join("backup");
    let writes = back_up(&mut nodes, &backup);
    roll_back_volume(&mut nodes, [1, 2], &backup, writes);
    nodes.restart_all();
    is_refused(&mut nodes);
    load.go_on(5);
    load.finish();
}

#[test]
fn a_rolled_back_node_stays_out_without_its_witnesses() {
    let mut nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    load.go_on(5);
    let backup = nodes.dir.path().join("backup");
    let writes = back_up(&mut nodes, &backup);
    roll_back_volume(&mut nodes, [1, 2], &backup, writes);
    load.finish();
    is_refused(&mut nodes);
    [1, 2].into_iter().for_each(|node| nodes.kill(node));
    let (home, config) = (nodes.home(3), nodes.home(3).join("node.toml"));
    let adopt = ["member", "adopt-data", "--config", config.to_str().unwrap()];
    assert_eq!(Said::of(Process::start(lockd(&adopt)).wait()).code, 0);
    assert_eq!(nodes.run_to_end(&home, 3), NOT_ITSELF, "{}", nodes.log(3));
    assert!(nodes.log(3).contains("must not vote again"));
}

#[test]
fn a_volume_that_is_mounted_late_does_no_harm() {
    let mut nodes = Nodes::started_with(1);
    nodes.kill(1);
    let (home, data) = (nodes.home(1), nodes.home(1).join("data"));
    fs::rename(&data, home.join("volume")).unwrap();
    fs::create_dir(&data).unwrap();
    assert_eq!(nodes.run_to_end(&home, 1), NOT_ITSELF, "{}", nodes.log(1));
    assert!(nodes.log(1).contains("not mounted yet"), "{}", nodes.log(1));
    // Move the data directory back. This rename fails if the node has written anything into the
    // empty mount point.
    fs::rename(home.join("volume"), &data).unwrap();
    nodes.start(1);
    nodes.wait_for_leader();
}

#[test]
fn an_unwritable_directory_is_reported_at_the_start() {
    let mut nodes = Nodes::started_with(1);
    nodes.kill(1);
    let (config, data) = (nodes.home(1).join("node.toml"), nodes.home(1).join("data"));
    let set_mode = |mode| fs::set_permissions(&data, fs::Permissions::from_mode(mode)).unwrap();
    set_mode(0o555);
    let mut serve = lockd(&["serve", "--config", config.to_str().unwrap()]);
    if rustix::process::geteuid().is_root() {
        let mut unprivileged = std::process::Command::new("setpriv");
        unprivileged.args(["--bounding-set=-dac_override", "--inh-caps=-dac_override"]);
        serve = trouble::wrap(unprivileged, &serve);
    }
    let said = Said::of(Process::start(serve).wait());
    set_mode(0o755);
    assert_eq!(said.code, 125, "{}", said.err);
    assert!(said.err.contains("permissions"), "{}", said.err);
    nodes.start(1);
    nodes.wait_for_leader();
}

#[test]
fn rollback_is_detected_after_peers_were_replaced() {
    let mut nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    load.go_on(5);
    let backup = nodes.dir.path().join("backup");
    let writes = back_up(&mut nodes, &backup);
    for old in [1, 2] {
        let (new, address) = nodes.prepare();
        let [gone, new] = [old, new].map(|node| node.to_string());
        let with = ["--with", &new, "--address", &address];
        nodes.succeed(&[&["member", "replace", &gone], &with[..]].concat());
        assert_eq!(nodes.wait_for_end(old), REMOVED, "{}", nodes.log(old));
    }
    // Node 3's configured peers have been replaced, so only the current members can open a
    // connection to it.
    roll_back_volume(&mut nodes, [4, 5], &backup, writes);
    is_refused(&mut nodes);
    load.go_on(5);
    load.finish();
}

#[test]
fn a_node_of_another_cell_is_refused_and_ends() {
    let mut nodes = Nodes::started();
    let other = init(&nodes.dir.path().join("other"), &InitOptions::default()).expect("a cell");
    // A node of the other cell is configured with this cell's addresses.
    let own = NodeConfig::load(&nodes.home(1).join("node.toml")).expect("a configuration");
    let options = PrepareOptions {
        cell: other.cell,
        node: NodeId(9),
        address: any_port(),
        members: own.member,
    };
    let made = prepare(&nodes.dir.path().join("other"), &options).expect("a node");
    let home = made.0.parent().expect("a directory").to_owned();
    assert_eq!(nodes.run_to_end(&home, 9), NOT_ITSELF, "{}", nodes.log(9));
    assert!(
        nodes.log(9).contains("are of another cell"),
        "{}",
        nodes.log(9)
    );
    wait_until("the others say why, too", || {
        (nodes.log(1) + &nodes.log(2) + &nodes.log(3)).contains("a handshake failed")
    });
}

#[test]
fn foreign_node_of_the_same_authority_is_refused() {
    let mut nodes = Nodes::started();
    let own = NodeConfig::load(&nodes.home(1).join("node.toml")).expect("a configuration");
    let options = PrepareOptions {
        cell: nodes.layout.cell,
        node: NodeId(9),
        address: any_port(),
        members: own.member,
    };
    let (config, ..) = prepare(&nodes.root(), &options).expect("a node");
    // The node's certificate is valid, but its data and configuration are another cell's.
    let text = fs::read_to_string(&config).expect("a configuration");
    let text = text.replace(&nodes.layout.cell.to_string(), &"07".repeat(16));
    fs::write(&config, text).expect("written");
    let home = config.parent().expect("a directory").to_owned();
    let date = home.join("data").join(CREATED_FILE);
    let today = fs::read(&date).expect("a date");
    fs::remove_dir_all(home.join("data")).expect("removed");
    let identity = Identity {
        cell: paxos::CellId([7; 16]),
        node: paxos::NodeId(9),
        incarnation: Incarnation(9),
    };
    let created = FileStore::create(&home.join("data"), identity, &Membership::none());
    drop(created.expect("a store"));
    fs::write(date, today).expect("written");
    assert_eq!(nodes.run_to_end(&home, 9), NOT_ITSELF, "{}", nodes.log(9));
    let log = nodes.log(9);
    assert!(log.contains("a peer is of another cell"), "{log}");
    assert!(
        log.contains("the nodes that this one knows are of another cell"),
        "{log}"
    );
    let log = nodes.log(1);
    assert!(
        log.contains("refusing a node") && log.contains("node 9 belongs to cell 0707"),
        "{log}"
    );
}

#[test]
fn one_refusal_as_foreign_does_not_stop_a_node() {
    let mut nodes = Nodes::started();
    let other = init(&nodes.dir.path().join("other"), &InitOptions::default()).expect("a cell");
    // Two of the three addresses in the node's configuration never answer.
    let silent = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").expect("a socket"));
    let mut members = NodeConfig::load(&nodes.home(1).join("node.toml"))
        .expect("a configuration")
        .member;
    for (member, silent) in members.iter_mut().skip(1).zip(&silent) {
        member.address = silent.local_addr().expect("bound").into();
    }
    let options = PrepareOptions {
        cell: other.cell,
        node: NodeId(9),
        address: any_port(),
        members,
    };
    let made = prepare(&nodes.dir.path().join("other"), &options).expect("a node");
    nodes.start_at(made.0.parent().expect("a directory"), 9);
    wait_until("it says why it is refused", || {
        nodes.log(9).contains("a peer is of another cell")
    });
    wait_until("it has asked the others, too", || {
        nodes.log(9).matches("cannot reach a peer").count() >= 2
    });
    assert_eq!(nodes.has_ended(9), None, "one alone may be wrong itself");
    let log = nodes.log(1);
    assert!(
        log.contains("certificate is not of this cell's authority"),
        "{log}"
    );
}

/// Writes a decided history of opened and closed sessions into the store of a stopped node.
fn write_history(nodes: &Nodes, node: u64, entries: u64) {
    let data = nodes.home(node).join("data");
    let cell = paxos::CellId(nodes.layout.cell.0);
    let store = FileStore::open(&data, cell, paxos::NodeId(node)).expect("a store");
    let origin = Ballot {
        epoch: Epoch::FIRST,
        round: 1,
        node: paxos::NodeId(1),
    };
    let slots: Vec<u64> = (1..=entries).collect();
    for (number, part) in (1..).zip(slots.chunks(500)) {
        let entries: Vec<Entry> = part.iter().map(|slot| history(*slot, origin)).collect();
        let batch = WriteBatch {
            id: PersistId(number),
            promised: Some(origin),
            accepted: Some(origin),
            membership: None,
            snapshot: None,
            restart: false,
            keep_from: Slot(1),
            truncate_from: None,
            decided: entries.last().expect("some").slot,
            entries,
        };
        store.write(&batch).expect("written");
    }
}

fn history(slot: u64, origin: Ballot) -> Entry {
    let mut batch = Batch::default();
    let session = SessionId(slot / 2);
    match slot {
        1 => {}
        slot if slot % 2 == 0 => batch.push(&Command::Open {
            nonce: Nonce(slot.into()),
            ttl: Millis(1000),
            identity: "client".to_owned(),
            about: About::described(format!("session {slot}")),
        }),
        _ if slot % 20 == 1 => {}
        _ => batch.push(&Command::Request {
            session,
            sequence: Sequence(1),
            acknowledged: Sequence(0),
            operation: Operation::Close,
        }),
    }
    let kind = match slot {
        1 => EntryKind::NewLeader,
        _ => EntryKind::Command,
    };
    Entry::new(Slot(slot), origin, kind, Bytes::from(batch.take()))
}

#[test]
fn lagging_node_catches_up_by_snapshot_under_load() {
    let mut nodes = Nodes::new();
    for node in [1, 2] {
        write_history(&nodes, node, 20_000);
        nodes.snapshot_after(node, 1000);
        nodes.start(node);
    }
    nodes.wait_for_leader();
    let load = Load::start(&nodes.layout.clients[0]);
    wait_until("the log is cut", || {
        let cut = |node| {
            nodes
                .status(node)
                .is_some_and(|status| status.log_first > 1)
        };
        cut(1) && cut(2)
    });
    nodes.start(3);
    wait_until("it has caught up", || nodes.applied(3) > 20_000);
    assert!(
        nodes.log(3).contains("installed a peer's snapshot"),
        "{}",
        nodes.log(3)
    );
    load.go_on(20);
    // Node 3 must really have caught up: with node 1 down, every decision needs it.
    nodes.kill(1);
    load.go_on(20);
    load.finish();
}

#[test]
fn corruption_is_repaired_or_stops_the_node() {
    let mut nodes = Nodes::new();
    for node in 1..=3 {
        nodes.snapshot_after(node, 50);
        nodes.start(node);
    }
    nodes.wait_for_leader();
    let load = Load::start(&nodes.layout.clients[0]);
    wait_until("there is a snapshot", || {
        !files::with_extension(&nodes.home(3), "snap").is_empty()
    });
    let mut seen = BTreeSet::new();
    for place in 0..4 {
        for at in 0..6 {
            load.go_on(2);
            nodes.kill(3);
            let before = nodes.log(3).len();
            let all = files::of(&nodes.home(3));
            let Some(path) = all.get(at).filter(|path| files::used(path) > 0) else {
                nodes.start(3);
                continue;
            };
            // Flip one byte or a sector, at the start, in the middle, or at the last write.
            let offset = files::used(path) * (2 * place + 1) / 6;
            let offset = offset.min(files::used(path).saturating_sub(100));
            let bytes = if place % 2 == 0 { 1 } else { 4096 };
            files::flip(path, offset, bytes);
            nodes.start(3);
            let others = [1, 2].map(|node| nodes.applied(node));
            let wanted = others[0].max(others[1]);
            let mut ended = None;
            wait_until("it goes on or ends", || {
                ended = nodes.has_ended(3);
                ended.is_some() || nodes.applied(3) >= wanted
            });
            let log = nodes.log(3).split_off(before);
            if let Some(code) = ended {
                assert_eq!(code, 119, "{}: {log}", path.display());
                assert!(log.contains("replace"), "{}: {log}", path.display());
                // Undo the damage, so that the node can run for the next round.
                files::flip(path, offset, bytes);
                nodes.start(3);
            }
            seen.extend(path.extension().map(|e| e.to_owned()));
        }
    }
    assert!(
        seen.contains(OsStr::new("seg")) && seen.contains(OsStr::new("snap")),
        "{seen:?}"
    );
    // The bytes flipped earlier may have been unused, so also damage the snapshot, which is
    // certainly needed. It is recovered from a peer's snapshot or from the log, whose own damage
    // the peers repair.
    wait_until("it has a snapshot", || {
        nodes.status(3).is_some_and(|status| status.snapshot > 0)
    });
    nodes.kill(3);
    let snapshot = files::snapshot_in_use(&nodes.home(3), &nodes.store_at_rest(3));
    let snapshot = snapshot.expect("it has one");
    files::flip(&snapshot, 0, files::used(&snapshot));
    let before = nodes.log(3).len();
    nodes.start(3);
    let wanted = nodes.applied(1).max(nodes.applied(2));
    wait_until("it has caught up", || nodes.applied(3) >= wanted);
    let log = nodes.log(3).split_off(before);
    let name = snapshot.file_name().and_then(OsStr::to_str);
    let told = format!("{} offset=0", name.expect("a name"));
    assert!(log.contains(&told), "{told} is not in {log}");
    nodes.restart_all();
    load.go_on(20);
    load.finish();
}
