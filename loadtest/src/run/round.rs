//! One round against any lock service: runs its drivers through a warm-up and a measurement, and
//! builds the report.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use lockd_harness::names::Named as _;
use lockd_protocol::NodeId;
use lockd_testbed::cell::{CellError, OwnCell};
use lockd_testbed::process::Process;

use super::arrivals::Rate;
use super::clients::run_clients;
use super::interrupt::Interrupt;
use super::interval::slowest_to_median;
use super::measure::Measure;
use super::progress;
use super::report::{self, Generator, LeaderKill, Memory, OpenLoop, Report, Spread, jain, several};
use super::scene::expiry::Expiry;
use super::scene::fan_out::FanOut;
use super::scene::route::Route;
use super::scene::soak::Soak;
use super::scene::special::Special;
use super::scene::writes::{Paper, Pens};
use super::scene::{READY_WITHIN, Scene};
use super::spending::{Cpu, Meter, Spent};
use super::surge::{self, Span};
use super::workload::{Phases, Plan, Shared, Workload};
use crate::driver::{AnyDriver, Driver as _, DriverError};
use crate::machine::{Machine, SyncLatency};
use crate::peer::{Peer, Service};

/// The parameters of one round of measurement, which are also copied into its report.
#[derive(Clone, Debug)]
pub struct Setup {
    pub peer: Peer,
    pub plan: Plan,
    /// The number of connections that the sessions share.
    pub connections: usize,
    /// Whether all clients are tasks in one session.
    pub shared_session: bool,
    /// Whether grants come with their tickets.
    pub tickets: bool,
    /// The transport (QUIC or TCP) over which the load test's lockd clients connect.
    pub transport: lockd_client::Transport,
    /// TTL of sessions or locks.
    pub ttl: Duration,
    pub phases: Phases,
    /// Sync latency of the servers' disk.
    pub disk: SyncLatency,
    /// The factor by which a surge multiplies the request rate during the middle third of the run.
    pub surge: Option<u32>,
    /// When to kill the leader of a cell that we started, if at all.
    pub kill_leader_at: Option<Duration>,
    /// Whether to keep the histograms of each interval.
    pub keep_histograms: bool,
    /// The data store and statements used for the writes, if the workload has any.
    pub route: Option<Route>,
    /// Ends the round early.
    pub interrupt: Interrupt,
}

/// The processes that a round measures and controls.
pub struct Stage<'a> {
    /// Server processes. Their resource use includes their children's.
    pub pids: Vec<u32>,
    /// The `client.toml` of a cell, to look up its leader.
    pub client_config: Option<PathBuf>,
    /// The cell under load, if the load test started it.
    pub cell: Option<&'a mut OwnCell>,
    /// The process whose lock-holding sessions are killed in [`Workload::MassExpiry`].
    pub holders: Option<Process>,
    /// The write target in [`Workload::FencedWrites`].
    pub paper: Option<Paper>,
}

/// An error that aborts a round.
#[derive(Debug, thiserror::Error)]
pub enum RoundError {
    /// A node of the cell exited unexpectedly.
    #[error(transparent)]
    Cell(#[from] CellError),
    /// The clients could not be prepared.
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error("interrupted during the warm-up")]
    Interrupted,
}

/// Runs one client per driver. `drivers` covers the requested clients and the [extra
/// ones](Workload::others).
///
/// # Errors
/// [`RoundError`]. Violations are in the report.
pub async fn measure(
    setup: &Setup,
    drivers: Vec<AnyDriver>,
    mut stage: Stage<'_>,
) -> Result<Report, RoundError> {
    let renewals_per_ttl = drivers.first().map_or(0.0, AnyDriver::renewals_per_ttl);
    let plan = &setup.plan;
    let clients = plan.clients;
    let writing = stage.paper.as_ref().zip(setup.route.as_ref());
    let writing = writing
        .ok_or_else(|| DriverError::new("this workload needs a gateway, but none was started"));
    let (scene, drivers) = match plan.workload {
        Workload::SessionSoak => (Scene::Soak(Soak::new(clients)), drivers),
        Workload::MassExpiry => (Scene::Expiry(Expiry::new(clients)), drivers),
        Workload::WatchFanOut => (Scene::FanOut(FanOut::new(clients)), drivers),
        Workload::FencedWrites => {
            let ((paper, route), names) = (writing?, plan.names());
            let preparing = Pens::prepare(paper, route, drivers, &names, setup.phases);
            let (pens, drivers) = Box::pin(preparing).await?;
            (Scene::Writes(pens), drivers)
        }
        Workload::UnfencedWrites => {
            let (paper, route) = writing?;
            let pens = Box::pin(Pens::unfenced(paper, route, clients)).await?;
            (Scene::Writes(pens), drivers)
        }
        _ => (Scene::Cycles, drivers),
    };
    let shared = Shared::new(plan.clone());
    let scene = Rc::new(scene);
    if setup.keep_histograms {
        shared.measure.borrow_mut().keep_histograms();
    }
    let config = stage.client_config.take();
    let measured_at = SystemTime::now();
    let (driver, workload) = (setup.peer.name(), plan.workload.name());
    let title = format!(
        "{driver}, {workload}, {}",
        several(clients as u64, "client")
    );
    let conductor = async {
        let mut conduct = pin!(conduct(setup, &shared, &scene, &mut stage));
        tokio::select! {
            outcome = &mut conduct => outcome,
            () = progress::show(&shared, &title, setup.phases, config.as_deref()) => conduct.await,
        }
    };
    setup.interrupt.defer();
    let (outcome, unfinished) = run_clients(drivers, &shared, Rc::clone(&scene), conductor).await;
    let Conducted {
        spent,
        written,
        killed,
        surge,
    } = outcome?;
    // Ctrl-C in a terminal also ends the nodes.
    if let Some(cell) = stage.cell.filter(|_| !setup.interrupt.is_raised()) {
        cell.check()?;
    }
    let outcome = Outcome {
        special: special(setup, &shared, &scene, &spent, renewals_per_ttl),
        measured_at,
        spent,
        written,
        killed,
        surge,
        unfinished,
        paper: stage.paper,
    };
    Ok(report(setup, &shared, &outcome))
}

