//! Three real processes under load from real clients. A byte is flipped in each file of one stopped
//! node, and that node is later replaced. Nothing is lost, and the damage is reported and repaired.

use std::path::PathBuf;

use crate::cli_support::wait_until;
use crate::nodes::ledger::{Crowd, Holdings};
use crate::nodes::{Nodes, files};

const REMOVED: i32 = 118;

/// The node whose files this test corrupts.
const VICTIM: u64 = 3;

/// The number of bytes flipped in each file, one at a time, before a final round flips one in every
/// file at once.
const PARTS: usize = 3;

/// The position of one byte to corrupt in a node's data file.
struct FileByte {
    file: PathBuf,
    offset: u64,
}

impl FileByte {
    /// Chooses the middle of the given part of a file's data; for a log's last part, its newest
    /// entry. Returns `None` for an empty file.
    fn of(file: PathBuf, part: usize) -> Option<FileByte> {
        let is_log = file.extension().is_some_and(|extension| extension == "seg");
        let newest = is_log && part + 1 == PARTS;
        let newest = newest.then(|| files::newest_entry(&file)).flatten();
        let offset = newest.or_else(|| files::written(&file, part, PARTS))?;
        Some(FileByte { file, offset })
    }
}

#[test]
fn corruption_and_node_replacement_lose_nothing() {
    let mut nodes = Nodes::new();
    for node in 1..=3 {
        nodes.snapshot_after(node, 300);
        nodes.scrub_often(node);
        nodes.start(node);
    }
    nodes.wait_for_leader();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 10);
    let crowd = Crowd::start(&nodes.layout.clients[0], 6);
    let mut told = Vec::new();
    for part in 0..PARTS {
        let (mut nth, mut count) = (0, 1);
        while nth < count {
            told.push(strike(&mut nodes, &crowd, |all| {
                count = all.len();
                let file = all.into_iter().nth(nth);
                Vec::from_iter(file.and_then(|file| FileByte::of(file, part)))
            }));
            nth += 1;
        }
        holdings.all_are_held();
    }
    told.push(strike(&mut nodes, &crowd, |all| {
        let all = all.into_iter();
        all.filter_map(|file| FileByte::of(file, PARTS - 1))
            .collect()
    }));
    let flipped: usize = told.iter().map(|(bytes, _)| bytes).sum();
    assert!(
        flipped > 3 * PARTS,
        "{told:?}: each of three files, at each place"
    );
    for (_, became) in REPAIRS.iter().take(3) {
        let met = told.iter().any(|(_, all)| all.contains(became));
        assert!(met, "{became} is not in {told:?}");
    }
    let held = holdings.all_are_held();
    println!("{flipped} bytes were flipped and reported; {held} locks are held as they were");
    replace(&mut nodes, &crowd);
    holdings.all_are_held();
    nodes.restart_all();
    crowd.go_on(20);
    let seen = crowd.finish();
    println!(
        "{} grants were judged, up to token {}",
        seen.grants, seen.highest
    );
    holdings.are_free(seen.names());
    holdings.all_are_held();
    holdings.release_all();
}

/// Flips bytes in the stopped node's files, restarts it, and waits until it has reported all of
/// them, has caught up, and scrubs clean. Returns the number of bytes, and how they were repaired.
fn strike(
    nodes: &mut Nodes,
    crowd: &Crowd,
    choose: impl FnOnce(Vec<PathBuf>) -> Vec<FileByte>,
) -> (usize, String) {
    wait_until("it has a snapshot", || {
        nodes
            .status(VICTIM)
            .is_some_and(|status| status.snapshot > 0)
    });
    crowd.go_on(5);
    nodes.kill(VICTIM);
    let (left, in_use) = at_rest(nodes);
    let flips = choose(in_use);
    for FileByte { file, offset } in &flips {
        files::flip(file, *offset, 1);
    }
    let before = nodes.log(VICTIM).len();
    nodes.start(VICTIM);
    let wanted = nodes.applied(1).max(nodes.applied(2));
    let mut found = 0;
    wait_until("it has caught up", || {
        assert_eq!(nodes.has_ended(VICTIM), None, "{}", nodes.log(VICTIM));
        let status = nodes.status(VICTIM);
        found = status.as_ref().map_or(0, |status| status.damaged);
        status.is_some_and(|status| status.applied >= wanted)
    });
    let log = |nodes: &Nodes| nodes.log(VICTIM).split_off(before);
    let names: Vec<String> = flips.iter().map(|place| place.to_string()).collect();
    let names = names.join(", ");
    assert!(
        found >= left + flips.len() as u64,
        "{names}: {found} reported, {left} of them before: {}",
        log(nodes)
    );
    wait_until("all is right again", || {
        let log = log(nodes);
        let mut passes = log.lines().filter(|line| line.contains("(scrub) has read"));
        passes
            .next_back()
            .is_some_and(|line| line.contains("damaged=0"))
    });
    let became = repairs(&log(nodes));
    if !flips.is_empty() {
        println!("flipped {names}: {became}");
    }
    (flips.len(), became)
}

/// Returns the number of harmless damaged places left in the store of the stopped, corrupted node,
/// and its files except obsolete snapshots.
fn at_rest(nodes: &Nodes) -> (u64, Vec<PathBuf>) {
    let store = nodes.store_at_rest(VICTIM);
    let report = store.report();
    assert_eq!(report.damaged, [], "all that matters was repaired");
    let home = nodes.home(VICTIM);
    let snapshot = files::snapshot_in_use(&home, &store);
    let mut in_use = files::of(&home);
    in_use.retain(|file| {
        let is_snapshot = file
            .extension()
            .is_some_and(|extension| extension == "snap");
        !is_snapshot || Some(file) == snapshot.as_ref()
    });
    (report.harmless + report.untold, in_use)
}

/// Log lines of a node that started with damage, and their meanings.
const REPAIRS: [(&str, &str); 5] = [
    (
        "damaged; the node will try to repair it",
        "lost to this node",
    ),
    (
        "further damaged places",
        "of no consequence (there is a second copy, or it is needed no more)",
    ),
    (
        "was repaired with a copy from another node",
        "entries had from the others",
    ),
    (
        "installed a peer's snapshot",
        "a snapshot had from another node",
    ),
    ("the damaged snapshot was replaced", "a new snapshot made"),
];

/// Summarises how a node repaired the damage that it found at its start.
fn repairs(log: &str) -> String {
    let met = REPAIRS.iter().filter(|(line, _)| log.contains(line));
    let met: Vec<&str> = met.map(|(_, became)| *became).collect();
    met.join(", ")
}

fn replace(nodes: &mut Nodes, crowd: &Crowd) {
    let (new, address) = nodes.prepare();
    let (old, with) = (VICTIM.to_string(), new.to_string());
    let change = [
        "member",
        "replace",
        &old,
        "--with",
        &with,
        "--address",
        &address,
    ];
    nodes.succeed(&change);
    assert_eq!(nodes.wait_for_end(VICTIM), REMOVED, "{}", nodes.log(VICTIM));
    crowd.go_on(50);
    assert_eq!(nodes.voters(), [1, 2, new]);
    println!("node {VICTIM} was replaced by node {new}");
}

impl std::fmt::Display for FileByte {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.file.file_name().unwrap_or_default();
        write!(f, "byte {} of {}", self.offset, name.display())
    }
}
