//! On no disk does an entry of one ballot follow the start of a later leadership. So an old
//! leader's entries that reached only a minority cannot reappear after a newer leader's decisions.
//!
//! (Haridi, Kroll, Carbone, *Lecture Notes on Leader-based Sequence Paxos*, 2020, section 3: an
//! acceptor's sequence is replaced as a whole. The ghosts of other protocols are described in
//! Liu et al., *PALF: Replicated Write-Ahead Logging for Distributed Databases*, VLDB 2024.)

use crate::sim::coverage::Check;
use crate::sim::invariants::Violation;
use crate::sim::invariants::one_value::OneValue;
use crate::sim::shadow::Shadow;
use crate::stored::WriteBatch;
use crate::types::{Ballot, EntryKind, NodeId, Slot};

/// Checks that no write puts an old leader's entry after the entries of a newer leader.
#[derive(Debug, Default)]
pub struct NoGhost;

impl NoGhost {
    /// Checks a node's write: the entries' ballots only rise along the log, and each ballot's
    /// entries begin with a `NewLeader` entry.
    pub(crate) fn on_batch(
        &self,
        node: NodeId,
        batch: &WriteBatch,
        disk: &Shadow,
        decided: &OneValue,
    ) -> Result<(), Violation> {
        let Some(first) = batch.entries.first() else {
            return Ok(());
        };
        let before = first.slot.previous();
        let after_snapshot = batch.snapshot.as_ref().filter(|meta| meta.slot == before);
        let known = after_snapshot
            .map(|meta| meta.origin)
            .or(disk.origin(before));
        let unknown = before > Slot::NONE && known.is_none();
        // The entry that precedes this write's first one is no longer known, because the write is a
        // repair or a resend.
        let mut before = if unknown {
            first.origin
        } else {
            known.unwrap_or(Ballot::NONE)
        };
        let accepted = batch.accepted.unwrap_or(disk.accepted());
        for entry in batch.entries.iter().skip(usize::from(unknown)) {
            let starts = entry.kind == EntryKind::NewLeader;
            let follows = entry.origin >= before && starts == (entry.origin > before);
            // A deposed leader may continue decided entries of ballots below its own, which it has
            // never seen. Its entries can no longer be decided.
            let is_deposed = || {
                accepted > before
                    && decided.highest_ballot() > accepted
                    && decided.has_decided(entry.slot.previous(), before)
            };
            if !follows && !is_deposed() {
                let detail = format!("node {node} writes {entry:?} behind an entry from {before}");
                return Err(Violation::of(Check::NoGhost, detail));
            }
            before = entry.origin;
        }
        Ok(())
    }
}
