//! The boundaries of a start's wait for another run or for its database, and of further attempts.

use std::sync::Arc;

use lockd_protocol::client::runs::RunResult::{
    Failed, Lost, Running, Signalled, Succeeded, TimedOut,
};
use lockd_protocol::client::runs::{LoginUse, Run, RunResult, Timestamp};
use lockd_protocol::{Millis, Token};
use lockd_session::Time;
use lockd_session::once::{Action, Event, Fault, Once, Tick, Verdict};

use crate::plan::{MINUTE, Multiples, SECOND};
use crate::rule::{DAY, record, run};

const HOUR_S: u64 = 3_600;
const DAY_S: u64 = DAY / SECOND;

/// A daily command that starts five minutes after its tick, with the world that answers it.
struct Start {
    once: Once,
    now: Time,
    reads: u64,
    closed_at: Option<u64>,
}

impl Start {
    fn new(attempts: u8) -> Start {
        let (started, calendar) = (Timestamp(DAY + 5 * MINUTE), Arc::new(Multiples(DAY)));
        let tick = Tick::by_calendar(started, calendar, Millis(10 * MINUTE));
        let tick = tick.expect("the calendar has a tick every day");
        let mut once = Once::for_tick(Time::default(), tick, false, 0);
        once.allow_attempts(attempts);
        once.yield_if_doubtful("here".to_owned());
        Start {
            once,
            now: Time::default(),
            reads: 0,
            closed_at: None,
        }
    }

    /// Answers from functions of the second, beside a free lock. Returns the second and the action
    /// with which the command records its run or exits.
    fn until_decided(
        &mut self,
        read: impl Fn(u64) -> Event,
        fault: impl Fn(u64) -> Option<Fault>,
    ) -> (u64, Action) {
        loop {
            let second = self.now.as_micros() / 1_000_000;
            let mut event = Event::Done;
            match self.once.action().clone() {
                Action::Read => (event, self.reads) = (read(second), self.reads + 1),
                Action::Examine => event = Event::Examined(fault(second)),
                Action::CloseOutput => self.closed_at = Some(second),
                Action::Pause(until) => self.now = until,
                Action::Acquire | Action::Release => {}
                decided => return (second, decided),
            }
            self.once.handle(self.now, event);
        }
    }

    fn beside(&mut self, read: impl Fn(u64) -> Event) -> (u64, Action) {
        self.until_decided(read, |_| None)
    }
}

/// Builds the tick's runs, the latest first, from their results in the order of time.
fn runs(results: &[RunResult]) -> Vec<Run> {
    let numbered = results.iter().zip(1..).map(|(result, token)| Run {
        token: Token(token),
        ..run(DAY, *result)
    });
    let mut runs = Vec::from_iter(numbered);
    runs.reverse();
    runs
}

fn read(results: &[RunResult]) -> Event {
    record(runs(results), None)
}

fn lost_after_an_hour(second: u64) -> Event {
    read(&[if second < HOUR_S { Running } else { Lost }])
}

#[test]
fn a_waiter_closes_its_output_and_reports_the_result_of_a_long_run() {
    for result in [Succeeded, Failed(1)] {
        let mut start = Start::new(1);
        let (at, action) = start.beside(|at| read(&[if at < HOUR_S { Running } else { result }]));
        let expected = match result {
            Succeeded => Verdict::Succeeded(runs(&[result]).remove(0)),
            _ => Verdict::Failed(runs(&[result]).remove(0)),
        };
        assert_eq!((action, start.closed_at), (Action::Exit(expected), Some(0)));
        assert!((HOUR_S..=HOUR_S + 3).contains(&at), "{at}");
        assert!(start.reads < HOUR_S / 2, "{}", start.reads);
    }
}

#[test]
fn a_waiter_ends_at_the_next_tick_without_its_run_or_after_a_long_silence() {
    let exit = Action::Exit;
    let hung = Start::new(2).beside(|_| read(&[Running]));
    assert_eq!(hung, (DAY_S - 300, exit(Verdict::NextTick)));
    let forgotten = Start::new(2).beside(|at| match at {
        0 => read(&[Running]),
        _ => Event::Read(None),
    });
    assert_eq!(forgotten.1, exit(Verdict::Forgotten));
    for (silence, expected) in [(290, Action::RecordStart), (301, exit(Verdict::GaveUp))] {
        let (_, action) = Start::new(2).beside(|at| match at.checked_sub(HOUR_S) {
            Some(since) if since < silence => Event::NoAnswer,
            _ => lost_after_an_hour(at),
        });
        assert_eq!(action, expected, "{silence}");
    }
}

