//! Compares each tick's true history with the exit codes and the cell's record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lockd_protocol::Token;
use lockd_protocol::client::runs::{Run, RunResult};
use lockd_session::once::{Action, Verdict};
use paxos::sim::Violation;

use crate::plan::{Fault, MILD_MAX, SECOND, TTL};
use crate::process::{Exit, Process, Step};

pub(crate) const AT_MOST_ONCE: &str = "no tick runs twice";
pub(crate) const NO_SILENT_MISS: &str =
    "a tick without a successful job has a bad result on record, or no command exits with 0";
pub(crate) const NO_OWN_RIVAL: &str = "no command takes its own record for another command's run";
pub(crate) const NO_FALSE_ALARM: &str = "a tick with at most one short fault gives no error";
pub(crate) const HEALTHY_FIRST: &str = "a faulty host leaves a calm tick to a punctual healthy one";
pub(crate) const HEALTHY_AT_ONCE: &str = "a healthy host does not wait before it tries the lock";
const TRUE_RECORD: &str = "a run's final result is its job's result, or lost";

/// A case that the seeds must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Seen {
    Fault(Fault, Step),
    Exit(Exit),
    Recorded(&'static str),
    UndisturbedTick,
    TickWithShortFault,
    ServedByOtherMinute,
    ServedAcrossSkewedClocks,
    RecordedButNeverStarted,
    RanAfterDeclinedRecord,
    RanDespiteFault,
    WaitedAfterBadRun,
}

impl Seen {
    pub(crate) fn all() -> impl Iterator<Item = Seen> {
        let at_each_step = |fault| Step::ALL.map(|step| Seen::Fault(fault, step));
        let faults = Fault::ALL.into_iter().flat_map(at_each_step);
        faults
            .chain(Exit::ALL.map(Seen::Exit))
            .chain(["succeeded", "failed", "timed_out", "lost"].map(Seen::Recorded))
            .chain([
                Seen::UndisturbedTick,
                Seen::TickWithShortFault,
                Seen::ServedByOtherMinute,
                Seen::ServedAcrossSkewedClocks,
                Seen::RecordedButNeverStarted,
                Seen::RanAfterDeclinedRecord,
                Seen::RanDespiteFault,
                Seen::WaitedAfterBadRun,
            ])
    }
}

struct Disturbance {
    time: Range<u64>,
    is_mild: bool,
}

#[derive(Default)]
pub(crate) struct Judge {
    disturbances: Vec<Disturbance>,
    /// The hosts that have recorded a bad run at any time.
    failed_hosts: BTreeSet<&'static str>,
    seen: BTreeSet<Seen>,
}

impl Judge {
    pub(crate) fn note_fault(&mut self, fault: Fault, step: Step, time: Range<u64>) {
        self.seen.insert(Seen::Fault(fault, step));
        let is_mild = fault != Fault::Crash && time.end - time.start <= MILD_MAX;
        self.disturbances.push(Disturbance { time, is_mild });
    }

    pub(crate) fn check(
        mut self,
        processes: &[Process],
        runs: &BTreeMap<Token, Run>,
    ) -> Result<BTreeSet<Seen>, Violation> {
        for process in processes {
            if recorded(process, runs).is_some_and(RunResult::is_bad) {
                self.failed_hosts.insert(process.launch.host.name);
            }
            if process.job.is_some() && process.launch.job_result.is_bad() {
                let (time, is_mild) = (process.launch.at..exit(process).0, false);
                self.disturbances.push(Disturbance { time, is_mild });
            }
        }
        for commands in processes.chunk_by(|one, other| one.launch.tick == other.launch.tick) {
            self.check_tick(commands, runs).map_err(|invariant| {
                let facts = commands
                    .iter()
                    .map(|it| (it.exit, it.job, recorded(it, runs)));
                let (tick, facts) = (commands[0].launch.tick, Vec::from_iter(facts));
                Violation::new(
                    invariant,
                    format!("tick {tick}: (exit, job, record) {facts:?}"),
                )
            })?;
        }
        Ok(self.seen)
    }

