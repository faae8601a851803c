//! Clients write through a gateway while they hold their locks. For comparison, the write rate is
//! also measured with the locks kept, and with neither lock nor gateway.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use crate::target::{Manner, ROWS, Target, TicketScope, Writer};
use crate::upstream::Upstream;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, LocalSet};

use super::route::Route;
use super::table::Table;
use crate::driver::{AnyDriver, AnyGuard, Driver as _, DriverError, Guard};
use crate::machine::{latencies, nanoseconds};
use crate::oracle::{ClientIndex, LockIndex};
use crate::run::latency::{self, Latency};
use crate::run::workload::{Phases, Shared};

/// The value that all clients write.
const VALUE: &str = "written by loadtest";

/// The write targets of the benchmark's clients, with and without the gateway.
#[derive(Clone, Debug)]
pub struct Paper {
    /// The write target that clients reach through the gateway.
    guarded: Target,
    /// A table that no fence guards, if the data store has tables.
    plain: Option<Target>,
    /// The gateway's process ID, if the load test started it.
    pub gateway_pid: Option<u32>,
    /// The ID of the parent process of the database server, if the load test started that server.
    pub database_pid: Option<u32>,
}

/// The clients' write connections, and their write latencies.
pub struct Pens {
    pens: Vec<RefCell<Option<Writer>>>,
    /// The target from which each client's record is derived, to replace a broken connection.
    target: Target,
    manner: Manner,
    wrote: RefCell<Histogram<u64>>,
    /// Baseline write rates, measured before the acquire-write-release cycles. `None` if the
    /// clients bypass the gateway.
    fenced: Option<FencedWrites>,
}

/// Results of the `fenced-writes` workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FencedWrites {
    /// The gateway's upstream: `embedded`, `postgres`, `mariadb` or `redis`.
    pub upstream: String,
    /// Time from presenting the ticket until the write is answered, in microseconds. With a
    /// start-up ticket, it includes the login and the logout.
    pub write_us: Latency,
    /// Write rate through the gateway while clients keep their locks, with the same ticket scope.
    pub lock_kept: Rate,
    /// Write rate without lock and gateway, if the upstream is directly reachable.
    pub plain: Option<Rate>,
    /// Writes accepted after a newer ticket of their lock was presented. Each client attempts one,
    /// or only the first with `--through` or start-up tickets. The count must be zero.
    #[serde(default)]
    pub stale: u64,
    /// The table that the run created with `--through`.
    #[serde(default)]
    pub table: Option<String>,
}

/// Throughput and latency of clients that only write.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Rate {
    pub writes_per_s: f64,
    pub write_us: Latency,
}

impl Paper {
    /// Prepares the write targets of this upstream.
    ///
    /// # Errors
    /// [`DriverError`], if the unguarded table cannot be created.
    pub async fn behind(upstream: &Upstream) -> Result<Paper, DriverError> {
        Ok(Paper {
            guarded: upstream.target().clone(),
            plain: upstream
                .make_plain_table()
                .await
                .map_err(DriverError::new)?,
            gateway_pid: Some(upstream.gateway_pid()),
            database_pid: upstream.database_pid(),
        })
    }

    /// Returns the write target behind the user's own gateway.
    #[must_use]
    pub fn of_table(table: &Table) -> Paper {
        Paper {
            guarded: table.target(),
            plain: None,
            gateway_pid: None,
            database_pid: None,
        }
    }
}

/// Connects a writer to the record of `client`, which `lock` guards. A `ticket` applies to all its
/// writes.
async fn connect(
    target: &Target,
    client: usize,
    lock: &str,
    ticket: Option<&str>,
) -> Result<Writer, DriverError> {
    let target = target.of_client(client, lock);
    if matches!(target, Target::Row { id, .. } | Target::MariadbRow { id, .. } if id > ROWS) {
        return Err(DriverError(format!(
            "fenced-writes has rows for {ROWS} clients: give fewer --clients"
        )));
    }
    let connected = match ticket {
        Some(ticket) => Writer::connect_under(&target, ticket).await,
        None => Writer::connect(&target).await,
    };
    connected.map_err(DriverError::new)
}

