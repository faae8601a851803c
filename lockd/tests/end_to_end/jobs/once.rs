//! `lockd once`, `--at-most` and the receipt of a login, with real processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use lockd_client::Client;
use lockd_client::protocol::client::runs::{
    JobChange, LoginUse, Run, RunResult, Schedule, Timestamp,
};
use lockd_client::protocol::{LockName, Millis, Token};
use rustix::process::Signal;
use serde_json::json;

use crate::cli_support::{
    Cell, PATIENCE, Process, SHORT_TTL, Said, is_alive, pid, wait_until, with_config,
};
use crate::console::Console;
use crate::jobs::runs::record;
use crate::nodes::Nodes;

const MINUTE_MS: u64 = 60_000;

/// Builds `lockd WORDS -- sh -c SCRIPT`, with a pipe as its input.
pub(super) fn command(config: &Path, words: &str, script: &str) -> Command {
    let mut command = with_config(config, &Vec::from_iter(words.split(' ')));
    command.args(["--", "sh", "-c", script]);
    command.env("DB_USER", "app").env_remove("PGPASSWORD");
    command.stdin(Stdio::piped());
    command
}

pub(super) fn start(config: &Path, words: &str, script: &str) -> Process {
    Process::start(command(config, words, script))
}

pub(super) fn run(config: &Path, words: &str, script: &str) -> Said {
    Said::of(start(config, words, script).wait())
}

/// Starts a command beside its tick's run, and waits until it has closed its standard output.
pub(super) fn start_waiter(config: &Path, words: &str) -> Process {
    let waiter = start(config, words, "exit 1");
    wait_until("the waiter closes its output", || !has_output(&waiter));
    waiter
}

pub(super) fn has_output(command: &Process) -> bool {
    let link = fs::read_link(format!("/proc/{}/fd/1", command.pid().as_raw_pid()));
    link.is_ok_and(|it| it.to_string_lossy().starts_with("pipe:"))
}

fn with_client<T>(config: &Path, work: impl AsyncFnOnce(&Client) -> T) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(async {
        let client = Client::builder().config_file(config).unwrap().ttl(PATIENCE);
        let client = client.connect_timeout(PATIENCE).request_timeout(PATIENCE);
        work(&client.without_session().connect().await.unwrap()).await
    })
}

pub(super) fn runs(config: &Path, name: &str) -> Vec<Run> {
    let name = LockName::new(name).unwrap();
    let job = with_client(config, async |client| client.job(&name).await.unwrap());
    job.map(|job| job.runs).unwrap_or_default()
}

fn this_minute() -> u64 {
    Timestamp::from(SystemTime::now()).0 / MINUTE_MS
}

/// Starts a cell of one node, in which no election can make a receipt unknown.
pub(super) fn one_node() -> (Nodes, PathBuf) {
    let nodes = Nodes::started_with(1);
    let config = nodes.layout.clients[0].clone();
    (nodes, config)
}

#[test]
fn rivals_run_a_tick_once_and_report_only_a_bad_result() {
    let cell = Cell::start();
    let (config, minute) = (&cell.config, this_minute());
    let rivals = [(); 5].map(|()| start(config, "once job --every 1d", "echo ran"));
    let said = rivals.map(|rival| Said::of(rival.wait()));
    assert_eq!(said.iter().filter(|it| it.out == "ran\n").count(), 1);
    for Said { code, err, .. } in said {
        assert_eq!(code, 0, "{err}");
        assert!(err.is_empty() || this_minute() != minute, "{err}");
    }
    for (script, code, result) in [
        ("exit 7", 7, RunResult::Failed(7)),
        ("kill -9 $$", 137, RunResult::Signalled(9)),
    ] {
        let again = run(config, "once job --every 1d --again", script);
        assert_eq!((again.code, again.err.as_str()), (code, ""));
        let late = run(config, "once job --every 1d", "echo ran");
        assert!(late.one_line(120).contains(&result.to_string()));
        assert_eq!(late.out, "");
    }
    run(config, "once job --every 1d --again", "true");
    assert_eq!(run(config, "once job --every 1d", "exit 1").code, 0);
    let runs = runs(config, "job");
    assert_eq!((runs.len(), runs[0].identity.as_str()), (4, "client"));
    assert_eq!(nix::unistd::gethostname().unwrap(), runs[0].host.as_str());
    assert!(runs[0].tick <= runs[0].start && Some(runs[0].start) <= runs[0].end);
}

