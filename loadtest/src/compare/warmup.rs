//! Warms up the JVMs that a comparison starts, before its first round. A cold ZooKeeper reaches a
//! fraction of its later rate, which would flatter lockd.

use std::time::Duration;

use serde::Serialize;

use super::CompareArgs;
use super::report::Row;
use super::trend::{Next, Schedule};
use crate::machine::SyncLatency;
use crate::run::bench::Bench;
use crate::run::round::Setup;
use crate::run::workload::{Phases, Workload};

/// The fewest clients of a warm-up. A JVM compiles a method after a number of calls, which a lone
/// client reaches too slowly.
const CLIENTS_MIN: u64 = 16;

/// The load that a peer's JVMs got before the first round.
#[derive(Clone, Debug, Serialize)]
pub struct JvmWarmup {
    /// The time under load, with all workloads together, seconds.
    pub duration_s: f64,
    /// The cycles a second in each step with this row's workload.
    pub cycles_per_s: Vec<f64>,
    /// The reason why the warm-up ended before the JVMs were known to be warm.
    pub cut_short: Option<String>,
}

/// Runs the warm-up, and records it in the rows that needed it. A step with a violation becomes a
/// row of its own, so that it fails the comparison.
pub(super) async fn run(
    arguments: &CompareArgs,
    bench: &mut Bench,
    disk: &SyncLatency,
    rows: &mut Vec<Row>,
) {
    let mut loads = loads(arguments, rows);
    let cut_short = run_steps(arguments, bench, disk, &mut loads).await.err();
    let steps = loads.iter().flat_map(|load| &load.rounds);
    let duration_s = steps.fold(0.0, |sum, step| sum + step.duration_s);
    for row in rows.iter_mut() {
        let load = loads.iter().find(|load| warms(load, row));
        row.jvm_warmup = load.map(|load| JvmWarmup {
            duration_s,
            cycles_per_s: load.rates(),
            cut_short: cut_short.clone(),
        });
    }
    rows.extend(loads.into_iter().filter_map(violated));
}

/// Returns one load for each lock recipe and workload whose throughput is measured on our own JVMs.
fn loads(arguments: &CompareArgs, rows: &[Row]) -> Vec<Row> {
    let given = arguments.endpoints();
    let clients = arguments.clients_max().max(CLIENTS_MIN);
    let mut loads = Vec::new();
    for row in rows {
        let service = row.peer.service();
        let is_cold = service.runs_on_jvm() && !given.contains_key(&service);
        let has_rate = row.not_measured.is_none() && row.measures_throughput();
        if is_cold && has_rate && !loads.iter().any(|load| warms(load, row)) {
            loads.push(Row::new(row.peer, without_writes(row.workload), clients));
        }
    }
    loads
}

fn warms(load: &Row, row: &Row) -> bool {
    load.peer == row.peer && load.workload == without_writes(row.workload)
}

/// Returns the workload that sends the same requests to the lock service but spares the database,
/// which may be the user's.
fn without_writes(workload: Workload) -> Workload {
    match workload {
        Workload::UnfencedWrites => Workload::Uncontended,
        other => other,
    }
}

/// Adds steps to the loads until the JVMs are warm, or returns the reason for stopping earlier.
async fn run_steps(
    arguments: &CompareArgs,
    bench: &mut Bench,
    disk: &SyncLatency,
    loads: &mut [Row],
) -> Result<(), String> {
    let limit = arguments.jvm_warmup_max;
    let mut schedule = Schedule::new(loads.len(), limit);
    loop {
        let (index, duration) = match schedule.next() {
            Next::Step(index, duration) => (index, duration),
            Next::Warm => return Ok(()),
            Next::CutShort => return Err("raise --jvm-warmup-max".to_owned()),
        };
        let load = &mut loads[index];
        eprintln!(
            "JVM warm-up, {:.1} of at most {:.1} s: {}",
            schedule.spent().as_secs_f64(),
            limit.as_secs_f64(),
            load.describe()
        );
        let name = format!("warmup/{index}/{}", load.rounds.len());
        let setup = arguments.setup(load, &name, arguments.chance.seed(), disk);
        let step = Box::pin(bench.round(&unthrottled(setup, duration))).await?;
        schedule.record(index, step.cycles_per_s);
        load.rounds.push(step);
    }
}

/// Removes all pauses from a round, because a throttled rate is flat even on a cold server.
fn unthrottled(mut setup: Setup, duration: Duration) -> Setup {
    setup.plan.rate = None;
    setup.plan.hold = Duration::ZERO;
    setup.plan.think = Duration::ZERO;
    setup.phases = Phases {
        warmup: Duration::ZERO,
        duration,
    };
    setup
}

/// Reduces a load to its steps with violations, if it has any.
fn violated(mut load: Row) -> Option<Row> {
    load.rounds.retain(|step| step.violations > 0);
    load.not_measured = Some("these are the JVM's warm-up steps that had violations".to_owned());
    (!load.rounds.is_empty()).then_some(load)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::report::Comparison;
    use crate::compare::tests::arguments;
    use crate::peer::Peer;
    use crate::run::report::tests::report;

    fn loads_of(words: &str) -> Vec<String> {
        let arguments = arguments(&Vec::from_iter(words.split(' ')));
        let loads = loads(&arguments, &arguments.rows());
        loads.iter().map(Row::describe).collect()
    }

    #[test]
    fn each_recipe_and_workload_is_one_load_with_the_most_clients() {
        let expected = [
            "zookeeper-herd, uncontended, 64 clients",
            "zookeeper-curator, uncontended, 64 clients",
            "zookeeper-herd, contended, 64 clients",
            "zookeeper-curator, contended, 64 clients",
        ];
        assert_eq!(loads_of("--clients=1,64,16"), expected);
    }

    #[test]
    fn warmup_has_enough_clients_and_writes_to_no_database() {
        let loads = loads_of("--peers=zookeeper-herd --workloads=unfenced-writes --clients=1");
        assert_eq!(loads, ["zookeeper-herd, uncontended, 16 clients"]);
    }

    #[test]
    fn only_our_own_jvms_are_warmed_and_only_for_throughput() {
        for words in [
            "--peers=etcd,redis",
            "--endpoint=zookeeper=theirs:2181",
            "--workloads=session-soak,mass-expiry,watch-fan-out,semaphore",
        ] {
            assert_eq!(loads_of(words), [""; 0], "{words}");
        }
    }

    #[test]
    fn violation_during_the_warmup_fails_the_comparison() {
        let mut load = Row::new(Peer::ZookeeperHerd, Workload::Contended, 16);
        load.rounds = vec![report(), report()];
        assert!(violated(load.clone()).is_none());
        load.rounds[0].violations = 1;
        let rows = Vec::from_iter(violated(load));
        assert!(!Comparison::new(rows, report().disk_sync_us, false).passed());
    }
}