impl Pens {
    /// Measures the baseline write rates, then connects a writer for each driver. `locks` has each
    /// driver's lock name at the same index.
    ///
    /// # Errors
    /// The first [`DriverError`] of any client.
    pub async fn prepare(
        paper: &Paper,
        route: &Route,
        drivers: Vec<AnyDriver>,
        locks: &[String],
        phases: Phases,
    ) -> Result<(Pens, Vec<AnyDriver>), DriverError> {
        let phases = route.baselines.map_or(phases, |duration| Phases {
            warmup: phases.warmup.min(duration),
            duration,
        });
        let plain = match &paper.plain {
            Some(plain) => {
                let mut pens = Vec::new();
                for client in 0..drivers.len() {
                    pens.push((connect(plain, client, "", None).await?, None, ()));
                }
                Some(write_only(pens, route.manner, phases).await?.0)
            }
            None => None,
        };
        let mut holders = Vec::new();
        for (client, (mut driver, lock)) in drivers.into_iter().zip(locks).enumerate() {
            let guard = driver.acquire(lock).await?;
            let ticket = ticket_of(&guard)?;
            let (once, repeated) = match route.manner.scope {
                TicketScope::Transaction | TicketScope::Statement => (None, Some(ticket)),
                TicketScope::Session => (Some(ticket), None),
            };
            let pen = connect(&paper.guarded, client, lock, once.as_deref()).await?;
            holders.push((pen, repeated, (client, driver, guard)));
        }
        let (lock_kept, mut holders) = write_only(holders, route.manner, phases).await?;
        // Restore the client order, so that each driver is paired with its own lock.
        holders.sort_by_key(|(_, (client, ..))| *client);
        let unconnected = holders.iter().map(|_| None).collect();
        let mut pens = Pens::new(unconnected, &paper.guarded, route.manner);
        // Each refusal counts in the metrics of the user's gateway, and may raise an alert. Ending
        // a connection with a start-up ticket takes a second.
        let checks_all = route.table.is_none() && !pens.reconnects();
        let (mut drivers, mut stale) = (Vec::new(), 0);
        for ((late, (client, mut driver, guard)), lock) in holders.into_iter().zip(locks) {
            if checks_all || client == 0 {
                let landed = pens.writes_late(client, lock, (late, guard), &mut driver);
                stale += u64::from(Box::pin(landed).await?);
            } else {
                late.close().await;
                driver.release(guard).await?;
                if !pens.reconnects() {
                    let pen = connect(&paper.guarded, client, lock, None).await?;
                    pens.pens[client].replace(Some(pen));
                }
            }
            drivers.push(driver);
        }
        pens.fenced = Some(FencedWrites {
            upstream: route.upstream.name().to_owned(),
            write_us: latency::summary(&latencies()),
            lock_kept,
            plain,
            stale,
            table: route.table.as_ref().map(|table| table.name.clone()),
        });
        Ok((pens, drivers))
    }

    /// Connects `clients` writers to the unguarded table.
    ///
    /// # Errors
    /// [`DriverError`], if there is no such table or a client cannot connect.
    pub async fn unfenced(
        paper: &Paper,
        route: &Route,
        clients: usize,
    ) -> Result<Pens, DriverError> {
        let plain = paper.plain.as_ref().ok_or_else(|| {
            DriverError::new("unfenced-writes needs --upstream postgres, mariadb or redis")
        })?;
        let mut pens = Vec::new();
        for client in 0..clients {
            pens.push(Some(connect(plain, client, "", None).await?));
        }
        Ok(Pens::new(pens, plain, route.manner))
    }

    fn new(pens: Vec<Option<Writer>>, target: &Target, manner: Manner) -> Pens {
        Pens {
            pens: pens.into_iter().map(RefCell::new).collect(),
            target: target.clone(),
            manner,
            wrote: RefCell::new(latencies()),
            fenced: None,
        }
    }

    /// Performs a client's write under `guard`.
    pub(in crate::run) async fn write<G: Guard>(
        &self,
        client: ClientIndex,
        guard: &G,
        shared: &Shared,
    ) -> Result<(), DriverError> {
        let ticket = self.fenced.as_ref().map(|_| ticket_of(guard)).transpose()?;
        let begun = Instant::now();
        let lock = shared.name(LockIndex(client.0));
        let written = self.write_under(client.0, lock, ticket.as_deref()).await;
        if written.is_ok() && shared.measure.borrow().counts() {
            let took = nanoseconds(begun.elapsed());
            self.wrote.borrow_mut().saturating_record(took);
        }
        written
    }