#[test]
fn a_run_of_another_minute_serves_only_a_nearby_tick_and_is_named() {
    let (_nodes, config) = one_node();
    with_client(&config, async |client| {
        let guard = client.lock("job").acquire().await.unwrap();
        let (token, at) = (guard.token(), Timestamp((this_minute() - 3) * MINUTE_MS));
        let start = JobChange::Start {
            token,
            schedule: Schedule::regular(Millis(MINUTE_MS)),
            tick: at,
            host: "elsewhere".into(),
            at,
            has_login: false,
        };
        let (result, login) = (RunResult::Succeeded, LoginUse::NotGiven);
        for change in [
            start,
            JobChange::End {
                token,
                at,
                result,
                login,
            },
        ] {
            record(&guard, change).await;
        }
        guard.release().await.unwrap();
    });
    let near = run(&config, "once job --every 1d", "exit 1");
    assert!(near.one_line(0).contains("on elsewhere has succeeded"));
    assert_eq!(run(&config, "once job --every 6m", "exit 1").code, 1);
    let inner = format!(
        "{} once nested --every 1d -- true",
        env!("CARGO_BIN_EXE_lockd")
    );
    let nested = run(&config, "once nested --every 1d", &inner);
    assert!(nested.one_line(2).contains("inside the run of nested"));
    for wrong in ["59s", "1d --overdue-after 1h", "1d --at-most 0s"] {
        run(&config, &format!("once job --every {wrong}"), "true").one_line(2);
    }
}

#[test]
fn a_capital_m_is_not_taken_for_months() {
    let (_nodes, config) = one_node();
    for times in ["5M", "1h30M", "5m --overdue-after 20M", "1d --at-most 30M"] {
        let said = run(&config, &format!("once job --every {times}"), "true");
        assert!(said.one_line(2).contains("`m` for minutes"), "{times}");
    }
    assert_eq!(run(&config, "once job --every 3months", "exit 7").code, 7);
}

#[test]
fn a_killed_or_broken_run_is_lost_and_is_not_repeated() {
    let (nodes, config) = one_node();
    let [(killed, first), (broken, second)] = ["killed", "broken"].map(|name| {
        let words = format!("once {name} --every 1d --ttl {SHORT_TTL}");
        let mut job = start(&config, &words, "echo runs; read line");
        job.line();
        (job, start_waiter(&config, &words))
    });
    killed.signal(Signal::KILL);
    nodes.succeed(&["break", "broken", "--reason", "test"]);
    assert_eq!(Said::of(broken.wait_open()).code, 121);
    for (name, waiter) in [("killed", first), ("broken", second)] {
        assert!(Said::of(waiter.wait()).one_line(120).contains("was lost"));
        assert_eq!(runs(&config, name)[0].result, RunResult::Lost);
        let late = run(&config, &format!("once {name} --every 1d"), "true");
        assert!(late.one_line(120).contains("was lost"));
    }
}

#[test]
fn the_keeper_of_a_killed_lockd_expires_its_session_unless_a_flag_forbids_that() {
    let (nodes, config) = one_node();
    let mut watch = Process::start(with_config(&config, &["watch", "free", "--json"]));
    watch.line();
    // The TTL of `once` outlasts every wait of this test.
    for (name, flag) in [
        ("free", "--again"),
        ("a", "--ttl=2m"),
        ("b", "--on-lost=ignore"),
    ] {
        let words = format!("once {name} --every 1d {flag}");
        let mut job = start(&config, &words, "setsid sleep 600 & echo $! $PPID; wait");
        let line = job.line();
        let (descendant, keeper) = line.split_once(' ').unwrap();
        assert_eq!(runs(&config, name)[0].result, RunResult::Running);
        job.signal(Signal::KILL);
        if name == "free" {
            assert_eq!(
                run(&config, "lock free", &format!("! kill -0 {descendant}")).code,
                0
            );
            assert_eq!(runs(&config, name)[0].result, RunResult::Lost);
            assert!(watch.line().contains("granted") && watch.line().contains("expired"));
        } else {
            wait_until("the keeper ends", || {
                fs::read_link(format!("/proc/{keeper}/exe")).is_err()
            });
            nodes.succeed(&["who", name]);
        }
    }
}

