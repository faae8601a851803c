//! `lockd lock` as its users see it: exit codes, environment, signals, loss.

use std::io::Write as _;
use std::process::Stdio;

use rustix::process::Signal;

use crate::cli_support::{
    Cell, Process, SHORT_TTL, Said, is_alive, once_reachable, pid, wait_until,
};

#[test]
fn the_commands_own_status_is_passed_through() {
    let cell = Cell::start();
    let run = |script: &str| cell.run(&["lock", "a", "--", "sh", "-c", script]).code;
    assert_eq!(run("exit 0"), 0);
    assert_eq!(run("exit 7"), 7);
    assert_eq!(run("kill -9 $$"), 128 + 9);
    let missing = cell.run(&["lock", "a", "--", "/nonexistent/command"]);
    assert!(missing.one_line(127).contains("/nonexistent/command"));
    let not_executable = cell.config.to_str().expect("text");
    assert!(
        cell.run(&["lock", "a", "--", not_executable])
            .one_line(126)
            .contains("ermission")
    );
}

#[test]
fn the_command_is_told_its_lock_token_ticket_and_session() {
    let cell = Cell::start();
    let script = "echo $LOCKD_LOCK $LOCKD_TOKEN $LOCKD_SESSION $LOCKD_TICKET";
    let said = cell.run(&["lock", "orders/42", "--", "sh", "-c", script]);
    let words: Vec<&str> = said.out.split_whitespace().collect();
    let config = lockd_client::ClientConfig::load(&cell.config).expect("readable");
    let ticket = config
        .verifier()
        .expect("keys")
        .verify(words[3])
        .expect("genuine");
    assert_eq!(words[0], "orders/42");
    assert_eq!(words[1], ticket.token.to_string());
    assert_eq!(words[2], ticket.session.to_string());
}

#[test]
fn readers_run_side_by_side_and_a_writer_waits_for_them() {
    let cell = Cell::start();
    let mut reader = cell.lock(&["report", "--shared"], "echo reads; sleep 30");
    assert_eq!(reader.line(), "reads");
    let shared = ["lock", "report", "--shared", "--try", "--", "true"];
    assert_eq!(cell.run(&shared).code, 0);
    let alone = cell.run(&["lock", "report", "--try", "--", "true"]);
    assert!(alone.one_line(120).contains("held by session"));
    reader.signal(Signal::TERM);
    reader.wait();
}

#[test]
fn semaphore_limits_concurrent_commands() {
    let cell = Cell::start();
    let script = "echo $LOCKD_TICKET; sleep 30";
    let permit = || cell.lock(&["workers", "--permits", "2"], script);
    let (mut one, mut two) = (permit(), permit());
    let config = lockd_client::ClientConfig::load(&cell.config).expect("readable");
    let verifier = config.verifier().expect("keys");
    let fence = |line: String| verifier.verify(&line).expect("genuine").lock.to_string();
    let mut fences = [fence(one.line()), fence(two.line())];
    fences.sort_unstable();
    assert_eq!(fences, ["workers#0", "workers#1"]);
    let flags = ["--permits", "2", "--try", "--conflict-exit-code", "7"];
    let third = cell.run(&[&["lock", "workers"], &flags[..], &["--", "true"]].concat());
    third.one_line(7);
    let other = ["lock", "workers", "--permits", "3", "--try", "--", "true"];
    assert!(cell.run(&other).one_line(123).contains("2 permits"));
    for process in [one, two] {
        process.signal(Signal::TERM);
        process.wait();
    }
}

#[test]
fn command_receives_the_grants_of_all_its_locks() {
    let cell = Cell::start();
    let script = "echo \"$LOCKD_GRANTS\"; sleep 30";
    let mut both = cell.lock(&["account/1", "account/2"], script);
    let grants: serde_json::Value = serde_json::from_str(&both.line()).expect("JSON");
    assert_eq!(grants[0]["lock"], "account/1");
    assert_eq!(grants[1]["lock"], "account/2");
    assert_ne!(grants[0]["ticket"], grants[1]["ticket"]);
    let one = cell.run(&["lock", "account/2", "account/3", "--try", "--", "true"]);
    let said = one.one_line(120);
    assert!(said.contains("account/2 and account/3"), "{said}");
    let any = ["lock", "account/2", "account/3", "--any", "--try", "--"];
    let any = cell.run(&[&any[..], &["sh", "-c", "echo $LOCKD_LOCK"]].concat());
    assert_eq!(any.out, "account/3\n");
    both.signal(Signal::TERM);
    both.wait();
}

