//! Compares each tick's true history with the exit codes and the cell's record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lockd_protocol::Token;
use lockd_protocol::client::runs::{Run, RunResult};
use lockd_session::once::{Action, Verdict};
use paxos::sim::Violation;

use crate::attempts;
use crate::plan::{Fault, LONG_RUN, MILD_MAX, SECOND, TTL};
use crate::process::{Exit, Process, Step};

pub(crate) const NO_OWN_RIVAL: &str = "no command takes its own record for another command's run";
pub(crate) const NO_FALSE_ALARM: &str = "a tick with at most one short fault gives no error";
pub(crate) const HEALTHY_FIRST: &str =
    "until its last 10 s, a faulty host leaves the tick to a punctual one without a fault";
const COMPETES_IN_TIME: &str = "a host that gives up has tried the lock throughout its last 10 s";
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
    FaultYieldedToBadRun,
    FaultYieldedAfterHeldLock,
    FaultRanInLastSeconds,
    SucceededInAttempt(usize),
    AttemptsUsedUp,
    TookOverAfterAnHour,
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
                Seen::FaultYieldedToBadRun,
                Seen::FaultYieldedAfterHeldLock,
                Seen::FaultRanInLastSeconds,
                Seen::SucceededInAttempt(2),
                Seen::SucceededInAttempt(3),
                Seen::AttemptsUsedUp,
                Seen::TookOverAfterAnHour,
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
    /// The times of the faults that keep a command from competing, which a held lock does not.
    handicaps: Vec<Range<u64>>,
    /// The hosts that have recorded a bad run at any time.
    failed_hosts: BTreeSet<&'static str>,
    seen: BTreeSet<Seen>,
}

impl Judge {
    pub(crate) fn note_fault(&mut self, fault: Fault, step: Step, time: Range<u64>) {
        self.seen.insert(Seen::Fault(fault, step));
        let is_mild = fault != Fault::Crash && time.end - time.start <= MILD_MAX;
        if fault != Fault::PlainHolder {
            self.handicaps.push(time.clone());
        }
        self.disturbances.push(Disturbance { time, is_mild });
    }

    pub(crate) fn note_deploy(&mut self, time: Range<u64>) {
        let is_mild = time.end - time.start <= MILD_MAX;
        self.disturbances.push(Disturbance { time, is_mild });
    }

