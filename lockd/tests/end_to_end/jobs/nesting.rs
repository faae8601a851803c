//! `lockd lock` and `lockd once` inside a job that holds the same lock.

use std::path::Path;

use super::once::{command, one_node, run, start};
use crate::cli_support::{Process, Said, once_reachable, wait_until, with_config};

const LOCKD: &str = env!("CARGO_BIN_EXE_lockd");

/// Starts commands inside each other, the outermost first, around `echo ran`.
fn nest(config: &Path, commands: &[&str]) -> Process {
    let inner = commands[1..].iter().map(|it| format!("{LOCKD} {it} -- "));
    start(
        config,
        commands[0],
        &(String::from_iter(inner) + "echo ran"),
    )
}

#[test]
fn a_command_refuses_to_wait_for_its_ancestors() {
    let (_nodes, config) = one_node();
    let nestings: [&[&str]; 8] = [
        &["lock a", "lock a"],
        &["lock other b", "lock between", "lock free b --wait 1h"],
        &["lock e --shared", "lock e"],
        &["lock f g", "lock f g --any"],
        &[
            "lock h --permits 2",
            "lock h --permits 2",
            "lock h --permits 2",
        ],
        &["once i --every 1d", "lock i"],
        &["lock j", "once j --every 1d"],
        &["once k --every 1d", "lock db", "once k --every 1d"],
    ];
    for (commands, job) in nestings.map(|it| (it, nest(&config, it))) {
        let said = Said::of(job.wait());
        assert!(said.one_line(2).contains("wait for itself"), "{commands:?}");
        assert_eq!(said.out, "");
    }
}

#[test]
fn a_command_does_not_skip_its_job_because_of_an_ancestor() {
    let (_nodes, config) = one_node();
    for flag in ["--try", "--wait 100ms"] {
        let inner = format!("lock a {flag} --conflict-exit-code 0");
        let said = once_reachable(|| Said::of(nest(&config, &["lock a", &inner]).wait()));
        assert!(said.one_line(2).contains("wait for itself"), "{flag}");
    }
}

#[test]
fn an_identity_that_may_not_read_the_lock_recognises_its_ancestor() {
    let (nodes, _) = one_node();
    let added = nodes.run_line("client add cell blind --read other");
    assert_eq!(added.code, 0, "{}", added.err);
    let config = nodes.root().join("blind/client.toml");
    let said = Said::of(nest(&config, &["lock a", "lock a"]).wait());
    assert!(said.one_line(2).contains("wait for itself"));
}

#[test]
fn commands_nest_where_their_ancestors_leave_room() {
    let (_nodes, config) = one_node();
    for commands in [
        ["lock a --shared", "lock a --shared"],
        ["lock b --permits 2", "lock b --permits 2"],
        ["lock c", "lock c free --any"],
    ] {
        let said = Said::of(nest(&config, &commands).wait());
        assert_eq!((said.code, said.out.as_str()), (0, "ran\n"), "{}", said.err);
    }
}

#[test]
fn a_shared_lock_nests_although_a_writer_waits_for_its_ancestor() {
    let (nodes, config) = one_node();
    let script = format!("echo; read line; {LOCKD} lock a --shared -- echo ran");
    let mut reader = start(&config, "lock a --shared", &script);
    reader.line();
    let writer = start(&config, "lock a --owner writer", "true");
    wait_until("the writer waits", || {
        nodes
            .operate(&["who", "a", "--json"])
            .out
            .contains("writer")
    });
    reader.write(b"\n");
    assert_eq!(reader.line(), "ran");
    assert_eq!(Said::of(writer.wait()).code, 0);
}

#[test]
fn a_job_queues_its_successor_in_the_background() {
    let (_nodes, config) = one_node();
    let script = format!("{LOCKD} lock a -- echo successor &");
    for words in [
        "lock a",
        "once a --every 1d --login DB_USER --login-optional",
    ] {
        let said = run(&config, words, &script);
        assert_eq!(said.out, "successor\n", "{words}: {}", said.err);
    }
}

#[test]
fn a_daemon_of_a_finished_job_waits_for_a_stranger() {
    let (_nodes, config) = one_node();
    let inherited = run(&config, "lock a", "printenv LOCKD_ANCESTORS").out;
    let mut stranger = start(&config, "lock a", "echo; cat");
    stranger.line();
    let mut daemon = command(&config, "lock a", "echo ran");
    daemon.env("LOCKD_ANCESTORS", &inherited);
    let mut daemon = Process::start(daemon);
    assert!(daemon.error_line().contains("waiting for a"));
    let mut hasty = with_config(&config, &["lock", "a", "--try", "--", "true"]);
    hasty.env("LOCKD_ANCESTORS", &inherited);
    Said::of(Process::start(hasty).wait()).one_line(120);
    stranger.wait();
    assert_eq!(daemon.line(), "ran");
}
