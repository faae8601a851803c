//! Every bound of the gateway's core, as a named constant with its unit. Each backend has such a
//! module for its own bounds.

mod budget;
mod http;

use std::time::Duration;

use lockd_fence::limits::TICKETS_PER_SESSION_MAX;
pub use lockd_runtime::resolver::{ADDRESSES_PER_HOST_MAX, LOOKUP_PATIENCE};

pub use self::budget::*;
pub use self::http::*;

/// Maximum number of guard rules in one configuration.
pub const GUARD_RULES_MAX: usize = 1000;

/// Maximum number of tickets of one Redis connection or HTTP request.
pub const TICKETS_WITHOUT_SQL_MAX: usize = 16;

/// Maximum number of client connections served at once; further ones wait.
pub const CONNECTIONS_DEFAULT: usize = 2000;

/// File descriptors that a gateway needs besides those of its clients: for its own connections to
/// servers and the lock service, for monitoring, and for files.
pub const DESCRIPTORS_RESERVED: usize = 64;

/// Shortest time between two warnings that the connection limit is reached.
pub const FULL_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long a client may take from connecting to the end of its login, unless configured.
pub const HANDSHAKE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// How long a gateway that stops waits for open transactions, unless configured.
pub const DRAIN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// How long a session must be idle before a stopping gateway ends it.
pub const REST: Duration = Duration::from_millis(50);

/// After this time, a stopping gateway ends a busy session between two of its statements.
pub const RESTLESS_MAX: Duration = Duration::from_secs(1);

/// How long an upstream may take to accept a connection.
pub const UPSTREAM_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a TCP connection may be idle before the first keepalive probe.
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Pause between two keepalive probes.
pub const KEEPALIVE_PAUSE: Duration = Duration::from_secs(15);

/// Unanswered keepalive probes after which a connection is dropped.
pub const KEEPALIVE_PROBES: u32 = 4;

/// How long data sent to a server may stay unacknowledged. Keepalive does not apply meanwhile.
pub const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(120);

/// How long a session may be held while its server answers, because its row locks block others.
/// By default, InnoDB fails a statement that has waited 50 s for a row.
pub(crate) const HOLD_ANSWERING_MAX: Duration = Duration::from_secs(40);

/// Pause between two tests of a held session's limits, and between its calls to the lock service.
pub const HOLD_PAUSE: Duration = Duration::from_millis(500);

/// How long a client may take to read its last messages while its held transaction keeps row locks.
pub const HOLD_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause between two warnings about a certificate that expires soon.
pub const EXPIRY_REPORT_PAUSE: Duration = Duration::from_secs(24 * 60 * 60);

/// Pause between two readings of the servers' certificates.
pub(crate) const SERVER_CERTIFICATE_PAUSE: Duration = Duration::from_secs(5 * 60);

/// Maximum number of hosts in one configuration.
pub const HOSTS_MAX: usize = 16;

/// How long the primary's address stays in use after its name was last seen to lead to that server.
pub const ADDRESS_RETENTION: Duration = Duration::from_secs(60);

/// How long the address in use may leave a probe unanswered before the gateway moves to another
/// address of the same server.
pub const ADDRESS_PATIENCE: Duration = Duration::from_secs(3);

/// Maximum number of former database primaries that a gateway remembers in order to detect a
/// failback.
pub const FORMER_PRIMARIES_MAX: usize = 64;

/// Maximum number of tickets whose confirmation by the lock service is cached after a database
/// failback. Further tickets are confirmed at each admission.
pub const FAILBACK_TICKETS_MAX: usize = 10_000;

/// Maximum number of tickets for single transactions that a busy session remembers, in order to
/// check them again after a possible failback. A session with more ends at that check.
pub const TRANSACTION_TICKETS_MAX: usize = 256;

/// Pause between two rounds of probing the servers' roles while there is a primary.
pub const SURVEY_PAUSE: Duration = Duration::from_secs(1);

/// Pause between two rounds of probing the servers while there is no primary, calls to it fail, or
/// Sentinel is replacing it.
pub const SURVEY_PAUSE_MIN: Duration = Duration::from_millis(200);

/// How long holders may wait for the primary to confirm that it has not been replaced, before the
/// gateway reports that it is not ready.
pub const UNCONFIRMED_MAX: Duration = Duration::from_secs(5);

