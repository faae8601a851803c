//! Every bound of the gateway, as a named constant with its unit.

use std::time::Duration;

use lockd_fence::limits::TICKETS_PER_SESSION_MAX;

/// Most guard rules in one configuration.
pub const GUARD_RULES_MAX: usize = 1000;

/// Most tickets of one Redis connection or HTTP request.
pub const TICKETS_WITHOUT_SQL_MAX: usize = 16;

/// Most client connections served at once; further ones wait.
pub const CONNECTIONS_DEFAULT: usize = 2000;

/// Most PostgreSQL logins that wait at the connection limit; further ones are refused.
pub const CLIENTS_WAITING_MAX: usize = 512;

/// Connections beyond all sessions and waiting logins, on which cancel requests can still arrive.
pub const CANCEL_REQUESTS_MAX: usize = 64;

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

/// Pause between two warnings about a certificate that expires soon.
pub const EXPIRY_REPORT_PAUSE: Duration = Duration::from_secs(24 * 60 * 60);

/// Pause between two readings of the servers' certificates.
pub(crate) const SERVER_CERTIFICATE_PAUSE: Duration = Duration::from_secs(5 * 60);

/// Most hosts in one configuration.
pub const HOSTS_MAX: usize = 16;

/// Most addresses of one name that are probed.
pub const ADDRESSES_PER_HOST_MAX: usize = 16;

/// Most host names whose addresses are remembered.
pub const NAMES_MAX: usize = 256;

/// How long the answer of the name service is used without another lookup.
pub const LOOKUP_LIFETIME: Duration = Duration::from_millis(100);

/// How long the gateway waits for the name service before it uses a name's last good answer.
pub const LOOKUP_PATIENCE: Duration = Duration::from_millis(200);

/// The time without a lookup after which a name's last good answer counts as outdated.
pub const LOOKUP_OUTDATED: Duration = Duration::from_secs(30);

/// How long the gateway waits for the name service before it uses an outdated answer.
pub const LOOKUP_OUTDATED_PATIENCE: Duration = Duration::from_secs(5);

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

/// How long a connection for overlapping probes stays open after the primary has become fast again.
pub const SPARE_PROBER_LIFETIME: Duration = Duration::from_secs(60);

/// How long a round of probes waits for a slow server before it decides without it.
pub const SURVEY_PATIENCE: Duration = Duration::from_secs(1);

/// How long a server may leave a probe unanswered before it counts as unreachable.
pub const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client's login waits for a primary server to become available.
pub const PRIMARY_WAIT: Duration = Duration::from_secs(3);

/// How long a login waits for the fence if there is no guard rule. After that, only the session's
/// first ticket does.
pub const IDENTIFY_PATIENCE: Duration = Duration::from_millis(500);

/// Authentications no longer wait once there has been no primary for this long.
pub const PRIMARY_WAIT_OUTAGE_MAX: Duration = Duration::from_secs(60);

/// How long a load balancer may take to send its PROXY header.
pub const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes buffered per direction of a relayed connection.
pub const RELAY_BUFFER_BYTES: usize = 44 * 1024;

/// Bytes buffered per direction of a Redis connection until it has needed more at once.
pub const FIRST_BUFFER_BYTES: usize = 1024;

/// How much of a statement's text is inspected, bytes. A longer statement cannot present a ticket.
pub const STATEMENT_LOOK_BYTES: usize = 42 * 1024;

/// Longest start-up packet of a PostgreSQL client without its tickets, bytes (the server's own
/// limit).
pub const STARTUP_PACKET_BYTES_MAX: usize = 10_000;

/// Room for tickets in a start-up packet, bytes. Each may have a `-c fence.ticket=` of its own.
pub const STARTUP_TICKETS_BYTES_MAX: usize =
    TICKETS_PER_SESSION_MAX * (lockd_protocol::limits::TICKET_TEXT_BYTES_MAX + 32);

/// Longest message relayed whole during a login, bytes.
pub const AUTHENTICATION_MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// Longest PostgreSQL cancel request, bytes: protocol 3.2 allows a key of 256 bytes.
pub const CANCEL_REQUEST_BYTES_MAX: usize = 12 + 256;

/// Most messages that a session may have sent and the server not yet answered. A session that is
/// further ahead is not read from until the server has caught up.
pub const UNANSWERED_MESSAGES_MAX: usize = 64 * 1024;