#[test]
fn the_session_expires_also_if_the_job_dies_just_before_lockd() {
    let (_nodes, config) = one_node();
    let mut job = start(&config, "once job --every 1d", "echo $$; read line");
    let shell = job.line();
    assert_eq!(runs(&config, "job")[0].result, RunResult::Running);
    job.signal(Signal::STOP);
    job.write(b"\n");
    wait_until("the job is reaped", || {
        !Path::new("/proc").join(&shell).exists()
    });
    job.signal(Signal::KILL);
    // The TTL of `once` outlasts this wait.
    assert_eq!(run(&config, "lock job", "true").code, 0);
}

#[test]
fn a_held_lock_or_an_absent_cell_is_awaited_for_one_interval() {
    let (_nodes, config) = one_node();
    let [_stuck, brief] = ["stuck", "brief"].map(|name| {
        let mut holder = start(&config, &format!("lock {name} --ttl 2m"), "echo; cat");
        holder.line();
        holder
    });
    let absent = Nodes::of(1);
    let unreached = start(&absent.layout.clients[0], "once job --every 1m", "true");
    let stopped = start(&absent.layout.clients[0], "once job --every 1d", "true");
    let blocked = start(&config, "once stuck --every 1m", "true");
    let delayed = start(&config, "once brief --every 1d", "echo ran");
    // The commands take a minute, which is all the patience of a single wait.
    std::thread::sleep(Duration::from_secs(45));
    assert_eq!(runs(&config, "brief"), []);
    stopped.signal(Signal::TERM);
    assert!(
        Said::of(stopped.wait())
            .one_line(143)
            .contains("was not run")
    );
    brief.wait();
    let delayed = Said::of(delayed.wait());
    assert_eq!((delayed.out.as_str(), delayed.err.as_str()), ("ran\n", ""));
    let blocked = Said::of(blocked.wait());
    assert!(blocked.one_line(120).contains("lockd lock: sh["));
    let unreached = Said::of(unreached.wait());
    assert!(unreached.one_line(122).contains("job was not run for "));
}

#[test]
fn a_time_limit_ends_all_processes_before_the_lock_is_free() {
    let (_nodes, config) = one_node();
    // The shell reports success at SIGTERM, and its child ignores that signal.
    let script = "trap '' TERM; sleep 600 & trap 'exit 0' TERM; echo $!; wait";
    for words in ["once job --every 1d", "lock job --ttl 2m"] {
        let mut job = start(&config, &format!("{words} --at-most 4s --grace 1s"), script);
        let successor = format!("! kill -0 {}", job.line());
        assert_eq!(run(&config, "lock job", &successor).code, 0);
        assert!(Said::of(job.wait()).one_line(115).contains("--at-most 4s"));
    }
    assert_eq!(runs(&config, "job")[0].result, RunResult::TimedOut);
    assert_eq!(run(&config, "lock job --at-most 1h", "exit 3").code, 3);
}

#[test]
fn an_unused_login_is_reported_despite_rivals_and_observers() {
    let (nodes, config) = one_node();
    let console = Console::start_with(&config, &[]);
    let once = "once job --every 1d --again";
    let excused = "once job --every 1d --again --login-optional";
    for (words, expected) in [
        (once, LoginUse::Used),
        (excused, LoginUse::Excused),
        (once, LoginUse::Unused),
        ("lock job", LoginUse::Unused),
    ] {
        let words = format!("{words} --login DB_USER");
        let mut job = start(&config, &words, "echo $LOCKD_TOKEN; cat");
        let (name, token) = ("job".parse().unwrap(), Token(job.line().parse().unwrap()));
        let is_run = words.starts_with("once");
        let rival = is_run.then(|| start_waiter(&config, "once job --every 1d"));
        run(&config, "lock job --try", "true").one_line(120);
        nodes.succeed(&["who", "job"]);
        console.told(&json!({ "ask": "locks", "prefix": "" }));
        console.told(&json!({ "ask": "lock", "name": "job" }));
        if expected == LoginUse::Used {
            with_client(&config, async |it| it.who_logs_in(&name, token).await).unwrap();
        }
        let said = Said::of(job.wait());
        match expected {
            LoginUse::Unused => assert!(said.one_line(114).contains("its work, but unfenced")),
            _ => assert_eq!((said.code, said.err.as_str()), (0, "")),
        }
        if let Some(rival) = rival.map(|it| Said::of(it.wait())) {
            match expected {
                LoginUse::Unused => assert!(rival.one_line(120).contains("but unfenced")),
                _ => assert_eq!(rival.code, 0, "{}", rival.err),
            }
        }
        assert_eq!(runs(&config, "job")[0].login, expected);
    }
}

