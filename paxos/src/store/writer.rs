//! The store's writer, which holds the acceptor's ballots and slots, and appends frames to the
//! newest segment.
//!
//! After a failure nothing more is written: the state of the disk is unknown, and a retry may
//! appear to succeed although data was lost.

use std::sync::Arc;

use crate::membership::Membership;
use crate::store::error::StoreError;
use crate::store::files::{DataFile, Files};
use crate::store::frame::{self, Base, Header, Numbers, RecordAt};
use crate::store::index::Index;
use crate::store::limits::{FRAME_BYTES_WITH_ZEROS_MAX, SEGMENT_BYTES, ZEROS_BYTES};
use crate::store::recovery::{Extent, Recovery};
use crate::store::report::Report;
use crate::store::scramble::Scramble;
use crate::store::segment;
use crate::stored::Recovered;
use crate::types::{Entry, Incarnation, Slot};

/// The state of the store's single writer.
#[derive(Debug)]
pub(super) struct Writer<F: Files> {
    incarnation: Incarnation,
    scramble: Scramble,
    numbers: Numbers,
    base: Base,
    /// Whether the base record (membership and snapshot metadata) differs from the last one
    /// written.
    base_changed: bool,
    /// The sequence number of the next frame to be written to the log.
    sequence: u64,
    segment: Arc<F::File>,
    segment_name: String,
    extent: Extent,
    segment_bytes: u64,
    frame: Vec<u8>,
    /// The error of an earlier failed write, after which all writes are refused.
    failed: Option<StoreError>,
}

/// Describes a log frame that has been written durably.
pub(super) struct Written<F: Files> {
    pub(super) numbers: Numbers,
    /// The new segment file that was created for this frame, if any.
    pub(super) new_segment: Option<(u64, Arc<F::File>)>,
    /// The frame's offset in the newest segment.
    pub(super) offset: u64,
    pub(super) records: Vec<RecordAt>,
}

/// The writer, index and report built from a replayed log.
type GoneOn<F> = (Writer<F>, Index<Arc<<F as Files>::File>>, Report);

#[cfg_attr(feature = "sim", planted::bugs)]
impl<F: Files> Writer<F> {
    /// Begins a log with one segment and one frame, which records no promise.
    pub(super) fn create(
        files: &F,
        incarnation: Incarnation,
        membership: &Membership,
    ) -> Result<Writer<F>, StoreError> {
        let fresh = Recovered::fresh(membership.clone());
        let numbers = Numbers {
            promised: fresh.promised,
            accepted: fresh.accepted,
            decided: fresh.decided,
            first: fresh.first,
            end: fresh.claimed,
            base: 0,
        };
        let mut writer = Writer {
            incarnation,
            scramble: Scramble::new(incarnation.0),
            numbers,
            base: Base {
                membership: fresh.membership,
                snapshot: None,
            },
            base_changed: true,
            sequence: 1,
            segment: Arc::new(new_segment(files, 1)?),
            segment_name: segment::name(1),
            extent: Extent::default(),
            // Preallocate no zeros after the store's first frame, because the file may never need
            // to grow.
            segment_bytes: 0,
            frame: Vec::new(),
            failed: None,
        };
        writer.append(files, numbers, &[])?;
        writer.segment_bytes = SEGMENT_BYTES;
        Ok(writer)
    }

    /// Builds the writer that continues a log after it was replayed at startup.
    pub(super) fn go_on(
        recovery: Recovery<F>,
        incarnation: Incarnation,
    ) -> Result<GoneOn<F>, StoreError> {
        let index = recovery.index;
        let newest = index.segment(index.newest());
        let newest = newest.ok_or(StoreError::Damaged { what: "log" })?;
        let writer = Writer {
            incarnation,
            scramble: Scramble::new(incarnation.0),
            numbers: recovery.numbers,
            base: recovery.base,
            base_changed: false,
            sequence: recovery.sequence,
            segment: Arc::clone(&newest.handle),
            segment_name: segment::name(newest.sequence),
            extent: recovery.newest,
            segment_bytes: SEGMENT_BYTES,
            frame: Vec::new(),
            failed: None,
        };
        Ok((writer, index, recovery.report))
    }

