//! The audit trail of commands that work on a cell's keys, which no node sees: a line of JSON for
//! each, in the cell's directory.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::time::SystemTime;

use serde_json::json;

use lockd_runtime::logging::say;

const FILE: &str = "audit.log";

/// Records in the audit trail that this process has run its command line on the cell in `dir`. The
/// command has taken effect by then, so a failure to record it is only reported.
pub(super) fn note(dir: &Path) {
    let words = std::env::args_os().skip(1);
    let words: Vec<String> = words.map(|word| word.display().to_string()).collect();
    let user = ["SUDO_USER", "USER"].map(std::env::var);
    let line = json!({
        "timestamp": humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        "uid": rustix::process::getuid().as_raw(),
        "user": user.into_iter().flatten().next(),
        "command": words,
    });
    let path = dir.join(FILE);
    let file = OpenOptions::new().create(true).append(true).open(&path);
    if let Err(error) = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes())) {
        say(format_args!(
            "the command succeeded, but cannot be recorded in {}: {error}",
            path.display()
        ));
    }
}
