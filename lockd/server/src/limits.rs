//! The bounds of a node, as named constants with their units.

use std::time::Duration;

use lockd_core::limits::CLIENT_CONNECTIONS_MAX;
use lockd_protocol::limits::FRAME_BYTES_MAX;
use lockd_runtime::limits::MONITORING_CONNECTION_TIME_MAX;

/// Frames of one connection after which others are read from.
pub const FRAMES_PER_TURN_MAX: u32 = 256;

/// How long commands wait at most to share an entry, and entries to share a message to a follower
/// that the quorum does not need.
pub const BATCH_WAIT: Duration = Duration::from_millis(4);

/// Bytes that may wait to be written to one peer. What does not fit is lost, as on any network.
pub const PEER_OUTBOX_BYTES_MAX: usize = 16 << 20;

/// Bytes that the making of a snapshot reads or writes in one step.
pub const COMPACT_STEP_BYTES: usize = 128 * 1024;

/// Pause after each step of the making of a snapshot, for everything else that the machine does.
pub const COMPACT_PAUSE: Duration = Duration::from_millis(1);

/// How often a node replaces the marker of its store while its log grows. A restored backup that is
/// newer than the last marker is not noticed.
pub const MARKER_INTERVAL: Duration = Duration::from_secs(1);

/// Writing markers takes at most one part in so many of the disk's time.
pub const MARKER_PART: u32 = 50;

/// How often a node writes down at most how far the disks of its peers were.
pub const MEMORY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a node that ends waits for each of its threads, which its disk may hold up.
pub const WORKER_END_MAX: Duration = Duration::from_secs(3);

/// Shortest and longest such pause that may be configured.
pub const SCRUB_EVERY_MIN: Duration = Duration::from_secs(1);

/// See [`SCRUB_EVERY_MIN`].
pub const SCRUB_EVERY_MAX: Duration = Duration::from_secs(31 * 24 * 3600);

/// Fewest bytes in a second that may be configured.
pub const SCRUB_BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// Bytes that a scrub reads in one step.
pub const SCRUB_STEP_BYTES: usize = 128 * 1024;

/// Most nodes that a configuration may name.
pub const CONFIGURED_MEMBERS_MAX: usize = 16;

/// How long a handshake, and the first frame after it, may take.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Handshakes that are under way at once; other connections wait for theirs.
pub const HANDSHAKES_AT_ONCE_MAX: usize = 64;

/// Connections that a follower takes in a second. It refuses others: it could only send them to the
/// leader, and a handshake costs both sides as much as many requests.
pub const FOLLOWERS_GUESTS_MAX: usize = 50;

/// After this long a handshake does not count among them any more: its client is far away, or gone.
pub const HANDSHAKE_TURN: Duration = Duration::from_millis(100);

/// Connections that wait for their handshake at most.
pub const CROWD_MAX: usize = 2 * CLIENT_CONNECTIONS_MAX;

/// How long one waits. A second later its client gives up.
pub const CROWD_WAIT_MAX: Duration = Duration::from_secs(5);

/// A connection without any packet for this long is dead.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often an otherwise silent connection between nodes is probed.
pub const PEER_KEEP_ALIVE: Duration = Duration::from_secs(2);

/// Pause before a lost connection to a peer is dialled again.
pub const PEER_REDIAL: Duration = Duration::from_millis(100);

/// How long a leader that stops waits first, if the others are one too few to go on without it: one
/// may just have been started again, as in an upgrade that waits for nothing.
pub const CATCH_UP_MAX: Duration = Duration::from_secs(2);

/// How long a leader that stops waits until another node leads. The other one needs no help for it,
/// so a longer wait would gain little where it takes longer, or a majority is missing.
pub const HAND_OVER_MAX: Duration = Duration::from_millis(300);

/// How often it asks for that: a request is lost with the connection that carries it.
pub const HAND_OVER_RETRY: Duration = Duration::from_millis(30);

/// How long it stays after that, so that its clients have read where to go.
pub const LAST_REDIRECTS: Duration = Duration::from_millis(20);

/// Pause before a peer that turned out to be of another cell is dialled again, so that neither log
/// is flooded.
pub const FOREIGN_REDIAL: Duration = Duration::from_secs(5);

/// Least time between two copies of a node's figures, however many ask for them.
pub const FIGURES_PAUSE: Duration = Duration::from_millis(100);

/// A node whose loop takes no turn for this long is not healthy.
pub const LOOP_ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// Decided entries that a node may lack and still be ready: more are not on their way, but have to
/// be caught up with.
pub const READY_MISSING_ENTRIES_MAX: u64 = 1000;

const _: () = assert!(FRAME_BYTES_MAX < PEER_OUTBOX_BYTES_MAX);
const _: () =
    assert!(LOOP_ANSWER_TIME_MAX.as_millis() < MONITORING_CONNECTION_TIME_MAX.as_millis());
