//! Runs other programs and prints each command line, so that anyone can repeat it by hand.

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use crate::watchdog::{self, SlowTests, TEST_TIMEOUT};
use crate::{Failure, times};

/// An environment variable for child processes.
pub(crate) type Variable = (&'static str, OsString);
pub(crate) type Variables = [Variable];

/// Prefixes of the variables that cargo sets for xtask itself. Some build scripts read them, so
/// passing them on would rebuild those packages after each manual `cargo build` and each xtask
/// command.
const OF_THIS_PROGRAM: [&str; 2] = ["CARGO_MANIFEST_", "CARGO_PKG_"];

/// Makes the allocator of rustc, clippy and rustdoc use huge pages, which saves CPU time.
const HUGE_PAGES: &str = "thp:always,metadata_thp:always";

/// How long to wait for more output after a program has exited. A server that the program left
/// behind would keep the pipe open for ever.
const LAST_OUTPUT: Duration = Duration::from_secs(2);

/// How often a silent program is checked for its exit and for overdue tests.
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of lines of a test's panic that an error repeats, and the maximum length of
/// each line.
const PANIC_LINES_MAX: usize = 4;
const PANIC_WIDTH_MAX: usize = 400;

/// Joins the failures of steps, so that one run reports them all.
pub(crate) fn all(results: impl IntoIterator<Item = Result<(), Failure>>) -> Result<(), Failure> {
    let failures = results.into_iter().filter_map(Result::err);
    let failures: Vec<_> = failures.map(|Failure(text)| text).collect();
    match failures.is_empty() {
        true => Ok(()),
        false => Err(Failure(failures.join("\n"))),
    }
}

/// Builds a command for the same cargo executable that started xtask.
pub(crate) fn cargo() -> Command {
    Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Runs cargo with these variables.
pub(crate) fn run_cargo(
    root: &Path,
    step: &[&str],
    variables: &[(&str, OsString)],
) -> Result<(), Failure> {
    let mut command = cargo_with(root, step, variables);
    match step.first() == Some(&"test") {
        true => run_tests(&mut command),
        false => run(&mut command),
    }
}

/// Runs `cargo test` or a test program, and gives each test a timeout.
pub(crate) fn run_tests(command: &mut Command) -> Result<(), Failure> {
    let timeout = watchdog::timeout_for(command, |name| std::env::var_os(name).is_some());
    run_piped(command, timeout)
}

/// Runs cargo with these variables, and returns its standard output.
pub(crate) fn cargo_output(
    root: &Path,
    step: &[&str],
    variables: &[(&str, OsString)],
) -> Result<String, Failure> {
    output(&mut cargo_with(root, step, variables))
}

/// Runs a program, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Result<String, Failure> {
    let shown = prepare(command);
    println!("xtask: {shown}");
    let mut printed = Vec::new();
    finish(&shown, || {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        if let Some(mut stdout) = child.stdout.take() {
            stdout.read_to_end(&mut printed)?;
        }
        wait(&mut child)
    })?;
    Ok(String::from_utf8_lossy(&printed).into_owned())
}

fn cargo_with(root: &Path, step: &[&str], variables: &[(&str, OsString)]) -> Command {
    let mut command = cargo();
    command.args(step).current_dir(root);
    // Tests must not inherit the setting, because Redis has the same allocator.
    let runs_tests = step.first() == Some(&"test") && !step.contains(&"--no-run");
    if !runs_tests && Path::new("/sys/kernel/mm/transparent_hugepage").exists() {
        command.env("MALLOC_CONF", HUGE_PAGES);
    }
    command.envs(variables.iter().map(|(name, value)| (name, value)));
    command
}

thread_local! {
    static IS_ASIDE: Cell<bool> = const { Cell::new(false) };
}

/// Runs two steps at once, and returns both results. The output of each program of `other` is
/// buffered until that program exits, so that it is not mixed with the output of `one`.
pub(crate) fn side_by_side<A, B: Send>(
    one: impl FnOnce() -> A,
    other: impl FnOnce() -> B + Send,
) -> (A, B) {
    thread::scope(|scope| {
        let other = scope.spawn(|| {
            IS_ASIDE.set(true);
            other()
        });
        let one = one();
        (
            one,
            other
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        )
    })
}

/// Runs a program to its end.
pub(crate) fn run(command: &mut Command) -> Result<(), Failure> {
    if IS_ASIDE.get() {
        return run_piped(command, TEST_TIMEOUT);
    }
    let shown = prepare(command);
    println!("xtask: {shown}");
    finish(&shown, || wait(&mut command.spawn()?))
}

/// Runs a program and reads its output. The error repeats why tests failed, so that the end of a
/// long log has the reason. `timeout` applies to each Rust test.
fn run_piped(command: &mut Command, timeout: Duration) -> Result<(), Failure> {
    let shown = prepare(command);
    let aside = IS_ASIDE.get();
    let is_cargo = Path::new(command.get_program()).ends_with("cargo");
    let when = if aside { "beside the next step: " } else { "" };
    println!("xtask: {when}{shown}");
    let (keep, kept) = mpsc::channel::<String>();
    let (mut said, mut overdue) = (Vec::new(), Vec::new());
    let mut modules = times::Modules::default();
    let result = finish(&shown, || {
        let (reader, writer) = io::pipe()?;
        command.stdout(writer.try_clone()?).stderr(writer);
        let mut child = command.spawn()?;
        // Drop our copies of the pipe's write end, so that only the child holds it.
        command.stdout(Stdio::null()).stderr(Stdio::null());
        thread::spawn(move || {
            for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).into_owned();
                if !aside {
                    println!("{line}");
                }
                let _ = keep.send(line);
            }
        });
        let mut slow = SlowTests::default();
        loop {
            for line in kept.try_iter() {
                slow.read(&line, Instant::now());
                modules.read(&line, Instant::now());
                said.push(line);
            }
            if has_exited(&child, WaitIdOptions::NOHANG)? {
                return wait(&mut child);
            }
            let names = slow.take_overdue(Instant::now(), timeout);
            if !names.is_empty() {
                watchdog::kill_test_program(&mut child, is_cargo);
                overdue.extend(names);
            }
            thread::sleep(POLL_PAUSE);
        }
    });
    said.extend(std::iter::from_fn(|| kept.recv_timeout(LAST_OUTPUT).ok()));
    if aside {
        println!("xtask: {shown} said:\n{}", said.join("\n"));
    }
    print!("{modules}");
    result.map_err(|Failure(mut what)| {
        if !overdue.is_empty() {
            what = format!("{what}\nthese tests timed out: {}", overdue.join(", "));
        }
        Failure(what + &panics(&said))
    })
}

