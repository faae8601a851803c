//! Expressions, and the accidents of real schedulers, on a record without a cell.

use std::sync::Arc;

use jiff::tz::TimeZoneDatabase;
use lockd_client::core::once::{MISSED_MAX, Notice, Tick};
use lockd_client::protocol::client::runs::{Job, LoginUse, Run, RunResult, Schedule};
use lockd_client::protocol::limits::RUNS_KEPT;
use lockd_client::protocol::{Millis, Token};

use super::*;

pub(super) const SECOND: u64 = 1_000;
pub(super) const MINUTE: u64 = 60 * SECOND;
pub(super) const HOUR: u64 = 60 * MINUTE;
pub(super) const DAY: u64 = 24 * HOUR;
pub(super) const LATE: Millis = Millis(10 * MINUTE);

/// 03:00 UTC on Monday, 7 June 2027.
const NIGHT: u64 = 1_812_337_200 * SECOND;
const NIGHTLY: &str = "0 3 * * *";

pub(super) fn calendar(expression: &str, zone: &str) -> Arc<Cron> {
    Arc::new(Cron {
        expression: expression.parse().expect(expression),
        zone: TimeZoneDatabase::bundled().get(zone).unwrap(),
    })
}

/// The record of a job whose runs succeed at once.
#[derive(Clone, Default)]
pub(super) struct Record(pub(super) Option<Job>);

impl Record {
    /// Returns the notices of the new run, or `None` if the tick is served.
    pub(super) fn start(&mut self, tick: &Tick, at: Timestamp) -> Option<Vec<Notice>> {
        let notices = match &self.0 {
            Some(job) if tick.serving(job).is_some() => return None,
            Some(job) => tick.notices(job, at, false),
            None => Vec::new(),
        };
        let run = Run {
            tick: tick.recorded(),
            host: String::new(),
            identity: String::new(),
            token: Token(at.0),
            start: at,
            end: Some(at),
            result: RunResult::Succeeded,
            login: LoginUse::NotGiven,
        };
        let mut runs = self.0.take().map(|job| job.runs).unwrap_or_default();
        runs.insert(0, run.clone());
        runs.truncate(RUNS_KEPT);
        self.0 = Some(Job {
            name: "job".parse().unwrap(),
            schedule: tick.schedule(at),
            runs,
            last_success: Some(run),
        });
        Some(notices)
    }

    fn cron(&mut self, expression: &str, at: u64) -> Option<Vec<Notice>> {
        self.start(&tick(expression, at), Timestamp(at))
    }

    fn every(&mut self, every: u64, at: u64) -> Option<Vec<Notice>> {
        let (at, schedule) = (Timestamp(at), Schedule::regular(Millis(every)));
        self.start(&Tick::by_interval(at, schedule), at)
    }
}

fn tick(expression: &str, at: u64) -> Tick {
    Tick::by_calendar(Timestamp(at), calendar(expression, "UTC"), LATE).unwrap()
}

#[test]
fn names_and_shorthands_mean_their_numbers() {
    for (written, meant) in [
        ("@daily", "0 0 * * *"),
        ("@midnight", "0 0 * * *"),
        ("@hourly", "0 * * * *"),
        ("@weekly", "0 0 * * 7"),
        ("@monthly", "0 0 1 * *"),
        ("@annually", "0 0 1 1 *"),
        (" 05\t03  * JUL,dec Mon-wed ", "5 3 * 7,12 1,2,3"),
        ("5/20 * * * *", "5,25,45 * * * *"),
        ("*/60 */24 * * *", "0 0 * * *"),
        ("0 3 ? * 5-7", "0 3 * * 0,5,6"),
        ("0 3 */1 * 1", "0 3 * * 1"),
        ("0 3 */10 */5 *", "0 3 1,11,21,31 1,6,11 *"),
        ("0 3 1-31 * 1", "0 3 * * *"),
    ] {
        let [one, other] = [written, meant].map(|it| calendar(it, "UTC"));
        let mut time = Timestamp(NIGHT);
        for _ in 0..50 {
            assert_eq!(one.after(time), other.after(time), "{written}");
            time = one.after(time).unwrap();
        }
    }
}

#[test]
fn wrong_and_ambiguous_expressions_are_refused() {
    for (text, advice) in [
        ("", "0 fields"),
        ("0 3 * *", "4 fields"),
        ("0 0 3 * * *", "6 fields"),
        ("1d", "five fields"),
        ("@every 1h", "five fields"),
        ("@dayly", "@daily"),
        ("@reboot", "lockd lock"),
        ("CRON_TZ=UTC 0 3 * * *", "--timezone"),
        ("60 3 * * *", "the minute `60`"),
        ("0 24 * * *", "the hour `24`"),
        ("0 3 0 * *", "the day `0`"),
        ("0 3 * * 8", "the weekday `8`"),
        ("*/0 * * * *", "the minute"),
        ("0 22-2 * * *", "a rising range"),
        ("0 3 * * fri-mon", "the weekday"),
        ("0~30 3 * * *", "the minute"),
        ("H 3 * * é", "the minute `H`"),
        ("0 3 L * *", "extension"),
        ("0 3 15W * *", "extension"),
        ("0 3 * * 5#2", "extension"),
        ("0 3 1 * +1", "extension"),
        ("0 3 */2 * 1", "disagree"),
        ("0 3 1-7 * */7", "disagree"),
        ("0 3 1,* * mon", "disagree"),
        ("0 3 30 2 *", "never comes"),
        ("0 3 31 apr,jun *", "never comes"),
    ] {
        let error = text.parse::<Expression>().expect_err(text);
        assert!(error.contains(advice), "{text}: {error}");
    }
}

