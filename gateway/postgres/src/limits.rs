//! Size limits and timeouts of the PostgreSQL backend.

use std::time::Duration;

use gateway_core::limits::STATEMENT_LOOK_BYTES;
use lockd_fence::limits::TICKETS_PER_SESSION_MAX;

/// Maximum number of PostgreSQL logins that wait at the connection limit; further ones are refused.
pub const CLIENTS_WAITING_MAX: usize = 512;

/// Connections beyond all sessions and waiting logins, on which cancel requests can still arrive.
/// Also the most connections to the server on which cancel requests wait.
pub const CANCEL_REQUESTS_MAX: usize = 64;

/// Most cancel requests for other gateways' sessions that outwait a stall. A request's waiting
/// client counts too. Further requests get one attempt.
pub const FOREIGN_CANCEL_REQUESTS_MAX: usize = CANCEL_REQUESTS_MAX / 2;

/// Without guard rules, how long a login waits for the gateway to identify its server process. The
/// login then proceeds, and only the session's first ticket waits for the result.
pub const IDENTIFY_PATIENCE: Duration = Duration::from_millis(500);

/// Longest start-up packet of a PostgreSQL client without its tickets, in bytes (the server's own
/// limit).
pub const STARTUP_PACKET_BYTES_MAX: usize = 10_000;

/// Room for tickets in a start-up packet, in bytes. Each may have a `-c fence.ticket=` of its own.
pub const STARTUP_TICKETS_BYTES_MAX: usize =
    TICKETS_PER_SESSION_MAX * (lockd_protocol::limits::TICKET_TEXT_BYTES_MAX + 32);

/// Longest message relayed whole during a login, in bytes.
pub const AUTHENTICATION_MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// Longest PostgreSQL cancel request, in bytes: protocol 3.2 allows a key of 256 bytes.
pub const CANCEL_REQUEST_BYTES_MAX: usize = 12 + 256;

/// Maximum number of messages that a session may have sent and the server not yet answered. A
/// session that is further ahead is not read from until the server has caught up.
pub const UNANSWERED_MESSAGES_MAX: usize = 64 * 1024;

/// Maximum number of unanswered messages for which an idle session keeps memory.
pub const IDLE_QUEUE_ENTRIES_MAX: usize = 128;

/// Maximum number of prepared statements of one session that may contain a ticket. All of them are
/// remembered, because each execution presents its ticket again.
pub const TICKET_STATEMENTS_MAX: usize = 256;

/// How long a holder's transaction may be idle before the gateway sends its held `BEGIN` and
/// ticket, or takes the pin by which a successor finds a transaction with locked tables.
pub const IDLE_TRANSACTION_PAUSE: Duration = Duration::from_millis(500);

/// Maximum number of statements of one PostgreSQL Query that the gateway reads.
pub const QUERY_STATEMENTS_MAX: usize = 64 * 1024;

/// Maximum number of `SET LOCAL` statements with tickets before a transaction's first query. At
/// this limit the gateway locks the tickets' rows at once, which takes the transaction's snapshot.
pub const DEFERRED_PINS_MAX: usize = 64;

/// Longest prepared statement that presents tickets, in bytes.
pub const TICKET_STATEMENT_BYTES_MAX: usize = 42 * 1024;

/// Maximum number of prepared statements, and most portals, of one session that are remembered
/// because they are not ordinary queries.
pub const REMEMBERED_NAMES_MAX: usize = 4096;

/// Maximum number of unanswered messages of one session that change remembered statements or
/// portals.
pub const PENDING_NAMES_MAX: usize = 256;

/// How long one attempt to terminate stale writers waits for the server to report that they have
/// ended.
pub const EVICT_WAIT: Duration = Duration::from_millis(1000);

/// The first pause before the gateway tries again to remove the tickets of an ended PostgreSQL
/// session, whose rows in the fence were locked. Each further pause is twice as long.
pub const FORGET_PAUSE_FIRST: Duration = Duration::from_millis(20);

/// The pause at which those attempts stop. The rows then stay until an admission or a sweep removes
/// them. They admit no other session.
pub const FORGET_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The pause in which a PostgreSQL backend that was told to end usually exits.
pub const BACKEND_EXIT_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of retries of a lock holder's login that failed at a connection limit. A
/// terminated backend counts towards that limit until its process has exited.
pub const AUTHENTICATION_REPEATS_MAX: u32 = 3;

/// Maximum number of rounds of SCRAM that a server may ask of the gateway's own login. PostgreSQL's
/// default is 4096; this many take some tens of milliseconds, in which a thread does nothing else.
pub const SCRAM_ITERATIONS_MAX: u64 = 100_000;

/// Maximum size in bytes of a message with `BEGIN` or a ticket that the gateway answers itself.
pub const OPENING_MESSAGE_BYTES_MAX: usize = 2048;

/// How long the gateway admits tickets to PostgreSQL one at a time after a batch of admissions has
/// failed.
pub const BATCH_FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// How long compacting one of the fence's PostgreSQL tables may block other users of that table.
pub const COMPACTION_TIMEOUT: Duration = Duration::from_millis(250);

/// Pause between two aggregations of the writes that a database has recorded instead of refusing,
/// under `policy = "observe"`.
pub const OBSERVED_FOLD_PAUSE: Duration = Duration::from_secs(10);

const _: () = assert!(OPENING_MESSAGE_BYTES_MAX <= STATEMENT_LOOK_BYTES);
