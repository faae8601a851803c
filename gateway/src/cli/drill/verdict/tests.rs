//! Properties of the verdict, for random combinations of doubts and flags.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::cli::drill::ledger::{Tally, Write, add};

/// Adds an observation about the named statement, process or connection.
type Doubt = fn(&mut Seen, &mut Bypasses, &str);

/// The doubts that `--once` and `--skip` heed too.
const BASIC: [Doubt; 10] = [
    |it, _, name| commit(it, name, Period::Held, Ticket::Never),
    |it, _, name| commit(it, name, Period::Held, Ticket::OfOtherLock),
    |it, _, name| commit(it, name, Period::Lost, Ticket::Missing),
    |it, _, name| commit(it, name, Period::Lost, Ticket::Present),
    |it, _, name| leave_open(it, name, Period::Held),
    |it, _, _| it.is_also_direct = true,
    |it, _, _| it.is_incomplete = true,
    |it, _, _| it.is_cut_short = true,
    |it, _, _| it.hides_bad_run = true,
    |_, it, _| it.logins += 1,
];

const FURTHER: [Doubt; 12] = [
    |it, _, _| it.has_unread_work = true,
    |_, it, _| it.has_hidden_clients = true,
    |it, _, name| commit(it, name, Period::Released, Ticket::Never),
    |it, _, name| commit(it, name, Period::Released, Ticket::Missing),
    |it, _, name| commit(it, name, Period::Released, Ticket::OfOtherLock),
    |it, _, name| leave_open(it, name, Period::Released),
    |it, _, name| (it.census).add_committed(write(name, Period::Held, Ticket::Present, true)),
    |it, _, name| add(&mut it.refused, [(name.to_owned(), 1)]),
    |it, _, name| add(&mut it.survivors, [(name.to_owned(), 1)]),
    |_, it, name| it.connections.push(name.to_owned()),
    |_, it, _| it.logins_in_other_databases = 1,
    |_, it, _| it.logins_in_other_databases = -1,
];

#[derive(Debug, PartialEq, PartialOrd)]
enum Grade {
    NotFenced,
    Inconclusive,
    Refused,
}

#[test]
fn each_doubt_alone_keeps_a_job_from_passing() {
    assert_eq!(grade(&clean(), &flags()), Grade::Refused);
    for (at, doubt) in BASIC.into_iter().chain(FURTHER).enumerate() {
        let expected = if at == 0 {
            Grade::NotFenced
        } else {
            Grade::Inconclusive
        };
        assert_eq!(
            grade(&with(clean(), doubt, "a"), &flags()),
            expected,
            "{at}"
        );
    }
}

#[test]
fn a_failed_or_idle_second_run_does_not_pass() {
    let exit = |status| End::Exited(ExitStatus::from_raw(status));
    for (end, fenced) in [(exit(256), 1), (exit(0), 0), (End::TimedOut, 0)] {
        let mut evidence = clean();
        evidence.whole_run = Some(WholeRun {
            end,
            total: fenced,
            fenced,
        });
        assert_eq!(grade(&evidence, &flags()), Grade::Inconclusive);
    }
}

#[test]
fn more_doubt_never_gives_a_better_verdict() {
    let (doubts, names) = ([&BASIC[..], &FURTHER].concat(), ["a", "b", "c"]);
    for seed in 0..2000 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut evidence, mut args) = (clean(), flags());
        (args.once, args.shared_database) = (random.random_bool(0.2), random.random());
        for name in names {
            args.allow
                .extend(random.random_bool(0.4).then(|| name.to_owned()));
            if random.random() {
                commit(&mut evidence.seen, name, Period::Before, Ticket::Never);
            }
        }
        match random.random_range(0..8) {
            0 => evidence.accident = Verdict::of_answer("a", None),
            1 => evidence.accident = Verdict::of_answer("a", Some(Answer::Accepted)),
            _ => assert_eq!(grade(&evidence, &args), Grade::Refused, "seed {seed}"),
        }
        let doubts = if args.once { &BASIC[..] } else { &doubts };
        for _ in 0..6 {
            let before = grade(&evidence, &args);
            let doubt = doubts[random.random_range(0..doubts.len())];
            evidence = with(evidence, doubt, names[random.random_range(0..names.len())]);
            assert!(grade(&evidence, &args) <= before, "seed {seed}");
        }
    }
}

#[test]
fn once_and_skip_heed_only_the_basic_doubts() {
    for (once, skip) in [(true, None), (false, Some(0))] {
        let args = DrillArgs {
            once,
            skip,
            ..flags()
        };
        for doubt in BASIC {
            assert!(grade(&with(clean(), doubt, "a"), &args) < Grade::Refused);
        }
        for doubt in FURTHER {
            assert_eq!(
                judge(&with(clean(), doubt, "a"), &args),
                judge(&clean(), &args)
            );
        }
    }
}

#[test]
fn a_passing_verdict_says_when_bypasses_were_not_checked() {
    for (is_shared, is_partial) in [(false, false), (true, false), (false, true)] {
        let (mut evidence, mut args) = (clean(), flags());
        (args.shared_database, evidence.bypasses.is_partial) = (is_shared, is_partial);
        let (_, Verdict::Refused(line)) = judge(&evidence, &args) else {
            panic!("the job did not pass")
        };
        assert_eq!(
            line.contains("only writes through"),
            is_shared || is_partial
        );
    }
}

fn clean() -> Evidence {
    Evidence {
        accident: Verdict::of_answer("first", Some(Answer::Ended)),
        seen: Seen::default(),
        whole_run: Some(WholeRun {
            end: End::Exited(ExitStatus::default()),
            total: 1,
            fenced: 1,
        }),
        bypasses: Bypasses::default(),
    }
}

fn flags() -> DrillArgs {
    DrillArgs {
        lock: "job".to_owned(),
        allow: Vec::new(),
        shared_database: false,
        once: false,
        skip: None,
        timeout: Duration::ZERO,
        relay: false,
        command: Vec::new(),
    }
}

/// Adds a run with a doubt, and then a run without one.
fn with(mut evidence: Evidence, doubt: Doubt, name: &str) -> Evidence {
    let mut seen = Seen::default();
    doubt(&mut seen, &mut evidence.bypasses, name);
    evidence.seen.merge(seen);
    evidence.seen.merge(Seen::default());
    evidence
}

fn commit(seen: &mut Seen, name: &str, period: Period, ticket: Ticket) {
    seen.census
        .add_committed(write(name, period, ticket, false));
}

fn leave_open(seen: &mut Seen, name: &str, period: Period) {
    seen.census
        .add_undecided(write(name, period, Ticket::Never, false));
}

fn write(name: &str, period: Period, ticket: Ticket, has_prefix: bool) -> Tally {
    let write = Write {
        statement: name.to_owned(),
        period,
        ticket,
        has_prefix,
    };
    Tally::from([(write, 1)])
}

fn judge(evidence: &Evidence, args: &DrillArgs) -> (Vec<String>, Verdict) {
    let state = r#"{"pid":1,"listen":"[::1]:1","inner":"[::1]:2","database_port":3,
        "server":"Postgres","database_addresses":[],"operator_config":""}"#;
    evidence
        .clone()
        .judge(args, &serde_json::from_str(state).unwrap())
}

fn grade(evidence: &Evidence, args: &DrillArgs) -> Grade {
    match judge(evidence, args).1 {
        Verdict::Refused(_) => Grade::Refused,
        Verdict::Inconclusive(_) => Grade::Inconclusive,
        Verdict::NotFenced(_) => Grade::NotFenced,
    }
}