#[test]
fn arguments_and_stdin_reach_the_command_untouched() {
    let cell = Cell::start();
    let echo = cell.run(&["lock", "a", "--", "echo", "$HOME", "*", "--try", "-n"]);
    assert_eq!(echo.out, "$HOME * --try -n\n");

    let mut command = cell.command(&["lock", "a", "--", "cat"]);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut cat = command.spawn().expect("starts");
    let mut stdin = cat.stdin.take().expect("piped");
    stdin.write_all(b"through and through").expect("writable");
    drop(stdin);
    assert_eq!(
        cat.wait_with_output().expect("ends").stdout,
        b"through and through"
    );
}

#[test]
fn command_is_not_run_if_the_lock_is_taken() {
    let cell = Cell::start();
    let holder = cell.lock(&["a"], "sleep 30");
    let tried = cell.run(&["lock", "a", "--try", "--", "echo", "ran"]);
    assert!(tried.one_line(120).contains("a: "));
    assert_eq!(tried.out, "");
    let waited = once_reachable(|| cell.run(&["lock", "a", "--wait", "50ms", "--", "echo", "ran"]));
    waited.one_line(120);
    assert_eq!(waited.out, "");
    holder.signal(Signal::TERM);
    assert_eq!(Said::of(holder.wait()).code, 128 + 15);
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}

#[test]
fn a_signal_while_waiting_leaves_the_queue() {
    let cell = Cell::start();
    let _holder = cell.lock(&["a"], "sleep 30");
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130), (Signal::HUP, 129)] {
        // A shell that starts the tests in the background makes them ignore Ctrl-C, and `lockd`
        // would keep ignoring it.
        let mut waiter = std::process::Command::new("env");
        waiter.args([
            "--default-signal",
            env!("CARGO_BIN_EXE_lockd"),
            "lock",
            "a",
            "--",
            "true",
        ]);
        waiter.env("LOCKD_CONFIG", &cell.config);
        let waiter = Process::start(waiter);
        cell.wait_for_waiters("a", 1);
        waiter.signal(signal);
        assert_eq!(Said::of(waiter.wait()).code, code);
        cell.wait_for_waiters("a", 0);
    }
}

#[test]
fn forwarded_signal_does_not_release_the_lock() {
    let cell = Cell::start();
    let gate = tempfile::NamedTempFile::new().expect("a file");
    let path = gate.path().display();
    let script = format!(
        "trap 'echo got it; while [ -e {path} ]; do sleep 0.05; done; exit 3' USR1; \
         echo ready; while :; do sleep 0.05; done"
    );
    let mut holder = cell.lock(&["a"], &script);
    assert_eq!(holder.line(), "ready");
    holder.signal(Signal::USR1);
    assert_eq!(holder.line(), "got it");
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 120);
    drop(gate);
    assert_eq!(Said::of(holder.wait()).code, 3);
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}

#[test]
fn a_broken_lock_ends_the_command_before_it_moves() {
    let cell = Cell::start();
    let mut holder = cell.lock(&["a"], "echo $$; sleep 30");
    let shell = pid(holder.line().parse::<i32>().expect("a process id"));
    let broken = cell.operate(&["break", "a", "--reason", "maintenance"]);
    assert_eq!(broken.code, 0, "{}", broken.err);
    let next = cell.run(&["lock", "a", "--", "echo", "moved"]);
    assert_eq!(next.out, "moved\n");
    assert!(
        !is_alive(shell),
        "nobody else has the lock before the command is dead"
    );
    let said = Said::of(holder.wait());
    assert_eq!(said.code, 121);
    assert!(said.err.contains("maintenance"), "{}", said.err);
}

#[test]
fn closed_stderr_does_not_disturb_supervision() {
    let cell = Cell::start();
    // Discard stderr: a shell that reports the end of `sleep` would itself die of SIGPIPE.
    let script = "exec 2> /dev/null
                  trap 'echo asked; exit' TERM
                  echo running
                  while :; do sleep 0.1; done";
    let lock = ["lock", "a", "--", "sh", "-c", script];
    let mut holder = Process::start_unheard(cell.command(&lock));
    assert_eq!(holder.line(), "running");
    let late = Process::start_unheard(cell.command(&["lock", "a", "--try", "--", "true"]));
    assert_eq!(Said::of(late.wait()).code, 120);
    let broken = cell.operate(&["break", "a", "--reason", "maintenance"]);
    assert_eq!(broken.code, 0, "{}", broken.err);
    assert_eq!(holder.line(), "asked");
    assert_eq!(Said::of(holder.wait()).code, 121);
}