    /// Makes the next frame include the base record, with the membership and the snapshot's
    /// metadata.
    pub(super) fn change_base(&mut self) {
        self.base_changed = true;
    }

    /// Sets the length at which a segment file is full, and a new one is begun.
    pub(super) fn set_segment_bytes(&mut self, bytes: u64) {
        self.segment_bytes = bytes.min(SEGMENT_BYTES);
    }

    pub(super) fn segment(&self) -> &Arc<F::File> {
        &self.segment
    }

    pub(super) fn numbers(&self) -> &Numbers {
        &self.numbers
    }

    pub(super) fn base(&self) -> &Base {
        &self.base
    }

    /// Returns how many frames were ever written to the log.
    pub(super) fn frames(&self) -> u64 {
        self.sequence - 1
    }

    /// Returns the error of an earlier failed write, if any.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Makes all later writes fail with `error`.
    pub(super) fn fail(&mut self, error: &StoreError) {
        self.failed = Some(error.clone());
    }

    /// Durably writes a frame with the acceptor's ballots and slots, and with a base record
    /// (membership and snapshot metadata) if one is given.
    pub(super) fn write(
        &mut self,
        files: &F,
        numbers: Numbers,
        base: Option<Base>,
        entries: &[Entry],
    ) -> Result<Written<F>, StoreError> {
        let base = base.filter(|base| *base != self.base);
        self.base_changed |= base.is_some();
        let before = base.map(|base| std::mem::replace(&mut self.base, base));
        let written = self.append(files, numbers, entries);
        if let Err(error) = &written {
            self.fail(error);
            // The write failed, so restore the previous membership and snapshot metadata: the new
            // ones may not be durable.
            self.base = before.unwrap_or_else(|| self.base.clone());
        }
        written
    }

    fn append(
        &mut self,
        files: &F,
        mut numbers: Numbers,
        entries: &[Entry],
    ) -> Result<Written<F>, StoreError> {
        let full = self.extent.used >= self.segment_bytes && self.extent.used > 0;
        let new_segment = if full { Some(self.roll(files)?) } else { None };
        let with_base = self.base_changed || self.extent.used == 0;
        numbers.base = if with_base {
            self.sequence
        } else {
            self.numbers.base
        };
        let offset = self.extent.used;
        let mut header = Header {
            incarnation: self.incarnation,
            sequence: self.sequence,
            offset,
            body_bytes: 0,
            count: 0,
            base_bytes: 0,
            first_entry: Slot::NONE,
            numbers,
        };
        let base = with_base.then_some(&self.base);
        let records = frame::encode(&mut self.frame, &mut header, self.scramble, base, entries);
        self.append_frame()
            .map_err(|source| StoreError::io(files.path(&self.segment_name), source))?;
        self.numbers = numbers;
        self.sequence += 1;
        self.base_changed = false;
        Ok(Written {
            numbers,
            new_segment,
            offset,
            records,
        })
    }

    fn append_frame(&mut self) -> std::io::Result<()> {
        let end = self.extent.used + self.frame.len() as u64;
        if end > self.extent.length {
            self.extent.length = end;
            if self.frame.len() <= FRAME_BYTES_WITH_ZEROS_MAX {
                let zeros = self.segment_bytes.saturating_sub(end).min(ZEROS_BYTES);
                self.extent.length += zeros;
                self.frame.resize(self.frame.len() + zeros as usize, 0);
            }
        }
        self.segment.write_all_at(self.extent.used, &self.frame)?;
        self.segment.sync()?;
        self.extent.used = end;
        Ok(())
    }

    /// Begins the log's next segment file.
    fn roll(&mut self, files: &F) -> Result<(u64, Arc<F::File>), StoreError> {
        self.segment = Arc::new(new_segment(files, self.sequence)?);
        self.segment_name = segment::name(self.sequence);
        self.extent = Extent::default();
        Ok((self.sequence, Arc::clone(&self.segment)))
    }
}

/// A new empty segment, whose name is durable before anything in it is acknowledged.
fn new_segment<F: Files>(files: &F, sequence: u64) -> Result<F::File, StoreError> {
    let name = segment::name(sequence);
    let created = files.create(&name).and_then(|file| {
        files.sync_directory()?;
        Ok(file)
    });
    created.map_err(|source| StoreError::io(files.path(&name), source))
}
