//! The bounds of a node, as named constants with their units.

use std::time::Duration;

use lockd_core::limits::CLIENT_CONNECTIONS_MAX;
use lockd_protocol::limits::FRAME_BYTES_MAX;
use lockd_runtime::limits::MONITORING_CONNECTION_TIME_MAX;

/// The number of frames read from one connection before its reader yields to other connections.
pub const FRAMES_PER_TURN_MAX: u32 = 256;

/// Maximum delay for batching commands into one entry, and entries into one message to a follower
/// that the quorum does not need.
pub const BATCH_WAIT: Duration = Duration::from_millis(4);

/// Maximum bytes queued for one peer. Further messages are dropped, as on any network.
pub const PEER_OUTBOX_BYTES_MAX: usize = 16 << 20;

/// The bytes read or written in one step of making a snapshot.
pub const COMPACT_STEP_BYTES: usize = 128 * 1024;

/// Shortest pause after a step of a compaction, to leave time for other work on the machine.
pub const COMPACT_PAUSE_MIN: Duration = Duration::from_millis(1);

/// Longest pause after a step of a compaction. It bounds how long the node keeps a second copy of
/// its state, and how far the log grows if the load rises during a compaction.
pub const COMPACT_PAUSE_MAX: Duration = Duration::from_millis(100);

/// How long after its creation a node's data can be started for the first time.
pub const INITIAL_DATA_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// How often a node rewrites its marker file, which records the log's progress, while the log
/// grows. A rollback to files that are newer than the last marker is not noticed.
pub const MARKER_INTERVAL: Duration = Duration::from_secs(1);

/// Writes of the marker file, which records the log's progress, take at most `1 / MARKER_PART` of
/// the disk's time.
pub const MARKER_PART: u32 = 50;

/// Minimum interval between two writes of the file in which a node records how far its peers' logs
/// have grown.
pub const MEMORY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a stopping node waits for each of its threads, which may be blocked on the disk.
pub const WORKER_END_MAX: Duration = Duration::from_secs(3);

/// The shortest configurable pause between two scrubs of the node's store.
pub const SCRUB_EVERY_MIN: Duration = Duration::from_secs(1);

/// The longest configurable pause between two scrubs of the node's store.
pub const SCRUB_EVERY_MAX: Duration = Duration::from_secs(31 * 24 * 3600);

/// Lowest configurable scrub rate, bytes per second.
pub const SCRUB_BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// Bytes that a scrub reads in one step.
pub const SCRUB_STEP_BYTES: usize = 128 * 1024;

/// The maximum number of nodes that a node's configuration may name.
pub const CONFIGURED_MEMBERS_MAX: usize = 16;

/// How long a handshake, and the first frame after it, may take.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum concurrent handshakes; further connections wait in the handshake queue.
pub const HANDSHAKES_AT_ONCE_MAX: usize = 64;

/// The number of connections that a follower accepts per second. It refuses the rest, because it
/// could only redirect them to the leader, and a handshake costs both sides as much as many
/// requests.
pub const FOLLOWERS_GUESTS_MAX: usize = 50;

/// Time after which a handshake stops counting towards [`HANDSHAKES_AT_ONCE_MAX`], because its
/// client is far away or gone.
pub const HANDSHAKE_TURN: Duration = Duration::from_millis(100);

/// The maximum number of connections that wait for their TLS handshake.
pub const HANDSHAKE_QUEUE_MAX: usize = 2 * CLIENT_CONNECTIONS_MAX;

/// The longest time that a connection waits for its TLS handshake to start. The client gives up a
/// second later.
pub const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(5);

/// A connection without any packet for this long is dead.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of file descriptors for TCP connections, including handshakes and both sides
/// of relays.
pub const TCP_SOCKETS_MAX: usize = 2 * CLIENT_CONNECTIONS_MAX;

/// File descriptors that TCP connections leave for the node's files and its other sockets.
pub const DESCRIPTORS_RESERVED: usize = 256;

/// Minimum interval between two warnings that TCP connections are refused for lack of descriptors.
pub const TCP_FULL_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The TCP listen backlog: how many connections the kernel keeps until they are accepted.
pub const TCP_BACKLOG: u32 = 4096;

/// Pause after a failure to accept a TCP connection.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(20);

/// A TCP connection is closed if its ClientHello is incomplete after this many bytes.
pub const CLIENT_HELLO_BYTES_MAX: usize = 16 * 1024;

/// How long a TCP connection that is being closed may take to deliver its last message.
pub const TCP_LINGER: Duration = Duration::from_secs(1);

/// The maximum number of connections that a follower relays to the leader. It redirects further
/// clients.
pub const RELAYS_MAX: usize = 4096;

/// How long a follower tries to connect to the leader for a relay.
pub const RELAY_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How often an otherwise silent connection between nodes is probed.
pub const PEER_KEEP_ALIVE: Duration = Duration::from_secs(2);

/// Pause before a lost connection to a peer is dialled again.
pub const PEER_REDIAL: Duration = Duration::from_millis(100);

/// How long a stopping leader waits if the other nodes are one short of a quorum. One of them may
/// just have restarted, as in a rolling upgrade without pauses.
pub const CATCH_UP_MAX: Duration = Duration::from_secs(2);

/// How long a stopping leader waits at most for a successor to lead. An election needs syncs, which
/// can take a second on a busy machine, and a leader that has exited cannot redirect its clients.
/// In a slow cell, the leader waits for four round trips, up to 10 s.
pub const HAND_OVER_MAX: Duration = Duration::from_secs(2);

/// Interval at which a stopping leader repeats its handover request, which is lost if the
/// connection breaks.
pub const HAND_OVER_RETRY: Duration = Duration::from_millis(30);

/// How long a stopping leader stays after the handover, so that its clients receive the redirect.
pub const LAST_REDIRECTS: Duration = Duration::from_millis(20);

/// The pause before redialling a peer that turned out to belong to another cell, so that neither
/// node's log output is flooded.
pub const FOREIGN_REDIAL: Duration = Duration::from_secs(5);

/// Minimum interval between two copies of a node's metrics, however many requests arrive.
pub const METRICS_PAUSE: Duration = Duration::from_millis(100);

/// Minimum interval between two pages of the jobs' metrics, in which the loop serves its clients.
pub const JOB_METRICS_PAUSE: Duration = Duration::from_millis(2);

/// Timeout for all pages of the jobs' metrics. The scrape then has only the other metrics.
pub const JOB_METRICS_TIME_MAX: Duration = Duration::from_secs(6);

/// A node whose event loop does not run for this long is reported as unhealthy.
pub const LOOP_ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// Decided entries that a node may lack and still be ready. A larger gap means that the node is
/// catching up, not that entries are in flight.
pub const READY_MISSING_ENTRIES_MAX: u64 = 1000;

const _: () = assert!(FRAME_BYTES_MAX < PEER_OUTBOX_BYTES_MAX);
const _: () =
    assert!(LOOP_ANSWER_TIME_MAX.as_millis() < MONITORING_CONNECTION_TIME_MAX.as_millis());
