//! Every limit of a node's core logic, as a named constant with its unit.

use std::time::Duration;

use lockd_protocol::limits::{
    FRAME_BYTES_MAX, LOCK_NAME_BYTES_MAX, METADATA_BYTES_MAX, TEXT_BYTES_MAX, WANTS_MAX,
};
use paxos::limits::{INFLIGHT_MESSAGES_MAX, MESSAGE_ENTRIES_BYTES_MAX, PAYLOAD_BYTES_MAX};

/// The maximum number of sessions in a cell. A further session is refused as busy.
pub const SESSIONS_MAX: usize = 1 << 20;

/// How long a leader may be silent (two heartbeats) before a follower probes whether the leader's
/// process still runs. Also the interval between probes.
pub const LEADER_DOUBT: Duration = Duration::from_millis(100);

/// The maximum number of characters of a request in an audit log line, which is written before the
/// request is validated.
pub const AUDIT_CHARS_MAX: usize = 1024;

/// The maximum number of sessions that one query scans, however few of them match its labels.
pub const SESSIONS_SCANNED_MAX: usize = 16 * 1024;

/// The maximum bytes of encoded commands that wait to be proposed to the log. One connection may
/// use half of the free space. Further commands are refused as busy.
pub const PENDING_COMMANDS_BYTES_MAX: usize = 16 << 20;

/// A leader proposes no further entry while this many bytes of its commands are undecided. That is
/// as much as can be in flight to a follower, so more would only wait in the log, where no other
/// client's command can overtake it.
pub const UNDECIDED_BYTES_MAX: usize = INFLIGHT_MESSAGES_MAX * MESSAGE_ENTRIES_BYTES_MAX;

/// The bytes of commands that one connection may put into the next log entry directly. Its further
/// commands are queued and served round-robin.
pub const ENTRY_SHARE_BYTES: usize = 8 * 1024;

/// A batch of this many bytes is proposed without waiting for more commands, because its commands
/// already cost more than the entry's overhead.
pub const GATHER_BYTES_MAX: usize = 4 * 1024;

/// A request is prompt if it follows its connection's last answer within the time in which this
/// many log entries are decided.
pub const PROMPT_DECISIONS_MAX: u64 = 4;

/// A connection earns one credit for each prompt request. With this much credit, the leader delays
/// a log entry for the connection's next request. If that request is late, it costs this much.
pub const PROMPT_REQUESTS_MIN: u32 = 8;

/// A late request first cuts its connection's credit to this value. Otherwise a client that was
/// busy for an hour and then slowed down would delay thousands of log entries.
pub const PROMPT_CREDIT_MAX: u32 = 40;

/// How often [`PROMPT_REQUESTS_MIN`] doubles for a connection that is repeatedly awaited in vain.
pub const PROMPT_BACKOFF_MAX: u32 = 7;

/// The maximum number of decided entries that the leader may not yet have sent to a follower, for
/// that follower to still count as caught up.
pub const SPARE_ENTRIES_MAX: u64 = 128;

/// The maximum number of linearizable queries that wait for a quorum to confirm the leadership.
/// Further ones are refused as busy.
pub const PENDING_QUERIES_MAX: usize = 64 * 1024;

/// The maximum number of unanswered queries per connection.
pub const PENDING_QUERIES_PER_CONNECTION_MAX: usize = 1024;
/// The maximum number of queries answered in one iteration of the node's loop.
pub const QUERIES_PER_TURN_MAX: usize = 16;

/// The maximum number of timestamps that a leader keeps of when tokens and queue positions were
/// issued, for reporting the ages of holds and waits.
pub const AGE_NOTES_MAX: usize = 4096;

/// Number of timers below which a leader does not prune obsolete ones.
pub const ALARMS_FEW: usize = 4096;

/// The number of timers that a leader checks for pruning each time it sets a new one.
pub const ALARMS_LOOKED_AT: usize = 4;

/// The steps of a first attempt to prove a deadlock search unnecessary.
pub const DEADLOCK_SHORT_WALK_STEPS: usize = 64;

/// The steps of a last attempt to prove a deadlock search unnecessary.
pub const DEADLOCK_LONG_WALK_STEPS: usize = 1000;

/// The maximum number of waits that deadlock detection examines before it assumes that there is no
/// cycle. Answers depend on this limit, so it must be the same in all releases.
pub const DEADLOCK_STEPS_MAX: usize = 10_000;

/// The steps of each deadlock search that do not count against the identity's budget.
pub const SEARCH_FREE_STEPS: usize = 200;

