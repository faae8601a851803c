//! `loadtest compare --failover`: how long grants stop when a cluster loses its leader. The leader
//! is killed, asked to stop, or paused while clients cycle over locks of their own.

pub mod report;

use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, Instant};

use lockd_harness::keeper::{Fate, KeepOptions};
use lockd_harness::names::Named as _;

use super::{CompareArgs, CompareError};
use crate::driver::Start;
use crate::output;
use crate::peer::Peer;
use crate::peer::clients::Clients;
use crate::peer::servers::Servers;
use crate::run::clients::run_clients;
use crate::run::measure::Measure;
use crate::run::scene::Scene;
use crate::run::workload::{Plan, Shared, Workload};
use report::{Failovers, Row};

/// How long clients must be served again after a leader's loss before the trial ends.
const SETTLE: Duration = Duration::from_secs(2);

/// Maximum random delay before a trial, so that trials are not in step with the servers' timers.
const DELAY_MS_MAX: u64 = 500;

/// Interval between checks of whether clients are served again.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// A trial is abandoned after this long without a grant.
const GAP_MAX: Duration = Duration::from_secs(120);

/// The ways in which a cluster loses its leader in this comparison.
const LOSSES: [Fate; 3] = [Fate::Kill, Fate::Stop, Fate::Pause];

/// Measures the failovers of every cluster.
///
/// # Errors
/// [`CompareError`], if nothing could be tried at all. The result contains violations, and the
/// reason for each cluster that could not be tried.
pub async fn compare(arguments: &CompareArgs, program: &Path) -> Result<Failovers, CompareError> {
    let directory = output::temporary_directory(None)?;
    let clients = arguments.clients_max();
    let mut rows = Vec::new();
    for peer in arguments.peers() {
        // Measure only one of ZooKeeper's two lock recipes, because they behave alike without
        // contention.
        let replicated = matches!(peer, Peer::Lockd | Peer::Etcd | Peer::ZookeeperCurator);
        if !replicated {
            continue;
        }
        eprintln!("starting {}", peer.name());
        let options = KeepOptions {
            clients,
            timeouts: arguments.timeouts,
            ..KeepOptions::default()
        };
        let started = Servers::start(peer.service(), program, directory.path(), &options);
        let mut started = started.await;
        for loss in LOSSES {
            let mut row = Row::new(peer, loss, arguments.timeouts);
            row.not_measured = match &mut started {
                Ok(servers) => Box::pin(drive(arguments, servers, &mut row)).await.err(),
                Err(reason) => Some(reason.clone()),
            };
            rows.push(row);
        }
        if let Ok(servers) = started {
            servers.stop();
        }
    }
    let all_asked_for = arguments.names_peers();
    Ok(Failovers::new(rows, clients, arguments, all_asked_for))
}

/// Connects a cluster's clients and runs all trials.
async fn drive(
    arguments: &CompareArgs,
    servers: &mut Servers,
    row: &mut Row,
) -> Result<(), String> {
    let count = usize::try_from(arguments.clients_max()).unwrap_or(usize::MAX);
    row.peer_version = servers.version().await;
    let urls = servers.urls();
    let clients = Clients {
        peer: row.peer,
        urls: &urls,
        start: Start::Spread,
        count,
        connections: count,
        ttl: arguments.ttl,
        tickets: false,
        transport: lockd_client::Transport::Quic,
    };
    let drivers = clients.connect().await;
    let drivers = drivers.map_err(|trouble| trouble.to_string())?;
    let shared = Shared::new(Plan {
        workload: Workload::Uncontended,
        shape: arguments.shape,
        clients: count,
        prefix: format!("loadtest/{}/{}", std::process::id(), row.loss.name()),
        hold: arguments.hold,
        think: arguments.chance.think,
        rate: None,
        seed: arguments.chance.seed(),
    });
    let conductor = async {
        for number in 1..=arguments.trials {
            let what = format!("{}, {}", row.peer.name(), row.loss.name());
            let (gap, slowest) = trial(servers, row.loss, arguments.calm, &shared.measure).await?;
            let (trials, milliseconds) = (arguments.trials, gap.as_millis());
            eprintln!("trial {number} of {trials}: {what}: {milliseconds} ms without a grant");
            row.gaps.push(gap);
            row.client_gaps.push(slowest);
        }
        Ok(())
    };
    let (outcome, unfinished) = Box::pin(run_clients(
        drivers,
        &shared,
        Scene::Cycles.into(),
        conductor,
    ))
    .await;
    let histories = shared.histories.borrow().judge();
    let oracle = shared.oracle.borrow();
    row.unfinished_clients = unfinished;
    row.errors = shared.measure.borrow().troubles().clone();
    row.violations = oracle.violations() + histories.refused.len() as u64;
    row.violation_details = oracle.stories().to_vec();
    row.not_linearizable = histories.refused;
    outcome
}

/// Takes the leader down once, and waits for the cluster to recover. Returns the longest time
/// without any grant, and the longest for a single client.
async fn trial(
    servers: &mut Servers,
    loss: Fate,
    calm: Duration,
    measure: &RefCell<Measure>,
) -> Result<(Duration, Duration), String> {
    servers.until_whole().await?;
    let more = Duration::from_millis(rand::random_range(0..DELAY_MS_MAX));
    tokio::time::sleep(calm + more).await;
    let leader = servers.leader().await?;
    measure.borrow_mut().begin(Instant::now(), GAP_MAX);
    servers.order(loss, leader).await?;
    let gap = loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let now = Instant::now();
        let measure = measure.borrow();
        match measure.longest_gap_if_over(now, SETTLE) {
            Some(gap) => break Ok((gap, measure.worst_client_gap())),
            None if measure.silence(now) > GAP_MAX => {
                break Err(format!("no lock was granted for {} s", GAP_MAX.as_secs()));
            }
            None => {}
        }
    };
    servers.order(loss.remedy(), leader).await?;
    servers.until_whole().await?;
    gap
}