/// Most prepared statements of one session that may contain a ticket. All of them are remembered,
/// because each execution presents its ticket again.
pub const TICKET_STATEMENTS_MAX: usize = 256;

/// How long one admission waits for writers in flight before it ends them.
pub const DRAIN_LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// How long a holder's statement may go unanswered before the gateway has PostgreSQL end the stale
/// holders that may block it. The pause doubles while the statement runs, up to the maximum.
pub const UNBLOCK_PAUSE_MIN: Duration = Duration::from_millis(500);
pub const UNBLOCK_PAUSE_MAX: Duration = Duration::from_secs(8);

/// Longest PostgreSQL message that is read whole because tickets or pins depend on it, bytes.
pub const HOLDER_MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Most statements of one PostgreSQL Query that the gateway reads.
pub const QUERY_STATEMENTS_MAX: usize = 64 * 1024;

/// Most presentations of one PostgreSQL transaction whose pin waits for its first work. The last of
/// them takes the transaction's snapshot.
pub const DEFERRED_PINS_MAX: usize = 64;

/// Longest prepared statement that presents tickets, bytes.
pub const TICKET_STATEMENT_BYTES_MAX: usize = 42 * 1024;

/// Most prepared statements, and most portals, of one session that are remembered because they are
/// not ordinary queries.
pub const REMEMBERED_NAMES_MAX: usize = 4096;

/// Most unanswered messages of one session that change remembered statements or portals.
pub const PENDING_NAMES_MAX: usize = 256;

/// How long one attempt to terminate stale writers waits for the server to report that they have
/// ended.
pub const EVICT_WAIT: Duration = Duration::from_millis(1000);

/// How long one attempt to wait for stale writers in flight lasts in MariaDB, in seconds.
pub const EVICT_WAIT_SECONDS: u32 = 5;

/// Least time between two polls for blocking connections in MariaDB and MySQL. InnoDB repeats its
/// last answer unless it was left alone for 100 ms, so a poll every 50 ms would never see a change.
pub const EVICT_PAUSE: Duration = Duration::from_millis(110);

/// Longest time between two polls for the connections that block one admission. Gateways must back
/// off, because InnoDB refreshes its answer only after a pause in which nobody polls.
pub const EVICT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Longest time between two polls for the connections that block one statement of a holder.
pub const CLEAR_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The oldest MariaDB that the fence was tested on.
pub const MARIADB_VERSION_MIN: (u32, u32) = (10, 11);
/// The oldest MySQL whose manual documents all behaviour that the fence needs.
pub const MYSQL_VERSION_MIN: (u32, u32) = (8, 0);

/// How long the gateway admits tickets to MariaDB one at a time after a batch of admissions has
/// failed.
pub const MYSQL_BATCH_PAUSE: Duration = Duration::from_secs(5);

/// The locks of one MariaDB connection that the gateway remembers, to check its own bookkeeping.
pub const MYSQL_BOUND_LOCKS_MAX: usize = 256;

/// Most closed connections that a gateway remembers, to end them if their server returns.
pub const MYSQL_ABANDONED_MAX: usize = 4096;

/// Pause between two polls for the successors of a gateway's holders in MariaDB.
pub const MYSQL_POLL_PAUSE: Duration = Duration::from_millis(20);

/// Pause after a failed poll or release in MariaDB. Each failed call costs a connection.
pub const MYSQL_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// How long a successor in MariaDB waits for the gateways of older holders to release them, before
/// it ends their connections. A session waits equally long for its own release.
pub const MYSQL_RELEASE_GRACE: Duration = Duration::from_secs(1);

/// How long a MariaDB connection keeps only repeated tickets, after a successor has waited for it.
pub const MYSQL_CONTENTION_TIME: Duration = Duration::from_secs(10);

/// Least time between a MariaDB session's checks whether an old fence has been upgraded.
pub const MYSQL_UPGRADE_PAUSE: Duration = Duration::from_secs(1);

/// How long a MariaDB connection keeps the registration of its last transaction for the next one.
pub const MYSQL_KEEP_TIME: Duration = Duration::from_secs(1);

/// How long the release of a closed MariaDB login waits to share the next admission's commit.
pub const MYSQL_DEFER_TIME: Duration = Duration::from_millis(100);