/// How long a round of probes waits for a slow server before it decides without it.
pub const SURVEY_PATIENCE: Duration = Duration::from_secs(1);

/// How long a server may leave a probe unanswered before it counts as unreachable.
pub const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client's login waits for a primary server to become available.
pub const PRIMARY_WAIT: Duration = Duration::from_secs(3);

/// Authentications no longer wait once there has been no primary for this long.
pub const PRIMARY_WAIT_OUTAGE_MAX: Duration = Duration::from_secs(60);

/// How long a load balancer may take to send its PROXY header.
pub const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes buffered per direction of a relayed connection.
pub const RELAY_BUFFER_BYTES: usize = 44 * 1024;

/// Bytes buffered per direction of a Redis connection until it has needed more at once.
pub const FIRST_BUFFER_BYTES: usize = 1024;

/// Bytes at the start of a statement that are always inspected. A ticket must begin within them.
/// PostgreSQL's relay then reads the rest too, if a ticket or pin depends on it.
pub const STATEMENT_LOOK_BYTES: usize = 42 * 1024;

/// How long one admission waits for writers in flight before it ends them.
pub const DRAIN_LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// Default timeout of a whole admission, after which the ticket is refused as unavailable.
pub const ADMISSION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);

/// How long logins and held sessions wait for a stalled server, unless configured.
pub const STALL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(600);

/// Pause between a login's looks at killed connections that have not ended, or at a stall.
pub const LINGERING_PAUSE: Duration = Duration::from_millis(500);

/// How long the server may take over a login before that counts as a stall.
pub const STALL_PATIENCE: Duration = Duration::from_secs(3);

/// The shortest `handshake_timeout` or `admission_timeout` beside a `stall_timeout`.
pub(crate) const TIMEOUT_BESIDE_STALL_MIN: Duration = Duration::from_secs(5);

/// Logins that wait for a stall may take one in this many connections of a gateway or its server.
pub(crate) const STALLED_LOGINS_DIVISOR: usize = 4;

/// The server's `max_connections`, until the gateway has read it.
pub(crate) const SERVER_CONNECTIONS_ASSUMED: usize = 100;

/// The longest timeout of one call for a login that waits for a stall.
pub(crate) const STALLED_CALL_TIMEOUT_MAX: Duration = Duration::from_secs(120);

/// Pause between the keepalive probes that show whether a silent primary is still reachable.
pub(crate) const STALL_KEEPALIVE_PAUSE: Duration = Duration::from_secs(2);

/// How long one call on an admin connection may take.
pub const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long one of the gateway's own connections stays open without a call, unless it is kept in
/// reserve for a full server.
pub const OWN_CONNECTION_IDLE_MAX: Duration = Duration::from_secs(20);

/// Pause between two searches for idle connections of the gateway's own.
pub(crate) const IDLE_SEARCH_PAUSE: Duration = Duration::from_secs(1);

/// How long a periodic call waits for another one, before it takes a further connection.
pub(crate) const PERIODIC_TURN_WAIT: Duration = Duration::from_millis(100);

/// How long a call waits for a new admin connection, before it borrows an open one.
pub const BORROW_AFTER: Duration = Duration::from_secs(1);

/// How long the gateway shares its open admin connections after the server has refused a new one,
/// before it tries again.
pub const RECONNECT_PAUSE: Duration = Duration::from_secs(2);

/// Maximum number of servers of etcd or ZooKeeper in a configuration.
pub const LOCK_MEMBERS_MAX: usize = 7;

/// Timeout of one request to an etcd or ZooKeeper server, including the connection.
pub const LOCK_MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of ticket sets in the cache of verified tickets.
pub const VERIFIED_SETS_MAX: usize = 4096;

/// Longest ticket set that is remembered as verified, bytes. A longer one is verified each time.
pub const VERIFIED_TEXT_BYTES_MAX: usize = 1024;

/// How long etcd or ZooKeeper may take to confirm the tickets of one set.
pub const TICKETS_CONFIRMED_TIMEOUT: Duration = Duration::from_secs(15);

/// Pause between two polls while the gateway waits for a lock in etcd or ZooKeeper.
pub const HOLD_WAIT_PAUSE: Duration = Duration::from_secs(1);

