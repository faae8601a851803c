//! Every bound of the crate, as a named constant with its unit, and how the bounds relate.

/// Largest encoded message between replicas, bytes. Fits the frame of any sane transport.
pub const MESSAGE_BYTES_MAX: usize = 60 * 1024;

/// Largest payload of one entry, bytes.
pub const PAYLOAD_BYTES_MAX: usize = 48 * 1024;

/// The most bytes that a log entry takes in a message, excluding its payload.
pub const ENTRY_OVERHEAD_BYTES: usize = 48;

/// The most bytes that a message takes, excluding its log entries.
pub const MESSAGE_OVERHEAD_BYTES: usize = 160;

/// Bytes of entries in one message at most, each counted with [`ENTRY_OVERHEAD_BYTES`].
pub const MESSAGE_ENTRIES_BYTES_MAX: usize = MESSAGE_BYTES_MAX - MESSAGE_OVERHEAD_BYTES;

/// Most entries in one message.
pub const MESSAGE_ENTRIES_MAX: usize = 1024;

/// Most slots that a leader has proposed and not yet seen decided. More is refused as busy.
pub const WINDOW_SLOTS_MAX: u64 = 8 * 1024;

/// Most payload bytes that a leader has proposed and not yet seen decided.
pub const WINDOW_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Most undecided slots that a replica takes in from a peer.
///
/// Larger than a leader's own limit, because leaders that fail one after the other may each add a
/// `NewLeader` entry to their predecessor's undecided ones.
pub const OPEN_SLOTS_MAX: u64 = 2 * WINDOW_SLOTS_MAX;

/// Most unacknowledged messages with entries in flight to one peer.
pub const INFLIGHT_MESSAGES_MAX: usize = 4;

/// Most leadership checks that a leader may have in flight.
pub const INFLIGHT_CONFIRMS_MAX: u64 = 2;

/// Bytes of decided entries that are kept in memory for peers that are a little behind.
pub const TAIL_CACHE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Most decided entries kept in memory for peers that are a little behind.
pub const TAIL_CACHE_ENTRIES_MAX: usize = 64 * 1024;

/// Most entries of one [`Output::Apply`](crate::Output::Apply).
pub const APPLY_ENTRIES_MAX: usize = 1024;

/// Most bytes of a snapshot that are sent in one message.
pub const CHUNK_BYTES_MAX: usize = 56 * 1024;

/// Most bytes of a snapshot that are received but not yet stored.
pub const CHUNKS_UNSTORED_MAX: u64 = 8 * CHUNK_BYTES_MAX as u64;

/// The most log entries by which a joining node may lag and still become a member.
pub const LEARNER_LAG_MAX: u64 = WINDOW_SLOTS_MAX;

/// Most learners that a replica tracks.
pub const LEARNERS_MAX: usize = 8;

/// Entries before a snapshot that are kept for peers that are a little behind.
pub const TAIL_SLOTS_MAX: u64 = 16 * 1024;

/// Most log entries that a leader keeps from compaction for a follower that is alive but slow.
pub const LOG_SLOTS_MAX: u64 = 256 * 1024;

/// Most damaged log slots that are repaired at the same time.
pub const REPAIRS_MAX: usize = 64;

/// Longest [`Membership::context`](crate::Membership), bytes.
pub const MEMBERSHIP_CONTEXT_BYTES_MAX: usize = 4 * 1024;

/// Most members of a cell.
pub const MEMBERS_MAX: usize = 9;

/// The longest wait for a slow quorum, in leader timeouts: 5 s by default. A later answer to a ping
/// does not count towards a campaign.
pub const PATIENCE_TIMEOUTS_MAX: u64 = 10;

/// How long a measured round trip counts from its ping, in leader timeouts: 8 s by default.
pub const MEASURED_TIMEOUTS: u64 = 16;

/// Most late round trips that a replica remembers.
pub const LATE_TRIPS_MAX: usize = 128;

/// How long a leader's round trips must be late before it asks a follower to take over, and the
/// interval between such requests, in leader timeouts: 1 s by default.
pub const SLOW_LINK_TIMEOUTS: u64 = 2;

/// How long a leader's writes must be late before it hands over, in leader timeouts: 5 s by
/// default.
pub const SLOW_DISK_TIMEOUTS: u64 = 10;

/// The fewest consecutive late writes after which a leader hands over.
pub const SLOW_WRITES_MIN: u64 = 3;

/// How many times faster than a slow leader its successor must be.
pub const FASTER_FACTOR: u64 = 4;

/// How long the successor of a slow leader must be fast before it may hand over for slowness
/// itself, in leader timeouts: 30 s by default.
pub const PROBATION_TIMEOUTS: u64 = 60;

/// The interval between the warnings of a slow leader that may not hand over, in leader timeouts:
/// a minute by default.
pub const PROBATION_WARNING_TIMEOUTS: u64 = 120;

/// How much one answer can raise a peer's measured distance, in microseconds.
pub const DISTANCE_STEP_MICROS: u64 = 1_000;

/// Limits that a simulation may lower, so that it reaches them with little work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// Most bytes of entries in one message, but at least one entry is sent; see
    /// [`MESSAGE_ENTRIES_BYTES_MAX`].
    pub message_entries_bytes: usize,
    /// Most undecided slots that a leader may have proposed; see [`WINDOW_SLOTS_MAX`].
    pub window_slots: u64,
    /// Most decided entries cached in memory; see [`TAIL_CACHE_ENTRIES_MAX`].
    pub tail_cache_entries: usize,
    /// The number of entries kept before a snapshot for lagging peers; see [`TAIL_SLOTS_MAX`].
    pub tail_slots: u64,
    /// Most entries that a leader keeps for a slow follower; see [`LOG_SLOTS_MAX`].
    pub log_slots: u64,
}

impl Default for Bounds {
    fn default() -> Bounds {
        Bounds {
            message_entries_bytes: MESSAGE_ENTRIES_BYTES_MAX,
            window_slots: WINDOW_SLOTS_MAX,
            tail_cache_entries: TAIL_CACHE_ENTRIES_MAX,
            tail_slots: TAIL_SLOTS_MAX,
            log_slots: LOG_SLOTS_MAX,
        }
    }
}

const _: () = assert!(PAYLOAD_BYTES_MAX + ENTRY_OVERHEAD_BYTES <= MESSAGE_ENTRIES_BYTES_MAX);
const _: () = assert!(PAYLOAD_BYTES_MAX <= WINDOW_BYTES_MAX);
const _: () = assert!(CHUNK_BYTES_MAX + MESSAGE_OVERHEAD_BYTES <= MESSAGE_BYTES_MAX);
const _: () = assert!(MEMBERSHIP_CONTEXT_BYTES_MAX + 1024 <= PAYLOAD_BYTES_MAX);
const _: () = assert!(WINDOW_SLOTS_MAX < OPEN_SLOTS_MAX);
const _: () = assert!(INFLIGHT_MESSAGES_MAX > 0 && INFLIGHT_CONFIRMS_MAX > 0);
const _: () = assert!(MESSAGE_ENTRIES_MAX > 0 && APPLY_ENTRIES_MAX > 0);
const _: () = assert!(PATIENCE_TIMEOUTS_MAX < MEASURED_TIMEOUTS);