/// Most releases of closed MariaDB logins that wait for an admission, which each of them delays.
pub const MYSQL_DEFERRED_MAX: usize = 8;

/// How long a MariaDB login waits before it is refused, if its own job holds the global read lock.
pub const MYSQL_READ_LOCK_WAIT: Duration = Duration::from_secs(2);

/// Maximum number of old marks that a sweep removes in one MariaDB transaction.
pub const MYSQL_REMOVALS_MAX: usize = 200;

/// Most prepared statements of one MariaDB session whose effects are remembered. By default a
/// server allows fewer for all its sessions together.
pub const MYSQL_PREPARED_MAX: usize = 16 * 1024;

/// Most schemas that are remembered as a MariaDB session's possible default, after failed changes.
pub const MYSQL_SCHEMAS_MAX: usize = 16;

/// Longest packet of a MariaDB login, bytes.
pub const MYSQL_AUTHENTICATION_PACKET_BYTES_MAX: usize = 64 * 1024;

/// Longest response to a statement that presents tickets or resets a session, bytes.
pub const MYSQL_SHORT_ANSWER_BYTES_MAX: usize = 16 * 1024;

/// Default timeout of a whole admission, after which the ticket is refused as unavailable.
pub const ADMISSION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);

/// How long a login waits for killed connections, unless one of its timeouts is configured.
pub const LINGERING_WAIT: Duration = Duration::from_secs(600);

/// Pause between a login's looks at killed connections that have not ended.
pub const LINGERING_PAUSE: Duration = Duration::from_millis(500);

/// How long one call on an admin connection may take.
pub const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the gateway shares its open admin connections after the server has refused a new one,
/// before it tries again.
pub const RECONNECT_PAUSE: Duration = Duration::from_secs(2);

/// The first pause before the gateway tries again to remove the tickets of an ended PostgreSQL
/// session, whose rows in the fence were locked. Each further pause is twice as long.
pub const FORGET_PAUSE_FIRST: Duration = Duration::from_millis(20);

/// The pause at which those attempts stop. The rows then stay until an admission or a sweep removes
/// them. They admit no other session.
pub const FORGET_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The pause in which a PostgreSQL backend that was told to end usually exits.
pub const BACKEND_EXIT_PAUSE: Duration = Duration::from_millis(50);

/// How often the gateway repeats a holder's PostgreSQL login that has met a connection limit. An
/// ended backend counts towards the limit until its process has exited.
pub const AUTHENTICATION_REPEATS_MAX: u32 = 3;

/// Most servers of etcd or ZooKeeper in a configuration.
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

/// Most requests in flight to ZooKeeper; further ones wait.
pub const ZOOKEEPER_QUESTIONS_MAX: usize = 64;

/// Most rounds of SCRAM that a server may ask of the gateway's own login. PostgreSQL's default is
/// 4096; this many take some tens of milliseconds, in which a thread does nothing else.
pub const SCRAM_ITERATIONS_MAX: u64 = 100_000;

/// Longest reply on an admin connection, bytes.
pub const ADMIN_REPLY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum nesting depth of a Redis reply on the gateway's admin connection.
pub const ADMIN_REPLY_DEPTH_MAX: u32 = 8;

/// The maximum number of connections to a Redis server that may use tickets of one lock at once.
pub const REGISTRATIONS_PER_LOCK_MAX: usize = 4096;

/// Pause after a successful check of a server's fence, until the next check.
pub const FENCE_LOOK_PAUSE: Duration = Duration::from_secs(60);

/// Timeout of a fence check that clients are waiting for.
pub const FENCE_LOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause after a failed check of a server's fence, until the next check.
pub const FENCE_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of patterns for keys that need no ticket. Redis tries them one by one for
/// each written key.
pub const FREE_GLOBS_MAX: usize = 2000;

/// The number of admissions between two cleanups of the holders' Redis users that other gateways
/// left behind.
pub const SWEEP_AFTER_ADMISSIONS: u32 = 1000;

/// How much of a server's error is inspected, bytes. Refusals of the fence are shorter.
pub const ERROR_LOOK_BYTES: usize = 4 * 1024;

/// How much of one line from a Redis server is inspected, bytes. Refusals are shorter.
pub const REPLY_LOOK_BYTES: usize = 1024;