#[test]
fn command_is_ended_when_the_cell_is_gone() {
    let cell = Cell::start();
    let polite = cell.lock(&["a", "--ttl", SHORT_TTL], "sleep 60");
    // This command and its children ignore SIGTERM.
    let deaf = cell.lock(
        &["b", "--ttl", SHORT_TTL],
        "trap '' TERM; while :; do sleep 1; done",
    );
    cell.process.signal(Signal::KILL);
    for holder in [polite, deaf] {
        let said = Said::of(holder.wait());
        assert_eq!(said.code, 121, "{}", said.err);
        assert!(
            said.err.contains("could not be renewed in time"),
            "{}",
            said.err
        );
    }
}

#[test]
fn on_lost_ignore_lets_the_command_continue() {
    let cell = Cell::start();
    let flags = ["a", "--on-lost", "ignore"];
    let mut holder = cell.lock(&flags, "read line; echo $line; exit 5");
    assert_eq!(holder.line(), "");
    drop(holder);

    let gate = tempfile::NamedTempFile::new().expect("a file");
    let path = gate.path().display();
    let script = format!("while [ -e {path} ]; do sleep 0.05; done; echo still here; exit 5");
    let mut holder = cell.lock(&flags, &script);
    assert_eq!(
        cell.operate(&["break", "a", "--reason", "x", "--now"]).code,
        0
    );
    while !holder.error_line().contains("is being lost") {}
    drop(gate);
    let said = Said::of(holder.wait());
    assert_eq!((said.code, said.out.as_str()), (5, "still here\n"));
}

#[test]
fn the_command_dies_with_lockd() {
    let cell = Cell::start();
    let mut holder = cell.lock(&["a"], "echo $$; exec sleep 60");
    let command = pid(holder.line().parse::<i32>().expect("a process id"));
    holder.signal(Signal::KILL);
    wait_until("the command is gone", || !is_alive(command));
}

#[test]
fn descendants_of_the_command_die_with_lockd() {
    let cell = Cell::start();
    // The inner shell ignores TERM, HUP and INT, and as a grandchild it gets no parent-death
    // signal.
    let deaf = "sh -c 'trap \"\" TERM HUP INT; echo $$; while :; do sleep 1; done' & wait";
    let mut holder = cell.lock(&["a"], &format!("echo $$; {deaf}"));
    let shell = pid(holder.line().parse::<i32>().expect("a process id"));
    let child = pid(holder.line().parse::<i32>().expect("a process id"));
    assert_ne!(shell, child);
    holder.signal(Signal::KILL);
    wait_until("the command is gone", || !is_alive(shell));
    wait_until("so is what it has started", || !is_alive(child));
}

#[test]
fn command_leads_a_process_group_without_terminal() {
    let cell = Cell::start();
    let script = "echo $$; ps -o pgid= -p $$";
    // Use `setsid` to detach from the terminal, because the tests may be run from one.
    let mut command = std::process::Command::new("setsid");
    let lock = ["lock", "a", "--", "sh", "-c", script];
    command
        .args(["--wait", env!("CARGO_BIN_EXE_lockd")])
        .args(lock);
    command.env("LOCKD_CONFIG", &cell.config);
    let said = cell_said(command);
    let words: Vec<&str> = said.out.split_whitespace().collect();
    assert_eq!(words[0], words[1], "{}", said.out);
}

