//! Tests of the metadata that holders attach to grants.

use super::*;
use lockd_protocol::client::Metadata;

fn value(text: &str) -> Value {
    Value::new(text.as_bytes()).expect("short")
}

fn with(text: &str, acquire: Acquire) -> Acquire {
    let metadata = value(text);
    Acquire {
        metadata,
        ..acquire
    }
}

/// Returns the metadata version and text of each grant of a lock, in order of tokens.
fn on(bench: &Bench, lock: &str) -> Vec<Option<(u64, String)>> {
    let detail = bench
        .state
        .describe_lock(&name(lock), (0, 0), 100, &Unobserved);
    let holders = detail.into_iter().flat_map(|detail| detail.holders);
    let plain = |Metadata { version, value }: Metadata| (version.0, value.to_text());
    holders.map(|holder| holder.metadata.map(plain)).collect()
}

fn there(version: u64, text: &str) -> Option<(u64, String)> {
    Some((version, text.to_owned()))
}

fn set(bench: &mut Bench, session: u64, held: Held, expect: Option<u64>, text: &str) -> Outcome {
    let Held { acquire, token } = held;
    let operation = Operation::SetMetadata {
        acquire,
        token,
        expect: expect.map(EventNumber),
        value: value(text),
    };
    let (_, effects) = bench.request(session, operation);
    outcomes(&effects).remove(0).2
}

fn version(version: u64) -> Outcome {
    let version = EventNumber(version);
    Outcome::MetadataSet { version }
}

#[test]
fn metadata_comes_with_the_grant_and_goes_with_the_hold() {
    let mut bench = Bench::new(2);
    let first = bench.hold_as(1, with("one", exclusive("a", Wait::Try)));
    assert_eq!(on(&bench, "a"), [there(1, "one")]);
    bench.wait_as(2, with("two", exclusive("a", Wait::Forever)));
    bench.release(1, first);
    assert_eq!(on(&bench, "a"), [there(3, "two")]);
    bench.expire(2);
    bench.hold(1, "a");
    assert_eq!(
        on(&bench, "a"),
        [None],
        "a successor reads no predecessor's claim"
    );
}

#[test]
fn each_shared_holder_has_its_own_metadata() {
    let mut bench = Bench::new(3);
    bench.hold_as(1, with("10.0.0.1", shared("s", Wait::Try)));
    let second = bench.hold_as(2, shared("s", Wait::Try));
    bench.hold_as(3, with("10.0.0.3", shared("s", Wait::Try)));
    assert_eq!(set(&mut bench, 2, second, Some(0), "10.0.0.2"), version(4));
    let all = [
        there(1, "10.0.0.1"),
        there(4, "10.0.0.2"),
        there(3, "10.0.0.3"),
    ];
    assert_eq!(on(&bench, "s"), all);
    bench.expire(1);
    assert_eq!(on(&bench, "s"), all[1..]);
}

#[test]
fn metadata_changes_only_at_the_expected_version() {
    let mut bench = Bench::new(1);
    let held = bench.hold(1, "a");
    assert_eq!(set(&mut bench, 1, held, None, "x"), version(2));
    let other = Outcome::OtherMetadata {
        version: EventNumber(2),
    };
    assert_eq!(set(&mut bench, 1, held, Some(0), "y"), other);
    assert_eq!(set(&mut bench, 1, held, Some(1), "y"), other);
    assert_eq!(set(&mut bench, 1, held, Some(2), "z"), version(3));
    assert_eq!(set(&mut bench, 1, held, Some(3), ""), version(4));
    assert_eq!(on(&bench, "a"), [there(4, "")], "its version remains");
}

#[test]
fn former_holder_cannot_set_metadata() {
    let mut bench = Bench::new(2);
    let held = bench.hold(1, "a");
    bench.release(1, held);
    let next = bench.hold_as(2, with("mine", exclusive("a", Wait::Try)));
    assert_eq!(set(&mut bench, 1, held, None, "x"), Outcome::NotHeld);
    assert_eq!(set(&mut bench, 1, next, None, "x"), Outcome::NotHeld);
    let wrong = Held {
        token: held.token,
        ..next
    };
    assert_eq!(set(&mut bench, 2, wrong, None, "x"), Outcome::NotHeld);
    assert_eq!(on(&bench, "a"), [there(3, "mine")]);
}

#[test]
fn retried_metadata_change_takes_effect_once() {
    let mut bench = Bench::new(1);
    let Held { acquire, token } = bench.hold(1, "a");
    let operation = |text| Operation::SetMetadata {
        acquire,
        token,
        expect: None,
        value: value(text),
    };
    bench.apply(request(1, 2, 0, operation("x")));
    bench.apply(request(1, 3, 0, operation("y")));
    let again = bench.apply(request(1, 2, 0, operation("x")));
    assert_eq!(outcomes(&again), [(1, 2, version(2))], "the first answer");
    assert_eq!(on(&bench, "a"), [there(3, "y")]);
}

#[test]
fn each_lock_of_an_acquisition_has_its_own_metadata() {
    let mut bench = Bench::new(1);
    let held = bench.hold_as(1, with("x", all_of(&["a", "b"], Wait::Try)));
    assert_eq!(
        (on(&bench, "a"), on(&bench, "b")),
        (vec![there(1, "x")], vec![there(2, "x")])
    );
    let second = Held {
        token: Token(2),
        ..held
    };
    assert_eq!(set(&mut bench, 1, second, Some(2), "y"), version(3));
    assert_eq!(
        (on(&bench, "a"), on(&bench, "b")),
        (vec![there(1, "x")], vec![there(3, "y")])
    );
}

#[test]
fn reentry_may_replace_the_metadata() {
    let mut bench = Bench::new(1);
    let mine = || owned("me", 3, exclusive("a", Wait::Try));
    bench.hold_as(1, with("x", mine()));
    bench.hold_as(1, mine());
    assert_eq!(on(&bench, "a"), [there(1, "x")]);
    let again = Operation::Acquire(with("y", mine()));
    let (_, effects) = bench.request(1, again);
    assert_eq!(changes(&effects), [(2, Change::MetadataSet, "a", 1)]);
    assert_eq!(on(&bench, "a"), [there(2, "y")]);
}

#[test]
fn plain_hold_allocates_no_extras() {
    assert_eq!(
        size_of::<Option<Box<crate::state::lock::HoldExtras>>>(),
        size_of::<usize>()
    );
    let mut bench = Bench::new(1);
    bench.hold(1, "a");
    let hold = bench.state.locks[&name("a")].holds.first();
    assert!(hold.expect("held").more.is_none());
}
