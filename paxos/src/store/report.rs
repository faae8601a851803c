//! The damage found in a store, for people and metrics.

use std::path::PathBuf;

use crate::types::Slot;

/// A damaged location in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub file: PathBuf,
    /// Bytes from the start of the file.
    pub offset: u64,
    /// The slot of the entry that was lost, if any.
    pub slot: Option<Slot>,
}

/// The damage found when a store was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Damage that peers must repair: these entries, and the snapshot if its file is named.
    pub damaged: Vec<Damage>,
    /// The first slot behind the snapshot that is lost, for whatever reason: damaged, or in a frame
    /// that is not there.
    pub first_lost: Option<Slot>,
    /// Damaged places that do not matter: there is a second copy, or the entry was replaced.
    pub harmless: u64,
    /// The number of damaged places beyond the limit of `damaged`.
    pub untold: u64,
    /// Bytes of a last write that was not finished before a crash, and never acknowledged.
    pub torn_bytes: u64,
}
