//! Every descendant of the command of `lockd lock` is dead before another holder has the lock,
//! however it was started and whichever process is killed.

use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal};

use crate::cli_support::{Cell, Process, SHORT_TTL, Said, is_alive, pid, wait_until};

fn id(line: &str) -> Pid {
    pid(line.trim().parse::<i32>().expect("a process id"))
}

/// A script that prints its process id, and ignores TERM, HUP and INT.
const DEAF: &str = "trap \"\" TERM HUP INT; echo $$; while :; do sleep 1; done";

/// Returns scripts whose child does not die with its parent, its group or its session.
fn ways_out() -> [String; 3] {
    [
        format!("setsid sh -c '{DEAF}' & wait"),
        // A double fork: the intermediate subshell exits at once, which orphans its child.
        format!("(setsid sh -c '{DEAF}' &); sleep 60"),
        format!("setsid -f setsid -f sh -c '{DEAF}'; sleep 60"),
    ]
}

/// Runs `test` with a lock name and each script whose child tries to outlive its parent. The runs
/// are concurrent, because each waits for a TTL.
fn for_each_way_out(test: impl Fn(&str, &str) + Sync) {
    std::thread::scope(|scope| {
        for (n, way) in ways_out().into_iter().enumerate() {
            let test = &test;
            scope.spawn(move || test(&format!("way-{n}"), &way));
        }
    });
}

#[test]
fn nothing_outlives_a_lockd_that_is_killed() {
    let cell = Cell::start();
    for_each_way_out(|lock, way| {
        let mut holder = cell.lock(&[lock, "--ttl", SHORT_TTL], way);
        let escaped = id(&holder.line());
        holder.signal(Signal::KILL);
        assert_eq!(cell.run(&["lock", lock, "--", "true"]).code, 0);
        assert!(!is_alive(escaped), "{way}");
    });
}

#[test]
fn a_process_whose_main_thread_has_exited_does_not_outlive_a_killed_lockd() {
    let cell = Cell::start();
    let program = "import ctypes, os, threading, time; print(os.getpid(), flush=True); \
        threading.Thread(target=time.sleep, args=[100]).start(); ctypes.CDLL(None).pthread_exit(0)";
    let mut holder = cell.lock(&["a"], &format!("python3 -c '{program}' & wait"));
    let worker = id(&holder.line());
    wait_until("the main thread has exited", || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", worker.as_raw_pid()));
        stat.expect("it runs").contains(") Z ")
    });
    holder.signal(Signal::KILL);
    assert_eq!(cell.run(&["lock", "a", "--", "true"]).code, 0);
    assert!(!is_alive(worker));
}

#[test]
fn nothing_outlives_a_lock_that_is_broken() {
    let cell = Cell::start();
    for_each_way_out(|lock, way| {
        for on_lost in ["term", "kill"] {
            let flags = [lock, "--ttl", SHORT_TTL, "--on-lost", on_lost];
            let mut holder = cell.lock(&flags, way);
            let escaped = id(&holder.line());
            assert_eq!(cell.operate(&["break", lock, "--reason", "x"]).code, 0);
            assert_eq!(cell.run(&["lock", lock, "--", "true"]).code, 0);
            assert!(!is_alive(escaped), "{on_lost}: {way}");
            assert_eq!(Said::of(holder.wait()).code, 121);
        }
    });
}

#[test]
fn nothing_outlives_a_lockd_that_is_stopped() {
    let cell = Cell::start();
    let mut holder = cell.lock(&["a", "--ttl", SHORT_TTL], DEAF);
    let command = id(&holder.line());
    holder.signal(Signal::STOP);
    assert_eq!(cell.run(&["lock", "a", "--", "true"]).code, 0);
    assert!(!is_alive(command));
    holder.signal(Signal::CONT);
    let said = Said::of(holder.wait());
    assert_eq!(said.code, 121, "{}", said.err);
}

#[test]
fn death_of_the_keeper_kills_only_the_command() {
    let cell = Cell::start();
    let lockd = env!("CARGO_BIN_EXE_lockd");
    let way = format!("setsid sh -c '{DEAF}' & wait");
    // A process that the shell started before it became `lockd` is not part of the command.
    let script = "sleep 60 >/dev/null 2>&1 & echo $!; exec \"$0\" lock a -- sh -c \"$1\"";
    let mut shell = Command::new("sh");
    shell.args(["-c", script, lockd, &way]);
    shell.env("LOCKD_CONFIG", &cell.config).stdin(Stdio::null());
    let mut holder = Process::start(shell);
    let other = id(&holder.line());
    let escaped = id(&holder.line());
    let mut keeper = escaped;
    // Find the keeper, the helper process of `lockd lock`, by walking up the process tree to the
    // direct child of `lockd`.
    while parent_of(keeper) != holder.pid() {
        keeper = parent_of(keeper);
    }
    rustix::process::kill_process(keeper, Signal::KILL).expect("it is there");
    let said = Said::of(holder.wait());
    assert!(said.one_line(125).contains("watches over the command"));
    assert!(!is_alive(escaped));
    assert!(is_alive(other));
    rustix::process::kill_process(other, Signal::KILL).expect("it is there");
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}

