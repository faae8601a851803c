//! Finds libfaketime, which each distribution installs in another directory.

use std::process::Command;

const ATTEMPTS: usize = 10;

/// Returns the value of `LD_PRELOAD` that gives a process with several threads a false clock. The
/// value need not be an existing path: on Debian it contains `$LIB`, which the loader expands.
///
/// # Errors
/// If the program `faketime` is missing or fails.
pub fn library() -> Result<String, String> {
    // `faketime` fails if a killed process with the same id has left its semaphore behind.
    (1..ATTEMPTS).fold(ask(), |answer, _| answer.or_else(|_| ask()))
}

fn ask() -> Result<String, String> {
    let mut faketime = Command::new("faketime");
    faketime.args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]);
    let output = faketime.env_remove("LD_PRELOAD").output();
    let output = output.map_err(|error| {
        format!("cannot run `faketime` ({error}): install the package faketime or libfaketime")
    })?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(format!("`faketime` failed: {}", text(&output.stderr))),
    }
}
