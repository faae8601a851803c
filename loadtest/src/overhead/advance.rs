//! Measures how long a new holder waits for its ticket to be admitted, with and without sessions of
//! the previous holder that write continuously. Each transaction presents its ticket. An ordinary
//! one is measured for comparison.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::task::JoinSet;

use super::BedSetup;
use super::ticket::Ticket;
use crate::connection::{self, Connection};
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

/// A guarded table behind a gateway.
#[derive(Clone, Debug)]
pub struct Site {
    /// The application's URL at the gateway.
    pub url: String,
    /// Builds the statement that increments a row.
    pub write: fn(usize) -> String,
}

/// Admission latencies in front of one server.
#[derive(Clone, Debug, Serialize)]
pub struct Advances {
    /// Latency of a transaction with a ticket and one guarded write, microseconds.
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
pub async fn measure(times: u32, place: &BedSetup<'_>, site: &Site) -> Result<Advances, String> {
    let mut newcomer = connection::open(&site.url).await?;
    let mut held = Ticket::acquire(place.holder, LOCK).await?;
    // The first transaction includes the ticket's admission.
    site.transact(&mut newcomer, held.text(), 1).await?;
    let mut write = latencies();
    for _ in 0..times {
        let begun = Instant::now();
        site.transact(&mut newcomer, held.text(), 1).await?;
        write.saturating_record(nanoseconds(begun.elapsed()));
    }
    let mut idle = latencies();
    for _ in 0..times {
        held = site.pass_on(held, place, &mut newcomer, &mut idle).await?;
    }
    let mut busy = latencies();
    for _ in 0..times {
        let mut writing = site.keep_writing(held.text()).await?;
        tokio::time::sleep(BUSY_FOR).await;
        if let Some(failed) = writing.try_join_next() {
            let error = failed.map_err(|error| error.to_string())?;
            return Err(format!("a write under a current ticket failed: {error}"));
        }
        held = site.pass_on(held, place, &mut newcomer, &mut busy).await?;
        let refused = tokio::time::timeout(REFUSED_WITHIN, writing.join_all()).await;
        refused.map_err(|_| "a session can still write under a stale ticket".to_owned())?;
    }
    held.release().await?;
    Ok(Advances {
        write_us: latency::summary(&write),
        idle_us: latency::summary(&idle),
        busy_sessions: BUSY_SESSIONS,
        busy_us: latency::summary(&busy),
    })
}

impl Site {
    /// Starts sessions that write until the fence refuses or ends them. Each returns its error.
    async fn keep_writing(&self, ticket: &str) -> Result<JoinSet<String>, String> {
        let mut writing = JoinSet::new();
        for row in 2..2 + BUSY_SESSIONS {
            let mut session = connection::open(&self.url).await?;
            let (site, ticket) = (self.clone(), ticket.to_owned());
            writing.spawn(async move {
                loop {
                    if let Err(error) = site.transact(&mut session, &ticket, row).await {
                        session.close().await;
                        return error;
                    }
                }
            });
        }
        Ok(writing)
    }

    async fn transact(
        &self,
        session: &mut Connection,
        ticket: &str,
        row: usize,
    ) -> Result<(), String> {
        Ok(session.transact(ticket, &[&(self.write)(row)]).await?)
    }

    /// Passes the lock to its next holder and presents the new ticket.
    async fn pass_on(
        &self,
        held: Ticket,
        place: &BedSetup<'_>,
        newcomer: &mut Connection,
        took: &mut Histogram<u64>,
    ) -> Result<Ticket, String> {
        held.release().await?;
        let next = Ticket::acquire(place.holder, LOCK).await?;
        newcomer.try_run("begin").await?;
        let (present, begun) = (newcomer.database().present(next.text()), Instant::now());
        newcomer.try_run(&present).await?;
        took.saturating_record(nanoseconds(begun.elapsed()));
        newcomer.try_run("commit").await?;
        Ok(next)
    }
}
