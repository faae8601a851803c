//! Measures how long a new holder waits for its ticket to be admitted, with and without sessions of
//! the previous holder that write continuously. An ordinary write is measured for comparison.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::task::JoinSet;

use super::BedSetup;
use super::ticket::Ticket;
use crate::machine::{latencies, nanoseconds};
use crate::run::latency::{self, Latency};

/// The lock that goes from holder to holder. Its name matches the guard rule.
const LOCK: &str = "overhead/2";

/// The number of the old holder's sessions that write continuously during a handover.
const BUSY_SESSIONS: usize = 20;

/// How long the old holder's sessions write before the lock is handed over.
const BUSY_FOR: Duration = Duration::from_millis(50);

/// Timeout for all sessions of the old holder to be refused.
const REFUSED_WITHIN: Duration = Duration::from_secs(10);

/// A connection through the gateway, by which one row of the guarded table is written.
pub trait Session: Send + 'static {
    fn show(&mut self, ticket: &str) -> impl Future<Output = Result<(), String>> + Send;

    /// Increments this row. Returns false if the write is refused as stale.
    fn write(&mut self, row: usize) -> impl Future<Output = Result<bool, String>> + Send;
}

/// Admission latencies in front of one server.
#[derive(Clone, Debug, Serialize)]
pub struct Advances {
    /// Latency of a single guarded write, microseconds.
    pub write_us: Latency,
    /// Latency of presenting a newer ticket while no session writes, microseconds.
    pub idle_us: Latency,
    /// The number of the previous holder's sessions that write while `busy_us` is measured.
    pub busy_sessions: usize,
    /// Latency of presenting a newer ticket while the previous holder writes, microseconds.
    pub busy_us: Latency,
}

/// Hands the lock over `times` times while idle, and as often while the old holder writes.
///
/// # Errors
/// If a step fails, or a session of an old holder is not refused.
pub async fn measure<S: Session>(
    times: u32,
    place: &BedSetup<'_>,
    connect: impl AsyncFn() -> Result<S, String>,
) -> Result<Advances, String> {
    let mut newcomer = connect().await?;
    let mut held = Ticket::acquire(place.holder, LOCK).await?;
    newcomer.show(held.text()).await?;
    let mut write = latencies();
    for _ in 0..times {
        let begun = Instant::now();
        if !newcomer.write(1).await? {
            return Err("a write under a current ticket was refused".to_owned());
        }
        write.saturating_record(nanoseconds(begun.elapsed()));
    }
    let mut idle = latencies();
    for _ in 0..times {
        held = pass_on(held, place, &mut newcomer, &mut idle).await?;
    }
    let mut sessions = Vec::new();
    for _ in 0..BUSY_SESSIONS {
        sessions.push(connect().await?);
    }
    let mut busy = latencies();
    for _ in 0..times {
        let mut writing = JoinSet::new();
        for (row, mut session) in sessions.drain(..).enumerate() {
            session.show(held.text()).await?;
            writing.spawn(async move {
                while session.write(row + 2).await? {}
                Ok::<_, String>(session)
            });
        }
        tokio::time::sleep(BUSY_FOR).await;
        held = pass_on(held, place, &mut newcomer, &mut busy).await?;
        let refused = async {
            while let Some(refused) = writing.join_next().await {
                sessions.push(refused.map_err(|error| error.to_string())??);
            }
            Ok::<_, String>(())
        };
        let refused = tokio::time::timeout(REFUSED_WITHIN, refused).await;
        refused.map_err(|_| "a session can still write under a stale ticket".to_owned())??;
    }
    held.release().await?;
    Ok(Advances {
        write_us: latency::summary(&write),
        idle_us: latency::summary(&idle),
        busy_sessions: BUSY_SESSIONS,
        busy_us: latency::summary(&busy),
    })
}

/// Passes the lock to its next holder and presents the new ticket.
async fn pass_on<S: Session>(
    held: Ticket,
    place: &BedSetup<'_>,
    newcomer: &mut S,
    took: &mut Histogram<u64>,
) -> Result<Ticket, String> {
    held.release().await?;
    let next = Ticket::acquire(place.holder, LOCK).await?;
    let begun = Instant::now();
    newcomer.show(next.text()).await?;
    took.saturating_record(nanoseconds(begun.elapsed()));
    Ok(next)
}
