//! The bounds of the command line, the agent and the console, as named constants with their units.

use std::time::Duration;

use lockd_runtime::limits::MONITORING_CONNECTION_TIME_MAX;
use lockd_runtime::limits::MONITORING_CONNECTIONS_MAX;

/// The most files that `lockd setup` moves from one directory. A node's has about twenty.
pub const SETUP_FILES_MAX: usize = 1000;

/// Maximum size of a request to `lockd agent`, bytes. Fits the most locks of one acquisition with
/// the longest names, plus metadata.
pub const AGENT_REQUEST_BYTES_MAX: usize = 256 * 1024;

/// Timeout for the headers of a request to the agent, and again for its body.
pub const AGENT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum locks that `lockd agent` keeps between requests, each with a dedicated session.
pub const AGENT_KEPT_MAX: usize = 4096;

/// Maximum number of lost locks for which `lockd agent` remembers the reason. It equals the limit
/// on kept locks, because an outage can lose all of them at the same time.
pub const AGENT_LOSSES_MAX: usize = AGENT_KEPT_MAX;

/// Shortest time for which the agent keeps a lock without a renewal.
pub const AGENT_HOLD_MIN: Duration = Duration::from_secs(1);

/// Longest time for which the agent keeps a lock without a renewal.
pub const AGENT_HOLD_MAX: Duration = Duration::from_secs(12 * 3600);

/// The number of digits that tokens have after the loss of a cell, for which a login needs room.
pub const LOGIN_TOKEN_DIGITS: usize = 15;

/// The TTL of `lockd lock` without `--ttl`.
pub const LOCK_TTL: Duration = Duration::from_secs(10);

/// The TTL of `lockd once` without `--ttl`, which outlasts a short outage of the cell.
pub const ONCE_TTL: Duration = Duration::from_secs(120);

/// How long the keeper of a killed `lockd` tries to have its session expired.
pub const KEEPER_EXPIRY_TIMEOUT: Duration = Duration::from_secs(3);

/// The time between SIGTERM and SIGKILL for a command that exceeds `--at-most`, without `--grace`.
pub const AT_MOST_GRACE: Duration = Duration::from_secs(10);

/// The pause before `lockd lock --wait` asks an unreachable cell again.
pub const LOCK_RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A job starts only if it is safe from signals for the lease divided by this number. That exceeds
/// the pause between two attempts to renew.
pub const START_MARGIN_DIVISOR: u32 = 8;

/// Interval for checking a nearly spent lease, while a job's start waits for a renewal.
pub const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Timeout for the cell to say whether a command's login was used.
pub const RECEIPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum bytes read of libpq's password file.
pub const PASSWORD_FILE_BYTES_MAX: u64 = 64 * 1024;

/// How long `lockd once --login` waits for the command's background processes.
pub const ONCE_BACKGROUND_WAIT: Duration = Duration::from_secs(5);

/// Maximum size of the grants that a command inherits from its ancestors, bytes. A job that queues
/// its own successor would otherwise grow the environment until no program starts.
pub const ANCESTORS_BYTES_MAX: usize = 32 * 1024;

/// Longest interval between the renewals of `lockd once`, so that most of its TTL is left when an
/// outage begins.
pub const ONCE_RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// A command that fails within this time after any signal counts as stopped by that signal.
pub const STOP_FAILURE_DELAY_MAX: Duration = Duration::from_secs(5);

/// Ctrl-C reaches a job before `lockd lock` can list its processes. A process up to this age may
/// therefore be the job's clean-up already.
pub const STOP_TYPED_DELAY_MAX: Duration = Duration::from_millis(100);

/// A command that runs for longer than this after Ctrl-C may have survived it, as a console does.
pub const STOP_CTRL_C_LAPSES_AFTER: Duration = Duration::from_secs(5);

/// How long the orphans of a killed command may clean up before they get SIGTERM, if they get any.
pub const ORPHANS_TERMINATE_AFTER: Duration = Duration::from_secs(10);

