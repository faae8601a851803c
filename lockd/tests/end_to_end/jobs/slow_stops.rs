//! Jobs that outlast the keeper's timeouts of 10 and 60 s.

use crate::cli_support::{Cell, is_alive, pid};
use crate::jobs::stopping::{Job, LOCK, ONCE, RESTART};

/// The jobs share one test, so that their minutes overlap.
#[test]
fn orphans_get_at_most_one_sigterm_and_keep_the_lock_for_a_limited_time() {
    let cell = Cell::start();
    let deploy = "nohup sh worker a & await a; sleep 600 & kill $!; wait $!";
    let jobs = [
        // A script starts a service, and exits with the status of a helper that it has ended.
        ("service", LOCK, deploy, "runs", 143),
        ("scheduled", ONCE, deploy, "runs term", 143),
        // The worker cleans up after a SIGTERM to the command's group, which lockd has not seen.
        (
            "group",
            LOCK,
            "sh worker a & await a; kill 0",
            "runs term",
            143,
        ),
        // A pool's worker has inherited a handler for SIGTERM, and never exits.
        (
            "pool",
            LOCK,
            "sh worker a & await a; kill -9 $$",
            "runs term",
            137,
        ),
    ];
    let mut jobs = jobs.map(|(name, words, script, log, code)| {
        (Job::under(&cell, words, name, script), log, code)
    });
    for (job, log, _) in &mut jobs {
        job.expect_waiting();
        job.expect("a", log);
    }
    for (mut job, log, code) in jobs {
        let line = job.lockd.error_line();
        assert!(
            line.contains("warning: releasing") && line.contains(" (sh)"),
            "{line}"
        );
        job.expect_released();
        job.expect_alive("a", log);
        assert_eq!(job.finish(), code);
    }
}

#[test]
fn a_time_limit_kills_an_earlier_daemon_but_not_one_that_the_clean_up_restarts() {
    let cell = Cell::start();
    let script = format!("setsid sh worker earlier & echo $!; {RESTART}");
    let mut job = Job::under(&cell, "once --every=1d --at-most=5s", "job", &script);
    let earlier = pid(job.lockd.line().parse::<i32>().unwrap());
    job.expect_released();
    assert!(!is_alive(earlier));
    job.expect("earlier", "runs term");
    job.expect_alive("daemon", "runs");
    job.expect_alive("child", "runs");
    let line = job.lockd.error_line();
    assert!(
        line.contains("local processes still run")
            && line.matches(" (sh)").count() >= 2
            && line.contains("remote work"),
        "{line}"
    );
    assert_eq!(job.finish(), 115);
}
