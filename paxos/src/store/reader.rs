//! Reads log entries from the segment files, concurrently with writes, and verifies each one.

use std::sync::Arc;

use crate::limits::ENTRY_OVERHEAD_BYTES;
use crate::store::Read;
use crate::store::error::StoreError;
use crate::store::files::{DataFile, Files, is_unreadable};
use crate::store::frame::{ENTRY_HEAD_BYTES, decode_entry};
use crate::store::index::{Index, Place};
use crate::store::limits::{READ_BYTES_MAX, READ_GAP_BYTES_MAX};
use crate::store::scramble::Scramble;
use crate::store::segment;
use crate::types::{Entry, Slot};

/// A range of log entries that are adjacent in one segment file, and so can be read together.
struct Run<F: Files> {
    file: Arc<F::File>,
    sequence: u64,
    first: Slot,
    places: Vec<Place>,
}

impl<F: Files> Run<F> {
    fn begin(&self) -> u64 {
        self.places.first().map_or(0, |place| place.offset.into())
    }

    fn end(&self) -> u64 {
        let end = |place: &Place| u64::from(place.offset) + u64::from(place.bytes);
        self.places.last().map_or(0, end)
    }

    fn takes(&self, sequence: u64, place: Place) -> bool {
        let offset = u64::from(place.offset);
        let after = offset.checked_sub(self.end());
        self.sequence == sequence
            && after.is_some_and(|gap| gap <= READ_GAP_BYTES_MAX)
            && offset + u64::from(place.bytes) - self.begin() <= READ_BYTES_MAX
    }
}

pub(super) struct Plan<F: Files> {
    runs: Vec<Run<F>>,
    /// The slot of a lost log entry at which the planned read must stop, if any.
    lost: Option<Slot>,
}

/// Finds the entries from `first` to `last`, as many as `bytes_max` allows, but at least one.
pub(super) fn plan<F: Files>(
    index: &Index<Arc<F::File>>,
    first: Slot,
    last: Slot,
    bytes_max: usize,
) -> Plan<F> {
    let mut runs: Vec<Run<F>> = Vec::new();
    let (mut slot, mut bytes) = (first, 0_usize);
    while slot <= last {
        let Some(place) = index.place(slot) else {
            break;
        };
        let segment = Some(place).filter(|place| !place.is_lost());
        let Some(segment) = segment.and_then(|place| index.segment(place.segment)) else {
            let lost = Some(slot);
            return Plan { runs, lost };
        };
        let payload = (place.bytes as usize).saturating_sub(ENTRY_HEAD_BYTES);
        bytes = bytes.saturating_add(payload + ENTRY_OVERHEAD_BYTES);
        if bytes > bytes_max && slot > first {
            break;
        }
        match runs.last_mut() {
            Some(run) if run.takes(segment.sequence, place) => run.places.push(place),
            _ => runs.push(Run {
                file: Arc::clone(&segment.handle),
                sequence: segment.sequence,
                first: slot,
                places: vec![place],
            }),
        }
        if slot == Slot(u64::MAX) {
            break;
        }
        slot = slot.next();
    }
    Plan { runs, lost: None }
}

/// Reads the log entries whose locations were looked up earlier. Files that were removed meanwhile
/// can still be read.
pub(super) fn read<F: Files>(
    files: &F,
    scramble: Scramble,
    plan: Plan<F>,
) -> Result<Read, StoreError> {
    let mut entries = Vec::new();
    for run in plan.runs {
        let damaged = read_run(files, scramble, &run, &mut entries)?;
        if damaged.is_some() {
            return Ok(Read { entries, damaged });
        }
    }
    Ok(Read {
        entries,
        damaged: plan.lost,
    })
}

/// Reads a range of adjacent entries, and returns its first damaged slot, if any.
fn read_run<F: Files>(
    files: &F,
    scramble: Scramble,
    run: &Run<F>,
    entries: &mut Vec<Entry>,
) -> Result<Option<Slot>, StoreError> {
    let begin = run.begin();
    let mut bytes = vec![0; (run.end() - begin) as usize];
    match run.file.read_full_at(begin, &mut bytes) {
        Ok(read) => bytes.truncate(read),
        Err(error) if is_unreadable(&error) => return read_singly(files, scramble, run, entries),
        Err(source) => {
            let path = files.path(&segment::name(run.sequence));
            return Err(StoreError::io(path, source));
        }
    }
    scramble.apply(begin, &mut bytes);
    let mut slot = run.first;
    for place in &run.places {
        let at = (u64::from(place.offset) - begin) as usize;
        let record = bytes.get(at..at + place.bytes as usize);
        let entry = record.and_then(|record| decode_entry(slot, record));
        let Some(entry) = entry.filter(|entry| entry.crc == place.crc) else {
            return Ok(Some(slot));
        };
        entries.push(entry);
        slot = slot.next();
    }
    Ok(None)
}

/// Reads a range of entries one by one, as far as possible, after the device failed to read the
/// whole range.
fn read_singly<F: Files>(
    files: &F,
    scramble: Scramble,
    run: &Run<F>,
    entries: &mut Vec<Entry>,
) -> Result<Option<Slot>, StoreError> {
    if run.places.len() == 1 {
        return Ok(Some(run.first));
    }
    let mut slot = run.first;
    for place in &run.places {
        let single = Run {
            file: Arc::clone(&run.file),
            sequence: run.sequence,
            first: slot,
            places: vec![*place],
        };
        let lost = read_run(files, scramble, &single, entries)?;
        if lost.is_some() {
            return Ok(lost);
        }
        slot = slot.next();
    }
    Ok(None)
}
