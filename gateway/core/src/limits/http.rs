//! Size limits and timeouts of HTTP connections and the embedded store.

use std::time::Duration;

/// Longest key of the embedded store, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 512;

/// Longest value of the embedded store, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// How long an HTTP client may take to send its headers.
pub const HTTP_HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an HTTP client may take to send a request's body.
pub const HTTP_BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size in bytes of an HTTP request's headers. The largest set of tickets must fit.
pub const HTTP_BUFFER_BYTES: usize = 32 * 1024;

/// Maximum number of headers in one HTTP request.
pub const HTTP_HEADERS_MAX: usize = 64;

/// Maximum number of writes of the embedded store that share one transaction.
pub const STORE_BATCH_MAX: usize = 256;

/// Maximum number of bytes of values that the embedded store writes in one transaction.
pub const STORE_BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of writes that wait for the store's writer; further ones wait in their
/// connections.
pub const STORE_QUEUE_MAX: usize = 1024;

/// Bytes of the store's file that are cached in the gateway's memory. redb's default is 1 GiB.
pub const STORE_CACHE_BYTES: usize = 32 * 1024 * 1024;

/// Pause between two attempts to reopen the store after a disk failure, and before the first write
/// afterwards. Opening the database reads all of it.
pub const STORE_REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// TTL of the active gateway's session. If that gateway is killed, another one takes over within
/// this time, and then waits until its predecessor's writes can no longer take effect.
pub const ACTIVE_TTL: Duration = Duration::from_secs(5);
