//! Writes a result to the CSV and HTML files that the user has requested.

use std::path::Path;

use super::results::Results;
use super::{csv, page};
use crate::output::{Files, WriteError};

impl Files {
    /// Writes the requested files.
    ///
    /// # Errors
    /// [`WriteError`].
    pub fn write(&self, results: &Results) -> Result<(), WriteError> {
        if let Some(path) = &self.csv {
            write(path, &csv::text(results))?;
        }
        if let Some(path) = &self.html {
            write(path, &page::html(results))?;
        }
        Ok(())
    }
}

fn write(path: &Path, text: &str) -> Result<(), WriteError> {
    let written = if path == Path::new("-") {
        // A closed pipe does not make the result a failure.
        let _ = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
        Ok(())
    } else {
        std::fs::write(path, text)
    };
    written.map_err(|source| WriteError {
        path: path.to_owned(),
        source,
    })
}
