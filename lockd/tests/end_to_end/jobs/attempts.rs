//! The starts of `lockd once` that wait for another one's run, and `--attempts`.

use lockd_client::protocol::client::runs::RunResult;
use rustix::process::Signal;

use super::once::{has_output, one_node, run, runs, start, start_waiter};
use crate::cli_support::{Said, wait_until};
use crate::nodes::Nodes;

/// A schedule whose next tick is far away, and whose runs are never late.
const YEARLY: &str = "--cron @yearly --late 400d";

#[test]
fn a_waiter_outlasts_a_change_of_the_leader_and_reports_the_result() {
    let mut nodes = Nodes::started();
    let config = nodes.layout.clients[0].clone();
    let jobs = [("good", 0), ("bad", 7)].map(|(name, code)| {
        let words = format!("once {name} {YEARLY}");
        let mut job = start(&config, &words, &format!("echo; cat; exit {code}"));
        job.line();
        (job, start_waiter(&config, &words))
    });
    nodes.kill(nodes.leader());
    let [good, bad] = jobs.map(|(job, waiter)| {
        job.wait();
        Said::of(waiter.wait())
    });
    assert_eq!((good.code, good.err.as_str()), (0, ""));
    assert!(bad.one_line(120).contains("failed (exit code 7)"));
}

#[test]
fn another_start_follows_each_kind_of_bad_run() {
    let (nodes, config) = one_node();
    let names = ["failed", "timed-out", "stopped", "broken", "killed"];
    let jobs = names.map(|name| {
        let words = format!("once {name} {YEARLY} --attempts 2");
        let limit = if name == "timed-out" { "4s" } else { "1h" };
        let script = "echo $LOCKD_ATTEMPT; read line; exit 7";
        let mut first = start(&config, &format!("{words} --at-most {limit}"), script);
        assert_eq!(first.line(), "1");
        let waiters = [(); 2].map(|()| start(&config, &words, "echo $LOCKD_ATTEMPT"));
        (first, waiters)
    });
    let mut jobs = Vec::from(jobs);
    jobs[0].0.write(b"\n");
    jobs[2].0.signal(Signal::TERM);
    let said = nodes.operate(&["break", "broken", "--reason", "test"]);
    assert!(said.out.contains("another attempt"), "{}", said.out);
    jobs[4].0.signal(Signal::KILL);

    let codes = [Some(7), Some(115), Some(143), Some(121), None];
    for (((first, waiters), name), code) in jobs.into_iter().zip(names).zip(codes) {
        assert_eq!(first.wait_open().status.code(), code, "{name}");
        let [one, other] = waiters.map(|waiter| Said::of(waiter.wait()));
        assert_eq!((one.code, other.code), (0, 0), "{}{}", one.err, other.err);
        assert_eq!(one.out + &other.out, "2\n");
        assert!((one.err + &other.err).contains("starts attempt 2"));
        let runs = runs(&config, name);
        assert_eq!((runs.len(), runs[0].result), (2, RunResult::Succeeded));
        assert_eq!(runs[0].tick, runs[1].tick);
    }
}

#[test]
fn a_retry_is_the_last_attempt_and_only_again_runs_after_it() {
    let (_nodes, config) = one_node();
    let words = format!("once job {YEARLY} --attempts 2");
    assert_eq!(run(&config, &words, "exit 7").code, 7);
    let mut retry = start(&config, &words, "echo $LOCKD_ATTEMPT; cat; exit 8");
    assert_eq!(retry.line(), "2");
    let waiter = start_waiter(&config, &words);
    assert_eq!(Said::of(retry.wait()).code, 8);
    assert!(
        Said::of(waiter.wait())
            .one_line(120)
            .contains("exit code 8")
    );
    let again = run(&config, &format!("{words} --again"), "echo $LOCKD_ATTEMPT");
    assert_eq!((again.code, again.out.as_str()), (0, "3\n"));
}

#[test]
fn no_attempt_follows_an_unfenced_success() {
    let (_nodes, config) = one_node();
    let words = format!("once job {YEARLY} --attempts 9 --login DB_USER");
    run(&config, &words, "true").one_line(114);
    let later = run(&config, &words, "true");
    assert!(later.one_line(120).contains("but unfenced"));
    assert_eq!(runs(&config, "job").len(), 1);
}

#[test]
fn a_queued_lock_comes_before_the_next_attempt() {
    let (nodes, config) = one_node();
    let words = format!("once job {YEARLY} --attempts 2");
    let mut first = start(&config, &words, "echo; cat");
    first.line();
    let waiter = start(&config, &words, "true");
    let mut stopper = start(&config, "lock job", "echo; cat");
    wait_until("the lock has a waiter", || {
        nodes.operate(&["who", "job"]).out.contains("lockd lock")
    });
    nodes.succeed(&["break", "job", "--reason", "test"]);
    stopper.line();
    assert!(has_output(&waiter));
    assert_eq!(runs(&config, "job").len(), 1);
    let said = nodes.operate(&["break", "job", "--reason", "test"]);
    assert!(
        said.code == 0 && !said.out.contains("attempt"),
        "{}",
        said.out
    );
}

#[test]
fn attempts_need_a_calendar_and_fit_the_record() {
    let absent = Nodes::of(1);
    for (flags, advice) in [
        ("--every 1d --attempts 2", "needs --cron"),
        ("--cron @daily --attempts 0", "from 1 to 9"),
        ("--cron @daily --attempts 10", "from 1 to 9"),
    ] {
        let said = run(
            &absent.layout.clients[0],
            &format!("once job {flags}"),
            "true",
        );
        assert!(said.one_line(2).contains(advice), "{}", said.err);
    }
}