/// The resource use and the injected faults that were recorded during a measurement.
struct Conducted {
    spent: Spent,
    /// Bytes written to the servers' disk.
    written: Option<u64>,
    killed: Option<(NodeId, Duration)>,
    surge: Option<Span>,
}

/// Runs the warm-up and then the measurement, and injects the planned faults.
async fn conduct(
    setup: &Setup,
    shared: &Rc<Shared>,
    scene: &Scene,
    stage: &mut Stage<'_>,
) -> Result<Conducted, RoundError> {
    let warming_up = warm_up(setup, shared, scene);
    if setup.interrupt.or(warming_up).await.is_none() {
        shared.interrupt();
        return Err(RoundError::Interrupted);
    }
    let begin = Instant::now();
    let planned = setup.phases.duration;
    shared.begin(begin, planned);
    let mut meter = Meter::begin(&stage.pids);
    let written = setup.disk.written();
    let (mut killed, mut surge) = (None, None);
    let measuring = async {
        if let (Some(at), Some(cell)) = (setup.kill_leader_at, &mut stage.cell) {
            tokio::time::sleep(at).await;
            let leader = cell.leader().await?;
            meter.look();
            cell.kill(leader);
            let what = format!("node {}, the leader, was killed", leader.0);
            shared.measure.borrow_mut().mark(Instant::now(), what);
            killed = Some((leader, begin.elapsed()));
        }
        if let Some(times) = setup.surge {
            surge = Some(surge::make(times, begin, planned, shared).await);
        }
        tokio::time::sleep(planned.saturating_sub(begin.elapsed())).await;
        if let (Scene::Expiry(expiry), Some(holders)) = (scene, &mut stage.holders) {
            holders.kill();
            let died = Instant::now();
            let what = format!("{} sessions died", setup.plan.clients);
            shared.measure.borrow_mut().mark(died, what);
            expiry.until_served(died, setup.ttl).await;
        }
        Ok::<(), CellError>(())
    };
    match setup.interrupt.or(Box::pin(measuring)).await {
        Some(result) => result?,
        None => shared.interrupt(),
    }
    shared.end(Instant::now());
    let written = setup.disk.written().zip(written);
    Ok(Conducted {
        spent: meter.end(),
        written: written.map(|(after, before)| after.saturating_sub(before)),
        killed,
        surge,
    })
}

async fn warm_up(setup: &Setup, shared: &Shared, scene: &Scene) {
    if !scene.until_ready().await {
        let what = format!(
            "not all clients were ready after {} s: try fewer --clients",
            READY_WITHIN.as_secs()
        );
        let mut measure = shared.measure.borrow_mut();
        measure.trouble(DriverError(what), Instant::now());
    }
    tokio::time::sleep(setup.phases.warmup).await;
}

/// Collects the workload-specific results.
fn special(
    setup: &Setup,
    shared: &Shared,
    scene: &Scene,
    spent: &Spent,
    renewals_per_ttl: f64,
) -> Option<Special> {
    let measure = shared.measure.borrow();
    match scene {
        Scene::Cycles => None,
        Scene::Writes(pens) => pens.outcome().map(Special::FencedWrites),
        Scene::Soak(soak) => {
            let per_session = renewals_per_ttl / setup.ttl.as_secs_f64();
            let renewals = per_session * setup.plan.clients as f64;
            let soak = soak.outcome(renewals, measure.duration(), spent);
            Some(Special::SessionSoak(soak))
        }
        Scene::Expiry(_) if shared.is_interrupted() => None,
        Scene::Expiry(expiry) => Some(Special::MassExpiry(expiry.outcome(&measure))),
        Scene::FanOut(fan_out) => Some(Special::WatchFanOut(fan_out.outcome())),
    }
}