/// The steps of deadlock searches that one identity may cause in a second.
pub const SEARCH_STEPS_PER_SECOND: u64 = 20 * DEADLOCK_STEPS_MAX as u64;

/// The steps of deadlock searches that one identity may cause at once.
pub const SEARCH_BURST_STEPS: u64 = 32 * DEADLOCK_STEPS_MAX as u64;

/// The longest time for which a deadlock search, or a request that never reached the log, counts
/// against its identity's budget.
pub const SEARCH_MEMORY: Duration = Duration::from_secs(10);

/// The interval at which a leader repeats that an identity exceeds its budget of deadlock searches.
pub const SEARCH_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of session renewals that wait for a quorum to confirm the leadership. Further
/// ones are dropped; clients repeat them.
pub const PENDING_RENEWALS_MAX: usize = 1 << 20;

/// The base number of renewals per connection that may wait for a quorum to confirm the leadership;
/// each of the connection's sessions adds an allowance. Further ones are dropped; clients repeat
/// them.
pub const RENEWALS_PER_CONNECTION_MAX: usize = 1024;

/// The maximum number of one session's renewals that wait for a quorum to confirm the leadership.
pub const RENEWALS_PER_SESSION_MAX: usize = 4;

/// How long reading from a connection pauses after one of its requests was refused for overload, so
/// that a flooding client costs little.
pub const PENALTY_PAUSE: Duration = Duration::from_millis(20);

/// The pause in reading from a flooding client grows by one [`PENALTY_PAUSE`] for every this many
/// refused requests.
pub const PENALTY_PART: u32 = 64;

/// The longest pause in reading from a flooding client. Bounded because renewals queue behind other
/// frames on the connection.
pub const PENALTY_PAUSE_MAX: Duration = Duration::from_millis(200);

/// The maximum bytes that wait to be written to one client. A client that does not read is
/// disconnected.
pub const CLIENT_OUTBOX_BYTES_MAX: usize = 8 << 20;

/// The maximum number of lock events (grants, releases and the like) that a node keeps for watches
/// that are behind.
pub const HISTORY_EVENTS_MAX: usize = 32 * 1024;

/// Bytes of watch history that a node keeps, including names and metadata.
pub const HISTORY_BYTES_MAX: usize = 16 << 20;

/// The maximum number of watches on a node. A further watch is refused as busy.
pub const WATCHES_MAX: usize = 1 << 18;

/// The size of a client's output buffer, in bytes, at which its watches pause. They catch up later,
/// as long as the node's history still has the events.
pub const WATCH_OUTBOX_BYTES_MAX: usize = 64 << 10;

/// The maximum number of past events scanned, in one iteration of the node's loop, for watches that
/// are behind.
pub const WATCH_SCANS_PER_TURN_MAX: usize = 32 * 1024;

/// The maximum number of events sent to watches in one iteration of the node's loop.
pub const WATCH_TOLD_PER_TURN_MAX: usize = 4096;

/// The maximum number of pages of holder listings sent to watches in one iteration of the node's
/// loop.
pub const WATCH_PAGES_PER_TURN_MAX: usize = 16;

/// The maximum number of locks scanned for one page of a listing of holders.
pub const LISTED_LOCKS_PER_PAGE_MAX: usize = 1024;

/// The maximum number of client connections to a node.
pub const CLIENT_CONNECTIONS_MAX: usize = 16 * 1024;

/// The number of operators' connections that a node accepts even if clients have filled it.
pub const OPERATOR_CONNECTIONS_MIN: usize = 64;

/// The default quota of a cell's state, in estimated bytes. One identity's half of it has room for
/// a million locks in 100,000 sessions.
pub const CELL_BYTES_DEFAULT: u64 = 1 << 30;

/// The bytes of state that an identity may have even in a full cell. A gateway needs a session and
/// a lock to draw a token, and refusing those would stop fenced writes.
pub const IDENTITY_ALLOWANCE_BYTES: u64 = 256 << 10;

/// The window over which identities are ranked by activity. A node logs one refusal for each
/// identity and quota in a window.
pub const ACTIVITY_WINDOW: Duration = Duration::from_secs(60);

/// With more identities than this, a node forgets the counters of the disconnected ones.
pub const IDENTITIES_KEPT_MAX: usize = 1024;

/// The number of identities that a node's metrics name for each measure of size or activity.
pub const IDENTITIES_EXPORTED_MAX: usize = 10;

