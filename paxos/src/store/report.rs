//! A report of the damage found in a store, for operators and metrics.

use std::path::PathBuf;

use crate::types::Slot;

/// A damaged location in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub file: PathBuf,
    /// The offset of the damage from the start of the file, in bytes.
    pub offset: u64,
    /// The slot of the entry that was lost, if any.
    pub slot: Option<Slot>,
}

/// The damage found when a store was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The damage that peers must repair: lost log entries, and the snapshot if its file is listed.
    pub damaged: Vec<Damage>,
    /// The first lost slot after the snapshot, whether its entry is damaged or its whole frame is
    /// missing.
    pub first_lost: Option<Slot>,
    /// The number of damaged places in the store that lose no data, because there is a second copy
    /// or the entry was replaced.
    pub harmless: u64,
    /// The number of further damaged places that are not listed in `damaged`, because that list is
    /// full.
    pub untold: u64,
    /// Bytes of a last write that was not finished before a crash, and never acknowledged.
    pub torn_bytes: u64,
}