/// How often the gateway renews its own lock in etcd or ZooKeeper within [`ACTIVE_TTL`].
pub const HOLD_RENEWALS_PER_TTL: u32 = 4;

/// Approximate limit on concurrent etcd lock queries for clients; further ones wait. Each query
/// occupies a connection, and with too many of them all time out.
pub const ETCD_LOCKS_ASKED_MAX: usize = 64;

/// How long a connection to etcd is reused. Its replacement follows changes of DNS and of
/// certificates, and no request meets a connection that a firewall has long forgotten.
pub const ETCD_CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);

/// Longest response of etcd, bytes. The gateway requests one key at a time, without its value.
pub const ETCD_ANSWER_BYTES_MAX: usize = 64 * 1024;

/// Timeout of the session by which the gateway reads ZooKeeper. A server may make it longer.
pub const ZOOKEEPER_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest response of ZooKeeper, bytes: the limit of its own clients (`jute.maxbuffer`). Responses
/// are long if thousands of clients wait for one lock.
pub const ZOOKEEPER_ANSWER_BYTES_MAX: usize = 1024 * 1024;

/// Maximum number of requests in flight to ZooKeeper; further ones wait.
pub const ZOOKEEPER_QUESTIONS_MAX: usize = 64;

/// Longest reply on an admin connection, bytes.
pub const ADMIN_REPLY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Timeout of a check of Redis's fence that clients are waiting for.
pub const FENCE_LOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// How much of a server's error is inspected, bytes. Refusals of the fence are shorter.
pub const ERROR_LOOK_BYTES: usize = 4 * 1024;

/// Admin connections per gateway, unless configured.
pub const ADMIN_CONNECTIONS_DEFAULT: usize = 4;

/// Highest value of `admin_connections`.
pub const ADMIN_CONNECTIONS_MAX: usize = 64;

/// Maximum number of admissions in one call to the server.
pub const BATCH_REQUESTS_MAX: usize = 64;

/// The maximum number of admissions that wait for a batch. Further ones make separate calls.
pub const BATCH_QUEUE_MAX: usize = 1024;

/// Pause between two cleanups of the fence's old marks, unless configured.
pub const SWEEP_INTERVAL_DEFAULT: Duration = Duration::from_secs(300);

/// Shortest configurable pause between two cleanups of old marks. Each cleanup may begin an era,
/// and an admission that asks the lock service has to finish within one era.
pub const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Longest pause before a gateway's first cleanup of old marks.
pub const SWEEP_FIRST_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The number of marks that one step of the cleanup of old marks handles.
pub const SWEEP_PAGE_MARKS: usize = 1000;

/// The maximum number of queries that the cleanup of old marks has in flight to the lock service.
pub const SWEEP_QUERIES_MAX: usize = 8;

/// How long a fenced transaction or statement must have been open, and its grant over, before a
/// gateway ends it.
pub const LOST_WORK_TIME: Duration = Duration::from_secs(15);

/// The age from which a gateway asks the lock service about a transaction's grant.
pub const LASTING_WORK_TIME: Duration = Duration::from_secs(1);

/// Pause between two queries for the fence's open work, which find lost holders.
pub const HOLDERS_PAUSE: Duration = Duration::from_secs(2);

/// Longest pause after that query has failed, as it always does on the fence of 0.11.0.
pub(crate) const HOLDERS_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The most grants that one query for the fence's open work returns.
pub const HOLDERS_LISTED_MAX: usize = 10_000;

/// The most queries about holders that are in flight to the lock service.
pub(crate) const HOLDERS_QUERIES_MAX: usize = 8;

/// How long one search for lost holders waits for the lock service.
pub(crate) const HOLDERS_QUERY_TIME: Duration = Duration::from_secs(3);

/// How long a gateway remembers a grant that no connection uses.
pub(crate) const HOLDERS_MEMORY_TIME: Duration = Duration::from_secs(3600);

/// The maximum number of concurrent calls that shut out older tokens because their lock was granted
/// again (eager fencing).
pub const EAGER_CLOSES_MAX: usize = 8;

/// Pause before eager fencing retries a failed watch of the lock service.
pub const EAGER_RETRY: Duration = Duration::from_secs(1);

/// Permissions of a Unix socket's file, unless configured: its user and its group may connect.
pub const SOCKET_MODE_DEFAULT: u32 = 0o660;

