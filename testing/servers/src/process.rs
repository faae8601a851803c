//! Child processes that can be paused, killed and sent commands. Often a program starts itself in
//! another role, so that one binary provides nodes, gateway and clients.
//!
//! Dropping a [`Process`] kills it by its pid. A child that holds a [`lifeline`] also ends when its
//! parent is killed.

mod blocking;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::ChildStdout;
use tokio::sync::mpsc;

/// How long a process that was asked to stop may take before it is killed.
const STOP_GRACE: Duration = Duration::from_secs(3);

/// Time that a process has to clean up before it is killed. Longer than the servers' startup
/// timeout, because a process finishes starting its servers first.
const CLOSE_GRACE: Duration = Duration::from_secs(100);

/// Interval between polls of a process's state.
const LOOK_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum length of the log excerpt in an error, bytes.
const LOG_TAIL_BYTES: usize = 2000;

pub struct Process {
    name: String,
    log: Option<PathBuf>,
    child: Child,
    output: Option<Lines<BufReader<ChildStdout>>>,
}

/// A failure of a child process.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    #[error("cannot start {name}: {source}")]
    Start { name: String, source: io::Error },
    /// The process exited unexpectedly.
    #[error("{name} ended ({status}); its log says:\n{log}")]
    Ended {
        name: String,
        status: ExitStatus,
        /// The end of the process's log.
        log: String,
    },
    /// The process's output ended, or the next line did not arrive in time.
    #[error("cannot read a line from {name} (received {partial:?}): {source}")]
    NoLine {
        name: String,
        /// The part of the process's output line that had arrived when reading failed.
        partial: String,
        source: io::Error,
    },
    /// The process refused a command.
    #[error("{name} failed to execute a command: {answer}")]
    Refused { name: String, answer: String },
    /// A signal could not be sent.
    #[error("cannot send a signal to {name}: {source}")]
    Signal {
        name: String,
        source: rustix::io::Errno,
    },
    /// The process timed out.
    #[error("{name} did not {what} within {} s; its log says:\n{log}", .after.as_secs())]
    TooSlow {
        name: String,
        /// The action that the process did not perform in time, as a verb for the error message.
        what: &'static str,
        /// The duration of the timeout that expired while waiting for the process.
        after: Duration,
        /// The end of the process's log.
        log: String,
    },
}

impl Process {
    /// Starts `program` with piped input and output. Standard error goes to `log`.
    ///
    /// The calling thread must live as long as the process should.
    ///
    /// # Errors
    /// [`ProcessError::Start`].
    pub fn start<S: AsRef<OsStr>>(
        name: &str,
        program: &Path,
        arguments: &[S],
        log: &Path,
    ) -> Result<Process, ProcessError> {
        Process::start_in(name, program, arguments, &[], log)
    }

    /// Like [`Process::start`], with extra environment variables.
    ///
    /// # Errors
    /// [`ProcessError::Start`].
    pub fn start_in<S: AsRef<OsStr>>(
        name: &str,
        program: &Path,
        arguments: &[S],
        environment: &[(String, String)],
        log: &Path,
    ) -> Result<Process, ProcessError> {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .envs(environment.iter().cloned())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        Process::spawn(name, &mut command, log)
    }

    /// Starts a command whose standard error goes to `log`.
    pub(crate) fn spawn(
        name: &str,
        command: &mut Command,
        log: &Path,
    ) -> Result<Process, ProcessError> {
        let errors = File::options().create(true).append(true).open(log);
        let errors = errors.map_err(|source| ProcessError::Start {
            name: name.to_owned(),
            source,
        })?;
        let mut process = Process::spawn_without_log(name, command.stderr(errors))?;
        process.log = Some(log.to_owned());
        Ok(process)
    }

    /// Starts a command with the standard streams that the caller has set.
    ///
    /// # Errors
    /// [`ProcessError::Start`].
    pub fn spawn_without_log(name: &str, command: &mut Command) -> Result<Process, ProcessError> {
        let child = command.spawn().map_err(|source| ProcessError::Start {
            name: name.to_owned(),
            source,
        })?;
        Ok(Process {
            name: name.to_owned(),
            log: None,
            child,
            output: None,
        })
    }

    /// Returns the process's name in messages.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Fails if the process has exited.
    ///
    /// # Errors
    /// [`ProcessError::Ended`] with the end of its log.
    pub fn check(&mut self) -> Result<(), ProcessError> {
        match self.exit_status()? {
            None => Ok(()),
            Some(status) => Err(ProcessError::Ended {
                name: self.name.clone(),
                status,
                log: self.log_tail(),
            }),
        }
    }

