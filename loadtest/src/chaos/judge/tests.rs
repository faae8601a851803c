//! Valid client histories, and invalid ones that the checker must catch.

use super::*;

const MS: u64 = 1_000_000;

/// Builds the history of a client with one task. Times are in milliseconds.
fn account(client: &str, events: &[(u64, What)]) -> Account {
    let event = |(at, what): &(u64, What)| Event {
        at: at * MS,
        task: 0,
        what: *what,
    };
    Account {
        client: client.to_owned(),
        events: events.iter().map(event).collect(),
    }
}

/// Builds a request for the guarded record's lock, and its grant with a lease of one second.
fn granted(asks: u64, receives: u64, token: u64) -> [(u64, What); 2] {
    let until = (asks + 1000) * MS;
    [
        (asks, What::Asks { lock: 0 }),
        (receives, What::Granted { token, until }),
    ]
}

fn writes(sends: u64, hears: u64, token: u64) -> [(u64, What); 2] {
    [
        (sends, What::Writes { token }),
        (hears, What::Written { token }),
    ]
}

fn releases(sends: u64, hears: u64) -> [(u64, What); 2] {
    let until = (sends + 500) * MS;
    [
        (sends, What::LetsGo { until }),
        (hears, What::Released { held: true }),
    ]
}

/// Asserts that the histories of clients A and B have exactly one violation, and returns its text.
fn only_violation(a: &[[(u64, What); 2]], b: &[[(u64, What); 2]]) -> String {
    let judgement = judge(&[account("A", &a.concat()), account("B", &b.concat())]);
    let stories = judgement.stories.iter().map(Violation::to_string);
    let stories = stories.collect::<Vec<_>>().join("\n---\n");
    assert_eq!(judgement.violations, 1, "{stories}");
    stories
}

#[test]
fn refused_stale_write_is_no_violation() {
    let refused = What::Refused {
        token: 1,
        until: 1000 * MS,
    };
    // In this history, client A is paused from 5 ms on.
    let a = [
        granted(0, 1, 1),
        writes(2, 3, 1),
        [(1500, What::Writes { token: 1 }), (1501, refused)],
        [
            (1502, What::LetsGo { until: 1000 * MS }),
            (1503, What::GivesUp),
        ],
    ];
    let b = [
        granted(4, 1100, 2),
        writes(1101, 1102, 2),
        [(1103, What::Reads), (1104, What::Saw { token: 2 })],
        releases(1105, 1106),
    ];
    let judgement = judge(&[account("A", &a.concat()), account("B", &b.concat())]);
    assert_eq!(judgement.violations, 0, "{:?}", judgement.stories);
    assert_eq!((judgement.grants, judgement.writes), (2, 2));
    assert_eq!(judgement.stale_writes_refused, 1);
    assert!(judgement.operations >= 4, "{judgement:?}");
}

#[test]
fn grant_received_after_its_lease_is_no_violation() {
    let a = [
        [
            (0, What::Asks { lock: 0 }),
            (
                1500,
                What::Granted {
                    token: 1,
                    until: 900 * MS,
                },
            ),
        ],
        [
            (1501, What::LetsGo { until: 900 * MS }),
            (1502, What::GivesUp),
        ],
    ];
    let b = [granted(4, 1100, 2), releases(1600, 1601)];
    let judgement = judge(&[account("A", &a.concat()), account("B", &b.concat())]);
    assert_eq!(judgement.violations, 0, "{:?}", judgement.stories);
}

#[test]
fn killed_client_holds_its_lock_until_the_lease_ends() {
    let a = [granted(0, 1, 1)];
    let late = [granted(4, 1001, 2), releases(1002, 1003)];
    let judgement = judge(&[account("A", &a.concat()), account("B", &late.concat())]);
    assert_eq!(judgement.violations, 0, "{:?}", judgement.stories);
    let early = [granted(4, 600, 2), releases(602, 603)];
    let judgement = judge(&[account("A", &a.concat()), account("B", &early.concat())]);
    let stories = judgement.stories.iter().map(Violation::to_string);
    let stories = stories.collect::<Vec<_>>().join("\n");
    assert!(
        stories.contains("exclusion: client 1 was granted token 2"),
        "{stories}"
    );
    assert!(stories.contains("no order of its operations"), "{stories}");
    assert!(stories.contains("client 0 is A, task 0"), "{stories}");
}