/// Maximum number of guard rules with their own refusal counters; further rules share one.
pub const RULES_COUNTED_MAX: usize = 100;

/// The most locks of stale holders that the metrics name.
pub const STALE_LOCKS_EXPORTED_MAX: usize = 20;

/// How long the metrics name the lock of a stale holder.
pub const STALE_LOCK_EXPORT_TIME: Duration = Duration::from_secs(2 * 60);

/// Maximum number of remembered causes of refusals, each with user, application, resource and lock.
pub const REFUSALS_KEPT_MAX: usize = 1000;

/// The maximum number of refusals with the same code and guard rule that are logged in one
/// rate-limit window.
pub const REFUSALS_LOGGED_PER_WINDOW: u32 = 5;

/// Length of the window that rate-limits logged refusals.
pub const REFUSALS_LOG_WINDOW: Duration = Duration::from_secs(10);

/// Maximum number of records of holders that were fenced out that are remembered.
pub const FENCED_OUT_KEPT_MAX: usize = 1000;

/// Maximum number of holders that were fenced out that are logged in one rate-limit window.
pub const FENCED_OUT_LOGGED_PER_WINDOW: u32 = 200;

/// How long the log line of an ended session waits for the session's relay to name the client.
pub const FENCED_OUT_LOG_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of locks whose presented token a gateway with eager fencing remembers.
pub const PRESENTED_KEPT_MAX: usize = 100_000;

/// Maximum number of locks that one request to `/marks` may name.
pub const MARKS_NAMED_MAX: usize = 200;

/// The length, in bytes, to which a name that a client reports for itself is truncated.
pub const CLIENT_NAME_BYTES_MAX: usize = 64;

/// Pause between two health probes of the server and the lock service.
pub const PROBE_PAUSE: Duration = Duration::from_secs(10);

/// Pause after a failed probe of the lock service. It is short, because the machine's scheduled
/// jobs are delayed until a probe passes.
pub const PROBE_CELL_RETRY: Duration = Duration::from_secs(1);

/// Timeout of one health probe.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// Delay from a drain request until new clients are refused. Load balancers poll `/readyz` every
/// few seconds.
pub const DRAIN_NOTICE: Duration = Duration::from_secs(5);

/// Pause between two checks that the fence still holds while the gateway serves.
pub const RECHECK_PAUSE: Duration = Duration::from_secs(15);

/// Pause between two checks while the fence fails to block stale writes and clients are waiting for
/// its repair.
pub const RECHECK_OPEN_PAUSE: Duration = Duration::from_secs(1);

/// Pause between two checks while the gateway cannot complete TLS with its server. MySQL blocks a
/// host after 100 failed handshakes in a row, so this is longer than [`RECHECK_OPEN_PAUSE`].
pub const RECHECK_TLS_PAUSE: Duration = Duration::from_secs(5);

/// Timeout of one periodic check of Redis or an HTTP origin. For any server, also the longest time
/// for which the report of a reload waits for fresh findings.
pub const RECHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of each query in the check of an SQL fence. The whole check has none, because its
/// duration grows with the number of tables and the server's distance.
pub const CHECK_QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of marks in one listing of a fence.
pub const FENCES_LISTED_MAX: usize = 10_000;

const _: () = assert!(
    STALL_PATIENCE.as_millis() + LINGERING_PAUSE.as_millis() < TIMEOUT_BESIDE_STALL_MIN.as_millis()
);
// A call that borrows a connection has most of its time left.
const _: () = assert!(
    2 * (BORROW_AFTER.as_millis() + RECONNECT_PAUSE.as_millis()) < ADMIN_CALL_TIMEOUT.as_millis()
);
const _: () = assert!(STATEMENT_LOOK_BYTES + 1024 < RELAY_BUFFER_BYTES);
const _: () = assert!(
    TICKETS_PER_SESSION_MAX * (lockd_protocol::limits::TICKET_TEXT_BYTES_MAX + 1) + 64
        < STATEMENT_LOOK_BYTES
);
const _: () = assert!(
    TICKETS_WITHOUT_SQL_MAX * (lockd_protocol::limits::TICKET_TEXT_BYTES_MAX + 1)
        < HTTP_BUFFER_BYTES
);
const _: () = assert!(VALUE_BYTES_MAX < STORE_BATCH_BYTES_MAX);
