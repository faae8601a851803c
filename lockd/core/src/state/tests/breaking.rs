//! Tests of breaking locks, in which an operator takes them from their holders.

use super::*;

#[test]
fn broken_lock_moves_when_its_holder_releases_it() {
    let mut bench = Bench::new(3);
    let held = bench.hold(1, "a");
    let (waiter, _) = bench.acquire(2, "a", Wait::Forever);
    let (sequence, effects) = bench.break_lock(3, "a", false);
    let broken = Outcome::Broken {
        holders: vec![(SessionId(1), held.token)],
        fence: Token(2),
    };
    assert_eq!(outcomes(&effects), [(3, sequence.0, broken)]);
    assert_eq!(bench.state.breaks_of(SessionId(1)).len(), 1);
    assert!(
        granted_token(&effects, 2, waiter).is_none(),
        "the holder may still believe"
    );
    let (_, effects) = bench.release(1, held);
    assert_eq!(granted_token(&effects, 2, waiter), Some(Token(3)));
    assert_eq!(bench.state.breaks_of(SessionId(1)), []);
}

#[test]
fn broken_lock_moves_after_a_silent_holders_lease() {
    let mut bench = Bench::new(3);
    let held = bench.hold(1, "a");
    let (waiter, _) = bench.acquire(2, "a", Wait::Forever);
    bench.break_lock(3, "a", false);
    let finish = Command::FinishBreak {
        lock: name("a"),
        token: held.token,
        leadership: leadership(1),
    };
    let effects = bench.apply(finish.clone());
    assert!(granted_token(&effects, 2, waiter).is_some());
    assert_eq!(
        bench.apply(finish),
        [],
        "the next holder is not broken by a repetition"
    );
}

#[test]
fn a_holder_is_told_that_its_lock_is_gone_until_it_lets_go() {
    for at_once in [true, false] {
        let mut bench = Bench::new(2);
        let held = bench.hold(1, "a");
        bench.break_lock(2, "a", at_once);
        bench.apply(Command::FinishBreak {
            lock: name("a"),
            token: held.token,
            leadership: leadership(1),
        });
        // The state must still list the broken grant, because the first notification to its holder
        // may be lost, and so may the leader's memory.
        let told = bench.state.breaks_of(SessionId(1));
        let [
            Effect::BreakBegan {
                acquire, reason, ..
            },
        ] = &told[..]
        else {
            panic!("{told:?}");
        };
        assert_eq!((*acquire, reason.as_str()), (held.acquire, "stuck"));
        let (_, effects) = bench.release(1, held);
        assert_eq!(outcomes(&effects)[0].2, Outcome::NotHeld);
        assert_eq!(bench.state.breaks_of(SessionId(1)), []);
    }
}

#[test]
fn immediate_break_moves_the_lock_to_a_higher_token() {
    let mut bench = Bench::new(3);
    bench.hold(1, "a");
    let (waiter, _) = bench.acquire(2, "a", Wait::Forever);
    let (_, effects) = bench.break_lock(3, "a", true);
    assert_eq!(granted_token(&effects, 2, waiter), Some(Token(3)));
    let (_, effects) = bench.break_lock(3, "b", true);
    assert_eq!(outcomes(&effects)[0].2, Outcome::NothingToBreak);
}

#[test]
fn a_break_by_token_spares_other_and_later_holders() {
    let mut bench = Bench::new(3);
    let shared = || Acquire::one(name("a"), Mode::Shared, Wait::Try);
    let (first, second) = (bench.hold_as(1, shared()), bench.hold_as(2, shared()));
    let operation = Operation::BreakGrant {
        lock: name("a"),
        token: first.token,
        reason: "stuck".into(),
        at_once: true,
    };
    let (_, effects) = bench.request(3, operation.clone());
    let broken = Outcome::Broken {
        holders: vec![(SessionId(1), first.token)],
        fence: Token(3),
    };
    assert_eq!(outcomes(&effects)[0].2, broken);
    let (_, effects) = bench.request(3, operation);
    assert_eq!(outcomes(&effects)[0].2, Outcome::NothingToBreak);
    let (_, effects) = bench.release(2, second);
    assert_eq!(outcomes(&effects)[0].2, Outcome::Released);
}
