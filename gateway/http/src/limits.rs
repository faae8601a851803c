//! Size limits and timeouts of the HTTP backend.

use std::time::Duration;

/// Longest path of a request to an HTTP upstream that rules are matched with, in bytes as sent.
pub const PATH_BYTES_MAX: usize = 8 * 1024;

/// Maximum number of rounds of percent-decoding that a server is assumed to apply. A path with more
/// layers of encoding is refused.
pub const PATH_DECODINGS_MAX: usize = 5;

/// How long a protected write may take from being sent to the end of its answer, unless configured.
pub const ANSWER_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// Maximum number of chunks of a response that are buffered for a client that does not read.
pub const ANSWER_PIECES_AHEAD: usize = 16;

/// Unsent bytes of an admitted HTTP write at which Linux accepts no more (`TCP_NOTSENT_LOWAT`). By
/// default it takes megabytes, which would hide a slow upload's progress, and still be sent while
/// the gateway is paused.
pub const HTTP_UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// Pause before retrying to acquire the active gateway's lock after an error.
pub const ACTIVE_PAUSE: Duration = Duration::from_secs(1);

/// Retry delay that a standby gateway gives to clients, in seconds.
pub const STANDBY_RETRY_SECONDS: u64 = 2;

/// Longest line on a control socket, in bytes.
pub const CONTROL_LINE_BYTES_MAX: usize = 64 * 1024;

/// How long one conversation on a control socket may take.
pub const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);
