//! The bounds of sockets, logs and monitoring endpoints, as named constants with their units.

use std::time::Duration;

/// The listen backlog of a Unix socket: how many connections the kernel keeps until they are
/// accepted.
pub const LISTEN_QUEUE: i32 = 1024;

/// Maximum size of the log lines that wait for a slow reader, bytes.
pub const LOG_QUEUE_BYTES_MAX: usize = 1 << 20;

/// How long an exiting program waits for its last log lines to be read.
pub const LOG_FLUSH_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum size of a monitoring response that is read from another program, bytes.
pub const MONITORING_ANSWER_BYTES_MAX: usize = 16 << 20;

/// Timeout of a monitoring request to another program.
pub const MONITORING_ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum concurrent connections to a monitoring endpoint; others wait to be accepted.
pub const MONITORING_CONNECTIONS_MAX: usize = 16;

/// Maximum duration of a monitoring connection, from accept to the end of the response.
pub const MONITORING_CONNECTION_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum size of a monitoring request, bytes.
pub const MONITORING_REQUEST_BYTES_MAX: usize = 16 * 1024;

/// The soft limit on open files that a server tries first if there is no hard limit.
pub const OPEN_FILES_MAX: u64 = 1 << 20;

/// The soft limit on open files below which a server stops trying lower values.
pub const OPEN_FILES_MIN: u64 = 1024;

/// Timeout for the answer on a gateway's status socket.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum size of the answer that is read from a status socket, bytes.
pub const STATUS_BYTES_MAX: u64 = 16 * 1024;

/// Maximum length of each text that is taken from a status socket.
pub const STATUS_REASON_CHARS_MAX: usize = 200;

/// Pause before a gateway retries to bind its status socket, or to accept a client there.
pub const STATUS_RETRY_PAUSE: Duration = Duration::from_millis(250);
