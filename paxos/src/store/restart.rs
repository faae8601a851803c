//! Chooses the snapshot that a store resumes from, and the remaining log if there is none.

use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::recovery::Recovery;
use crate::store::report::Damage;
use crate::store::snapshot::Snapshots;
use crate::stored::SnapshotMeta;
use crate::types::Slot;

/// Finds and fully verifies the snapshot that the log continues from. Returns whether it differs
/// from the one that the log refers to.
///
/// If there is none although the log was cut, this node cannot rebuild its state alone. Nothing
/// then counts as decided, and the whole log counts as lost until peers repair it. Only the
/// promises and the end of the log are kept.
pub(super) fn choose_snapshot<F: Files>(
    snapshots: &Snapshots<F>,
    recovery: &mut Recovery<F>,
) -> Result<bool, StoreError> {
    let Some(wanted) = recovery.base.snapshot.clone() else {
        return Ok(false);
    };
    if let Some((meta, header_damaged)) = verified(snapshots, wanted.slot)?
        && meta == wanted
    {
        recovery.report.harmless += u64::from(header_damaged);
        return Ok(false);
    }
    let (file, slot) = (snapshots.path(wanted.slot), None);
    let damage = Damage {
        file,
        offset: 0,
        slot,
    };
    recovery.report.damaged.push(damage);
    let (first, decided) = (recovery.numbers.first, recovery.numbers.decided);
    let mut others = snapshots.list()?;
    others.retain(|slot| slot.next() >= first && *slot <= decided && *slot != wanted.slot);
    recovery.base.snapshot = None;
    for slot in others.into_iter().rev() {
        recovery.base.snapshot = verified(snapshots, slot)?.map(|(meta, _)| meta);
        if recovery.base.snapshot.is_some() {
            return Ok(true);
        }
    }
    if first > Slot(1) {
        recovery.numbers.first = Slot(1);
        recovery.numbers.decided = Slot::NONE;
        recovery.index.clear();
        recovery.index.set_bounds(Slot(1), recovery.numbers.end);
    }
    Ok(true)
}

/// Returns an error if the log would refer to a snapshot whose file does not exist.
pub(super) fn check_snapshot<F: Files>(
    snapshots: &Snapshots<F>,
    meta: &SnapshotMeta,
) -> Result<(), StoreError> {
    if snapshots.open(meta.slot)?.meta() == meta {
        return Ok(());
    }
    Err(StoreError::Snapshot {
        path: snapshots.path(meta.slot),
        what: "the snapshot differs from the one that was to replace the older log entries",
    })
}

/// Returns the metadata of an intact snapshot, and whether one of its two headers is damaged.
pub(super) fn verified<F: Files>(
    snapshots: &Snapshots<F>,
    slot: Slot,
) -> Result<Option<(SnapshotMeta, bool)>, StoreError> {
    let checked = snapshots.open(slot).and_then(|snapshot| {
        snapshot.verify()?;
        Ok((snapshot.meta().clone(), snapshot.header_damaged()))
    });
    match checked {
        Ok(meta) => Ok(Some(meta)),
        Err(StoreError::Snapshot { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}
