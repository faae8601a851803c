//! The checks of the number and order of a tick's runs, and of the exit code 0.

use std::collections::BTreeMap;

use lockd_protocol::Token;
use lockd_protocol::client::runs::{Run, RunResult};
use paxos::sim::Violation;

use crate::judge::{exit, recorded, require};
use crate::process::{Exit, Process};

pub(crate) const AT_MOST_N: &str = "no tick has more runs than its --attempts";
pub(crate) const ONE_HOLDER: &str = "no two jobs work under a valid lease at the same time";
pub(crate) const NONE_AFTER_SUCCESS: &str = "no run follows a recorded success of its tick";
pub(crate) const ZERO_AFTER_SUCCESS: &str = "a command exits with 0 only after its tick's success";
pub(crate) const NONE_AFTER_NEXT_TICK: &str = "with --attempts, no run begins after the next tick";
pub(crate) const TAKES_OVER: &str = "a waiter follows a killed run within the TTL and 15 s";
const WAITS_UNTIL_NEXT_TICK: &str = "no command blames the next tick before that tick has come";
const KEEPS_OUTPUT: &str = "a command that has closed its output does not run the job";

/// Checks the jobs of all ticks, which share one lock.
pub(crate) fn check_holders(commands: &[Process]) -> Result<(), Violation> {
    let mut times = Vec::from_iter(commands.iter().filter_map(|it| it.held.clone()));
    // A job that a freeze has delayed beyond its lease is killed at once.
    times.retain(|time| !time.is_empty());
    times.sort_by_key(|time| time.start);
    match times.windows(2).find(|pair| pair[1].start < pair[0].end) {
        Some(pair) => Err(Violation::new(ONE_HOLDER, format!("{pair:?}"))),
        None => Ok(()),
    }
}

/// Checks the commands of one tick.
pub(crate) fn check_tick(
    commands: &[Process],
    runs: &BTreeMap<Token, Run>,
) -> Result<(), &'static str> {
    let allowed = commands.iter().map(|it| it.launch.attempts.into()).max();
    let has_run = |it: &&Process| it.job.is_some() || recorded(it, runs).is_some();
    require(
        Some(commands.iter().filter(has_run).count()) <= allowed,
        AT_MOST_N,
    )?;

    let tokens = commands.iter().flat_map(|it| &it.tokens);
    let own = BTreeMap::from_iter(tokens.filter_map(|token| runs.get_key_value(token)));
    let mut followed = own.values().rev().skip(1);
    require(
        followed.all(|run| run.result != RunResult::Succeeded),
        NONE_AFTER_SUCCESS,
    )?;

    let successes = commands
        .iter()
        .filter(|it| it.job == Some(RunResult::Succeeded));
    let succeeded_at = successes.filter_map(|it| it.job_end).min();
    for command in commands {
        let ((at, code), next_tick) = (exit(command), command.launch.next_tick());
        let has_succeeded = succeeded_at.is_some_and(|success| success <= at);
        require(!code.is_success() || has_succeeded, ZERO_AFTER_SUCCESS)?;
        require(
            code != Exit::NextTick || at >= next_tick,
            WAITS_UNTIL_NEXT_TICK,
        )?;
        if let Some(held) = &command.held {
            require(
                command.launch.attempts == 1 || held.start < next_tick,
                NONE_AFTER_NEXT_TICK,
            )?;
            require(!command.is_output_closed, KEEPS_OUTPUT)?;
        }
    }
    Ok(())
}
