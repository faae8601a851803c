//! Tests of deadlock detection: waits that would never end are refused, and no other wait is.

use lockd_protocol::client::InCircle;

use super::*;

fn mine(acquire: Acquire) -> Acquire {
    owned("main", 1, acquire)
}

fn cycle(effects: &[Effect]) -> Vec<(u64, String)> {
    match refusal(effects) {
        Some(Refusal::Deadlock(cycle)) => cycle
            .into_iter()
            .map(
                |InCircle {
                     session, waits_for, ..
                 }| (session.0, waits_for.to_string()),
            )
            .collect(),
        other => panic!("no deadlock: {other:?} {effects:?}"),
    }
}

fn told(steps: &[(u64, &str)]) -> Vec<(u64, String)> {
    let steps = steps.iter();
    steps
        .map(|(session, lock)| (*session, (*lock).to_owned()))
        .collect()
}

#[test]
fn wait_that_closes_a_cycle_is_refused_with_the_cycle() {
    let mut bench = Bench::new(3);
    bench.hold_as(1, mine(exclusive("a", Wait::Try)));
    bench.hold_as(2, mine(exclusive("b", Wait::Try)));
    let c = bench.hold_as(3, mine(exclusive("c", Wait::Try)));
    bench.wait_as(1, mine(exclusive("b", Wait::Forever)));
    bench.wait_as(2, mine(exclusive("c", Wait::Forever)));
    let (_, effects) = bench.request(3, Operation::Acquire(mine(exclusive("a", Wait::Forever))));
    assert_eq!(cycle(&effects), told(&[(3, "a"), (1, "b"), (2, "c")]));
    assert_eq!(granted_to(&bench.release(3, c).1), [2], "the others go on");
}

#[test]
fn deadlocked_wait_is_refused_despite_its_timeout() {
    let mut bench = Bench::new(2);
    bench.hold_as(1, mine(exclusive("a", Wait::Try)));
    bench.hold_as(2, mine(exclusive("b", Wait::Try)));
    bench.wait_as(1, mine(exclusive("b", Wait::Forever)));
    let limited = mine(exclusive("a", Wait::For(Millis(50))));
    let (_, effects) = bench.request(2, Operation::Acquire(limited));
    assert_eq!(cycle(&effects), told(&[(2, "a"), (1, "b")]));
}

#[test]
fn ended_waits_close_no_cycle() {
    let mut bench = Bench::new(2);
    bench.hold_as(1, mine(exclusive("a", Wait::Try)));
    bench.hold_as(2, mine(exclusive("b", Wait::Try)));
    let limited = bench.wait_as(1, mine(exclusive("b", Wait::For(Millis(50)))));
    bench.apply(Command::TimeOut {
        session: SessionId(1),
        acquire: limited,
        leadership: leadership(1),
    });
    let second = bench.wait_as(2, mine(exclusive("a", Wait::Forever)));
    bench.request(2, Operation::Cancel { acquire: second });
    bench.wait_as(1, mine(exclusive("b", Wait::Forever)));
}

#[test]
fn cycle_through_shared_holds_and_waits_is_found() {
    let mut bench = Bench::new(3);
    bench.hold_as(1, mine(shared("a", Wait::Try)));
    bench.hold_as(2, mine(exclusive("b", Wait::Try)));
    // Session 2 waits for session 1 to release lock a; then session 1 requests lock b, which
    // session 2 holds.
    bench.wait_as(2, mine(exclusive("a", Wait::Forever)));
    let again = owned("main", 1, shared("b", Wait::Forever));
    let (_, effects) = bench.request(1, Operation::Acquire(again));
    assert_eq!(cycle(&effects), told(&[(1, "b"), (2, "a")]));
}