    /// Returns the results, or `None` if the clients bypassed the gateway.
    #[must_use]
    pub fn outcome(&self) -> Option<FencedWrites> {
        Some(FencedWrites {
            write_us: latency::summary(&self.wrote.borrow()),
            ..self.fenced.clone()?
        })
    }

    /// Returns whether each ticket needs a new connection.
    fn reconnects(&self) -> bool {
        self.target.needs_startup_ticket(self.manner.scope)
    }

    async fn write_under(
        &self,
        client: usize,
        lock: &str,
        ticket: Option<&str>,
    ) -> Result<(), DriverError> {
        if ticket.is_some() && self.reconnects() {
            let mut pen = Box::pin(connect(&self.target, client, lock, ticket)).await?;
            let written = pen.write(VALUE).await;
            // An open connection would delay the lock's next holder.
            Box::pin(pen.close()).await;
            return written.map_err(DriverError::new);
        }
        let mut pen = match self.pens[client].take() {
            Some(pen) => pen,
            None => Box::pin(connect(&self.target, client, lock, None)).await?,
        };
        let written = pen.write_as(self.manner, ticket, VALUE).await;
        // After a failure the connection may be broken, or still wait for its answer.
        self.pens[client].replace(written.is_ok().then_some(pen));
        written.map_err(DriverError::new)
    }

    /// Releases the grant `old`, and returns whether `late` can still write under its ticket after
    /// the client has written under the lock's next one.
    async fn writes_late(
        &self,
        client: usize,
        lock: &str,
        (mut late, old): (Writer, AnyGuard),
        driver: &mut AnyDriver,
    ) -> Result<bool, DriverError> {
        let old_ticket = ticket_of(&old)?;
        driver.release(old).await?;
        let guard = driver.acquire(lock).await?;
        self.write_under(client, lock, Some(&ticket_of(&guard)?))
            .await?;
        // In session scope, the connection keeps the old ticket. In the other scopes, each write
        // must send it.
        let repeated = (self.manner.scope != TicketScope::Session).then_some(old_ticket.as_str());
        let written = late.write_as(self.manner, repeated, VALUE).await;
        driver.release(guard).await?;
        Ok(written.is_ok())
    }
}

fn ticket_of<G: Guard>(guard: &G) -> Result<String, DriverError> {
    let ticket = guard.ticket();
    ticket.ok_or_else(|| DriverError::new("the grant came without a ticket"))
}

/// Measures writers that write in a loop, and present their ticket, if any, with each write. Each
/// writer's `K` is kept alive meanwhile, and returned.
async fn write_only<K: 'static>(
    pens: Vec<(Writer, Option<String>, K)>,
    manner: Manner,
    phases: Phases,
) -> Result<(Rate, Vec<(Writer, K)>), DriverError> {
    let counting = Instant::now() + phases.warmup;
    let end = counting + phases.duration;
    let tasks = LocalSet::new();
    let mut writing = JoinSet::new();
    for (mut pen, ticket, kept) in pens {
        let write = async move {
            let mut took = latencies();
            while Instant::now() < end || took.is_empty() {
                let begun = Instant::now();
                let written = pen.write_as(manner, ticket.as_deref(), VALUE).await;
                written.map_err(DriverError::new)?;
                if begun >= counting {
                    took.saturating_record(nanoseconds(begun.elapsed()));
                }
            }
            Ok::<_, DriverError>((pen, kept, took))
        };
        writing.spawn_local_on(write, &tasks);
    }
    let gather = async {
        let (mut all, mut pens) = (latencies(), Vec::new());
        while let Some(written) = writing.join_next().await {
            let (pen, kept, took) = written.map_err(DriverError::new)??;
            // Merging the latency histograms should not fail, because both have the same bounds.
            let added = all.add(took);
            added.map_err(|error| DriverError(format!("{error:?}")))?;
            pens.push((pen, kept));
        }
        Ok::<_, DriverError>((all, pens))
    };
    let (took, pens) = tasks.run_until(gather).await?;
    let seconds = phases.duration.max(Duration::from_millis(1)).as_secs_f64();
    let rate = Rate {
        writes_per_s: took.len() as f64 / seconds,
        write_us: latency::summary(&took),
    };
    Ok((rate, pens))
}
