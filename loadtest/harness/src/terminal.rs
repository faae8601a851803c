//! Printing that ignores a closed pipe (`loadtest demo | head`), so that the work finishes and the
//! exit code stays meaningful.

use std::io::Write;

/// Writes a line to standard output.
pub fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