#[test]
fn a_stale_write_that_took_effect_is_caught() {
    let a = [granted(0, 1, 1), writes(1500, 1501, 1)];
    let b = [
        granted(4, 1100, 2),
        writes(1101, 1102, 2),
        releases(1103, 1104),
    ];
    let story = only_violation(&a, &b);
    assert!(
        story.starts_with("fence: client 0 wrote under token 1"),
        "{story}"
    );
    assert!(
        story.contains("client 1 was told that its write took effect (token 2)"),
        "{story}"
    );
}

#[test]
fn a_record_that_goes_back_is_caught() {
    let a = [granted(0, 1, 1), writes(2, 3, 1)];
    let b = [
        granted(4, 1100, 2),
        writes(1101, 1102, 2),
        [(1103, What::Reads), (1104, What::Saw { token: 1 })],
        releases(1105, 1106),
    ];
    let story = only_violation(&a, &b);
    assert!(
        story.starts_with("fence: client 1 sees what token 1 wrote"),
        "{story}"
    );
}

#[test]
fn write_in_flight_may_precede_a_newer_write() {
    let a = [granted(0, 1, 1), writes(2, 1200, 1)];
    let b = [
        granted(4, 1100, 2),
        writes(1101, 1102, 2),
        releases(1203, 1204),
    ];
    let judgement = judge(&[account("A", &a.concat()), account("B", &b.concat())]);
    assert_eq!(judgement.violations, 0, "{:?}", judgement.stories);
}

#[test]
fn a_valid_holder_that_is_refused_is_a_false_alarm() {
    let refused = What::Refused {
        token: 1,
        until: 1000 * MS,
    };
    let a = [
        granted(0, 1, 1),
        [(2, What::Writes { token: 1 }), (3, refused)],
        releases(4, 5),
    ];
    let story = only_violation(&a, &[]);
    assert!(
        story.contains("refused as stale under token 1 with 997 ms"),
        "{story}"
    );
}

/// Checks the histories of clients A and B across a loss of the cell at 100 ms and a restore at 200
/// ms, after which nothing may be granted for `pause_ms`. Returns the rule of each violation.
fn rules_broken(pause_ms: u64, a: &[[(u64, What); 2]], b: &[[(u64, What); 2]]) -> Vec<String> {
    let restore = Restore {
        lost: 100 * MS,
        started: 200 * MS,
        pause: Duration::from_millis(pause_ms),
    };
    let accounts = [account("A", &a.concat()), account("B", &b.concat())];
    let stories = judge_across(&accounts, Some(restore)).stories.into_iter();
    let rule = |story: Violation| story.what.split(':').next().unwrap().to_owned();
    stories.map(rule).collect()
}

/// Builds a release that is answered with "not held" although the lease runs until `until`.
fn is_not_held(sends: u64, hears: u64, until: u64) -> [(u64, What); 2] {
    [
        (sends, What::LetsGo { until: until * MS }),
        (hears, What::Released { held: false }),
    ]
}

#[test]
fn restored_cell_may_forget_only_sessions_of_the_lost_cell() {
    let old = [granted(0, 1, 1), is_not_held(150, 300, 1000)];
    let new = [granted(400, 1300, 9), releases(1301, 1302)];
    assert_eq!(rules_broken(1000, &old, &new), [""; 0]);
    let before_the_loss = [granted(0, 1, 1), is_not_held(50, 60, 1000)];
    assert_eq!(rules_broken(1000, &before_the_loss, &[])[0], "release");
    let after_the_restore = [granted(400, 1300, 9), is_not_held(1301, 1302, 1400)];
    assert_eq!(rules_broken(1000, &[], &after_the_restore)[0], "release");
}

#[test]
fn grant_during_the_pause_of_a_restore_is_caught() {
    assert_eq!(rules_broken(1000, &[], &[granted(400, 1100, 9)]), ["pause"]);
}

#[test]
fn second_holder_after_a_restore_is_caught() {
    let broken = rules_broken(100, &[granted(0, 1, 1)], &[granted(400, 500, 9)]);
    assert_eq!(broken, ["exclusion", "lock 0"]);
}

#[test]
fn lower_token_after_a_restore_is_caught() {
    let old = [granted(0, 1, 7), releases(2, 3)];
    let broken = rules_broken(1000, &old, &[granted(400, 1300, 6)]);
    assert_eq!(broken, ["order per lock", "order", "lock 0"]);
}

#[test]
fn write_under_a_lost_grant_after_a_restore_is_caught() {
    let old = [granted(0, 1, 1), writes(1400, 1401, 1)];
    let new = [granted(400, 1300, 9), writes(1301, 1302, 9)];
    assert_eq!(rules_broken(1000, &old, &new), ["fence"]);
}
