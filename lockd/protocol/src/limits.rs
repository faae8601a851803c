//! Every bound of the protocol, as a named constant with its unit.

/// The oldest version of the client protocol that nodes serve. Clients of 0.11.0 announce it over
/// QUIC.
pub const CLIENT_PROTOCOL_VERSION: u16 = 4;

/// The newest version of the client protocol, which clients announce.
pub const CLIENT_PROTOCOL_VERSION_MAX: u16 = 5;

/// Version of the protocol between the nodes of a cell.
pub const PEER_PROTOCOL_VERSION: u16 = 2;

/// TLS application protocol of client connections.
pub const CLIENT_ALPN: &[u8] = b"lockd/1";

/// An ALPN value that a TCP client offers beside [`CLIENT_ALPN`], to let a follower relay the
/// connection to the leader. The node never selects it.
pub const RELAY_ALPN: &[u8] = b"lockd-relay/1";

/// Longest text that accompanies a refusal, bytes.
pub const REFUSAL_TEXT_BYTES_MAX: usize = 4096;

/// The number of TLS session tickets that a client asks for at each connection. Each attempt to
/// connect uses one, also if the node turns out not to lead.
pub const SESSION_TICKETS: u8 = 2;

/// TLS application protocol of connections between the nodes of a cell.
pub const PEER_ALPN: &[u8] = b"lockd-peer/4";

/// Largest payload of one frame, bytes. Checked before anything is allocated.
pub const FRAME_BYTES_MAX: usize = 64 * 1024;

/// Bytes of the length that precedes a frame's payload.
pub const FRAME_PREFIX_BYTES: usize = 4;

/// Longest name of a host, bytes (RFC 1035, 2.3.4).
pub const HOST_NAME_BYTES_MAX: usize = 253;

/// Longest lock name, bytes of UTF-8.
pub const LOCK_NAME_BYTES_MAX: usize = 256;

/// The maximum number of lock name prefixes that a configuration can assign to cells.
pub const CELL_PREFIXES_MAX: usize = 64;

/// Longest free text (a session's description, the reason of a break), bytes of UTF-8.
pub const TEXT_BYTES_MAX: usize = 256;

/// The maximum number of labels on a session.
pub const LABELS_MAX: usize = 16;

/// The maximum length of a session label's key, in bytes.
pub const LABEL_KEY_BYTES_MAX: usize = 63;

/// The maximum length of a session label's value, in bytes of UTF-8.
pub const LABEL_VALUE_BYTES_MAX: usize = 128;

/// The maximum total size of a session's label keys and values, in bytes.
pub const LABELS_BYTES_MAX: usize = 1024;

/// Shortest session TTL, milliseconds.
pub const TTL_MIN_MS: u64 = 500;

/// Longest session TTL, milliseconds (24 hours).
pub const TTL_MAX_MS: u64 = 24 * 60 * 60 * 1000;

/// How far a client may run ahead of its lowest unanswered request, requests.
///
/// The node remembers the answers of this many requests per session, so that a retry gets the
/// first answer. A client that is further ahead is refused.
pub const SESSION_WINDOW: u64 = 1024;

/// A sequence number that no session reaches by counting. Another process of the session's identity
/// uses it to close the session without knowing the session's numbers.
pub const SEQUENCE_LAST: u64 = 1 << 62;

/// The maximum number of acquisitions per session, whether held or waiting.
pub const ACQUISITIONS_PER_SESSION_MAX: usize = 1 << 20;

/// The maximum number of locks that one acquisition may name.
pub const WANTS_MAX: usize = 64;

/// The maximum number of permits of a semaphore.
pub const PERMITS_MAX: u32 = 10_000;

/// The maximum length of a semaphore's name, in bytes. It leaves room for a suffix, because each
/// permit is fenced under the name `name#slot`.
pub const SEMAPHORE_NAME_BYTES_MAX: usize = LOCK_NAME_BYTES_MAX - 8;

/// The maximum number of times that an owner may hold one lock reentrantly.
pub const REENTRIES_MAX: u32 = 10_000;

/// The maximum size of a grant's metadata, in bytes.
pub const METADATA_BYTES_MAX: usize = 4096;

/// The maximum number of watches on one connection.
pub const WATCHES_PER_CONNECTION_MAX: usize = 1024;

/// The longest time that a lock may stay unavailable after its holder's session expired, in
/// milliseconds.
pub const LOCK_DELAY_MAX_MS: u64 = 60_000;

/// The maximum number of waiters in a deadlock cycle that a refusal reports.
pub const CYCLE_REPORTED_MAX: usize = 32;

/// The maximum number of holders that are listed in the answer to breaking a lock.
pub const BROKEN_HOLDERS_TOLD_MAX: usize = 1000;

/// The maximum number of items in one page of a listing. A page also ends where its frame would be
/// full.
pub const PAGE_ITEMS_MAX: u32 = 1000;

/// The maximum number of scheduled jobs that a cell remembers.
pub const JOBS_MAX: usize = 10_000;

/// The number of runs that a cell remembers of each job.
pub const RUNS_KEPT: usize = 10;

/// The least time by which a job may be late before it is overdue, milliseconds.
pub const OVERDUE_MARGIN_MIN_MS: u64 = 10 * 60 * 1000;

/// The last time that can be printed as a date, in the year 9999: milliseconds since 1970.
pub const TIMESTAMP_MAX_MS: u64 = 253_402_300_799_000;

/// Longest printable ticket, bytes.
pub const TICKET_TEXT_BYTES_MAX: usize = 640;

/// Tokens stay below this, so that they fit a database's signed 64-bit integer.
pub const TOKEN_END: u64 = 1 << 63;

/// A token's lower bits count grants; the bits above them are its *era*. A cell stops granting
/// before it would leave its era. Tokens of the first 32 eras are exact in JavaScript's numbers.
pub const TOKEN_COUNTER_BITS: u32 = 48;

/// Assumed bound on how far any two clocks' rates may differ from true time, parts per thousand.
///
/// A client shortens its lease by twice this bound (both clocks may be off).
pub const CLOCK_RATE_BOUND_PER_MILLE: u64 = 10;

const _: () = assert!(
    WANTS_MAX * (LOCK_NAME_BYTES_MAX + 16) + TEXT_BYTES_MAX + METADATA_BYTES_MAX < FRAME_BYTES_MAX
);
const _: () = assert!(METADATA_BYTES_MAX + LOCK_NAME_BYTES_MAX + 1024 < FRAME_BYTES_MAX);
const _: () = assert!(WANTS_MAX * (TICKET_TEXT_BYTES_MAX + 32) < FRAME_BYTES_MAX);
const _: () = assert!(
    CYCLE_REPORTED_MAX * (LOCK_NAME_BYTES_MAX + TEXT_BYTES_MAX + 32) + REFUSAL_TEXT_BYTES_MAX
        < FRAME_BYTES_MAX
);
const _: () = assert!(BROKEN_HOLDERS_TOLD_MAX * 20 < FRAME_BYTES_MAX);
const _: () = assert!(PERMITS_MAX < 10_000_000); // seven digits and the '#' are eight bytes
const _: () = assert!(TTL_MIN_MS < TTL_MAX_MS);
const _: () = assert!(LOCK_NAME_BYTES_MAX + TEXT_BYTES_MAX + 1024 < FRAME_BYTES_MAX);
const _: () = assert!(TOKEN_COUNTER_BITS < 63);