#[test]
fn one_releasable_permit_prevents_a_deadlock() {
    let mut bench = Bench::new(3);
    bench.hold_as(1, mine(permit("s", 2, Wait::Try)));
    let free = bench.hold_as(3, mine(permit("s", 2, Wait::Try)));
    bench.hold_as(2, mine(exclusive("b", Wait::Try)));
    bench.wait_as(1, mine(exclusive("b", Wait::Forever)));
    // There is no deadlock yet: session 1 holds a permit and waits for session 2, but session 3 may
    // still release the other permit.
    let waits = bench.wait_as(2, mine(permit("s", 2, Wait::Forever)));
    // Session 3 must not wait for session 2 now: neither permit could ever be released.
    let (_, effects) = bench.request(3, Operation::Acquire(mine(exclusive("b", Wait::Forever))));
    assert_eq!(cycle(&effects), told(&[(3, "b"), (2, "s")]));
    let (_, effects) = bench.release(3, free);
    assert!(granted_token(&effects, 2, waits).is_some());
}

#[test]
fn any_of_several_is_stuck_only_if_all_of_them_are() {
    let mut bench = Bench::new(3);
    bench.hold_as(1, mine(exclusive("a", Wait::Try)));
    bench.hold_as(2, mine(exclusive("b", Wait::Try)));
    bench.hold_as(3, mine(exclusive("c", Wait::Try)));
    bench.wait_as(1, mine(exclusive("c", Wait::Forever)));
    let any = bench.wait_as(3, mine(any_of(&["a", "b"], Wait::Forever)));
    let (_, effects) = bench.request(2, Operation::Acquire(mine(exclusive("c", Wait::Forever))));
    assert_eq!(cycle(&effects).first(), Some(&(2, "c".to_owned())));
    bench.request(3, Operation::Cancel { acquire: any });
    bench.wait_as(2, mine(exclusive("c", Wait::Forever)));
}

#[test]
fn owner_that_waits_for_itself_is_refused() {
    let mut bench = Bench::new(1);
    bench.hold_as(1, mine(exclusive("a", Wait::Try)));
    let both = mine(all_of(&["b", "a"], Wait::Forever));
    let (_, effects) = bench.request(1, Operation::Acquire(both));
    assert_eq!(cycle(&effects), told(&[(1, "a")]));
    assert_eq!(bench.state.lock_count(), 1, "nothing is left of the wait");
}

#[test]
fn tasks_that_share_a_session_may_wait_for_each_other() {
    let mut bench = Bench::new(2);
    bench.hold(1, "a");
    bench.hold(2, "b");
    bench.wait_as(1, exclusive("b", Wait::Forever));
    bench.wait_as(2, exclusive("a", Wait::Forever));
    // Two owners in one session are independent: one may wait for a lock that the other holds.
    bench.hold_as(1, owned("left", 1, exclusive("c", Wait::Try)));
    bench.wait_as(1, owned("right", 1, exclusive("c", Wait::Forever)));
}

#[test]
fn cycle_can_include_a_waiter_without_an_owner() {
    let mut bench = Bench::new(3);
    bench.hold_as(1, mine(exclusive("a", Wait::Try)));
    bench.hold(3, "b");
    // Session 2 holds nothing, but waits for locks a and b together: no later waiter gets b before
    // it, and it does not get b without a.
    bench.wait_as(2, all_of(&["a", "b"], Wait::Forever));
    let (_, effects) = bench.request(1, Operation::Acquire(mine(exclusive("b", Wait::Forever))));
    assert_eq!(cycle(&effects), told(&[(1, "b"), (2, "a")]));
    let Some(Refusal::Deadlock(cycle)) = refusal(&effects) else {
        panic!("no deadlock: {effects:?}");
    };
    let told = cycle.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(
        told,
        [
            "session 1 (\"main\") waits for \"b\"",
            "session 2 waits for \"a\""
        ]
    );
}

/// Builds a state in which session 1 holds lock a and waits for lock b, which session 2 holds.
/// `waiters` other sessions wait for a.
fn queue(waiters: u64) -> Bench {
    let mut bench = Bench::new(5);
    bench.hold_as(1, mine(exclusive("a", Wait::Try)));
    bench.hold_as(2, mine(exclusive("b", Wait::Try)));
    bench.wait_as(1, mine(exclusive("b", Wait::Forever)));
    let mut effects = Vec::new();
    for n in 1..=waiters {
        let wait = Operation::Acquire(exclusive("a", Wait::Forever));
        bench.state.apply(request(3, n, n - 1, wait), &mut effects);
    }
    bench
}