    fn check_tick(
        &mut self,
        commands: &[Process],
        runs: &BTreeMap<Token, Run>,
    ) -> Result<(), &'static str> {
        let jobs = Vec::from_iter(commands.iter().filter_map(|it| it.job));
        require(jobs.len() <= 1, AT_MOST_ONCE)?;
        let results = Vec::from_iter(commands.iter().filter_map(|it| recorded(it, runs)));
        let successes = commands.iter().filter(|it| exit(it).1.is_success()).count();
        let is_reported = successes == 0 || results.iter().any(|it| it.is_bad());
        require(
            jobs == [RunResult::Succeeded] || is_reported,
            NO_SILENT_MISS,
        )?;
        if let Some(calm) = self.calm(commands) {
            self.seen.insert(calm);
            let is_clean = successes == commands.len() && results == [RunResult::Succeeded];
            require(is_clean, NO_FALSE_ALARM)?;
            if calm == Seen::UndisturbedTick {
                self.check_order(commands)?;
            }
        }
        commands
            .iter()
            .try_for_each(|it| self.check_command(it, recorded(it, runs)))?;
        let clocks = commands.iter().map(|it| it.launch.host.clock_behind);
        let first = commands[0].launch;
        let is_skewed = clocks.max() > Some(first.host.clock_behind + 2 * first.every.0);
        self.note(
            is_skewed && successes == commands.len(),
            Seen::ServedAcrossSkewedClocks,
        );
        Ok(())
    }

    /// Checks which hosts of an undisturbed tick have let the others go first.
    fn check_order(&mut self, commands: &[Process]) -> Result<(), &'static str> {
        let runner = commands.iter().find(|it| it.job.is_some());
        let faulty_runner = runner.filter(|it| it.launch.host.has_fault);
        self.note(faulty_runner.is_some(), Seen::RanDespiteFault);
        for command in commands.iter().filter(|it| !it.launch.host.has_fault) {
            let has_waited = command.steps.starts_with(&[Step::Read, Step::Pause]);
            if self.failed_hosts.contains(command.launch.host.name) {
                self.note(has_waited, Seen::WaitedAfterBadRun);
                continue;
            }
            require(!has_waited, HEALTHY_AT_ONCE)?;
            // A command that has tried the lock may have found it held for another tick.
            let was_overtaken = |runner: &Process| {
                command.steps == [Step::Read] && command.launch.at < runner.launch.at + 9 * SECOND
            };
            require(!faulty_runner.is_some_and(was_overtaken), HEALTHY_FIRST)?;
        }
        Ok(())
    }

    fn check_command(
        &mut self,
        command: &Process,
        recorded: Option<RunResult>,
    ) -> Result<(), &'static str> {
        self.seen.insert(Seen::Exit(exit(command).1));
        if let Action::Exit(Verdict::Served(run)) = command.once.action() {
            require(!command.tokens.contains(&run.token), NO_OWN_RIVAL)?;
            self.note(run.tick != command.once.tick(), Seen::ServedByOtherMinute);
        }
        if let Some(result) = recorded {
            self.seen.insert(Seen::Recorded(result.name()));
            self.note(command.job.is_none(), Seen::RecordedButNeverStarted);
            let has_retried = command.tokens.first() != command.tokens.last();
            self.note(
                has_retried && command.job.is_some(),
                Seen::RanAfterDeclinedRecord,
            );
        }
        let is_true = recorded == command.job || recorded == Some(RunResult::Lost);
        require(is_true && recorded != Some(RunResult::Running), TRUE_RECORD)
    }

    /// Returns the kind of a tick that has no excuse for an error.
    fn calm(&self, commands: &[Process]) -> Option<Seen> {
        let start = commands.iter().map(|it| it.launch.at).min()?;
        let end = commands.iter().map(|it| exit(it).0).max()?;
        // A dead holder keeps its lock for a TTL, and an outage can restart that lease.
        let is_near = |it: &&Disturbance| it.time.start <= end && start <= it.time.end + 2 * TTL.0;
        match Vec::from_iter(self.disturbances.iter().filter(is_near))[..] {
            [] => Some(Seen::UndisturbedTick),
            [only] if only.is_mild => Some(Seen::TickWithShortFault),
            _ => None,
        }
    }

    fn note(&mut self, has_occurred: bool, case: Seen) {
        self.seen.extend(has_occurred.then_some(case));
    }
}

fn exit(command: &Process) -> (u64, Exit) {
    command.exit.expect("every command ends")
}

fn recorded(command: &Process, runs: &BTreeMap<Token, Run>) -> Option<RunResult> {
    let run = command.tokens.iter().find_map(|token| runs.get(token));
    run.map(|run| run.result)
}

fn require(holds: bool, invariant: &'static str) -> Result<(), &'static str> {
    holds.then_some(()).ok_or(invariant)
}
