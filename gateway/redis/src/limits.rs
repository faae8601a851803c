//! Size limits and timeouts of the Redis backend.

use std::time::Duration;

use gateway_core::limits::{RELAY_BUFFER_BYTES, TICKETS_WITHOUT_SQL_MAX};

/// Maximum nesting depth of a Redis reply on the gateway's admin connection.
pub const ADMIN_REPLY_DEPTH_MAX: u32 = 8;

/// The maximum number of connections to a Redis server that may use tickets of one lock at once.
pub const REGISTRATIONS_PER_LOCK_MAX: usize = 4096;

/// Pause after a successful check of a server's fence, until the next check.
pub const FENCE_LOOK_PAUSE: Duration = Duration::from_secs(60);

/// Pause after a failed check of a server's fence, until the next check.
pub const FENCE_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The number of admissions between two cleanups of the holders' Redis users that other gateways
/// left behind.
pub const SWEEP_AFTER_ADMISSIONS: u32 = 1000;

/// How much of one line from a Redis server is inspected, in bytes. Refusals are shorter.
pub const REPLY_LOOK_BYTES: usize = 1024;

/// How much of one command to a Redis server is inspected, in bytes: room for a set of tickets.
pub const COMMAND_LOOK_BYTES: usize = 16 * 1024;

/// The maximum number of words in one Redis command, if the fence uses watch keys.
pub const REQUEST_WORDS_MAX: usize = 1024 * 1024;

/// Maximum size in bytes of an unauthenticated client's command, with `fence = "data"`. Redis takes
/// arguments of 16 KiB from such a client, and an access token can be nearly that long.
pub const ANONYMOUS_REQUEST_BYTES_MAX: usize = 17 * 1024;

/// Maximum number of words in an unauthenticated client's command, with `fence = "data"`.
pub const ANONYMOUS_REQUEST_WORDS_MAX: usize = 64;

/// Maximum number of bytes that the gateway reads ahead from a Redis client that does not read its
/// replies.
pub const BACKLOG_BYTES_MAX: usize = 256 * 1024 * 1024;

/// How long to wait for the reply to the `ECHO` that proves a Redis connection idle. After that, a
/// second command is sent, which a connection answers in any state.
pub const ECHO_PATIENCE: Duration = Duration::from_millis(500);

/// The maximum number of patterns for keys that need no ticket. Redis tries them one by one for
/// each written key.
pub const FREE_GLOBS_MAX: usize = 2000;

const _: () = assert!(COMMAND_LOOK_BYTES + 1024 < RELAY_BUFFER_BYTES);
const _: () = assert!(REPLY_LOOK_BYTES < RELAY_BUFFER_BYTES);
const _: () = assert!(
    TICKETS_WITHOUT_SQL_MAX * (lockd_protocol::limits::TICKET_TEXT_BYTES_MAX + 16) + 64
        < COMMAND_LOOK_BYTES
);