#[test]
fn a_loss_after_an_hour_is_followed_under_the_lost_runs_tick() {
    let mut start = Start::new(2);
    let (at, action) = start.beside(lost_after_an_hour);
    assert!((HOUR_S + 2..=HOUR_S + 5).contains(&at), "{at}");
    assert_eq!((action, start.closed_at), (Action::RecordStart, None));
    assert_eq!(
        (start.once.attempt(), start.once.tick()),
        (2, Timestamp(DAY))
    );
}

#[test]
fn a_waiter_closes_its_output_when_the_last_attempt_has_started() {
    let mut start = Start::new(2);
    start.beside(|at| match at {
        ..10 => read(&[Running]),
        10..20 => read(&[Lost, Running]),
        _ => read(&[Lost, Succeeded]),
    });
    assert!(start.closed_at >= Some(10));
}

#[test]
fn an_attempt_follows_only_bad_runs_of_the_same_tick_below_the_limit() {
    let unfenced = Run {
        login: LoginUse::Unused,
        ..run(DAY, Succeeded)
    };
    let behind_other_tick = [vec![run(0, Lost)], runs(&[Lost])].concat();
    for (attempts, answer, follows) in [
        (1, read(&[Lost]), false),
        (2, read(&[Lost]), true),
        (2, read(&[TimedOut]), true),
        (2, read(&[Signalled(15)]), true),
        (2, read(&[Lost, Lost]), false),
        (9, read(&[Failed(1); 8]), true),
        (9, read(&[Failed(1); 9]), false),
        (9, read(&[Succeeded, Failed(1)]), false),
        (9, record(runs(&[Lost]), Some(run(DAY, Succeeded))), false),
        (9, record(runs(&[Lost]), Some(run(0, Succeeded))), true),
        (9, record(vec![unfenced], None), false),
        (9, record(behind_other_tick, None), false),
    ] {
        let (_, action) = Start::new(attempts).beside(|_| answer.clone());
        let has_failed = matches!(action, Action::Exit(Verdict::Failed(_)));
        let decision = (action == Action::RecordStart, has_failed);
        assert_eq!(decision, (follows, !follows), "{attempts}, {answer:?}");
    }
}

#[test]
fn a_run_that_is_recorded_after_the_next_tick_does_not_start() {
    let mut start = Start::new(2);
    start.beside(|_| read(&[Lost]));
    let next_tick = Time::from_micros((DAY_S - 300) * 1_000_000);
    start.once.handle(next_tick, Event::Done);
    let (_, action) = start.beside(|_| Event::NoAnswer);
    assert_eq!(action, Action::Exit(Verdict::NextTick));
}

#[test]
fn a_start_waits_for_its_database_until_the_last_ten_seconds_of_its_patience() {
    let down_until = |end: u64| move |at| (at < end).then_some(Fault::Database);
    for (back, expected) in [
        (0, 0..=0),
        (40, 40..=41),
        (280, 280..=281),
        (DAY_S, 290..=290),
    ] {
        let (at, action) = Start::new(1).until_decided(|_| Event::Read(None), down_until(back));
        assert!(expected.contains(&at), "{back}: {at}");
        assert_eq!(action, Action::RecordStart);
    }
    // The gateway notices the outage a second after it has ended the first run.
    let outage = |at| (at > HOUR_S).then_some(Fault::Database);
    let (at, action) = Start::new(2).until_decided(lost_after_an_hour, outage);
    assert!((HOUR_S + 290..=HOUR_S + 293).contains(&at), "{at}");
    assert_eq!(action, Action::RecordStart);
}

#[test]
fn a_broken_machine_yields_again_when_the_database_is_back() {
    let fault = |at| {
        Some(if at < 40 {
            Fault::Database
        } else {
            Fault::Local
        })
    };
    let (at, _) = Start::new(1).until_decided(|_| Event::Read(None), fault);
    assert!((60..=61).contains(&at), "{at}");
}