#[test]
fn grace_delays_sigkill_and_must_fit_the_lease() {
    let cell = Cell::start();
    // The grace period is long enough for the shell to run its trap on a busy machine.
    let flags = ["--ttl", "60s", "--grace", "3s"];
    let script = "trap 'echo asked' TERM; echo deaf; while :; do sleep 0.05; done";
    let mut deaf = cell.lock(&[&["a"], &flags[..]].concat(), script);
    assert_eq!(deaf.line(), "deaf");
    assert_eq!(cell.operate(&["break", "a", "--reason", "x"]).code, 0);
    assert_eq!(deaf.line(), "asked");
    // The command is killed after the grace period, long before its one-minute lease ends.
    let said = Said::of(deaf.wait());
    assert_eq!(said.code, 121, "{}", said.err);
    let next = cell.run(&["lock", "a", "--try", "--", "true"]);
    assert_eq!(next.code, 0, "the lock was given back: {}", next.err);

    let long = ["lock", "a", "--ttl", "10s", "--grace", "9s", "--", "true"];
    let refused = cell.run(&long);
    let line = refused.one_line(2);
    assert!(
        line.contains("--grace 9s") && line.contains("--ttl 10s"),
        "{line}"
    );
    let ignored = [
        "lock",
        "a",
        "--grace",
        "1s",
        "--on-lost",
        "ignore",
        "--",
        "true",
    ];
    let refused = cell.run(&ignored);
    assert!(refused.one_line(2).contains("--on-lost ignore"));
}

#[test]
fn pgoptions_is_refused_before_any_lock_and_the_error_names_login() {
    let cell = Cell::start();
    let token = || {
        let said = cell.run(&["lock", "a", "--", "printenv", "LOCKD_TOKEN"]);
        said.out.trim().parse::<u64>().expect("a token")
    };
    let before = token();
    for words in [&["lock", "a"][..], &["once", "a", "--every=1d"]] {
        let said = cell.run(&[words, &["--pgoptions", "--", "echo", "ran"]].concat());
        assert!(said.one_line(2).contains("use --login"), "{}", said.err);
        assert_eq!(said.out, "");
        let help = cell.run(&["help", words[0]]).out;
        assert!(help.contains("--login") && !help.contains("pgoptions"));
    }
    assert_eq!(token(), before + 1);
    let own = cell.run(&["lock", "a", "--", "sh", "-c", "echo $0", "--pgoptions"]);
    assert_eq!(own.out, "--pgoptions\n", "{}", own.err);
}

#[test]
fn login_puts_the_locks_of_nested_commands_in_front_of_each_user() {
    let cell = Cell::start();
    let mut command = cell.command(&["lock", "a", "b/1", "--login=URL", "--login=URL"]);
    command.args([
        "--login=NAME",
        "--login-optional",
        "--",
        env!("CARGO_BIN_EXE_lockd"),
    ]);
    command.args([
        "lock",
        "c",
        "--permits=2",
        "--login=URL",
        "--login-optional",
        "--",
    ]);
    command.args(["printenv", "URL", "NAME", "LOCKD_TOKEN"]);
    command.env("URL", "postgres://app:secret@db/shop");
    command.env("NAME", "app");
    let said = cell_said(command);
    assert_eq!(said.code, 0, "{}", said.err);
    let lines = Vec::from_iter(said.out.lines());
    let token: u64 = lines[2].parse().expect("a token");
    let name = format!("lk~{}~a~lk~{}~b.2F1~app", token - 2, token - 1);
    let url = format!("postgres://lk~{token}~c.230~{name}:secret@db/shop");
    assert_eq!(lines[..2], [url, name]);
}

#[test]
fn an_unusable_login_is_a_usage_error_before_the_cell_is_asked() {
    let long = "n".repeat(90);
    for (flags, value, problem) in [
        (["a", "--login=UNSET"], "app", "UNSET is not set"),
        (["a", "--login=mysql://a:s3cret@db"], "app", "not its value"),
        (["a", "--login=PGPASSWORD"], "app", "is a password"),
        (["a", "--try"], "postgres://:s3cret@db", "no user"),
        (["a", "--try"], "app:s3cret", "cannot find the user"),
        (["a", "--try"], "s3cret\r", "ends with a carriage return"),
        (["a", "--try"], "s3cret ", "ends with a space"),
        (["a", "--try"], " a://b:s3cret@c", "begins with a space"),
        (["a", "--try"], "'s3cret'", "begins with a quote"),
        (["a", "--try"], "\"user=s3cret\"\r", "quote and ends with"),
        (["a", "--try"], "password='s3cret'", "no user"),
        (["a", "--shared"], "app", "shared"),
        ([long.as_str(), "--try"], "app", "96 bytes"),
    ] {
        let mut command = crate::cli_support::lockd(&["lock", "--config=/nonexistent"]);
        command.args(flags).args(["--login=URL", "--", "true"]);
        command.env("URL", value);
        let said = cell_said(command);
        assert!(said.one_line(2).contains(problem), "{}", said.err);
        assert!(!said.err.contains("s3cret"), "{}", said.err);
    }
}