/// The results of a round of measurement, apart from those that the clients record in [`Shared`].
struct Outcome {
    measured_at: SystemTime,
    spent: Spent,
    written: Option<u64>,
    killed: Option<(NodeId, Duration)>,
    surge: Option<Span>,
    unfinished: usize,
    special: Option<Special>,
    paper: Option<Paper>,
}

fn report(setup: &Setup, shared: &Shared, outcome: &Outcome) -> Report {
    let plan = &setup.plan;
    let measure = shared.measure.borrow();
    let oracle = shared.oracle.borrow();
    let histories = shared.histories.borrow().judge();
    let spent = &outcome.spent;
    let cycles = measure.cycles();
    let seconds = measure.duration().as_secs_f64().max(f64::MIN_POSITIVE);
    let per_cycle = |cpu: Duration| match cycles {
        0 => 0.0,
        cycles => cpu.as_secs_f64() * 1e6 / cycles as f64,
    };
    let activity = shared.activity.borrow();
    let open_loop = plan.rate.map(|rate| open_loop(rate, &measure));
    let lag = open_loop.is_some().then(|| measure.schedule().lag());
    Report {
        schema: report::SCHEMA,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        measured_at: humantime::format_rfc3339_seconds(outcome.measured_at).to_string(),
        workload: plan.workload.name(),
        shape: plan.shape,
        driver: setup.peer.name(),
        kind: if open_loop.is_some() {
            "open"
        } else {
            "closed"
        }
        .to_owned(),
        open_loop,
        generator: Generator::new(spent.client_cpu.as_secs_f64() / seconds, lag),
        clients: plan.clients as u64,
        connections: setup.connections as u64,
        shared_session: setup.shared_session,
        tickets: setup.tickets,
        transport: (setup.peer.service() == Service::Cell).then(|| setup.transport.to_string()),
        ttl_ms: milliseconds(setup.ttl),
        hold_ms: milliseconds(plan.hold),
        think_ms: milliseconds(plan.think),
        seed: plan.seed.0,
        warmup_s: setup.phases.warmup.as_secs_f64(),
        duration_s: seconds,
        cycles,
        cycles_per_s: cycles as f64 / seconds,
        cycles_per_client: spread(measure.cycles_of_clients()),
        fairness_jain: jain(measure.cycles_of_clients()),
        handovers_per_s: measure.handovers() as f64 / seconds,
        acquire_us: measure.acquire(),
        acquire_spectrum: measure.acquire_spectrum(),
        release_us: measure.release(),
        written_us: measure.written(),
        busy_clients: activity.busy().as_secs_f64() / seconds,
        cpu_us_per_cycle: Cpu {
            servers: spent.servers_cpu.map(per_cycle),
            client: per_cycle(spent.client_cpu),
        },
        server_cpu_us_per_cycle: (outcome.paper.as_ref())
            .and_then(|it| Some(spent.split(it.gateway_pid?, it.database_pid, per_cycle))),
        route: (setup.route.as_ref()).map(|route| route.summary(plan.workload)),
        slowest_to_median_second: slowest_to_median(measure.intervals()),
        disk_bytes_per_cycle: match cycles {
            0 => None,
            cycles => outcome.written.map(|bytes| bytes as f64 / cycles as f64),
        },
        memory_bytes: Memory {
            servers: spent.servers_memory,
            client: spent.client_memory,
        },
        other_load_cores: spent.others_cpu.as_secs_f64() / seconds,
        disk_sync_us: setup.disk.clone(),
        longest_gap_ms: milliseconds(measure.longest_gap()),
        worst_client_gap_ms: milliseconds(measure.worst_client_gap()),
        outages: activity.outages().to_vec(),
        interrupted: shared.is_interrupted(),
        special: outcome.special.clone(),
        intervals: measure.intervals().to_vec(),
        faults: measure.faults().to_vec(),
        surge: outcome.surge.map(|span| span.judge(measure.intervals())),
        leader_killed: outcome.killed.map(|(node, at)| LeaderKill {
            node: node.0,
            at_s: at.as_secs_f64(),
            longest_gap_after_ms: milliseconds(measure.longest_gap_after_mark()),
        }),
        errors: measure.troubles().clone(),
        unfinished_clients: outcome.unfinished,
        violations: oracle.violations() + histories.refused.len() as u64,
        histories,
        violation_details: oracle.stories().to_vec(),
        machine: Machine::describe(),
        server_versions: BTreeMap::new(),
        servers_given: false,
        cell: None,
        search: None,
        interval_log: measure.interval_log().map(str::to_owned),
    }
}

fn open_loop(rate: Rate, measure: &Measure) -> OpenLoop {
    let schedule = measure.schedule();
    OpenLoop {
        rate_per_s: rate.per_second,
        arrivals: rate.spacing.name(),
        due: schedule.due,
        late: schedule.late,
        skipped: schedule.skipped,
        delay_us: schedule.delay(),
    }
}

fn spread(cycles: &[u64]) -> Spread {
    let each = || cycles.iter().copied();
    Spread {
        min: each().min().unwrap_or(0),
        max: each().max().unwrap_or(0),
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
