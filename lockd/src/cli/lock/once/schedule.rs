//! The flags that give a job's schedule: `--cron` or `--every`, and their options.

use std::env;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::tz::{TimeZone, TimeZoneDatabase};
use lockd_client::core::once::{TICK, Tick};
use lockd_client::protocol::Millis;
use lockd_client::protocol::client::runs::{Schedule, Timestamp};
use lockd_client::protocol::limits::OVERDUE_MARGIN_MIN_MS;
use lockd_runtime::durations;

use super::cron::{Cron, Expression};
use crate::cli::exit::Failure;

#[derive(Debug, clap::Args)]
pub(super) struct ScheduleArgs {
    /// The scheduler's own expression, in quotes: a crontab's five fields, such as '0 3 * * *', or
    /// a name such as @daily
    #[arg(long, value_name = "EXPRESSION", conflicts_with_all = ["every", "overdue_after"])]
    cron: Option<Expression>,
    /// The time zone in which the scheduler reads --cron, such as Europe/Berlin; by default this
    /// machine's, or the one in TZ. Debian's cron uses the machine's, even if the crontab sets TZ
    #[arg(long, value_name = "ZONE", value_parser = named_zone, conflicts_with = "every")]
    timezone: Option<TimeZone>,
    /// Report the job as overdue if no run has started this long after a time of --cron; by default
    /// 10m
    #[arg(long, value_name = "TIME", value_parser = durations::parse)]
    #[arg(conflicts_with = "every")]
    late: Option<Duration>,
    /// Instead of --cron: the schedule's shortest interval, such as 5m or 1d; at least a minute
    #[arg(long, value_name = "TIME", value_parser = durations::parse)]
    every: Option<Duration>,
    /// With --every: report the job as overdue if no run starts for this long; by default --every
    /// plus a tenth, and at least ten minutes more
    #[arg(long, value_name = "TIME", value_parser = durations::parse)]
    overdue_after: Option<Duration>,
}

impl ScheduleArgs {
    /// Returns the tick of a start, and with `--cron` the time zone.
    pub(super) fn place(&self, started: Timestamp) -> Result<(Tick, Option<TimeZone>), Failure> {
        let Some(expression) = self.cron.clone() else {
            return Ok((Tick::by_interval(started, self.interval()?), None));
        };
        let late = self.late.map_or(Millis(OVERDUE_MARGIN_MIN_MS), millis);
        if late == Millis(0) {
            return Err(Failure::usage(
                "--late must be more than 0, or each run would be late: give the longest usual \
                 delay, such as 2m",
            ));
        }
        let zone = self.timezone.clone().map_or_else(own_zone, Ok)?;
        let cron = Arc::new(Cron { expression, zone });
        match Tick::by_calendar(started, cron.clone(), late) {
            Some(tick) => Ok((tick, Some(cron.zone.clone()))),
            None => Err(Failure::usage(
                "--cron has no scheduled times around the present: check this machine's clock",
            )),
        }
    }

    fn interval(&self) -> Result<Schedule, Failure> {
        let Some(every) = self.every.map(millis) else {
            return Err(Failure::usage(
                "the job's schedule is missing: repeat the scheduler's expression, as in \
                 --cron '0 3 * * *', or give an interval with --every",
            ));
        };
        if every < TICK {
            return Err(Failure::usage(
                "--every must be at least 1m, because ticks are whole minutes: for more frequent \
                 work, run a loop under `lockd lock`",
            ));
        }
        match self.overdue_after.map(millis) {
            None => Ok(Schedule::regular(every)),
            Some(overdue_after) if overdue_after > every => Ok(Schedule {
                every,
                overdue_after,
            }),
            Some(_) => Err(Failure::usage(
                "--overdue-after must be longer than --every, because it counts from the last \
                 run's start: give the schedule's longest gap, and a margin",
            )),
        }
    }
}

/// Looks a zone up in the machine's database, which the scheduler uses too, and then in lockd's.
fn named_zone(name: &str) -> Result<TimeZone, &'static str> {
    let zone = TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    let zone = zone.ok().filter(|zone| !zone.is_unknown());
    zone.ok_or("no such time zone is known; write a name such as Europe/Berlin or UTC")
}

/// Returns this machine's zone. A machine that names none, like many containers, has UTC.
fn own_zone() -> Result<TimeZone, Failure> {
    TimeZone::try_system().or_else(|_| {
        let source = match env::var_os("TZ") {
            Some(name) => format!("TZ={name:?}"),
            None if Path::new("/etc/localtime").exists() => "/etc/localtime".to_owned(),
            None => return Ok(TimeZone::UTC),
        };
        Err(Failure::usage(format!(
            "{source} is no known time zone: correct it, or name the scheduler's with --timezone"
        )))
    })
}

fn millis(span: Duration) -> Millis {
    Millis(span.as_millis().try_into().unwrap_or(u64::MAX))
}
