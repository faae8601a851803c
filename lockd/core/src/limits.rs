//! Every bound of the core, as a named constant with its unit.

use std::time::Duration;

use lockd_protocol::limits::{
    FRAME_BYTES_MAX, LOCK_NAME_BYTES_MAX, METADATA_BYTES_MAX, TEXT_BYTES_MAX, WANTS_MAX,
};
use paxos::limits::PAYLOAD_BYTES_MAX;

/// Most sessions of a cell. One more is refused as busy.
pub const SESSIONS_MAX: usize = 1 << 20;

/// How long a leader may be silent before its machine is probed for the process: two heartbeats.
/// Also the interval between probes.
pub const LEADER_DOUBT: Duration = Duration::from_millis(100);

/// Most characters of a request in an audit line, which is written before the request is checked.
pub const AUDIT_CHARS_MAX: usize = 1024;

/// Most sessions that one query scans, however few of them match its labels.
pub const SESSIONS_SCANNED_MAX: usize = 16 * 1024;

/// Encoded commands that may wait for the log, bytes. One connection may use half of the free
/// space. More are refused as busy.
pub const PENDING_COMMANDS_BYTES_MAX: usize = 16 << 20;

/// Bytes of commands that a connection may have in the next entry before it has to take turns.
pub const ENTRY_SHARE_BYTES: usize = 8 * 1024;

/// A batch of this many bytes is proposed without waiting for more commands, because its commands
/// already cost more than the entry's overhead.
pub const GATHER_BYTES_MAX: usize = 4 * 1024;

/// Decided entries that may wait unsent for a follower which still counts as caught up.
pub const SPARE_ENTRIES_MAX: u64 = 128;

/// Linearizable queries that may wait for their confirmation. More are refused as busy.
pub const PENDING_QUERIES_MAX: usize = 64 * 1024;

/// Queries of one connection that may wait for their answer.
pub const PENDING_QUERIES_PER_CONNECTION_MAX: usize = 1024;
/// Most queries answered in one turn of the loop.
pub const QUERIES_PER_TURN_MAX: usize = 16;

/// Most timestamps that a leader keeps of when tokens and queue places were issued.
pub const AGE_NOTES_MAX: usize = 4096;

/// Number of timers below which a leader does not prune obsolete ones.
pub const ALARMS_FEW: usize = 4096;

/// Alarms that a leader checks for pruning each time it sets one.
pub const ALARMS_LOOKED_AT: usize = 4;

/// Holders beyond which deadlock detection falls back to examining every wait.
pub const DEADLOCK_HOLDERS_MAX: usize = 1000;

/// Most waits that deadlock detection examines before it assumes that there is no cycle.
pub const DEADLOCK_STEPS_MAX: usize = 10_000;

/// Renewals that may wait for their confirmation. More are dropped; clients repeat them.
pub const PENDING_RENEWALS_MAX: usize = 1 << 20;

/// Base number of renewals of one connection that may wait for their confirmation; each of its
/// sessions adds an allowance. More are dropped; clients repeat them.
pub const RENEWALS_PER_CONNECTION_MAX: usize = 1024;

/// Renewals of one session that may wait for their confirmation.
pub const RENEWALS_PER_SESSION_MAX: usize = 4;

/// How long reading from a connection pauses after one of its requests was refused for overload, so
/// that a flooding client costs little.
pub const PENALTY_PAUSE: Duration = Duration::from_millis(20);

/// Each this many refusals add another [`PENALTY_PAUSE`] to the pause.
pub const PENALTY_PART: u32 = 64;

/// Longest penalty pause. Bounded because renewals queue behind other frames on the connection.
pub const PENALTY_PAUSE_MAX: Duration = Duration::from_millis(200);

/// Bytes that may wait to be written to one client. A client that does not read is cut off.
pub const CLIENT_OUTBOX_BYTES_MAX: usize = 8 << 20;

/// Changes of holds that a node remembers, for watches that are behind.
pub const HISTORY_EVENTS_MAX: usize = 32 * 1024;

