//! Replays schedules over a year, as three schedulers start them.
//!
//! The schedulers are restated here without croner: they go through each day's wall-clock times.

use std::collections::BTreeMap;

use jiff::civil::{Date, date};
use jiff::tz::AmbiguousOffset;
use lockd_client::core::once::{Notice, Tick};

use super::tests::{LATE, Record, SECOND, calendar};
use super::*;

/// The schedules of public projects, among them Zulip, GitLab, Mastodon, Wikimedia and Debian.
const PUBLIC: &[&str] = &[
    "* * * * *",
    "*/15 8-18 * * 1-5",
    "*/30 * * * *",
    "*/5 * * * *",
    "*/5 6-23 * * *",
    "0 0 * * *",
    "0 0 * * 0",
    "0 0 * * 1",
    "0 14 * * 1-6",
    "0 15 * * *",
    "0 18 * * *",
    "0 2 * * *",
    "0 22 * * *",
    "0 4 1 * *",
    "0 4 1,15 * *",
    "0 5 */3 * *",
    "0 6 * * *",
    "0 6 * * 1",
    "0,10,20,30,40,50 * * * *",
    "15 4 * * 2-6",
    "20 */3 * * *",
    "22,52 * * * *",
    "25 16,4 * * *",
    "25 6 * * *",
    "30 14 * * *",
    "30 7,13 * * 1-6",
    "35 7 * * *",
    "40 */4 * * *",
    "42 6 14,28 * *",
    "45 7 * * 4",
    "47 0-7,9-23 * * *",
    "5 * * * *",
    "52 6 1 * *",
    "55 20 2-31/2 * *",
    "8 6 * * *",
    "9 * * * *",
];

/// Schedules with times that clock changes skip or repeat.
const AT_CHANGES: &[&str] = &[
    "30 2 * * *",
    "30 1 * * *",
    "0 */2 * * *",
    "0,59 * * * *",
    "*/15 1-3 * * *",
    "30 2,14 * * *",
    "0,30 0-3,23 * * *",
    "30 2 13 * 0",
];

const ZONES: [&str; 3] = ["Europe/Berlin", "America/New_York", "Australia/Sydney"];

#[derive(Clone, Copy, Debug)]
enum Scheduler {
    Cron,
    Systemd,
    Kubernetes,
}

/// The reason why an instant belongs to a schedule.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Plain,
    /// The instant is a clock change that skips a scheduled time.
    Skipped,
    FirstOfTwo,
    SecondOfTwo,
}

impl Scheduler {
    const ALL: [Scheduler; 3] = [Scheduler::Cron, Scheduler::Systemd, Scheduler::Kubernetes];

    fn starts(self, kind: Kind, has_star: bool) -> bool {
        match (kind, self) {
            (Kind::Plain | Kind::FirstOfTwo, _) | (Kind::SecondOfTwo, Self::Kubernetes) => true,
            (Kind::Skipped, Self::Cron) => !has_star,
            (Kind::SecondOfTwo, Self::Cron) => has_star,
            _ => false,
        }
    }
}