#[test]
fn a_login_without_room_for_long_tokens_runs_with_a_warning() {
    let cell = Cell::start();
    // With a token of 15 digits, the prefix of a lock with one letter has 21 bytes.
    for (outer, bytes, warns) in [
        ("", 75, false),
        ("", 76, true),
        ("lk~1~b~", 54, false),
        ("lk~1~b~", 55, true),
    ] {
        let mut command =
            cell.command(&["lock", "a", "--login=URL", "--login-optional", "--", "true"]);
        let user = "u".repeat(bytes);
        command.env("URL", format!("db:pg://{outer}{user}:s3cret@db/shop\r"));
        let said = cell_said(command);
        assert_eq!(said.code, 0, "{}", said.err);
        assert_eq!(said.err.contains("15 digits"), warns, "{}", said.err);
        assert!(said.err.contains("a carriage return"), "{}", said.err);
        assert!(!said.err.contains("s3cret"), "{}", said.err);
    }
}

#[test]
fn a_login_that_the_shell_has_expanded_is_refused() {
    let cell = Cell::start();
    let url = "postgres://app:s3cret@db/shop";
    for (value, arguments, code) in [
        (url, &[url][..], 2),
        (url, &["--url=postgres://app:s3cret@db/shop?a=b"], 2),
        ("user=app password=s3cret", &["user=app password=s3cret"], 2),
        ("app", &["-U", "app"], 2),
        ("app", &["-uapp"], 2),
        ("app", &["-user=app"], 2),
        ("app", &["--username", "app"], 2),
        ("app", &["-c", "mariadb --user='app'; exit"], 2),
        ("app", &["postgres://app@db/shop"], 2),
        ("app", &["--url=mysql://app:s3cret@db/shop"], 2),
        ("app", &["app:s3cret@tcp(db)/shop"], 2),
        ("app", &["host=db user='app' password=s3cret"], 2),
        ("app", &["jdbc:mysql://db/?user=app&password=s3cret"], 2),
        ("app", &["-Dspring.datasource.username=app"], 2),
        ("app", &["http://app:8080/", "app@host:file"], 0),
        (url, &["-c", "psql \"$URL\""], 0),
        ("app", &["app", "--database", "app", "-U", "apple"], 0),
    ] {
        let mut command =
            cell.command(&["lock", "a", "--login=URL", "--login-optional", "--", "true"]);
        command.args(arguments).env("URL", value);
        let said = cell_said(command);
        assert_eq!(said.code, code, "{arguments:?}: {}", said.err);
        assert_eq!(said.err.contains("read the variable"), code == 2);
        assert!(!said.err.contains("s3cret"), "{}", said.err);
    }
}

#[test]
fn ticket_fd_keeps_ticket_out_of_the_environment() {
    let cell = Cell::start();
    let lockd = env!("CARGO_BIN_EXE_lockd");
    // The command inherits only the reading end of the ticket's pipe, so `cat` reaches end of file.
    let inside = "cat <&4; env; test ! -e /proc/$$/fd/3 && echo alone";
    let script = format!(
        "LOCKD_TICKET=outer exec {lockd} lock a --ticket-fd 3 -- sh -c '{inside}' 3>{0} 4<{0}",
        "\"$pipe\""
    );
    let dir = tempfile::tempdir().expect("a directory");
    let pipe = dir.path().join("pipe");
    let mut command = std::process::Command::new("sh");
    // Open the pipe for reading and writing first, since opening one end alone would block.
    command.args([
        "-c",
        &format!("mkfifo \"$pipe\"; exec 9<>\"$pipe\"; {script} 9>&-"),
    ]);
    command
        .env("pipe", &pipe)
        .env("LOCKD_CONFIG", &cell.config)
        .stdin(Stdio::null());
    let said = cell_said(command);
    assert_eq!(said.code, 0, "{}", said.err);
    let ticket = said.out.lines().next().expect("a line");
    let config = lockd_client::ClientConfig::load(&cell.config).expect("readable");
    let verified = config.verifier().expect("keys").verify(ticket);
    assert_eq!(verified.expect("genuine").lock.as_str(), "a");
    assert!(!said.out.contains("LOCKD_TICKET"), "{}", said.out);
    assert_eq!(said.out.matches("lk1.").count(), 1, "{}", said.out);
    assert!(said.out.contains("\"ticket\":null"), "{}", said.out);
    assert!(said.out.ends_with("alone\n"), "{}", said.out);
}

