//! The bounds of sockets and monitoring endpoints, as named constants with their units.

use std::time::Duration;

/// Connections to a Unix socket that the kernel keeps until they are accepted.
pub const LISTEN_QUEUE: i32 = 1024;

/// Longest answer that is taken of a program for monitoring, bytes, and how long it may take.
pub const MONITORING_ANSWER_BYTES_MAX: usize = 16 << 20;

/// See [`MONITORING_ANSWER_BYTES_MAX`].
pub const MONITORING_ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

/// Most connections at once that look at the figures of one program; others wait to be accepted.
pub const MONITORING_CONNECTIONS_MAX: usize = 16;

/// How long such a connection may last, from its beginning to the end of the answer.
pub const MONITORING_CONNECTION_TIME_MAX: Duration = Duration::from_secs(10);

/// Bytes of such a request.
pub const MONITORING_REQUEST_BYTES_MAX: usize = 16 * 1024;
