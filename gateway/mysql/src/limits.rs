//! Size limits and timeouts of the MariaDB and MySQL backend.

use std::time::Duration;

/// How long one attempt to wait for stale writers in flight lasts in MariaDB, in seconds.
pub const EVICT_WAIT_SECONDS: u32 = 5;

/// Minimum time between two polls for blocking connections in MariaDB and MySQL. InnoDB repeats its
/// last answer unless it was left alone for 100 ms, so a poll every 50 ms would never see a change.
pub const EVICT_PAUSE: Duration = Duration::from_millis(110);

/// Longest time between two polls for the connections that block one admission. Gateways must back
/// off, because InnoDB refreshes its answer only after a pause in which nobody polls.
pub const EVICT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The oldest MariaDB that the fence was tested on.
pub const MARIADB_VERSION_MIN: (u32, u32) = (10, 11);
/// The oldest MySQL whose manual documents all behaviour that the fence needs.
pub const MYSQL_VERSION_MIN: (u32, u32) = (8, 0);

/// How long the gateway admits tickets to MariaDB one at a time after a batch of admissions has
/// failed.
pub const MYSQL_BATCH_PAUSE: Duration = Duration::from_secs(5);

/// The locks of one MariaDB connection that the gateway remembers, to check its own bookkeeping.
pub const MYSQL_BOUND_LOCKS_MAX: usize = 256;

/// Maximum number of closed connections that a gateway remembers, to end them if their server
/// returns.
pub const MYSQL_ABANDONED_MAX: usize = 4096;

/// The lowest `max_connect_errors` without a note. No client breaks off that many logins between
/// two periodic checks, whose logins reset the server's count.
pub(crate) const MYSQL_CONNECT_ERRORS_MIN: u64 = 1_000_000;

/// Pause between two polls for the successors of a gateway's holders in MariaDB.
pub const MYSQL_POLL_PAUSE: Duration = Duration::from_millis(20);

/// Pause after a failed poll or release in MariaDB. Each failed call costs a connection.
pub const MYSQL_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// How long a successor in MariaDB waits for the gateways of older holders to release them, before
/// it ends their connections. A session waits equally long for its own release.
pub const MYSQL_RELEASE_GRACE: Duration = Duration::from_secs(1);

/// How long a MariaDB connection keeps only repeated tickets, after a successor has waited for it.
pub const MYSQL_CONTENTION_TIME: Duration = Duration::from_secs(10);

/// How long a MariaDB connection keeps the registration of its last transaction for the next one.
pub const MYSQL_KEEP_TIME: Duration = Duration::from_secs(1);

/// How long the release of a closed MariaDB login waits to share the next admission's commit.
pub const MYSQL_DEFER_TIME: Duration = Duration::from_millis(100);

/// Maximum number of releases of closed MariaDB logins that wait for an admission, which each of
/// them delays.
pub const MYSQL_DEFERRED_MAX: usize = 8;

/// How long a MariaDB login waits before it is refused, if its own job holds the global read lock.
pub const MYSQL_READ_LOCK_WAIT: Duration = Duration::from_secs(2);

/// Pause after which a gateway renews or gives up the marker of a login that holds that read lock.
pub(crate) const MYSQL_MARKER_PAUSE: Duration = Duration::from_millis(500);

/// Maximum number of ticket sets that a gateway remembers as blocked by a writer.
pub(crate) const MYSQL_BLOCKED_MAX: usize = 256;

/// How long a gateway remembers that a writer has blocked a ticket set.
pub(crate) const MYSQL_BLOCKED_TIME: Duration = Duration::from_secs(60);

/// Maximum number of old marks that a sweep removes in one MariaDB transaction.
pub const MYSQL_REMOVALS_MAX: usize = 200;

/// Maximum number of prepared statements of one MariaDB session whose effects are remembered. By
/// default a server allows fewer for all its sessions together.
pub const MYSQL_PREPARED_MAX: usize = 16 * 1024;

/// Number of prepared statements for which a MariaDB session keeps room after it has closed them.
pub(crate) const MYSQL_PREPARED_SPARE: usize = 16;

/// Maximum number of schemas that are remembered as a MariaDB session's possible default, after
/// failed changes.
pub const MYSQL_SCHEMAS_MAX: usize = 16;

/// Maximum size in bytes of a packet during MariaDB's authentication.
pub const MYSQL_AUTHENTICATION_PACKET_BYTES_MAX: usize = 64 * 1024;

/// Longest response to a statement that presents tickets or resets a session, in bytes.
pub const MYSQL_SHORT_ANSWER_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of tables or columns that one query of the check describes in MariaDB.
pub const MYSQL_CHECK_BATCH_MAX: usize = 64;

/// Maximum number of tables whose privileges one query of the check lists in MariaDB. The server
/// reads all grants for each query, so these batches are larger.
pub(crate) const MYSQL_RIGHTS_BATCH_MAX: usize = 1024;

// A marker is gone before a login that began after the read lock's end looks for it.
const _: () = assert!(MYSQL_MARKER_PAUSE.as_millis() < MYSQL_READ_LOCK_WAIT.as_millis());
