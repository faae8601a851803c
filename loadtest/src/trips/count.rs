//! Counts sequential round trips without measuring time, so an overloaded machine gives the same
//! result.
//!
//! One leg holds back all answers until no thread of the client, the gateway or the database can
//! run. Then it releases them together, which is one trip. Requests that are in flight side by side
//! therefore count once, also on different connections. The leg stays held between transactions, so
//! work that follows a commit counts if the next transaction has to wait for it.

use std::cell::Cell;
use std::time::{Duration, Instant};

use lockd_testbed::forwarder::Line;

use super::client::{Client, Session};
use super::meter::{Meter, Work};
use super::report::Figures;
use super::stage::Stage;
use crate::machine;

/// The number of transactions that are counted, after one that is discarded.
const SAMPLES: usize = 10;

/// The number of samples on a leg that carries none of the gateway's own traffic.
const SAMPLES_OF_CLIENT: usize = 3;

/// Interval between checks of the threads.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Consecutive idle checks before a trip. One check can miss work that moves between threads.
const IDLE_CHECKS: usize = 2;

/// Turns of this thread's runtime in each check, enough for the built-in client to follow an answer
/// with its next request.
const RUNTIME_TURNS: usize = 4;

/// The start of the JSON array with which a gateway polls MariaDB for its holders' successors.
const MARIADB_POLL: &str = "[[";

/// Counts the trips to the database until all connections of `session` have committed.
pub(super) async fn at_database(
    stage: &Stage,
    client: &mut Client,
    session: &mut Session,
) -> Result<Figures, String> {
    // Concurrent transactions share syncs by chance, so they have no exact count.
    let meter = match session.has_one_connection() {
        true => Meter::connect(stage.database, stage.keeper.url()).await?,
        false => Meter::Absent,
    };
    // The server's counters include the gateway's periodic work, also beside a direct client.
    let samples = match session.lock.is_some() || !matches!(meter, Meter::Absent) {
        true => SAMPLES,
        false => SAMPLES_OF_CLIENT,
    };
    // No transaction waits for the poll, but on a slow machine its statements would fall into every
    // sample. Another program may use the same text otherwise: 0.3.0 checks kept tickets with it.
    let holds_poll = matches!(meter, Meter::Mariadb(..)) && stage.gateway.is_built_in();
    let line = &stage.to_database;
    line.hold_requests(holds_poll.then_some(MARIADB_POLL));
    let figures = count(stage, line, samples, meter, client, session).await;
    line.hold_requests(None);
    figures
}

/// Counts the trips between client and gateway.
pub(super) async fn at_gateway(
    stage: &Stage,
    client: &mut Client,
    session: &mut Session,
) -> Result<u64, String> {
    let (line, meter) = (&stage.to_gateway, Meter::Absent);
    let figures = count(stage, line, SAMPLES_OF_CLIENT, meter, client, session).await?;
    Ok(figures.trips)
}

async fn count(
    stage: &Stage,
    line: &Line,
    samples: usize,
    mut meter: Meter,
    client: &mut Client,
    session: &mut Session,
) -> Result<Figures, String> {
    let mut pids = machine::family_of(stage.keeper.pid());
    pids.push(stage.upstream.gateway_pid());
    pids.extend(client.pid().into_iter().flat_map(machine::family_of));
    // A sample has the database's work in each trip of one transaction.
    let mut samples: Vec<Vec<Work>> = vec![Vec::new(); samples + 1];
    line.step();
    for sample in &mut samples {
        client.prepare_lock(session).await?;
        let is_done = Cell::new(false);
        let writing = async {
            client.write(session, Instant::now()).await?;
            is_done.set(true);
            Ok::<_, String>(())
        };
        let stepping = async {
            while is_blocked(stage, line, &mut pids, &is_done).await {
                sample.push(meter.read().await?);
                line.step();
            }
            Ok(())
        };
        tokio::try_join!(writing, stepping)?;
    }
    line.open();
    samples.remove(0);
    let lengths = samples.iter().map(|sample| Some(sample.len() as u64));
    let trips = second_lowest(lengths).unwrap_or_default();
    samples.retain(|sample| sample.len() as u64 == trips);
    // Filter each trip separately: on a slow machine, periodic work falls into every transaction.
    let total = |figure: fn(Work) -> Option<u64>| -> Option<u64> {
        let of_trip = |trip: usize| second_lowest(samples.iter().map(|it| figure(it[trip])));
        (0..trips as usize).map(of_trip).sum()
    };
    Ok(Figures {
        trips,
        syncs: total(|work| work.syncs),
        statements: total(|work| work.statements),
        ..Figures::default()
    })
}

/// Waits until only the held answers can bring progress. Returns false once the work is done.
async fn is_blocked(stage: &Stage, line: &Line, pids: &mut [u32], is_done: &Cell<bool>) -> bool {
    let activity = || stage.to_gateway.activity() + stage.to_database.activity();
    let mut idle = 0;
    while idle < IDLE_CHECKS && !is_done.get() {
        if idle == 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let before = activity();
        let is_idle = line.is_holding() && are_idle(pids);
        for _ in 0..RUNTIME_TURNS {
            tokio::task::yield_now().await;
        }
        idle = match is_idle && activity() == before {
            true => idle + 1,
            false => 0,
        };
    }
    !is_done.get()
}

/// Moves a busy process to the front, where the next check finds it without reading all the others.
fn are_idle(pids: &mut [u32]) -> bool {
    let busy = pids.iter().position(|pid| machine::is_busy(*pid));
    pids.rotate_left(busy.unwrap_or(0));
    busy.is_none()
}

/// Periodic work of the gateway and the database raises some counts. The lowest one is discarded
/// too, because a trip that was released early moves work from one transaction to its neighbour.
fn second_lowest(counts: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    let mut counts: Vec<u64> = counts.flatten().collect();
    counts.sort_unstable();
    counts.get(1).or(counts.first()).copied()
}