/// Returns the values of each field.
fn fields(expression: &str) -> [Vec<i8>; 5] {
    let mut fields = expression.split(' ');
    ["0-59", "0-23", "1-31", "1-12", "0-6"].map(|all| {
        let field = fields.next().unwrap().replace('*', all);
        Vec::from_iter(field.split(',').flat_map(|part| {
            let (range, step) = part.split_once('/').unwrap_or((part, "1"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            (first.parse::<i8>().unwrap()..=last.parse().unwrap()).step_by(step.parse().unwrap())
        }))
    })
}

fn instants(expression: &str, zone: &TimeZone, days: &[Date]) -> BTreeMap<Timestamp, Kind> {
    let [minutes, hours, dates, months, weekdays] = fields(expression);
    let is_scheduled = |day: &&Date| {
        let by_date = dates.contains(&day.day());
        let by_weekday = weekdays.contains(&day.weekday().to_sunday_zero_offset());
        let takes_either = dates.len() < 31 && weekdays.len() < 7;
        let matches = (by_date && by_weekday) || (takes_either && (by_date || by_weekday));
        matches && months.contains(&day.month())
    };
    let times = || hours.iter().flat_map(|h| minutes.iter().map(|m| (*h, *m)));
    let days = days.iter().filter(is_scheduled);
    let mut found = BTreeMap::new();
    let mut add = |at, kind| found.insert(timestamp(at).unwrap(), kind);
    for wall in days.flat_map(|day| times().map(|(h, m)| day.at(h, m, 0, 0))) {
        let resolved = zone.to_ambiguous_timestamp(wall);
        let at = resolved.earlier().unwrap();
        match resolved.offset() {
            AmbiguousOffset::Unambiguous { .. } => add(at, Kind::Plain),
            AmbiguousOffset::Gap { .. } => add(
                zone.following(at).next().unwrap().timestamp(),
                Kind::Skipped,
            ),
            AmbiguousOffset::Fold { .. } => {
                add(at, Kind::FirstOfTwo);
                add(resolved.later().unwrap(), Kind::SecondOfTwo)
            }
        };
    }
    found
}

/// Checks each start, and also what it would find if the previous one had been dropped.
fn replay(expression: &str, zone: &str, scheduler: Scheduler, days: &[Date]) -> usize {
    let cron = calendar(expression, zone);
    let has_star = expression.split(' ').take(2).any(|it| it.starts_with('*'));
    let mut starts = instants(expression, &cron.zone, days);
    starts.retain(|_, kind| scheduler.starts(*kind, has_star));
    let (mut record, mut dropped) = (Record::default(), None);
    for (&time, &kind) in &starts {
        let case = (expression, zone, scheduler, instant(time), kind);
        let at = Timestamp(time.0 + SECOND);
        let tick = Tick::by_calendar(at, cron.clone(), LATE).unwrap();
        if let Some((previous, job)) = dropped.take() {
            let missed = Notice::Missed(vec![previous]);
            assert_eq!(tick.notices(&job, at, false), [missed], "{case:?}");
        }
        if let Some(job) = &record.0 {
            let is_overdue = |after| job.is_overdue(Timestamp(time.0 + after));
            assert!(!is_overdue(LATE.0), "false alert: {case:?}");
            assert_eq!(is_overdue(LATE.0 + 1), kind == Kind::Plain, "{case:?}");
            dropped = (kind == Kind::Plain).then(|| (time, job.clone()));
        }
        let silent_run = Scheduler::Cron.starts(kind, has_star).then(Vec::new);
        assert_eq!(record.start(&tick, at), silent_run, "{case:?}");
        assert_eq!(record.start(&tick, at), None, "doubled: {case:?}");
    }
    starts.len()
}

fn days_from(first: Date, count: usize) -> Vec<Date> {
    let days = std::iter::successors(Some(first), |day| day.tomorrow().ok());
    days.take(count).collect()
}

fn replay_year(is_wanted: impl Fn(usize) -> bool) {
    let year = days_from(date(2027, 1, 1), 365);
    for expression in [PUBLIC, AT_CHANGES].concat() {
        let [minutes, hours, ..] = fields(expression);
        if !is_wanted(minutes.len() * hours.len()) {
            continue;
        }
        // The schedulers differ only at clock changes, where another test tries each combination.
        for (zone, scheduler) in ZONES.into_iter().zip(Scheduler::ALL) {
            assert!(replay(expression, zone, scheduler, &year) >= 12);
        }
    }
}

#[test]
fn a_year_has_no_doubled_run_false_alert_or_unreported_drop() {
    replay_year(|starts_a_day| starts_a_day <= 8);
}

#[test]
#[ignore = "takes minutes"]
fn a_year_of_frequent_jobs_has_no_doubled_run_false_alert_or_unreported_drop() {
    replay_year(|starts_a_day| starts_a_day > 8);
}

#[test]
fn clock_changes_are_right_under_each_scheduler() {
    // The clocks of these two change by half an hour, and at midnight.
    for name in [&ZONES[..], &["Australia/Lord_Howe", "America/Santiago"]].concat() {
        let zone = &calendar("@daily", name).zone;
        let mut changes = zone.following("2027-01-01T00:00Z".parse().unwrap());
        for change in [(); 2].map(|()| changes.next().unwrap().timestamp()) {
            for expression in AT_CHANGES {
                let day = zone.to_datetime(change).date();
                let days = days_from(day.yesterday().unwrap(), 3);
                for scheduler in Scheduler::ALL {
                    replay(expression, name, scheduler, &days);
                }
            }
        }
    }
}