#[test]
fn the_first_run_that_drops_its_login_warns() {
    let (_nodes, config) = one_node();
    let once = "once job --every 1d --again";
    let with_login = format!("{once} --login DB_USER");
    let mut job = start(&config, &with_login, "echo $LOCKD_TOKEN; cat");
    let (name, token) = ("job".parse().unwrap(), Token(job.line().parse().unwrap()));
    with_client(&config, async |it| it.who_logs_in(&name, token).await).unwrap();
    assert_eq!(Said::of(job.wait()).err, "");
    let dropped = run(&config, once, "exit 7");
    assert!(dropped.one_line(7).contains("runs without --login"));
    assert_eq!(run(&config, once, "true").err, "");
}

#[test]
fn a_login_flag_among_the_commands_arguments_warns() {
    let (_nodes, config) = one_node();
    for words in ["once job --every 1d --again", "lock job"] {
        for (arguments, warns) in [
            ("--login DB_USER", true),
            ("--login=DB_USER", true),
            ("--login alice", false),
            ("lockd lock inner --login DB_USER -- job", false),
        ] {
            let mut command = command(&config, words, "exit 7");
            command.args(arguments.split(' '));
            let said = Said::of(Process::start(command).wait());
            let has_warned = said.err.contains("put the flag before `--`");
            assert_eq!((said.code, has_warned), (7, warns), "{arguments}");
        }
    }
}

#[test]
fn a_failed_command_is_told_of_its_password_file() {
    let (nodes, config) = one_node();
    let file = nodes.root().join("passwords");
    for (user, is_told) in [("app", true), ("*", false)] {
        fs::write(&file, format!("gateway:6432:shop:{user}:hunter2\n")).unwrap();
        let mut job = command(&config, "lock job --login DB_USER", "env; exit 2");
        job.env("PGPASSFILE", &file);
        let Said { code, out, err } = Said::of(Process::start(job).wait());
        assert_eq!((code, err.contains("password file")), (2, is_told), "{err}");
        assert!(!(out + &err).contains("hunter2"));
    }
}

#[test]
fn background_processes_under_a_login_are_awaited_briefly_and_then_named() {
    let (_nodes, config) = one_node();
    let words = "once job --every 1d --again --login DB_USER --login-optional";
    let program = env!("CARGO_BIN_EXE_lockd");
    let brief = run(&config, words, &format!("(sleep 0.5; {program} who job) &"));
    assert!(brief.out.contains("lockd once: sh["), "{}", brief.err);

    let said = run(&config, words, "sleep 100 >/dev/null 2>&1 & printf $!");
    let left = pid(said.out.parse::<i32>().unwrap());
    assert!(is_alive(left));
    rustix::process::kill_process(left, Signal::KILL).unwrap();
    assert!(said.one_line(0).contains(&format!("{} (sleep)", said.out)));
}

#[test]
fn a_record_survives_an_outage_snapshots_a_new_member_and_a_dead_leader() {
    let mut nodes = Nodes::new();
    let config = nodes.layout.clients[0].clone();
    let mut job = start(&config, "once job --every 1d", "echo; read line; echo");
    for node in 1..=3 {
        nodes.snapshot_after(node, 4);
        nodes.start(node);
    }
    job.line();
    (1..=3).for_each(|node| nodes.kill(node));
    job.write(b"\n");
    job.line();
    // Outlast the three seconds for which `lockd lock` tries to release its lock.
    std::thread::sleep(Duration::from_secs(4));
    (1..=3).for_each(|node| nodes.start(node));
    let said = Said::of(job.wait());
    assert_eq!((said.code, said.err.as_str()), (0, ""));
    let recorded = runs(&config, "job");
    assert_eq!(recorded[0].result, RunResult::Succeeded);

    let slot = nodes.applied(nodes.leader());
    wait_until("all snapshots have the record", || {
        run(&config, "lock other", "true");
        (1..=3).all(|node| nodes.status(node).is_some_and(|it| it.snapshot >= slot))
    });
    nodes.restart_all();
    nodes.wait_for_leader();
    nodes.prepare_and_add();
    nodes.kill(nodes.leader());
    assert_eq!(runs(&config, "job"), recorded);
    assert_eq!(run(&config, "once next --every 1d", "exit 5").code, 5);
}
