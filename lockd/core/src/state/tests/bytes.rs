//! Tests of the estimates of the state's size.

use super::*;

/// Asserts that the running totals equal a recount.
pub(super) fn check_totals(state: &State) {
    let mut sessions = BTreeMap::new();
    for (id, session) in &state.sessions {
        let parts = (session.answers().values().map(footprint::answer))
            .chain(session.acquisitions().values().map(footprint::acquisition))
            .chain(session.broken().values().map(footprint::broken))
            .chain(session.owners().keys().map(|name| footprint::owner(name)));
        sessions.insert(
            *id,
            footprint::session(session.about()) + parts.sum::<usize>(),
        );
    }
    for hold in state.locks.values().flat_map(|lock| lock.holds.iter()) {
        *sessions.entry(hold.session).or_default() += footprint::hold(hold);
    }
    for waiter in state.waiters.values() {
        *sessions.entry(waiter.session).or_default() += footprint::waiter(&waiter.acquire);
    }
    let mut identities: BTreeMap<&str, u64> = BTreeMap::new();
    for (id, bytes) in sessions {
        assert_eq!(state.session_bytes(id), bytes as u64);
        *identities
            .entry(state.sessions[&id].identity())
            .or_default() += bytes as u64;
    }
    assert_eq!(state.bytes(), identities.values().sum::<u64>());
    assert!(state.identity_bytes().eq(identities));
}

fn value(bytes: usize) -> Value {
    Value::new(&vec![0; bytes]).expect("within the limit")
}

#[test]
fn waiting_set_is_charged_for_the_metadata_of_each_lock() {
    let mut bench = Bench::new(2);
    let held = bench.hold(1, "a");
    let set = Acquire {
        metadata: value(4000),
        ..owned("main", 1, all_of(&["a", "b", "c"], Wait::Forever))
    };
    let before = bench.state.session_bytes(SessionId(2));
    let growth = bench
        .state
        .growth(&request(2, 1, 0, Operation::Acquire(set.clone())));
    bench.wait_as(2, set);
    assert_eq!(bench.state.session_bytes(SessionId(2)), before + growth);
    bench.release(1, held);
    let granted = bench.state.session_bytes(SessionId(2)) - before;
    assert!((12_000..growth).contains(&granted), "{granted}, {growth}");
    bench.expire(1);
    bench.expire(2);
    assert_eq!(
        (bench.state.bytes(), bench.state.bytes_of("client")),
        (0, 0)
    );
}

#[test]
fn only_longer_metadata_is_growth() {
    let mut bench = Bench::new(1);
    let held = bench.hold(1, "a");
    let set = |bytes| Operation::SetMetadata {
        acquire: held.acquire,
        token: held.token,
        expect: None,
        value: value(bytes),
    };
    bench.request(1, set(100));
    let operations = [set(0), set(100), set(101), held.release(), Operation::Close];
    let growth = operations.map(|it| bench.state.growth_of(SessionId(1), &it));
    assert_eq!(growth, [0, 0, 1, 0, 0]);
}