#[test]
fn queue_is_searched_only_if_a_holder_may_deadlock() {
    let mut bench = queue(10);
    bench.wait_as(4, all_of(&["a", "c"], Wait::Forever));
    bench.wait_as(5, mine(exclusive("a", Wait::Forever)));
    let last = |bench: &Bench| {
        let (_, waiter) = bench.state.waiters.last_key_value().expect("a waiter");
        suspects::Walks::new(&bench.state).may_be_stuck(&waiter.acquire, 1000)
    };
    assert!(!last(&bench));
    // Session 2 names no owner, so it may release lock b while it waits, and there is no deadlock.
    bench.wait_as(2, exclusive("a", Wait::Forever));
    assert!(!last(&bench));
    let (_, effects) = bench.request(2, Operation::Acquire(mine(exclusive("a", Wait::Forever))));
    assert_eq!(cycle(&effects).first(), Some(&(2, "a".to_owned())));
}

#[test]
fn deadlock_search_limit_is_stable_across_versions() {
    for (waiters, found) in [(3332, true), (3333, false)] {
        let mut bench = queue(waiters);
        let closing = Operation::Acquire(mine(exclusive("a", Wait::Forever)));
        let (_, effects) = bench.request(2, closing);
        assert_eq!(refusal(&effects).is_some(), found, "{waiters}");
    }
}

#[test]
fn random_schedules_refuse_exactly_the_deadlocks() {
    let schedules = std::env::var("LOCKD_SCHEDULES").ok();
    let schedules: u64 = schedules.map_or(20_000, |text| text.parse().expect("a number"));
    let mut refused = 0;
    let mut waited = 0;
    for seed in 0..schedules {
        let (more_refused, more_waited) = Schedule::new(seed).run();
        refused += more_refused;
        waited += more_waited;
    }
    println!("{schedules} schedules: {waited} waits, {refused} refused as deadlocks");
    assert!(
        refused > schedules / 100 && waited > schedules,
        "they hardly meet"
    );
}

/// A random program of four sessions and five locks, small enough to search its future
/// exhaustively.
struct Schedule {
    seed: u64,
    dice: u64,
    bench: Bench,
}

const LOCKS: [&str; 5] = ["a", "b", "c", "d", "e"];

impl Schedule {
    fn new(seed: u64) -> Schedule {
        Schedule {
            seed,
            dice: seed,
            bench: Bench::new(4),
        }
    }

    fn roll(&mut self, below: usize) -> usize {
        lockd_protocol::random::next(&mut self.dice) as usize % below
    }

    /// Runs the random sequence of lock operations. Returns how many waits were refused, and how
    /// many began.
    fn run(mut self) -> (u64, u64) {
        let (mut refused, mut waited) = (0, 0);
        for _ in 0..24 {
            let session = 1 + self.roll(4) as u64;
            if self.roll(4) == 0 {
                self.end_something(session);
                continue;
            }
            let acquire = self.acquisition();
            let busy = acquire.owner.is_some() && self.waits(session);
            if busy {
                continue;
            }
            let expected = could_never_end(&self.bench, session, &acquire);
            let (_, effects) = self
                .bench
                .request(session, Operation::Acquire(acquire.clone()));
            let outcome = outcomes(&effects)[0].2.clone();
            let seed = self.seed;
            match (&outcome, expected) {
                (Outcome::Queued { .. }, expected) => {
                    assert_ne!(expected, Some(true), "seed {seed}: missed {acquire:?}");
                    waited += 1;
                }
                (Outcome::Refused(Refusal::Deadlock(cycle)), expected) => {
                    assert_eq!(expected, Some(true), "seed {seed}: {acquire:?} {cycle:?}");
                    assert_eq!(cycle[0].session, SessionId(session));
                    refused += 1;
                }
                _ => {}
            }
        }
        (refused, waited)
    }