#[test]
fn a_clock_outside_the_calendar_has_no_tick() {
    for at in [0, NIGHT * 100, u64::MAX] {
        let nightly = calendar(NIGHTLY, "Europe/Berlin");
        assert!(Tick::by_calendar(Timestamp(at), nightly, LATE).is_none());
    }
}

#[test]
fn a_start_may_be_early_by_a_twelfth_of_the_gap_and_at_most_30_seconds() {
    for (expression, gap, early) in [
        ("* * * * *", MINUTE, 5 * SECOND),
        ("*/5 * * * *", 5 * MINUTE, 25 * SECOND),
        (NIGHTLY, DAY, 30 * SECOND),
    ] {
        let earliest = NIGHT - early;
        assert_eq!(tick(expression, earliest).recorded().0, NIGHT);
        assert_eq!(tick(expression, earliest - 1).scheduled().0, NIGHT - gap);
    }
}

#[test]
fn a_served_start_is_mentioned_after_late_or_after_50_seconds_on_the_same_host() {
    let mut record = Record::default();
    record.cron(NIGHTLY, NIGHT + HOUR);
    let run = &record.0.unwrap().runs[0];
    for (host, silent) in [(run.host.as_str(), 50 * SECOND), ("other", LATE.0)] {
        let is_apart = |delay| tick(NIGHTLY, run.start.0 + delay).is_apart_from(run, host);
        assert!(!is_apart(silent) && is_apart(silent + 1), "{host}");
    }
}

#[test]
fn a_catch_up_is_late_and_does_not_disturb_the_next_tick() {
    let mut record = Record::default();
    assert_eq!(record.cron(NIGHTLY, NIGHT - DAY - HOUR), Some(vec![]));
    let late = Notice::Late(Millis(DAY - 31 * SECOND));
    // The command has to wait, so its run starts within the next tick's allowance.
    let catch_up = tick(NIGHTLY, NIGHT - 31 * SECOND);
    assert_eq!(
        record.clone().cron(NIGHTLY, NIGHT - 31 * SECOND),
        Some(vec![late])
    );
    assert!(record.start(&catch_up, Timestamp(NIGHT - SECOND)).is_some());
    assert_eq!(record.cron(NIGHTLY, NIGHT), Some(vec![]));
}

#[test]
fn a_changed_expression_warns_of_a_close_run_but_of_no_missed_time() {
    let mut record = Record::default();
    record.cron(NIGHTLY, NIGHT);
    let then = |expression, after| record.clone().cron(expression, NIGHT + after).unwrap();
    assert!(matches!(
        then("0 5 * * *", 2 * HOUR)[..],
        [Notice::Close(_)]
    ));
    assert_eq!(then("0 5 * * *", DAY + 2 * HOUR), []);
    assert_eq!(then("@hourly", 9 * HOUR), []);
    let after_years = then(NIGHTLY, 9_999 * DAY);
    assert!(matches!(&after_years[..], [Notice::Missed(it)] if it.len() == MISSED_MAX));
}

#[test]
fn switching_machines_from_an_interval_adds_no_doubled_or_lost_run() {
    let delays = [-20, -3, 0, 1, 50, 70, 140, 600, 1_200, 1_260];
    for (expression, every) in [
        (NIGHTLY, DAY),
        ("@hourly", HOUR),
        ("*/5 * * * *", 5 * MINUTE),
    ] {
        let starts = delays.map(|it| NIGHT.saturating_add_signed(it * 1_000));
        let starts = || starts.into_iter().filter(|it| *it < NIGHT + every / 2);
        for pair in starts().flat_map(|one| starts().map(move |other| [one, other])) {
            let runs = |switched: [bool; 2]| {
                let mut record = Record::default();
                [0, every, 2 * every].map(|tick| {
                    let runs = [0, 1].map(|host| match switched[host] {
                        true => record.cron(expression, pair[host] + tick),
                        false => record.every(every, pair[host] + tick),
                    });
                    runs.iter().flatten().count()
                })
            };
            let before = runs([false, false]);
            for mixed in [[true, false], [false, true]].map(runs) {
                let is_no_worse = |tick: usize| mixed[tick] == 1 || mixed[tick] == before[tick];
                assert!(
                    (0..3).all(is_no_worse),
                    "{expression} at {pair:?}: {mixed:?}, {before:?}"
                );
            }
            assert_eq!(runs([true, true]), [1; 3], "{expression} at {pair:?}");
        }
    }
}