/// Grace period after a session's deadline, so that a renewal which arrived in time is certain to
/// have been read before the expiry.
pub const EXPIRY_GRACE: Duration = Duration::from_millis(50);

/// A leader whose loop is later than this has stalled. It could not read renewals meanwhile, so it
/// extends every session by the delay.
pub const STALL: Duration = Duration::from_millis(250);

/// The maximum number of session expiries proposed in one iteration of the node's loop, so that a
/// mass expiry does not starve renewals.
pub const EXPIRIES_PER_TURN_MAX: usize = 1024;

/// The maximum number of one identity's expired holders that a node logs in one
/// [`EXPIRIES_LOG_WINDOW`]. Further ones are only counted.
pub const EXPIRIES_LOGGED_MAX: u32 = 20;

/// The maximum number of one identity's bad runs that a node logs in one [`EXPIRIES_LOG_WINDOW`]. A
/// database's outage fails all jobs of a tick at once.
pub const BAD_RUNS_LOGGED_MAX: u32 = 1000;

/// The window of the rate limit on log lines about expired holders and bad runs.
pub const EXPIRIES_LOG_WINDOW: Duration = Duration::from_secs(10);

/// The maximum number of locks that the log line about an expired holder names.
pub const EXPIRED_LOCKS_NAMED_MAX: usize = 8;

/// While a session does not renew, the leader records that in the log at intervals of the session's
/// TTL divided by this number. Any leadership that lasts one interval brings the session's expiry
/// nearer.
pub const SILENCE_PART: u32 = 8;

/// A new leader records in the log, after this long at the latest, that a session has not renewed
/// with it. Leaderships of this length therefore end a dead session, however long its TTL is.
pub const SILENCE_FIRST_NOTE: Duration = Duration::from_secs(2);

/// Log entries since the last snapshot that trigger a new one, provided that the log is larger than
/// that snapshot.
pub const COMPACT_ENTRIES_MIN: u64 = 64 * 1024;

/// Log bytes since the last snapshot that trigger a new one, provided that the log is larger than
/// that snapshot.
pub const COMPACT_BYTES_MIN: u64 = 16 << 20;

/// Pause before a snapshot that could not be made is tried again.
pub const COMPACT_RETRY: Duration = Duration::from_secs(10);

/// The maximum number of sessions, locks and waiters for which a node compares its in-memory state
/// with a new snapshot from its disk. That pauses the node for a few milliseconds.
pub const COMPARED_ITEMS_MAX: usize = 4096;

/// Pause between two passes of a scrub over a node's store, unless it is configured otherwise.
pub const SCRUB_EVERY: Duration = Duration::from_secs(24 * 3600);

/// Longest pause after a scrub that found damage; the next scrub verifies the repair.
pub const SCRUB_AGAIN: Duration = Duration::from_secs(60);

/// The maximum bytes per second that a scrub of the node's store reads, unless the configuration
/// says otherwise.
pub const SCRUB_BYTES_PER_SECOND: u64 = 4 << 20;

/// A node warns when it has had no leader for this long.
pub const LEADERLESS_WARNING_AFTER: Duration = Duration::from_secs(5);

/// The interval at which a node without a leader repeats its warning.
pub const LEADERLESS_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Timeout for the leader to reach a joining node at the address that the operator gave, if the
/// node announced a different one. After the timeout, the operator's address is refused as
/// mistyped.
pub const JOINING_DIAL_MAX: Duration = Duration::from_secs(5);

/// The maximum number of non-voting nodes that a node remembers as having contacted it.
pub const SEEN_NODES_MAX: usize = 64;

/// The number of jobs after which a node's loop stops copying their metrics until a later turn.
pub const JOB_METRICS_PER_TURN: usize = 200;

/// The most expired locks that a node's metrics name.
pub const EXPIRED_LOCKS_EXPORTED_MAX: usize = 20;

/// How long a node's metrics name an expired lock.
pub const EXPIRED_LOCK_EXPORT_TIME: Duration = Duration::from_secs(5 * 60);

const _: () = assert!(FRAME_BYTES_MAX < CLIENT_OUTBOX_BYTES_MAX);
const _: () = assert!(WATCH_OUTBOX_BYTES_MAX + FRAME_BYTES_MAX < CLIENT_OUTBOX_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX < HISTORY_BYTES_MAX);
const _: () = assert!(
    WANTS_MAX * (LOCK_NAME_BYTES_MAX + 16) + TEXT_BYTES_MAX + METADATA_BYTES_MAX + 1024
        < PAYLOAD_BYTES_MAX
);
