//! Gives every Rust test a timeout, which `cargo test` lacks.
//!
//! `cargo test` prints a warning about a test that has run for a minute. If that test's result does
//! not follow within the timeout, the test program is killed, and the next program runs.

use std::collections::BTreeMap;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// The time that an ordinary test may take after `cargo test` has warned that it is slow.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The time that a long test may take after `cargo test` has warned that it is slow. Large models
/// and the suites of other projects are long tests.
const LONG_TEST_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// The variables that make ordinary tests longer.
const LENGTH_VARIABLES: [&str; 2] = ["CONVERSATIONS", "FLOODS"];

/// Returns the timeout for each test that `command` runs. `is_inherited` says whether xtask's own
/// environment has a variable.
pub(crate) fn timeout_for(command: &Command, is_inherited: impl Fn(&str) -> bool) -> Duration {
    let is_set = |name| is_inherited(name) || command.get_envs().any(|(key, _)| key == name);
    let runs_ignored = command.get_args().any(|word| word == "--ignored");
    match runs_ignored || LENGTH_VARIABLES.into_iter().any(is_set) {
        true => LONG_TEST_TIMEOUT,
        false => TEST_TIMEOUT,
    }
}

/// The running tests that `cargo test` has warned about, each with the time of its warning.
#[derive(Default)]
pub(crate) struct SlowTests(BTreeMap<String, Instant>);

impl SlowTests {
    /// Updates the list from a line of output: a warning adds a test, a result removes it.
    pub(crate) fn read(&mut self, line: &str, now: Instant) {
        let line = line.trim_start();
        // A program that crashes reports no results, so forget its tests when the next one starts.
        if line.starts_with("Running ") || line.starts_with("Doc-tests ") {
            self.0.clear();
        }
        let Some(rest) = line.strip_prefix("test ") else {
            return;
        };
        if let Some((name, _)) = rest.split_once(" has been running for over ") {
            self.0.insert(name.to_owned(), now);
        } else if rest.starts_with("result: ") {
            self.0.clear();
        } else {
            self.0
                .retain(|name, _| !rest.starts_with(&format!("{name} ")));
        }
    }

    /// Returns the tests that have exceeded the timeout. If there are any, forgets all tests,
    /// because the caller kills their program.
    pub(crate) fn take_overdue(&mut self, now: Instant, timeout: Duration) -> Vec<String> {
        let overdue = self.0.iter().filter(|(_, since)| now >= **since + timeout);
        let overdue: Vec<_> = overdue.map(|(name, _)| name.clone()).collect();
        if !overdue.is_empty() {
            self.0.clear();
        }
        overdue
    }
}

/// Kills `child`. If it is cargo, kills only the test program that it is running, if there is one.
pub(crate) fn kill_test_program(child: &mut Child, is_cargo: bool) {
    let id = child.id();
    let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
    let children = children.unwrap_or_default();
    let pids = children.split_whitespace();
    let pids = pids.filter_map(|pid| Pid::from_raw(pid.parse().ok()?));
    let killed = pids.filter(|pid| kill_process(*pid, Signal::KILL).is_ok());
    if !is_cargo || killed.count() == 0 {
        let _ = child.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ignored_and_lengthened_tests_get_the_long_timeout() {
        let tests = || Command::new("tests");
        let timeout = |command: &Command| timeout_for(command, |_| false);
        assert_eq!(timeout(tests().env("TMPDIR", "/tmp")), TEST_TIMEOUT);
        assert_eq!(timeout(tests().arg("--ignored")), LONG_TEST_TIMEOUT);
        for name in ["CONVERSATIONS", "FLOODS"] {
            assert_eq!(timeout(tests().env(name, "20")), LONG_TEST_TIMEOUT);
            assert_eq!(timeout_for(&tests(), |it| it == name), LONG_TEST_TIMEOUT);
        }
    }

    #[test]
    fn only_a_slow_test_without_a_result_is_overdue() {
        let (mut slow, now) = (SlowTests::default(), Instant::now());
        for name in ["a", "a::b", "c"] {
            slow.read(
                &format!("test {name} has been running for over 60 seconds"),
                now,
            );
        }
        slow.read("test a ... ok", now);
        slow.read("test c - should panic ... FAILED", now);
        assert!(
            slow.take_overdue(now + TEST_TIMEOUT / 2, TEST_TIMEOUT)
                .is_empty()
        );
        assert_eq!(
            slow.take_overdue(now + TEST_TIMEOUT, TEST_TIMEOUT),
            ["a::b"]
        );
    }
}