#[test]
fn unwritable_ticket_fd_is_refused() {
    let cell = Cell::start();
    let flag = |fd: &'static str| ["lock", "a", "--ticket-fd", fd, "--", "true"];
    let standard = cell.run(&flag("1"));
    assert!(standard.one_line(2).contains("--ticket-fd 1"));
    let closed = cell.run(&flag("42"));
    assert!(closed.one_line(2).contains("not open"));
    let lockd = env!("CARGO_BIN_EXE_lockd");
    let mut command = std::process::Command::new("sh");
    command.args([
        "-c",
        &format!("{lockd} lock a --ticket-fd 3 -- true 3</dev/null"),
    ]);
    command.env("LOCKD_CONFIG", &cell.config);
    let reading = cell_said(command);
    assert!(reading.one_line(2).contains("reading only"));
}

#[test]
fn ticket_is_appended_to_its_file() {
    let cell = Cell::start();
    let file = cell.config.with_file_name("tickets");
    let lockd = env!("CARGO_BIN_EXE_lockd");
    let script = format!("echo first >&3; exec {lockd} lock a --ticket-fd 3 -- true");
    let mut command = std::process::Command::new("sh");
    command.args(["-c", &format!("exec 3>\"$file\"; {script}")]);
    command.env("file", &file).env("LOCKD_CONFIG", &cell.config);
    let said = cell_said(command);
    assert_eq!(said.code, 0, "{}", said.err);
    let written = std::fs::read_to_string(&file).expect("readable");
    assert!(written.starts_with("first\nlk1."), "{written}");
}

/// Runs a command until it exits, and returns its exit code and output.
fn cell_said(command: std::process::Command) -> Said {
    Said::of(Process::start(command).wait())
}

#[test]
fn try_names_the_holder() {
    let cell = Cell::start();
    let holder = cell.lock(&["a"], "sleep 60");
    // Repeat the attempt, because the description is left out if the cell answers slowly.
    crate::cli_support::wait_until("--try names the holder's identity and command", || {
        let tried = cell.run(&["lock", "a", "--try", "--", "true"]);
        tried.code == 120 && tried.err.contains(" of client (lockd lock: sh[")
    });
    holder.signal(Signal::TERM);
    assert_eq!(Said::of(holder.wait()).code, 128 + 15);
}

#[test]
fn long_wait_names_the_holder() {
    let cell = Cell::start();
    let holder = cell.lock(&["a"], "sleep 60");
    let mut waiter = Process::start(cell.command(&["lock", "a", "--", "true"]));
    let told = waiter.error_line();
    assert!(
        told.starts_with("lockd: waiting for a: client holds it"),
        "{told}"
    );
    assert!(told.contains("lockd lock: sh["), "{told}");
    holder.signal(Signal::TERM);
    assert_eq!(Said::of(waiter.wait()).code, 0);
}

#[test]
fn a_name_may_begin_with_a_hyphen() {
    let cell = Cell::start();
    let script = "echo $LOCKD_LOCK; \"$0\" who --json -- -x | grep -c '\"lock\": \"-x\"'";
    let lockd = env!("CARGO_BIN_EXE_lockd");
    let said = cell.run(&["lock", "--name=-x", "--", "sh", "-c", script, lockd]);
    assert_eq!(said.out, "-x\n1\n", "{}", said.err);
}

#[test]
fn common_mistakes_get_a_hint() {
    let cell = Cell::start();
    let line = cell.run(&["lock", "a", "--", "echo shop | gzip >shop.gz"]);
    assert!(
        line.one_line(127).contains("write `sh -c '...'`"),
        "{}",
        line.err
    );
    let without = cell.run(&["lock", "a", "./backup.sh"]);
    assert!(
        without.one_line(2).contains("command after `--`"),
        "{}",
        without.err
    );
    let names: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    let mut many = vec!["lock"];
    many.extend(names.iter().map(String::as_str));
    many.extend(["--", "true"]);
    let many = cell.run(&many);
    let line = many.one_line(2);
    assert!(line.contains("200 locks are named: at most 64"), "{line}");
    let client = cell.config.to_str().expect("text");
    let serve = cell.run(&["serve", "--config", client]);
    assert!(
        serve.one_line(2).contains("is a client's configuration"),
        "{}",
        serve.err
    );
}