/// How much of one command to a Redis server is inspected, bytes: room for a set of tickets.
pub const COMMAND_LOOK_BYTES: usize = 16 * 1024;

/// The longest Redis command, in bytes, if the fence uses watch keys. The gateway then reads each
/// command whole.
pub const REQUEST_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum number of words in one Redis command, if the fence uses watch keys.
pub const REQUEST_WORDS_MAX: usize = 1024 * 1024;

/// The longest command, in bytes, that the data fence reads from a client without a login. Redis
/// takes arguments of 16 KiB from such a client, and an access token can be nearly that long.
pub const ANONYMOUS_REQUEST_BYTES_MAX: usize = 17 * 1024;

/// Most words in a command that the data fence reads from a client without a login.
pub const ANONYMOUS_REQUEST_WORDS_MAX: usize = 64;

/// Most bytes that the gateway reads ahead from a Redis client that does not read its replies.
pub const BACKLOG_BYTES_MAX: usize = 256 * 1024 * 1024;

/// How long to wait for the reply to the `ECHO` that proves a Redis connection idle. After that, a
/// second command is sent, which a connection answers in any state.
pub const ECHO_PATIENCE: Duration = Duration::from_millis(500);

/// Admin connections per gateway, unless configured.
pub const ADMIN_CONNECTIONS_DEFAULT: usize = 4;

/// Most admissions in one call to the server.
pub const BATCH_REQUESTS_MAX: usize = 64;

/// Longest message of a `BEGIN` that the gateway answers itself, bytes.
pub const EARLY_BEGIN_BYTES_MAX: usize = 2048;

/// The maximum number of admissions that wait for a batch. Further ones make separate calls.
pub const BATCH_QUEUE_MAX: usize = 1024;

/// How long the gateway admits tickets to PostgreSQL one at a time after a batch of admissions has
/// failed.
pub const BATCH_FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// How long compacting one of the fence's PostgreSQL tables may block other users of that table.
pub const COMPACTION_TIMEOUT: Duration = Duration::from_millis(250);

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

/// The maximum number of concurrent calls that shut out older tokens because their lock was granted
/// again (eager fencing).
pub const EAGER_CLOSES_MAX: usize = 8;

/// Pause before eager fencing retries a failed watch of the lock service.
pub const EAGER_RETRY: Duration = Duration::from_secs(1);

/// Permissions of a Unix socket's file, unless configured: its user and its group may connect.
pub const SOCKET_MODE_DEFAULT: u32 = 0o660;

/// Most guard rules with their own refusal counters; further rules share one.
pub const RULES_COUNTED_MAX: usize = 100;

/// The most locks of stale holders that the metrics name.
pub const STALE_LOCKS_EXPORTED_MAX: usize = 20;

/// How long the metrics name the lock of a stale holder.
pub const STALE_LOCK_EXPORT_TIME: Duration = Duration::from_secs(2 * 60);

/// Most causes of refusals that are remembered, each with user, application, resource and lock.
pub const REFUSALS_KEPT_MAX: usize = 1000;

/// The maximum number of refusals with the same code and guard rule that are logged in one
/// rate-limit window.
pub const REFUSALS_LOGGED_PER_WINDOW: u32 = 5;

/// Length of the window that rate-limits logged refusals.
pub const REFUSALS_LOG_WINDOW: Duration = Duration::from_secs(10);

/// Most records of holders that were fenced out that are remembered.
pub const FENCED_OUT_KEPT_MAX: usize = 1000;

/// Most holders that were fenced out that are logged in one rate-limit window.
pub const FENCED_OUT_LOGGED_PER_WINDOW: u32 = 200;

/// How long the log line of an ended session waits for the session's relay to name the client.
pub const FENCED_OUT_LOG_DELAY: Duration = Duration::from_secs(1);

/// Most locks whose presented token a gateway with eager fencing remembers.
pub const PRESENTED_KEPT_MAX: usize = 100_000;

/// Most locks that one request to `/marks` may name.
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

/// Timeout of one periodic check of the fence.
pub const RECHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause between two aggregations of the writes that a database has recorded instead of refusing,
/// under `policy = "observe"`.
pub const OBSERVED_FOLD_PAUSE: Duration = Duration::from_secs(10);

/// Longest key of the embedded store, bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 512;