    pub(crate) fn check(
        mut self,
        processes: &[Process],
        runs: &BTreeMap<Token, Run>,
    ) -> Result<BTreeSet<Seen>, Violation> {
        attempts::check_holders(processes)?;
        for process in processes {
            if recorded(process, runs).is_some_and(RunResult::is_bad) {
                self.failed_hosts.insert(process.launch.host.name);
            }
            if process.has_long_run()
                || (process.job.is_some() && process.launch.job_result.is_bad())
            {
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
        attempts::check_tick(commands, runs)?;
        self.check_takeover(commands)?;
        let results = Vec::from_iter(commands.iter().filter_map(|it| recorded(it, runs)));
        let successes = commands.iter().filter(|it| exit(it).1.is_success()).count();
        let is_used_up = results.len() == commands[0].launch.attempts.into();
        self.note(
            is_used_up && results.len() > 1 && successes == 0,
            Seen::AttemptsUsedUp,
        );
        self.check_faulty_hosts(commands)?;
        if let Some(calm) = self.calm(commands) {
            self.seen.insert(calm);
            // A start that is late enough waits in vain, because the next tick comes first.
            let overtaken = commands.iter().filter(|it| exit(it).1 == Exit::NextTick);
            let is_clean = successes + overtaken.count() == commands.len()
                && (successes == 0 || results == [RunResult::Succeeded]);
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

    /// Checks that a waiter follows a long run that was killed, unless another fault came between.
    fn check_takeover(&mut self, commands: &[Process]) -> Result<(), &'static str> {
        let is_killed = |it: &&Process| it.has_long_run() && exit(it).1 == Exit::Crashed;
        let Some(killed) = commands.iter().find(is_killed) else {
            return Ok(());
        };
        let (start, death) = (killed.launch.at, exit(killed).0);
        let due = death + TTL.0 + 15 * SECOND;
        let is_able = |it: &Process| {
            let is_waiter = it.launch.at < death;
            let is_other = it.launch.host.name != killed.launch.host.name;
            is_waiter && is_other && it.launch.attempts > 1 && !it.launch.host.has_fault
        };
        let first = commands
            .iter()
            .map(|it| it.launch.at)
            .min()
            .unwrap_or(start);
        let is_near = |it: &&Disturbance| it.time.start <= due && first <= it.time.end + 2 * TTL.0;
        // The long run and its death are two disturbances.
        if self.disturbances.iter().filter(is_near).count() > 2 || !commands.iter().any(is_able) {
            return Ok(());
        }
        let has_followed = |it: &Process| {
            it.held
                .as_ref()
                .is_some_and(|it| (death..=due).contains(&it.start))
        };
        self.note(death >= start + LONG_RUN, Seen::TookOverAfterAnHour);
        require(commands.iter().any(has_followed), attempts::TAKES_OVER)
    }

    /// Checks which hosts of an undisturbed tick have let the others go first.
    fn check_order(&mut self, commands: &[Process]) -> Result<(), &'static str> {
        for command in commands.iter().filter(|it| !it.launch.host.has_fault) {
            if self.failed_hosts.contains(command.launch.host.name) {
                self.note(has_waited(command), Seen::WaitedAfterBadRun);
                continue;
            }
            require(!has_waited(command), HEALTHY_AT_ONCE)?;
        }
        Ok(())
    }

    /// Checks that faulty hosts go last but lose no tick, also after bad runs and a held lock.
    fn check_faulty_hosts(&mut self, commands: &[Process]) -> Result<(), &'static str> {
        let able = commands.iter().filter(|it| !self.is_handicapped(it));
        let (faulty, healthy): (Vec<_>, Vec<_>) = able.partition(|it| it.launch.host.has_fault);
        for command in faulty {
            // After another run, a command's head start and patience do not count from its start.
            let is_first = command.once.latest_run().is_none();
            let last_seconds = command.launch.deadline().saturating_sub(10 * SECOND);
            let last_tries = command
                .tries
                .iter()
                .filter(|at| **at >= last_seconds)
                .count();
            // A pause between two tries takes up to a second.
            let seconds = (command.launch.deadline() - command.launch.at).min(10 * SECOND) / SECOND;
            require(
                !is_first || !has_given_up(command) || last_tries as u64 + 1 >= seconds,
                COMPETES_IN_TIME,
            )?;
            let has_run = is_first && command.job.is_some();
            self.note(has_run, Seen::RanDespiteFault);
            self.note(has_run && last_tries > 0, Seen::FaultRanInLastSeconds);
            for rival in &healthy {
                let margin = if has_waited(rival) { 9 } else { 19 } * SECOND;
                // A host whose clock is far ahead may have given up before the lock was free.
                let has_left = has_given_up(rival)
                    && rival.launch.deadline() + 9 * SECOND < command.launch.deadline();
                if rival.launch.at >= command.launch.at + margin || has_left {
                    continue;
                }
                require(!has_run || last_tries > 0, HEALTHY_FIRST)?;
                if rival.job.is_some() && command.launch.at <= rival.launch.at {
                    self.note(has_waited(rival), Seen::FaultYieldedToBadRun);
                    let is_delayed = rival.tries.last() > Some(&(rival.launch.at + 20 * SECOND));
                    self.note(is_delayed, Seen::FaultYieldedAfterHeldLock);
                }
            }
        }
        Ok(())
    }

    fn is_handicapped(&self, command: &Process) -> bool {
        let overlaps = |it: &Range<u64>| it.start <= exit(command).0 && command.launch.at <= it.end;
        self.handicaps.iter().any(overlaps)
    }

    fn check_command(
        &mut self,
        command: &Process,
        recorded: Option<RunResult>,
    ) -> Result<(), &'static str> {
        self.seen.insert(Seen::Exit(exit(command).1));
        if let Action::Exit(Verdict::Succeeded(run) | Verdict::Failed(run)) = command.once.action()
        {
            require(!command.tokens.contains(&run.token), NO_OWN_RIVAL)?;
            self.note(
                run.tick != command.launch.place().recorded(),
                Seen::ServedByOtherMinute,
            );
        }
        if let Some(result) = recorded {
            let attempt = Seen::SucceededInAttempt(command.once.attempt());
            self.note(result == RunResult::Succeeded, attempt);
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

fn has_waited(command: &Process) -> bool {
    command.steps.starts_with(&[Step::Read, Step::Pause])
}

fn has_given_up(command: &Process) -> bool {
    matches!(exit(command).1, Exit::GaveUp | Exit::NextTick)
}

pub(crate) fn exit(command: &Process) -> (u64, Exit) {
    command.exit.expect("every command ends")
}

pub(crate) fn recorded(command: &Process, runs: &BTreeMap<Token, Run>) -> Option<RunResult> {
    let run = command.tokens.iter().find_map(|token| runs.get(token));
    run.map(|run| run.result)
}

pub(crate) fn require(holds: bool, invariant: &'static str) -> Result<(), &'static str> {
    holds.then_some(()).ok_or(invariant)
}
