//! The output that all commands have in common: a result as text or JSON, the flags for further
//! files, and temporary directories. Knows the contents of no result.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use lockd_harness::terminal::print_line;
use serde::Serialize;

/// The flags that request a result as a CSV or HTML file.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Files {
    /// Write the metrics of each second to this file as CSV (`-`: to standard output).
    #[arg(long, value_name = "FILE")]
    pub csv: Option<PathBuf>,
    /// Write the result to this file as one HTML page with plots, which needs no other file.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
}

/// A file or a directory could not be written.
#[derive(Debug, thiserror::Error)]
#[error("cannot write {path}: {source}")]
pub struct WriteError {
    pub path: PathBuf,
    pub source: std::io::Error,
}

/// Prints a result as text, and writes it as JSON to `json`. If that is `-`, prints only the JSON.
///
/// # Errors
/// [`WriteError`].
pub fn write_report<R: Display + Serialize>(
    report: &R,
    json: Option<&Path>,
) -> Result<(), WriteError> {
    let Some(path) = json else {
        print_line(&report.to_string());
        return Ok(());
    };
    let failed = |source| WriteError {
        path: path.to_owned(),
        source,
    };
    let text = serde_json::to_string(report).map_err(|error| failed(error.into()))?;
    if path == Path::new("-") {
        print_line(&text);
        return Ok(());
    }
    print_line(&report.to_string());
    std::fs::write(path, text + "\n").map_err(failed)
}

/// Creates a directory in `parent` or the system's temporary directory. It is deleted on drop.
///
/// # Errors
/// [`WriteError`].
pub(crate) fn temporary_directory(parent: Option<&Path>) -> Result<tempfile::TempDir, WriteError> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
    tempfile::Builder::new()
        .prefix("loadtest-")
        .tempdir_in(&parent)
        .map_err(|source| WriteError {
            path: parent,
            source,
        })
}
