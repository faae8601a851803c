//! The boundaries of the rules that decide whether a tick is served, and which machine waits.

use std::ops::Range;

use lockd_protocol::client::runs::{Job, LoginUse, Run, RunResult, Schedule, Timestamp};
use lockd_protocol::{Millis, Token};
use lockd_session::Time;
use lockd_session::once::{Action, Event, Fault, Once, Verdict};

use crate::cell::lock;
use crate::plan::MINUTE;

pub(crate) const DAY: u64 = 24 * 60 * MINUTE;

/// The tick of the remembered run.
const NOON: u64 = DAY / 2;

const START: Time = Time::from_micros(0);

pub(crate) fn run(tick: u64, result: RunResult) -> Run {
    Run {
        tick: Timestamp(tick),
        host: String::new(),
        identity: String::new(),
        token: Token(1),
        start: Timestamp(tick),
        end: None,
        result,
        login: LoginUse::NotGiven,
    }
}

pub(crate) fn record(runs: Vec<Run>, last_success: Option<Run>) -> Event {
    let (name, schedule) = (lock(), Schedule::regular(Millis(DAY)));
    Event::Read(Some(Box::new(Job {
        name,
        schedule,
        runs,
        last_success,
    })))
}

fn once(wall: u64, every: u64, again: bool) -> Once {
    Once::new(START, Timestamp(wall), Millis(every), again, 0)
}

fn after(once: &mut Once, event: Event) -> Action {
    once.handle(START, event);
    once.action().clone()
}

#[test]
fn a_run_serves_ticks_below_half_the_interval_and_up_to_ten_minutes_away() {
    // Each interval with the number of served minutes on either side of the run's own.
    for (every, minutes) in [
        (MINUTE, 0),
        (2 * MINUTE, 0),
        (2 * MINUTE + 1, 1),
        (4 * MINUTE, 1),
        (5 * MINUTE, 2),
        (20 * MINUTE, 9),
        (21 * MINUTE, 10),
        (DAY, 10),
        (u64::MAX, 10),
    ] {
        let served = NOON - minutes * MINUTE..NOON + (minutes + 1) * MINUTE;
        for wall in [served.start - 1, served.start, served.end - 1, served.end] {
            for result in [RunResult::Running, RunResult::Succeeded, RunResult::Lost] {
                let expected = match result {
                    _ if !served.contains(&wall) => Action::Acquire,
                    RunResult::Running => Action::CloseOutput,
                    RunResult::Lost => Action::Exit(Verdict::Failed(run(NOON, result))),
                    _ => Action::Exit(Verdict::Succeeded(run(NOON, result))),
                };
                let read = record(vec![run(NOON, result)], None);
                let action = after(&mut once(wall, every, false), read);
                assert_eq!(action, expected, "every {every}, started at {wall}");
            }
        }
    }
}

#[test]
fn the_latest_remembered_run_of_a_tick_decides() {
    let (good, bad) = (
        || run(NOON, RunResult::Succeeded),
        || run(NOON, RunResult::Lost),
    );
    let other = || run(u64::MAX, RunResult::Lost);
    for (runs, expected) in [
        (vec![good(), bad()], Verdict::Succeeded(good())),
        (vec![other(), bad(), good()], Verdict::Failed(bad())),
        (vec![other()], Verdict::Succeeded(good())),
    ] {
        let action = after(&mut once(NOON, DAY, false), record(runs, Some(good())));
        assert_eq!(action, Action::Exit(expected));
    }
}

#[test]
fn again_runs_a_served_tick_but_waits_for_the_lock() {
    let read = |result| record(vec![run(NOON, result)], None);
    let once = &mut once(NOON, DAY, true);
    assert_eq!(after(once, read(RunResult::Running)), Action::Acquire);
    assert!(matches!(after(once, Event::Declined), Action::Pause(_)));
    for (event, expected) in [
        (Event::Done, Action::Read),
        (read(RunResult::Failed(1)), Action::Acquire),
        (Event::Done, Action::Read),
        (read(RunResult::Failed(1)), Action::RecordStart),
        (Event::Done, Action::RunJob),
        (Event::Done, Action::RecordEnd),
        (Event::Done, Action::Release),
        (Event::Done, Action::Exit(Verdict::Ran)),
    ] {
        assert_eq!(after(once, event), expected);
    }
}