/// Waits for a child, and counts its CPU time.
fn wait(child: &mut Child) -> io::Result<ExitStatus> {
    has_exited(child, WaitIdOptions::empty())?;
    times::count(child);
    child.wait()
}

/// Checks whether a child has exited, without reaping it, so that its times stay readable.
fn has_exited(child: &Child, options: WaitIdOptions) -> io::Result<bool> {
    let options = options | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    let exited = || waitid(WaitId::Pid(Pid::from_child(child)), options);
    Ok(rustix::io::retry_on_intr(exited)?.is_some())
}

/// Extracts the first lines of each panic from the output of tests.
fn panics(said: &[String]) -> String {
    let mut text = String::new();
    let mut left = 0;
    for line in said {
        if line.starts_with("thread '") && line.contains(" panicked at ") {
            left = PANIC_LINES_MAX;
        } else if line.is_empty() || line == "stack backtrace:" || line.starts_with("note: run") {
            left = 0;
        }
        if left > 0 {
            left -= 1;
            text.push('\n');
            text.extend(line.chars().take(PANIC_WIDTH_MAX));
        }
    }
    text
}

/// Cleans the command's environment, closes its input, and returns its command line for display.
fn prepare(command: &mut Command) -> String {
    let program = Path::new(command.get_program()).file_name();
    let words = program.into_iter().chain(command.get_args());
    let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
    let shown = words.join(" ");
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if OF_THIS_PROGRAM.iter().any(|begin| text.starts_with(begin)) {
            command.env_remove(name);
        }
    }
    // Give the child no input: none of the programs prompts, and under CI standard input may be
    // closed.
    command.stdin(Stdio::null());
    shown
}

fn finish(shown: &str, run: impl FnOnce() -> io::Result<ExitStatus>) -> Result<(), Failure> {
    let started = Instant::now();
    let status = run().map_err(|error| Failure(format!("`{shown}` did not start: {error}")))?;
    if !status.success() {
        return Err(Failure(format!("`{shown}` failed ({status})")));
    }
    println!("xtask: {shown}: {} s", started.elapsed().as_secs());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_failed_tests_repeats_their_panics() {
        let output = "test a ... FAILED\n\nthread 'a' (7) panicked at a.rs:1:1:\nit broke\n\
                      stack backtrace:\n   0: main\n";
        let mut command = Command::new("sh");
        command.args(["-c", r#"printf %s "$OUTPUT"; exit 1"#]);
        let Failure(error) = run_piped(command.env("OUTPUT", output), TEST_TIMEOUT).unwrap_err();
        let end = "failed (exit status: 1)\nthread 'a' (7) panicked at a.rs:1:1:\nit broke";
        assert!(error.ends_with(end), "{error}");
    }

    #[test]
    fn under_cargo_only_the_test_program_is_killed() {
        let directory = tempfile::tempdir().unwrap();
        let cargo = directory.path().join("cargo");
        std::os::unix::fs::symlink("/bin/sh", &cargo).unwrap();
        let slow = "echo test a::b has been running for over 60 seconds";
        let mut command = Command::new(cargo);
        command.args(["-c", &format!("sh -c '{slow}; exec sleep 600'; exit 101")]);
        let Failure(error) = run_piped(&mut command, Duration::ZERO).unwrap_err();
        let end = "(exit status: 101)\nthese tests timed out: a::b";
        assert!(error.ends_with(end), "{error}");
    }

    #[test]
    fn a_test_that_hangs_is_killed_and_named() {
        let slow = "echo test a::b has been running for over 60 seconds";
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{slow}; exec sleep 600")]);
        let Failure(error) = run_piped(&mut command, Duration::ZERO).unwrap_err();
        assert!(error.ends_with("these tests timed out: a::b"), "{error}");
    }
}