/// Bytes of watch history that a node keeps, including names and metadata.
pub const HISTORY_BYTES_MAX: usize = 16 << 20;

/// Most watches of a node. One more is refused as busy.
pub const WATCHES_MAX: usize = 1 << 18;

/// Outbox size at which a client's watches pause, bytes. They catch up later, as long as the node's
/// history still has the events.
pub const WATCH_OUTBOX_BYTES_MAX: usize = 64 << 10;

/// Most history events scanned in one turn for watches that are behind.
pub const WATCH_SCANS_PER_TURN_MAX: usize = 32 * 1024;

/// Most events sent to watches in one turn.
pub const WATCH_TOLD_PER_TURN_MAX: usize = 4096;

/// Pages of listings in one turn, at most.
pub const WATCH_PAGES_PER_TURN_MAX: usize = 16;

/// Most locks scanned for one page of a listing of holders.
pub const LISTED_LOCKS_PER_PAGE_MAX: usize = 1024;

/// Most client connections of a node.
pub const CLIENT_CONNECTIONS_MAX: usize = 16 * 1024;

/// Grace period after a session's deadline, so that a renewal which arrived in time is certain to
/// have been read before the expiry.
pub const EXPIRY_GRACE: Duration = Duration::from_millis(50);

/// A leader whose loop is later than this has stalled. It could not read renewals meanwhile, so it
/// extends every session by the delay.
pub const STALL: Duration = Duration::from_millis(250);

/// Most expiries proposed in one turn, so that a mass expiry does not starve renewals.
pub const EXPIRIES_PER_TURN_MAX: usize = 1024;

/// A silent session is recorded in the log once per this fraction of its TTL. Any leadership that
/// lasts that long brings the session's expiry nearer.
pub const SILENCE_PART: u32 = 8;

/// A new leader notes a session that it has not heard after this long at the latest. Leaderships of
/// this length therefore end a dead session, however long its TTL is.
pub const SILENCE_FIRST_NOTE: Duration = Duration::from_secs(2);

/// Log entries since the last snapshot that trigger a new one, provided that the log is larger than
/// that snapshot.
pub const COMPACT_ENTRIES_MIN: u64 = 64 * 1024;

/// Log bytes since the last snapshot that trigger a new one, provided that the log is larger than
/// that snapshot.
pub const COMPACT_BYTES_MIN: u64 = 16 << 20;

/// Pause before a snapshot that could not be made is tried again.
pub const COMPACT_RETRY: Duration = Duration::from_secs(10);

/// Most sessions and locks for which a node compares its in-memory state with its disk.
pub const COMPARED_ITEMS_MAX: usize = 4096;

/// Pause between two passes of a scrub over a node's store, unless it is configured otherwise.
pub const SCRUB_EVERY: Duration = Duration::from_secs(24 * 3600);

/// Longest pause after a scrub that found damage; the next scrub verifies the repair.
pub const SCRUB_AGAIN: Duration = Duration::from_secs(60);

/// Most bytes that a scrub reads in a second, unless the configuration says otherwise.
pub const SCRUB_BYTES_PER_SECOND: u64 = 4 << 20;

/// A node heard within this time counts as reachable: several heartbeats.
pub const REACHABLE_WITHIN: Duration = Duration::from_millis(500);

/// Nodes without a vote whose introductions a node remembers.
pub const SEEN_NODES_MAX: usize = 64;

const _: () = assert!(FRAME_BYTES_MAX < CLIENT_OUTBOX_BYTES_MAX);
const _: () = assert!(WATCH_OUTBOX_BYTES_MAX + FRAME_BYTES_MAX < CLIENT_OUTBOX_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX < HISTORY_BYTES_MAX);
const _: () = assert!(
    WANTS_MAX * (LOCK_NAME_BYTES_MAX + 16) + TEXT_BYTES_MAX + METADATA_BYTES_MAX + 1024
        < PAYLOAD_BYTES_MAX
);
