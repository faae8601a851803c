//! The wording of the messages about a tick. No I/O.

use jiff::tz::TimeZone;
use lockd_client::core::once::{FAULT_HEAD_START, Fault, MISSED_MAX, Notice, Tick, patience};
use lockd_client::protocol::LockName;
use lockd_client::protocol::client::runs::{Run, RunResult, Timestamp};

use super::cron::instant;
use crate::cli::exit::{self, Failure};
use crate::cli::lock::doubts::Doubt;
use crate::cli::reading::span_to_text;

/// The number of missed times that a warning lists; it counts the others.
const MISSED_LISTED: usize = 5;

/// Words the messages of one command.
pub(super) struct Messages<'a> {
    pub(super) name: &'a LockName,
    pub(super) tick: &'a Tick,
    /// The zone of `--cron`, or `None` with `--every`.
    pub(super) zone: Option<TimeZone>,
}

impl Messages<'_> {
    pub(super) fn not_run(&self, Failure { code, message }: Failure) -> Failure {
        let (name, tick) = (self.name, self.dates(&[self.tick.scheduled()]));
        Failure::new(code, format!("{name} was not run for {tick}: {message}"))
    }

    /// Explains to a command on `own_host` that `run` has served its tick.
    pub(super) fn served(&self, run: &Run, own_host: &str) -> String {
        // Another machine's start may just be delayed, but one scheduler starts a tick only once.
        let is_second_start = run.host == own_host && self.tick.is_apart_from(run, own_host);
        let (tick, hint) = match self.zone {
            Some(_) if self.tick.is_off_schedule() => (
                self.tick.scheduled(),
                "; this start is far from that time, so check that --cron and the time zone \
                 (--timezone, or else TZ) match the scheduler's",
            ),
            Some(_) => (self.tick.scheduled(), ""),
            None if is_second_start && !run.result.is_bad() => {
                (run.tick, "; by --every, both starts are one tick")
            }
            None => (run.tick, ""),
        };
        format!(
            "{} was not run again: its run for {} on {} {}{hint}; to repeat it by hand, add \
             --again",
            self.name,
            self.dates(&[tick]),
            run.host,
            state(run)
        )
    }

    /// Explains that the next tick has come, while `run` was this tick's latest.
    pub(super) fn overtaken(&self, run: &Run) -> Failure {
        let message = format!(
            "the next tick has come, and this tick's run on {} {}; check `lockd runs`",
            run.host,
            state(run)
        );
        Failure::new(exit::NOT_ACQUIRED, message)
    }

    /// Explains why the job runs although `previous` had the same tick.
    pub(super) fn further_attempt(&self, attempt: usize, previous: &Run) -> String {
        format!(
            "{} starts attempt {attempt} for {}, because its run on {} {}",
            self.name,
            self.dates(&[self.tick.scheduled()]),
            previous.host,
            state(previous)
        )
    }

    pub(super) fn doubt(&self, Doubt { fault, text }: &Doubt) -> String {
        let name = self.name;
        match fault {
            Fault::Local => format!(
                "warning: {name} lets other machines go first, for up to {} once the lock is \
                 free: {text}",
                humantime::format_duration(FAULT_HEAD_START)
            ),
            Fault::Database => format!(
                "warning: {name} waits for its database, for up to {}: {text}",
                humantime::format_duration(patience(self.tick.every()))
            ),
        }
    }

    pub(super) fn warning(&self, notice: &Notice) -> String {
        let text = match notice {
            Notice::Missed(times) => {
                let (listed, others) = times.split_at(times.len().min(MISSED_LISTED));
                let others = match others.len() {
                    0 => String::new(),
                    count if times.len() < MISSED_MAX => format!(", and {count} more"),
                    count => format!(", and at least {count} more"),
                };
                format!(
                    "has missed {}{others}; lockd repeats no missed run, so check whether that \
                     work is still needed",
                    self.dates(listed)
                )
            }
            Notice::Late(delay) => format!(
                "starts {} late for {}; if that is usual, check that --cron and --timezone match \
                 the scheduler, or raise --late",
                span_to_text(*delay),
                self.dates(&[self.tick.scheduled()])
            ),
            Notice::Close(run) => format!(
                "runs again within half an interval of its success at {} on {}{}",
                self.dates(&[run.tick]),
                run.host,
                match self.zone {
                    Some(_) =>
                        ", which had another schedule; give all machines the same --cron and \
                         --timezone",
                    None => "; if both starts were meant as one run, replace --every with --cron",
                }
            ),
        };
        format!("warning: {} {text}", self.name)
    }

    /// Lists times as the scheduler's clock shows them, or without `--cron` in UTC.
    fn dates(&self, times: &[Timestamp]) -> String {
        let date = |time: &Timestamp| match self.zone.clone().zip(instant(*time)) {
            Some((zone, at)) => {
                // A copied `/etc/localtime` has no name, but its offsets have abbreviations.
                let format = zone.iana_name().map_or("%F %R %Z", |_| "%F %R");
                at.to_zoned_datetime(zone).strftime(format).to_string()
            }
            None => humantime::format_rfc3339_seconds((*time).into()).to_string(),
        };
        let dates = Vec::from_iter(times.iter().map(date)).join(", ");
        match self.zone.as_ref().and_then(TimeZone::iana_name) {
            Some(zone) => format!("{dates} {zone}"),
            None => dates,
        }
    }
}

/// Words a run's result as a predicate.
fn state(run: &Run) -> String {
    match run.result {
        RunResult::Running => "is in progress".to_owned(),
        RunResult::Lost => "was lost".to_owned(),
        _ if run.left_login_unused() => {
            "has done its work, but unfenced, without using its login".to_owned()
        }
        result => format!("has {result}"),
    }
}