    /// Returns the exit status, or `None` while the process runs.
    ///
    /// # Errors
    /// [`ProcessError::Start`].
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>, ProcessError> {
        self.child.try_wait().map_err(|source| self.failed(source))
    }

    /// Sends SIGSTOP, and waits until the process is stopped.
    ///
    /// # Errors
    /// [`ProcessError`], if the process has exited or does not stop.
    pub fn pause(&mut self) -> Result<(), ProcessError> {
        self.signal(Signal::STOP)?;
        let start = Instant::now();
        while !is_stopped(self.pid()) {
            self.check()?;
            if start.elapsed() > STOP_GRACE {
                return Err(self.too_slow("stop", STOP_GRACE));
            }
            std::thread::sleep(LOOK_INTERVAL);
        }
        Ok(())
    }

    /// Returns whether the process is stopped. Something else, such as a closing terminal, may have
    /// resumed it.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        is_stopped(self.pid())
    }

    /// Resumes a paused process.
    ///
    /// # Errors
    /// [`ProcessError::Signal`].
    pub fn resume(&mut self) -> Result<(), ProcessError> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGHUP, which makes a server reload its configuration.
    ///
    /// # Errors
    /// [`ProcessError::Signal`].
    pub fn hang_up(&mut self) -> Result<(), ProcessError> {
        self.signal(Signal::HUP)
    }

    /// Kills the process as a power cut would, and returns when it is gone.
    pub fn kill(&mut self) {
        self.end(Signal::KILL);
    }

    /// Sends a signal that ends the process, and returns when it is gone.
    pub(crate) fn end(&mut self, signal: Signal) {
        // A paused process handles the signal only after SIGCONT. An error means that the process
        // has already exited.
        let _ = self.signal(signal);
        let _ = self.signal(Signal::CONT);
        let _ = self.child.wait();
    }

    /// Asks the process to stop, and does not wait.
    ///
    /// # Errors
    /// [`ProcessError::Signal`].
    pub fn ask_to_stop(&mut self) -> Result<(), ProcessError> {
        self.signal(Signal::TERM)
    }

    /// Asks the process to stop, and kills it if it does not.
    pub fn stop(&mut self) {
        if self.ask_to_stop().is_ok() {
            let _ = self.wait(STOP_GRACE);
        }
        self.kill();
    }

    /// Closes the input of the process, which tells it to clean up and end, and kills it if it
    /// does not.
    pub fn close(&mut self) {
        self.close_input();
        let _ = self.wait(CLOSE_GRACE);
        self.kill();
    }

    pub fn close_input(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Waits for the first line that the process prints.
    ///
    /// # Errors
    /// [`ProcessError`], if the process exits or times out.
    pub async fn first_line(&mut self, within: Duration) -> Result<String, ProcessError> {
        self.line(within, "start").await
    }

    /// Waits for the next line that the process prints.
    ///
    /// # Errors
    /// [`ProcessError`], if the process exits or times out.
    pub async fn next_line(&mut self, within: Duration) -> Result<String, ProcessError> {
        self.line(within, "answer").await
    }

    async fn line(&mut self, within: Duration, what: &'static str) -> Result<String, ProcessError> {
        let too_slow = |process: &Process, after| process.too_slow(what, after);
        if self.output.is_none() {
            let output = self.child.stdout.take().map(ChildStdout::from_std);
            let Some(Ok(output)) = output else {
                return Err(too_slow(self, Duration::ZERO));
            };
            // Keep the pipe open, so that the child's later writes do not fail.
            self.output = Some(BufReader::new(output).lines());
        }
        let Some(lines) = &mut self.output else {
            return Err(too_slow(self, Duration::ZERO));
        };
        match tokio::time::timeout(within, lines.next_line()).await {
            Ok(Ok(Some(line))) => Ok(line),
            Err(_) => Err(too_slow(self, within)),
            Ok(_) => Err(self.ended().await),
        }
    }

    /// Writes a line to the process's input. Assumes that the pipe has room.
    ///
    /// # Errors
    /// [`ProcessError::Start`], if the pipe is closed.
    pub fn tell(&mut self, line: &str) -> Result<(), ProcessError> {
        self.write(format!("{line}\n").as_bytes())
    }

    /// Writes bytes to the process's input. Assumes that the pipe has room.
    ///
    /// # Errors
    /// [`ProcessError::Start`], if the pipe is closed.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ProcessError> {
        let written = match &mut self.child.stdin {
            Some(input) => input.write_all(bytes),
            None => Err(io::ErrorKind::BrokenPipe.into()),
        };
        written.map_err(|source| self.failed(source))
    }

    /// Builds the error for a refused command.
    #[must_use]
    pub fn refused(&self, answer: String) -> ProcessError {
        ProcessError::Refused {
            name: self.name.clone(),
            answer,
        }
    }

    /// Waits for a process that has closed its output to exit, and builds the error.
    async fn ended(&mut self) -> ProcessError {
        let start = Instant::now();
        while start.elapsed() < STOP_GRACE {
            if let Err(error) = self.check() {
                return error;
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        self.too_slow("end after it closed its output", STOP_GRACE)
    }

    /// Returns the end of the process's log.
    #[must_use]
    pub fn log_tail(&self) -> String {
        let log = self.log.as_ref().and_then(|log| std::fs::read(log).ok());
        let log = log.unwrap_or_default();
        let tail = &log[log.len().saturating_sub(LOG_TAIL_BYTES)..];
        String::from_utf8_lossy(tail).trim().to_owned()
    }

    /// Builds a timeout error.
    #[must_use]
    pub fn too_slow(&self, what: &'static str, after: Duration) -> ProcessError {
        ProcessError::TooSlow {
            name: self.name.clone(),
            what,
            after,
            log: self.log_tail(),
        }
    }

    fn failed(&self, source: io::Error) -> ProcessError {
        let name = self.name.clone();
        ProcessError::Start { name, source }
    }

    pub(crate) fn signal(&mut self, signal: Signal) -> Result<(), ProcessError> {
        let sent = match self.child.try_wait() {
            // The child has not been reaped, so its pid cannot have been reused.
            Ok(None) => rustix::process::kill_process(Pid::from_child(&self.child), signal),
            _ => Err(rustix::io::Errno::SRCH),
        };
        sent.map_err(|source| ProcessError::Signal {
            name: self.name.clone(),
            source,
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(target_os = "linux")]
fn is_stopped(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(')').map(|(_, fields)| fields.trim_start());
    state.is_some_and(|fields| fields.starts_with('T'))
}

#[cfg(not(target_os = "linux"))]
fn is_stopped(pid: u32) -> bool {
    let mut ps = Command::new("ps");
    let state = ps.args(["-o", "state=", "-p", &pid.to_string()]).output();
    state.is_ok_and(|state| state.stdout.trim_ascii_start().starts_with(b"T"))
}

/// Makes this process, started by [`Process::start`], exit when its parent does.
pub fn lifeline() {
    die_with_parent();
    std::thread::spawn(|| {
        // The parent never writes to this process's standard input, so the read returns only when
        // the parent exits and the pipe closes.
        let _ = io::stdin().read(&mut [0]);
        std::process::exit(0);
    });
}

/// Asks the kernel to kill this process when its parent exits, even if it is paused.
pub fn die_with_parent() {
    // If the parent-death signal cannot be set, the closed standard input still ends a process that
    // is not paused.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
}

/// Returns the lines of standard input, read on a background thread.
#[must_use]
pub fn input_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let lines = io::stdin().lock().lines();
        for line in lines.map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper(directory: &Path) -> Process {
        Process::start(
            "cat",
            Path::new("cat"),
            &[] as &[&str],
            &directory.join("log"),
        )
        .unwrap()
    }

    #[test]
    fn a_paused_process_stands_still_until_it_is_resumed() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = sleeper(directory.path());
        process.pause().unwrap();
        assert!(is_stopped(process.pid()));
        process.resume().unwrap();
        process.check().unwrap();
    }

    #[test]
    fn a_dropped_process_is_gone_even_if_it_was_paused() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = sleeper(directory.path());
        process.pause().unwrap();
        let pid = process.pid();
        drop(process);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[test]
    fn blocking_waits_time_out() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = sleeper(directory.path());
        let error = process.read_line(LOOK_INTERVAL).unwrap_err().to_string();
        assert!(error.ends_with("timed out"), "{error}");
        let error = process.wait(LOOK_INTERVAL).unwrap_err();
        assert!(matches!(error, ProcessError::TooSlow { .. }), "{error}");
        process.write(b"one\ntwo\n").unwrap();
        assert_eq!(process.read_line(CLOSE_GRACE).unwrap(), "one");
        process.close_input();
        assert_eq!(process.output(CLOSE_GRACE).unwrap().stdout, b"two\n");
    }

    #[test]
    fn a_process_that_ended_is_reported_with_its_log() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let script = ["-c", "echo broken >&2; read x; exit 3"];
        let mut process = Process::start("sh", Path::new("sh"), &script, &log).unwrap();
        process.close_input();
        process.wait(CLOSE_GRACE).unwrap();
        let error = process.check().unwrap_err().to_string();
        assert!(error.contains("sh ended (exit status: 3)"), "{error}");
        assert!(error.contains("broken"), "{error}");
    }
}