fn parent_of(process: Pid) -> Pid {
    let mut ps = Command::new("ps");
    ps.args(["-o", "ppid=", "-p", &process.as_raw_pid().to_string()]);
    id(&Said::of(Process::start(ps).wait()).out)
}

#[test]
fn background_processes_survive_a_normal_exit() {
    let cell = Cell::start();
    let script = "sleep 60 >/dev/null 2>&1 & echo $!";
    let said = cell.run(&["lock", "a", "--", "sh", "-c", script]);
    let left = id(&said.out);
    assert!(is_alive(left));
    rustix::process::kill_process(left, Signal::KILL).expect("it is there");
}

#[test]
fn zombies_are_reaped() {
    let cell = Cell::start();
    let gone = "while test -d /proc/$1; do sleep 0.05; done; echo \"$2\"";
    // The script leaves an orphaned descendant, as a command that starts a daemon does.
    let orphan = format!("set -- $(sh -c 'sleep 0.1 >/dev/null & echo $!') orphan; {gone}");
    assert_eq!(
        cell.run(&["lock", "a", "--", "sh", "-c", &orphan]).out,
        "orphan\n"
    );
    // The script gives `lockd` a child that it did not start, like the orphans that process 1 of a
    // container inherits.
    let script = "sleep 0.1 >/dev/null & exec \"$0\" lock a -- sh -c \"$1\" sh $! child";
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_lockd"), gone]);
    shell.env("LOCKD_CONFIG", &cell.config).stdin(Stdio::null());
    let said = Said::of(Process::start(shell).wait());
    assert_eq!(said.out, "child\n", "{}", said.err);
}

#[test]
fn nohup_holds_for_lockd_and_its_command() {
    let cell = Cell::start();
    let mut nohup = Command::new("nohup");
    let script = "trap 'echo still here' USR1; echo runs; while :; do sleep 0.05; done";
    nohup.args([
        env!("CARGO_BIN_EXE_lockd"),
        "lock",
        "a",
        "--",
        "sh",
        "-c",
        script,
    ]);
    nohup.env("LOCKD_CONFIG", &cell.config);
    let mut holder = Process::start(nohup);
    assert_eq!(holder.line(), "runs");
    holder.signal(Signal::HUP);
    holder.signal(Signal::USR1);
    assert_eq!(holder.line(), "still here");
    holder.signal(Signal::TERM);
    assert_eq!(Said::of(holder.wait()).code, 128 + 15);
}

#[test]
#[ignore = "needs root, to start something as root that another user may not end"]
fn unkillable_process_is_reported() {
    use std::fs::{Permissions, set_permissions};
    use std::os::unix::fs::PermissionsExt as _;
    let cell = Cell::start();
    let home = cell.config.parent().expect("a directory");
    // Stand in for `sudo` with a setuid program that fully becomes root.
    let as_root = home.join("as-root");
    std::fs::copy("/usr/bin/setpriv", &as_root).expect("copied");
    set_permissions(&as_root, Permissions::from_mode(0o4755)).expect("allowed");
    set_permissions(home.join("key.pem"), Permissions::from_mode(0o644)).expect("allowed");
    for directory in home.ancestors().take(3) {
        set_permissions(directory, Permissions::from_mode(0o755)).expect("allowed");
    }
    let identity = |user: &str| [format!("--reuid={user}"), format!("--regid={user}")];
    let mut lockd = Command::new("setpriv");
    lockd.args(identity("65534")).arg("--clear-groups");
    lockd.args([
        env!("CARGO_BIN_EXE_lockd"),
        "lock",
        "a",
        "--ttl",
        SHORT_TTL,
        "--",
    ]);
    lockd
        .arg(&as_root)
        .args(identity("0"))
        .arg("--clear-groups");
    lockd.args(["sh", "-c", "echo $$; exec sleep 60"]);
    lockd.env("LOCKD_CONFIG", &cell.config).stdin(Stdio::null());
    let mut holder = Process::start(lockd);
    let root_s = id(&holder.line());
    assert_eq!(cell.operate(&["break", "a", "--reason", "x"]).code, 0);
    let said = holder.error_line();
    assert!(said.contains("is being lost"), "{said}");
    let warning = holder.error_line();
    assert!(warning.contains("no right to end process"), "{warning}");
    rustix::process::kill_process(root_s, Signal::KILL).expect("it is there");
    assert_eq!(Said::of(holder.wait()).code, 121);
}

#[test]
fn late_renewal_spares_background_processes() {
    let cell = Cell::start();
    let script = "trap '' TERM; echo running; read line; sleep 60 >/dev/null 2>&1 & echo $!";
    let lock = ["lock", "a", "--ttl", "20s", "--", "sh", "-c", script];
    let mut lock = cell.command(&lock);
    lock.stdin(Stdio::piped());
    let mut holder = Process::start(lock);
    assert_eq!(holder.line(), "running");
    cell.process.signal(Signal::STOP);
    assert!(holder.error_line().contains("is being lost"));
    cell.process.signal(Signal::CONT);
    holder.write(b"\n");
    let left = id(&holder.line());
    let said = Said::of(holder.wait());
    assert_eq!(said.code, 0, "{}", said.err);
    assert!(is_alive(left));
    rustix::process::kill_process(left, Signal::KILL).expect("it is there");
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}