    fn acquisition(&mut self) -> Acquire {
        let mode = |schedule: &mut Schedule, lock: &str| match (lock, schedule.roll(2)) {
            ("e", _) => Mode::Permit { of: 2 },
            (_, 0) => Mode::Exclusive,
            _ => Mode::Shared,
        };
        let first = self.roll(5);
        let second = (first + 1 + self.roll(4)) % 5;
        let wants: Vec<Want> = [first, second]
            .map(|lock| Want {
                lock: name(LOCKS[lock]),
                mode: mode(self, LOCKS[lock]),
            })
            .into();
        let wants = match self.roll(6) {
            0 => Wants::All(wants),
            1 => Wants::Any(wants),
            _ => Wants::One(wants[0].clone()),
        };
        let acquire = Acquire {
            wants,
            barge: self.roll(8) == 0,
            ..exclusive("x", Wait::Forever)
        };
        match self.roll(6) {
            0 => acquire,
            _ => mine(acquire),
        }
    }

    fn waits(&self, session: u64) -> bool {
        let session = &self.bench.state.sessions[&SessionId(session)];
        session
            .owned("main")
            .is_some_and(|owned| !owned.places.is_empty())
    }

    /// Ends a random acquisition of the session. A waiting owner only cancels waits.
    fn end_something(&mut self, session: u64) {
        let acquisitions = self.bench.state.sessions[&SessionId(session)].acquisitions();
        let waits = self.waits(session);
        let ends: Vec<Sequence> = acquisitions
            .iter()
            .filter(|(_, acquisition)| !waits || acquisition.place().is_some())
            .map(|(acquire, _)| *acquire)
            .collect();
        if !ends.is_empty() {
            let acquire = ends[self.roll(ends.len())];
            self.bench.request(session, Operation::Cancel { acquire });
        }
    }
}

/// Decides by brute force whether an owner's wait would never end: releases every hold except those
/// of waiting owners, until none is left. Returns `None` if the acquisition would not wait or has
/// no owner.
fn could_never_end(bench: &Bench, session: u64, acquire: &Acquire) -> Option<bool> {
    acquire.owner.as_ref()?;
    let mut state = bench.state.clone();
    // Without an owner, the acquisition bypasses deadlock detection and is queued.
    let anonymous = Acquire {
        owner: None,
        ..acquire.clone()
    };
    let sequence = Sequence(bench.next.get(&SessionId(session)).copied().unwrap_or(0) + 1);
    let mut effects = Vec::new();
    let operation = Operation::Acquire(anonymous);
    state.apply(request(session, sequence.0, 0, operation), &mut effects);
    if !matches!(outcomes(&effects)[0].2, Outcome::Queued { .. }) {
        return None;
    }
    let looked_at = (SessionId(session), sequence);
    loop {
        let ended = state.sessions[&looked_at.0].acquisitions()[&looked_at.1]
            .place()
            .is_none();
        if ended {
            return Some(false);
        }
        let Some((session, acquire)) = something_that_can_end(&state, looked_at) else {
            return Some(true);
        };
        state.cancel(session, acquire, &mut effects);
    }
}

/// Finds a grant that its holder could release: its owner is not waiting, or it has no owner.
fn something_that_can_end(
    state: &State,
    looked_at: (SessionId, Sequence),
) -> Option<(SessionId, Sequence)> {
    for (id, session) in &state.sessions {
        let owned = session.owned("main");
        let waits = *id == looked_at.0 || owned.is_some_and(|owned| !owned.places.is_empty());
        for (acquire, acquisition) in session.acquisitions().iter() {
            let of_owner = owned.is_some_and(|owned| owned.held.contains(acquire));
            if acquisition.place().is_none() && !(of_owner && waits) {
                return Some((*id, *acquire));
            }
        }
    }
    None
}