/// Longest time for which the orphans of a killed command keep its lock.
pub const ORPHANS_WAIT_MAX: Duration = Duration::from_secs(60);

/// Shortest pause between the keeper's checks of the processes that it awaits or kills.
pub const KEEPER_POLL_MIN: Duration = Duration::from_millis(10);

/// Longest pause between the keeper's checks, also of the clock: timers stop while the machine is
/// suspended.
pub const KEEPER_POLL_MAX: Duration = Duration::from_secs(1);

/// How long the keeper waits before it reports an unkillable process, which may exit by itself once
/// the others are dead.
pub const KEEPER_UNKILLABLE_AFTER: Duration = Duration::from_secs(1);

/// How long `lockd lock` waits for the processes of a stopped job before it names them.
pub const STOP_NOTICE_AFTER: Duration = Duration::from_secs(3);

/// Maximum number of processes that `lockd lock` names while it waits for them.
pub const STOP_NOTICE_PROCESSES_MAX: usize = 10;

/// Maximum number of processes that `lockd lock` names when it leaves them running.
pub const LEFT_NOTICE_PROCESSES_MAX: usize = 100;

/// Maximum number of locks, sessions, holders or waiters that a page of `lockd console` shows.
pub const CONSOLE_ITEMS_MAX: u32 = 200;

/// Maximum holders shown for each lock in the console's list of locks. The lock's own view shows
/// all.
pub const CONSOLE_HOLDERS_MAX: u32 = 20;

/// Maximum size of a request from the console's page, bytes.
pub const CONSOLE_REQUEST_BYTES_MAX: usize = 64 * 1024;

/// How long the console works on a request from its page.
pub const CONSOLE_ANSWER_TIME_MAX: Duration = Duration::from_secs(8);

/// How long the console waits for a gateway. The rest of a request's time is left for the cell.
pub const CONSOLE_GATEWAY_TIME_MAX: Duration = Duration::from_secs(4);

/// How long the console waits for the job's record that may excuse a holder without a ticket.
pub const CONSOLE_RECORD_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum number of prefixes whose jobs the console reads at a time.
pub const CONSOLE_LISTINGS_MAX: usize = 4;

/// How long the console keeps a listing that was complete only after its request timed out.
pub const CONSOLE_LISTING_KEPT: Duration = Duration::from_secs(15);

/// The age from which the console highlights a grant whose token no database has admitted.
pub const CONSOLE_UNADMITTED_HINT_AFTER: Duration = Duration::from_secs(10);

/// Maximum number of locks in one request for a gateway's marks.
pub const CONSOLE_LOOKUP_NAMES_MAX: usize = 200;

/// Length of its URL at which a request for a gateway's marks takes no further lock, bytes.
pub const CONSOLE_LOOKUP_BYTES_MAX: usize = 8 * 1024;

/// Maximum concurrent console requests. The other connections stay free for health checks.
pub const CONSOLE_QUESTIONS_MAX: usize = MONITORING_CONNECTIONS_MAX * 3 / 4;

/// Minimum length of the console's key.
pub const CONSOLE_KEY_CHARS_MIN: usize = 16;

/// Interval at which a monitored agent probes whether the cell is reachable.
pub const AGENT_PROBE_PAUSE: Duration = Duration::from_secs(10);

/// Timeout of an agent's probe of the cell.
pub const AGENT_PROBE_TIME_MAX: Duration = Duration::from_secs(8);

/// Pause before the agent retries its probe of the cell, if the node that answered is not the
/// leader.
pub const AGENT_PROBE_RETRY: Duration = Duration::from_millis(200);

const _: () = assert!(ORPHANS_TERMINATE_AFTER.as_millis() < ORPHANS_WAIT_MAX.as_millis());
const _: () =
    assert!(CONSOLE_ANSWER_TIME_MAX.as_millis() < MONITORING_CONNECTION_TIME_MAX.as_millis());
const _: () = assert!(CONSOLE_GATEWAY_TIME_MAX.as_millis() < CONSOLE_ANSWER_TIME_MAX.as_millis());
