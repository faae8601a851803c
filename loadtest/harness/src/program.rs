//! The runtime, signals and exit codes of the demo and of `loadtest`.

use std::path::PathBuf;
use std::process::ExitCode;

use tokio::signal::unix::{SignalKind, signal};

/// Exit code after Ctrl-C, as in shells.
pub const INTERRUPTED: u8 = 130;

/// Prints an error, and returns the exit code for a command that could not run.
pub fn fail(program: &str, error: &str) -> ExitCode {
    eprintln!("{program}: {error}");
    ExitCode::from(3)
}

/// Returns exit code 0 if no guarantee was violated, and 1 otherwise.
pub fn exit_code(passed: bool) -> ExitCode {
    ExitCode::from(u8::from(!passed))
}

pub fn this_program() -> Result<PathBuf, String> {
    std::env::current_exe()
        .map_err(|error| format!("cannot find the path of this program: {error}"))
}

/// Runs `work` on this thread. Child processes end with the thread that started them.
pub fn in_runtime<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start the async runtime: {error}"))?
        .block_on(work)
}

/// Returns a future that completes at SIGINT, SIGTERM or SIGHUP, also at one that arrives before
/// the first poll.
pub fn interrupted() -> Result<impl Future<Output = ()>, String> {
    let failed = |error: std::io::Error| error.to_string();
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}