/// Longest value of the embedded store, bytes.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// How long an HTTP client may take to send its headers.
pub const HTTP_HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an HTTP client may take to send a request's body.
pub const HTTP_BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes of headers that an HTTP client may send: room for the longest header of tickets.
pub const HTTP_BUFFER_BYTES: usize = 32 * 1024;

/// Most headers in one HTTP request.
pub const HTTP_HEADERS_MAX: usize = 64;

/// Most writes of the embedded store that share one transaction.
pub const STORE_BATCH_MAX: usize = 256;

/// Most bytes of values that the embedded store writes in one transaction.
pub const STORE_BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Most writes that wait for the store's writer; further ones wait in their connections.
pub const STORE_QUEUE_MAX: usize = 1024;

/// Pause between two attempts to reopen the store after a disk failure, and before the first write
/// afterwards. Opening the database reads all of it.
pub const STORE_REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// Longest path of a request to an HTTP upstream that rules are matched with, bytes as sent.
pub const PATH_BYTES_MAX: usize = 8 * 1024;

/// Most rounds of percent-decoding that a server is assumed to apply. A path with more layers of
/// encoding is refused.
pub const PATH_DECODINGS_MAX: usize = 5;

/// How long a protected write may take from being sent to the end of its answer, unless configured.
pub const ANSWER_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// Most chunks of a response that are buffered for a client that does not read.
pub const ANSWER_PIECES_AHEAD: usize = 16;

/// Unsent bytes of an admitted HTTP write at which Linux accepts no more (`TCP_NOTSENT_LOWAT`). By
/// default it takes megabytes, which would hide a slow upload's progress, and still be sent while
/// the gateway is paused.
pub const HTTP_UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// TTL of the active gateway's session. If that gateway is killed, another one takes over within
/// this time, and then waits until its predecessor's writes can no longer take effect.
pub const ACTIVE_TTL: Duration = Duration::from_secs(5);

/// Pause before retrying to acquire the active gateway's lock after an error.
pub const ACTIVE_PAUSE: Duration = Duration::from_secs(1);

/// Retry delay that a standby gateway gives to clients, seconds.
pub const STANDBY_RETRY_SECONDS: u64 = 2;

/// Longest line on a control socket, bytes.
pub const CONTROL_LINE_BYTES_MAX: usize = 64 * 1024;

/// How long one conversation on a control socket may take.
pub const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for each acquisition, login and query of `gateway verify`.
pub(crate) const VERIFY_STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause before `gateway verify` repeats a login that has met a connection limit.
pub(crate) const VERIFY_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Timeout for each question of `gateway verify` to a single node.
pub(crate) const VERIFY_NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// The silence towards its leader after which `gateway verify` reports a node. `lockd once` retries
/// through a shorter one.
pub(crate) const VERIFY_NODE_SILENCE: Duration = Duration::from_secs(3);

/// How long a killed `gateway verify` keeps its lock.
pub(crate) const VERIFY_TTL: Duration = Duration::from_secs(30);

/// The maximum number of marks in one listing of a fence.
pub const FENCES_LISTED_MAX: usize = 10_000;

const _: () = assert!(STATEMENT_LOOK_BYTES + 1024 < RELAY_BUFFER_BYTES);
const _: () = assert!(COMMAND_LOOK_BYTES + 1024 < RELAY_BUFFER_BYTES);
const _: () = assert!(REPLY_LOOK_BYTES < RELAY_BUFFER_BYTES);
const _: () = assert!(
    TICKETS_WITHOUT_SQL_MAX * (lockd_protocol::limits::TICKET_TEXT_BYTES_MAX + 16) + 64
        < COMMAND_LOOK_BYTES
);
const _: () = assert!(
    TICKETS_PER_SESSION_MAX * (lockd_protocol::limits::TICKET_TEXT_BYTES_MAX + 1) + 64
        < STATEMENT_LOOK_BYTES
);
const _: () = assert!(
    TICKETS_WITHOUT_SQL_MAX * (lockd_protocol::limits::TICKET_TEXT_BYTES_MAX + 1)
        < HTTP_BUFFER_BYTES
);
const _: () = assert!(EARLY_BEGIN_BYTES_MAX <= STATEMENT_LOOK_BYTES);
const _: () = assert!(VALUE_BYTES_MAX < STORE_BATCH_BYTES_MAX);
