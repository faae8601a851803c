//! Creates the data directory of a new cluster.
//!
//! `initdb` takes ten times as much CPU time as writing its files again. So a process runs it once
//! with the default flags, and keeps the result in memory for its later clusters.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use super::DATA;
use crate::server::{Home, ServerError, succeed};

/// The first cluster with default flags, each directory before its entries. Empty until then.
static TEMPLATE: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

/// A directory or a file, by its path below the server's directory.
enum Entry {
    Directory(String),
    File(String, Vec<u8>),
}

pub(super) fn create(home: &Home, programs: &Path, flags: &[&str]) -> Result<(), ServerError> {
    if !flags.is_empty() {
        return run(home, programs, flags);
    }
    let mut template = TEMPLATE.lock().unwrap_or_else(PoisonError::into_inner);
    if template.is_empty() {
        run(home, programs, flags)?;
        *template = read(home.path(), DATA.to_owned())?;
        return Ok(());
    }
    for entry in template.iter() {
        match entry {
            Entry::Directory(name) => home.create_directory(name)?,
            Entry::File(name, content) => home.write(name, content)?,
        }
    }
    Ok(())
}

fn run(home: &Home, programs: &Path, flags: &[&str]) -> Result<(), ServerError> {
    let mut initdb = home.command(&programs.join("initdb"));
    initdb.args(["--pgdata", DATA, "--username=postgres", "--auth=trust"]);
    initdb.args(["--encoding=UTF8", "--no-locale", "--no-sync"]);
    succeed(initdb.args(flags))
}

/// Reads the file or the whole directory `name` below `root`.
fn read(root: &Path, name: String) -> io::Result<Vec<Entry>> {
    let path = root.join(&name);
    if !path.is_dir() {
        return Ok(vec![Entry::File(name, fs::read(path)?)]);
    }
    let mut entries = vec![Entry::Directory(name.clone())];
    for child in fs::read_dir(path)? {
        let child = format!("{name}/{}", child?.file_name().display());
        entries.extend(read(root, child)?);
    }
    Ok(entries)
}