#[test]
fn a_command_gives_up_after_its_interval_or_five_minutes() {
    for (every, patience) in [(MINUTE, MINUTE), (DAY, 5 * MINUTE)] {
        for event in [Event::NoAnswer, Event::Read(None)] {
            for waited in [patience - 1, patience] {
                let mut once = once(NOON, every, false);
                once.handle(Time::from_micros(waited * 1_000), event.clone());
                let has_given_up = *once.action() == Action::Exit(Verdict::GaveUp);
                assert_eq!(has_given_up, waited == patience, "{every}, {event:?}");
            }
        }
    }
}

/// Returns the second at which a minutely command first tries the lock.
fn competes_at(has_fault: bool, first_read_s: u64, reads: [Event; 2]) -> u64 {
    let (mut once, host) = (once(NOON, MINUTE, false), String::new());
    once.yield_if_doubtful(host);
    let [first, later] = reads;
    let mut now = Time::from_micros(first_read_s * 1_000_000);
    once.handle(now, first);
    loop {
        let event = match *once.action() {
            Action::Pause(until) => {
                now = until;
                Event::Done
            }
            Action::Examine => Event::Examined(has_fault.then_some(Fault::Local)),
            Action::Read => later.clone(),
            _ => break,
        };
        once.handle(now, event);
    }
    assert_eq!(*once.action(), Action::Acquire);
    now.as_micros().div_ceil(1_000_000)
}

#[test]
fn a_faulty_machine_waits_twenty_seconds_but_keeps_time_to_compete() {
    for (first_read, expected) in [(0, 20), (25, 45), (45, 50), (55, 55)] {
        let reads = || [Event::Read(None), Event::Read(None)];
        assert_eq!(competes_at(true, first_read, reads()), expected);
        assert_eq!(competes_at(false, first_read, reads()), first_read);
    }
}

/// Returns the seconds in which a faulty machine's minutely command gets the lock, up to its run.
fn grants_beside(held_s: &Range<u64>, may_read_lock: bool) -> Vec<u64> {
    let mut once = once(NOON, MINUTE, false);
    once.yield_if_doubtful(String::new());
    let (mut now, mut grants, mut is_holder) = (START, Vec::new(), false);
    loop {
        let second = now.as_micros() / 1_000_000;
        let mut event = Event::Done;
        match *once.action() {
            Action::Read => {
                if may_read_lock && once.watches_lock() {
                    once.observe_lock(now, held_s.contains(&second));
                }
                event = Event::Read(None);
            }
            Action::Examine => event = Event::Examined(Some(Fault::Local)),
            Action::Acquire if held_s.contains(&second) => event = Event::Declined,
            Action::Acquire => {
                grants.push(second);
                is_holder = true;
            }
            Action::Release => is_holder = false,
            Action::Pause(until) if !is_holder => now = until,
            Action::RecordStart => return grants,
            ref other => panic!("{other:?} after {second} s"),
        }
        once.handle(now, event);
    }
}

#[test]
fn a_faulty_machine_waits_again_from_a_release_but_not_into_its_last_ten_seconds() {
    for (held, run) in [
        (0..5, 25),
        (5..19, 39),
        (0..25, 45),
        (0..45, 50),
        (0..57, 57),
    ] {
        assert_eq!(grants_beside(&held, true), [run], "{held:?}");
    }
}

#[test]
fn a_faulty_machine_that_may_not_read_the_lock_returns_its_first_grant_after_a_holder() {
    assert_eq!(grants_beside(&(0..0), false), [20]);
    assert_eq!(grants_beside(&(0..25), false), [25, 45]);
    assert_eq!(grants_beside(&(0..57), false), [57]);
}

#[test]
fn only_a_machines_own_latest_run_makes_it_doubtful() {
    use RunResult::{Failed, Lost, Running, Succeeded, TimedOut};
    let own = |result| run(0, result);
    let other = |result| Run {
        host: "other".to_owned(),
        ..own(result)
    };
    for (runs, expected) in [
        (vec![own(Failed(1))], 10),
        (vec![own(TimedOut), own(Succeeded)], 10),
        (vec![other(Succeeded), own(Lost)], 10),
        (vec![own(Succeeded), own(Lost)], 0),
        (vec![own(Running)], 0),
        (vec![other(Lost)], 0),
    ] {
        let reads = [record(runs.clone(), None), Event::Read(None)];
        assert_eq!(competes_at(false, 0, reads), expected, "{runs:?}");
    }
}

#[test]
fn a_run_that_fails_after_the_first_read_delays_nobody() {
    let once = &mut once(NOON, DAY, false);
    once.yield_if_doubtful(String::new());
    for result in [RunResult::Running, RunResult::TimedOut] {
        after(once, record(vec![run(0, result)], None));
        assert_eq!(after(once, Event::Examined(None)), Action::Acquire);
        after(once, Event::Declined);
        after(once, Event::Done);
    }
}
