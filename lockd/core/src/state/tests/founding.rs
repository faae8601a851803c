//! How a restored cell treats the sessions and locks of a backup.

use super::*;

const ERA: u64 = 1 << 48;

/// Round-trips a state through its snapshot encoding.
fn stored(state: &State) -> State {
    let mut decoder = snapshot::Decoder::default();
    for chunk in state.encode() {
        decoder.feed(&chunk).expect("a snapshot");
    }
    decoder.finish().expect("all of it")
}

#[test]
fn lost_sessions_keep_their_locks_during_the_pause() {
    let mut bench = Bench::new(3);
    let held = bench.hold(1, "a");
    bench.acquire(2, "a", Wait::Forever);
    bench.acquire(3, "a", Wait::Forever);
    let longest = bench.state.session_ttl(SessionId(1)).expect("a session");
    let restored = bench.state.clone().restored(0, Some(longest));
    let mut state = restored.expect("there is room");
    assert_eq!(stored(&state), state);

    assert!(state.is_paused());
    assert_eq!(state.waiter_count(), 0, "no wait goes on");
    let holder = SessionId(1);
    assert!(state.is_disowned(holder));
    assert_eq!(state.acquisitions_of(holder), 1);
    assert_eq!(state.session_ttl(SessionId(2)), None, "it held nothing");
    assert!(state.last_token >= Token(held.token.0 + ERA - 1));

    // A client of the lost cell cannot reclaim its session in the restored cell by resending its
    // nonce.
    let mut effects = Vec::new();
    state.apply(open(1), &mut effects);
    let Effect::Opened {
        result: Ok(new), ..
    } = &effects[0]
    else {
        panic!("{effects:?}");
    };
    assert!(new.0 > ERA, "no number is given out twice");
    assert!(!state.is_disowned(*new));

    // The session from the backup, and the placeholder session that times the pause after a
    // restore, expire like any other session.
    state.begin_leadership(leadership(9));
    let pause = SessionId(ERA + 1);
    for session in [holder, pause] {
        let leadership = leadership(9);
        state.apply(
            Command::Expire {
                session,
                leadership,
            },
            &mut effects,
        );
    }
    assert!(!state.is_paused());
    assert_eq!(state.lock_count(), 0);
}

#[test]
fn restore_without_a_pause_keeps_only_the_counters() {
    let mut bench = Bench::new(2);
    let held = bench.hold(1, "a");
    let state = bench.state.clone().restored(0, None);
    let state = state.expect("there is room");
    assert_eq!(stored(&state), state);
    assert!(!state.is_paused());
    assert_eq!((state.session_count(), state.lock_count()), (0, 0));
    assert_eq!(
        state.last_token,
        held.token.next_era().expect("some are left")
    );
}

#[test]
fn backup_restored_twice_reuses_no_number() {
    let mut bench = Bench::new(2);
    bench.hold(1, "a");
    let restored = |state: &State, now: u64| {
        let state = state.clone().restored(now, None);
        state.expect("there is room")
    };
    let numbers = |state: &State| {
        let (token, session) = (state.last_token.0, state.last_session.0);
        [token, session, state.last_event.0, state.last_place]
    };
    let now = 1_800_000_000;
    let first = restored(&bench.state, now);
    // Restore a backup of the first restored cell, and then the old backup again.
    let second = restored(&first, now + 60);
    let third = restored(&bench.state, now + 120);
    for (one, next) in [(&first, &second), (&second, &third)] {
        for (one, next) in numbers(one).into_iter().zip(numbers(next)) {
            assert!(next >= one + 60 * 100_000, "{one} {next}");
            // The counters must stay below 2^53, up to which JavaScript's numbers are exact.
            assert!(one > 1 << 40 && next < 1 << 53, "{next}");
        }
    }
    let wrong_clock = restored(&bench.state, u64::MAX);
    assert_eq!(numbers(&wrong_clock), numbers(&restored(&bench.state, 0)));
}

#[test]
fn each_restore_of_a_replacement_cell_raises_tokens() {
    const DAY: u64 = 24 * 3600;
    let now = 1_800_000_000;
    let restored = |state: &State, now| state.clone().restored(now, None).expect("there is room");
    let of_a_restored_cell = restored(&State::default(), now).last_token;
    for highest in [Token(7), of_a_restored_cell, Token(1 << 60)] {
        let backup = State::above(highest, now, None).expect("eras are left");
        let mut last = backup.clone();
        for days in [1, 2, 50, 100, 400, 4000] {
            // Restore the old backup, and then a backup of the resulting cell.
            for (from, at) in [(Some(&backup), 0), (None, 3600)] {
                let next = restored(from.unwrap_or(&last), now + days * DAY + at);
                let (one, next_token) = (last.last_token.0, next.last_token.0);
                assert!(next_token > one + 3600 * 100_000, "{one} {next_token}");
                last = next;
            }
        }
    }
}

#[test]
fn a_cell_without_a_backup_can_begin_with_a_pause() {
    let state = State::above(Token(7), 0, Some(Millis(60_000))).expect("eras are left");
    assert_eq!(stored(&state), state);
    assert!(state.is_paused());
    assert_eq!(state.last_token, Token(ERA));
    assert_eq!(State::above(Token(u64::MAX), 0, None), None);
}

#[test]
fn cells_founded_above_one_token_share_no_tokens() {
    let above = |now| State::above(Token(7), now, None).expect("eras are left");
    let (first, second) = (above(1_800_000_000), above(1_800_000_060));
    assert!(first.last_token > Token(ERA));
    assert!(second.last_token.0 >= first.last_token.0 + 60 * 100_000);
}
