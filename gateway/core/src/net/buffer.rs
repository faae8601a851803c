//! A buffer of fixed capacity between a socket that is read and one that is written. The protocol
//! decides which bytes may be written, and when. Memory beyond that capacity needs a share of the
//! process's [`budget`].

pub mod budget;

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

use crate::limits::FIRST_BUFFER_BYTES;

/// Bytes that have been read and not yet written.
#[derive(Clone, Debug)]
pub struct Buffer {
    /// Shorter than `capacity` only as long as the buffered bytes have never reached its end.
    /// Longer only for one large message, which then ends exactly at its end.
    bytes: Box<[u8]>,
    capacity: usize,
    start: usize,
    end: usize,
    /// How many of the buffered bytes may be written.
    cleared: usize,
    /// The number of bytes that have not arrived yet, but are already approved for writing.
    passing: u64,
    /// The number of bytes that have not arrived yet, and will not be written.
    discarding: u64,
    /// Bytes that the gateway has injected, which are written before all buffered ones.
    ahead: Vec<u8>,
    /// Injected bytes that precede `ahead`. Each large piece has its own allocation, which is
    /// neither copied nor kept after it has been written.
    pieces: VecDeque<Bytes>,
    /// Whether [`Buffer::reserve`] leaves the allocation to the buffer's owner.
    is_rationed: bool,
    /// The length of the message that waits for that allocation, or zero.
    wanted: usize,
    /// The number of approved bytes that precede those withheld by [`Buffer::withhold`].
    before_withheld: Option<usize>,
}

impl Buffer {
    /// Builds an empty buffer.
    pub fn new(capacity: usize) -> Buffer {
        Buffer {
            bytes: vec![0; capacity].into_boxed_slice(),
            capacity,
            start: 0,
            end: 0,
            cleared: 0,
            passing: 0,
            discarding: 0,
            ahead: Vec::new(),
            pieces: VecDeque::new(),
            is_rationed: false,
            wanted: 0,
            before_withheld: None,
        }
    }

    /// Builds an empty buffer that allocates its capacity only when [`FIRST_BUFFER_BYTES`] do not
    /// suffice. This keeps connections cheap whose clients have not logged in.
    pub fn lazy(capacity: usize) -> Buffer {
        Buffer {
            capacity,
            ..Buffer::new(capacity.min(FIRST_BUFFER_BYTES))
        }
    }

    /// Builds a buffer that contains `bytes`, with a larger capacity if they need it.
    pub fn containing(bytes: &[u8], capacity: usize) -> Buffer {
        let mut buffer = Buffer::new(capacity.max(bytes.len()));
        buffer.push(bytes);
        buffer
    }

    /// Returns the bytes that were read and not yet written.
    pub fn filled(&self) -> &[u8] {
        self.bytes.get(self.start..self.end).unwrap_or_default()
    }

    /// Returns the bytes that may be written now.
    pub fn cleared(&self) -> &[u8] {
        let approved = match self.pieces.front() {
            Some(piece) => piece,
            None if self.ahead.is_empty() => self.filled().get(..self.cleared).unwrap_or_default(),
            None => &self.ahead[..],
        };
        let before_withheld = self.before_withheld.and_then(|count| approved.get(..count));
        before_withheld.unwrap_or(approved)
    }

    /// Keeps the bytes that are approved or inserted from now on from being written, until
    /// [`Buffer::release`]. No approved bytes may still have to arrive.
    pub fn withhold(&mut self) {
        let pieces: usize = self.pieces.iter().map(Bytes::len).sum();
        self.before_withheld
            .get_or_insert(pieces + self.ahead.len() + self.cleared);
    }

    pub fn release(&mut self) {
        self.before_withheld = None;
    }

    pub fn is_withholding(&self) -> bool {
        self.before_withheld.is_some()
    }

    /// Whether all bytes that were approved for writing have been written.
    pub fn all_sent(&self) -> bool {
        self.cleared().is_empty()
    }

    /// Records that `count` of the bytes approved for writing were written.
    pub fn sent(&mut self, count: usize) {
        if let Some(before_withheld) = &mut self.before_withheld {
            *before_withheld = before_withheld.saturating_sub(count);
        }
        if let Some(piece) = self.pieces.front_mut() {
            piece.advance(count.min(piece.len()));
            if piece.is_empty() {
                self.pieces.pop_front();
            }
            if self.pieces.is_empty() {
                self.pieces.shrink_to_fit();
            }
            return;
        }
        if !self.ahead.is_empty() {
            self.ahead.drain(..count.min(self.ahead.len()));
            if self.ahead.is_empty() {
                self.ahead.shrink_to(self.capacity.min(self.bytes.len()));
            }
            return;
        }
        self.cleared = self.cleared.saturating_sub(count);
        self.consume(count);
    }

    /// Returns the buffered bytes that are not approved for writing yet.
    pub fn rest(&self) -> &[u8] {
        self.filled().get(self.cleared..).unwrap_or_default()
    }

    /// Returns the bytes of [`Buffer::rest`], to be changed in place.
    pub fn rest_mut(&mut self) -> &mut [u8] {
        let rest = self.start + self.cleared..self.end;
        self.bytes.get_mut(rest).unwrap_or_default()
    }

    /// Approves the next `count` bytes for writing, including bytes that have not arrived yet.
    pub fn pass(&mut self, count: u64) {
        let here = count.min(self.rest().len() as u64);
        self.cleared += here as usize;
        self.passing = self.passing.saturating_add(count - here);
    }

    /// Whether some bytes that are approved for writing have not arrived yet.
    pub fn is_passing(&self) -> bool {
        self.passing > 0
    }

    /// Queues bytes to be written before all buffered ones.
    pub fn put_ahead(&mut self, bytes: &[u8]) {
        match bytes.len() > self.capacity {
            true => self.put_piece(Bytes::copy_from_slice(bytes)),
            false => self.ahead.extend_from_slice(bytes),
        }
    }

    /// Like [`Buffer::put_ahead`], but copies only as much as fits the capacity.
    pub fn share_ahead(&mut self, bytes: &Bytes) {
        match bytes.len() > self.capacity || self.is_backlogged() && !bytes.is_empty() {
            true => self.put_piece(bytes.clone()),
            false => self.ahead.extend_from_slice(bytes),
        }
    }

    /// Queues bytes to be written after all approved ones. None of those may still have to arrive.
    pub fn insert(&mut self, bytes: &[u8]) {
        self.move_cleared_ahead();
        self.put_ahead(bytes);
    }

    /// Removes the next `count` bytes that are not approved, including bytes that have not arrived.
    pub fn discard(&mut self, count: u64) {
        self.move_cleared_ahead();
        let here = count.min(self.rest().len() as u64);
        self.consume(here as usize);
        // The caller may have inserted a copy of the discarded bytes, which must not double them.
        if self.is_enlarged() && here > self.capacity as u64 {
            self.relocate(self.bytes.len() - self.start);
        }
        self.discarding = count - here;
    }

    /// Whether [`Buffer::insert`] would put its bytes between two messages.
    pub fn is_between_messages(&self) -> bool {
        !self.is_passing()
    }

    /// Whether so many inserted bytes are unwritten that the protocol must not add more.
    pub fn is_backlogged(&self) -> bool {
        self.ahead.len() >= self.capacity || !self.pieces.is_empty()
    }

    /// Joins inserted bytes with the approved ones behind them, so that one write takes both.
    pub fn coalesce(&mut self) {
        if !self.ahead.is_empty() && self.ahead.len() + self.cleared < self.capacity {
            self.move_cleared_ahead();
        }
    }

    /// Makes room for all of the message at the start of [`Buffer::rest`]. A rationed buffer only
    /// records the length, for [`Buffer::take_wanted`].
    pub fn reserve(&mut self, length: usize) {
        if length <= self.capacity || self.is_enlarged() {
            return;
        }
        match self.is_rationed {
            true => self.wanted = length,
            false => self.enlarge(length),
        }
    }

    /// Lets the buffer grow only by [`Buffer::enlarge`].
    pub fn ration(&mut self) {
        self.is_rationed = true;
    }

    /// Returns the length that [`Buffer::reserve`] has recorded since the last call, or zero.
    pub fn take_wanted(&mut self) -> usize {
        std::mem::take(&mut self.wanted)
    }

    /// Allocates room for the next message, and for nothing behind it. So the buffer is empty, and
    /// shrinks again, as soon as that message has been written.
    pub fn enlarge(&mut self, length: usize) {
        self.relocate(self.cleared + length);
    }

    pub fn is_enlarged(&self) -> bool {
        self.bytes.len() > self.capacity
    }

    /// Whether a large message, or a copy of one, is still in memory.
    pub fn exceeds_capacity(&self) -> bool {
        self.is_enlarged() || !self.pieces.is_empty()
    }

    /// Frees the memory that earlier injected bytes have needed.
    pub(crate) fn trim(&mut self) {
        self.ahead.shrink_to(FIRST_BUFFER_BYTES);
    }

    /// Returns the memory that is allocated for injected bytes.
    #[cfg(test)]
    pub(crate) fn injection_capacity(&self) -> usize {
        self.ahead.capacity()
    }

    /// Whether the buffer has room for more bytes.
    pub fn has_room(&self) -> bool {
        match self.is_enlarged() {
            true => self.end < self.bytes.len(),
            false => self.end - self.start < self.bytes.len(),
        }
    }

    /// Returns the space to read into, which is empty only if the buffer is full.
    pub fn room(&mut self) -> &mut [u8] {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        } else if self.end == self.bytes.len() && !self.is_enlarged() {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        self.bytes.get_mut(self.end..).unwrap_or_default()
    }

    /// Records that `count` bytes have been read into [`Buffer::room`].
    pub fn advance(&mut self, count: usize) {
        self.end = (self.end + count).min(self.bytes.len());
        self.allocate_beyond(self.end);
        if self.passing > 0 {
            let passing = std::mem::take(&mut self.passing);
            self.pass(passing);
        } else if self.discarding > 0 {
            self.discard(self.discarding);
        }
    }

    /// Discards the first `count` buffered bytes, none of which may be approved for writing.
    pub fn consume(&mut self, count: usize) {
        self.start = (self.start + count).min(self.end);
        if self.is_enlarged() && self.start == self.end {
            self.relocate(0);
        }
    }

    /// Appends bytes, and returns how many fit.
    pub fn push(&mut self, bytes: &[u8]) -> usize {
        self.allocate_beyond(self.end + bytes.len());
        let room = self.room();
        let count = bytes.len().min(room.len());
        if let (Some(to), Some(from)) = (room.get_mut(..count), bytes.get(..count)) {
            to.copy_from_slice(from);
        }
        self.advance(count);
        count
    }

    /// Allocates the whole capacity, unless there is already space after `end`.
    fn allocate_beyond(&mut self, end: usize) {
        if end >= self.bytes.len() && self.bytes.len() < self.capacity {
            self.relocate(0);
        }
    }

    /// Moves the buffered bytes to a new allocation of this length, or of the capacity.
    fn relocate(&mut self, length: usize) {
        let filled = self.filled();
        let mut bytes = vec![0; length.max(self.capacity).max(filled.len())].into_boxed_slice();
        bytes.split_at_mut(filled.len()).0.copy_from_slice(filled);
        (self.start, self.end, self.bytes) = (0, filled.len(), bytes);
    }

    fn put_piece(&mut self, piece: Bytes) {
        if !self.ahead.is_empty() {
            self.pieces
                .push_back(std::mem::take(&mut self.ahead).into());
        }
        self.pieces.push_back(piece);
    }

    fn move_cleared_ahead(&mut self) {
        let count = std::mem::take(&mut self.cleared);
        let cleared = self.bytes.get(self.start..self.start + count);
        match cleared.unwrap_or_default() {
            large if count > self.capacity => self.put_piece(Bytes::copy_from_slice(large)),
            small => self.ahead.extend_from_slice(small),
        }
        self.consume(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_keep_their_order_at_any_fill_level() {
        let mut buffer = Buffer::new(8);
        let mut out = Vec::new();
        let input: Vec<u8> = (0..100).collect();
        let mut rest = &input[..];
        while out.len() < input.len() {
            rest = &rest[buffer.push(rest)..];
            assert!(!buffer.filled().is_empty());
            let take = buffer.filled().len().min(3);
            out.extend_from_slice(&buffer.filled()[..take]);
            buffer.consume(take);
        }
        assert_eq!(out, input);
    }

    #[test]
    fn a_reserved_buffer_shrinks_when_it_is_empty() {
        let mut buffer = Buffer::new(8);
        buffer.push(&[1; 5]);
        buffer.reserve(20);
        assert_eq!(buffer.push(&[1; 30]), 15);
        buffer.discard(22);
        assert_eq!(buffer.push(b"0123456789"), 8);
        assert_eq!(buffer.rest(), b"234567");
    }

    #[test]
    fn an_enlarged_buffer_takes_one_message_and_shrinks_behind_it() {
        let mut buffer = Buffer::new(8);
        buffer.ration();
        buffer.push(b"ab012345");
        buffer.pass(2);
        buffer.reserve(10);
        assert!(!buffer.has_room() && buffer.take_wanted() == 10);
        buffer.enlarge(10);
        assert_eq!(buffer.push(b"6789next"), 4);
        buffer.pass(10);
        buffer.sent(11);
        assert!(buffer.exceeds_capacity() && buffer.room().is_empty());
        buffer.sent(1);
        assert!(!buffer.exceeds_capacity() && buffer.room().len() == 8);
    }

    #[test]
    fn large_injected_bytes_keep_their_order_and_replace_their_original() {
        let (mut buffer, mut out) = (Buffer::new(4), Vec::new());
        buffer.reserve(9);
        buffer.push(b"abcdefghi");
        buffer.insert(b"<");
        buffer.insert(b"ABCDEFG");
        buffer.share_ahead(&Bytes::from_static(b">"));
        buffer.discard(7);
        buffer.pass(2);
        assert!(!buffer.is_enlarged() && buffer.exceeds_capacity() && buffer.is_backlogged());
        while let Some(&byte) = buffer.cleared().first() {
            out.push(byte);
            buffer.sent(1);
        }
        assert!(out == b"<ABCDEFG>hi" && !buffer.exceeds_capacity());
    }

    #[test]
    fn injected_bytes_precede_passed_bytes() {
        let mut buffer = Buffer::new(8);
        buffer.push(b"abc");
        buffer.pass(2);
        assert!(buffer.cleared() == b"ab" && buffer.rest() == b"c");
        buffer.pass(3);
        assert!(buffer.is_passing());
        buffer.push(b"defg");
        assert!(buffer.cleared() == b"abcde" && buffer.rest() == b"fg");
        assert!(!buffer.is_passing());
        buffer.put_ahead(b"xyz");
        buffer.sent(2);
        assert_eq!(buffer.cleared(), b"z");
        buffer.sent(1);
        buffer.sent(4);
        assert!(buffer.cleared() == b"e" && buffer.rest() == b"fg");
    }

    #[test]
    fn a_lazy_buffer_is_small_until_a_read_fills_it() {
        let capacity = 4 * FIRST_BUFFER_BYTES;
        let mut buffer = Buffer::lazy(capacity);
        for _ in 0..FIRST_BUFFER_BYTES {
            buffer.room()[..4].copy_from_slice(b"PING");
            buffer.advance(4);
            buffer.consume(4);
        }
        assert_eq!(buffer.room().len(), FIRST_BUFFER_BYTES);
        buffer.room().fill(7);
        buffer.advance(FIRST_BUFFER_BYTES);
        assert!(buffer.has_room() && buffer.filled() == [7; FIRST_BUFFER_BYTES]);
        assert_eq!(buffer.room().len(), capacity - FIRST_BUFFER_BYTES);

        let long = vec![7; capacity + 1];
        assert_eq!(Buffer::lazy(capacity).push(&long), capacity);
    }

    #[test]
    fn a_full_buffer_has_no_room() {
        let mut buffer = Buffer::new(4);
        assert_eq!(buffer.push(b"abcdef"), 4);
        assert!(!buffer.has_room() && buffer.room().is_empty());
        buffer.consume(1);
        assert_eq!(buffer.room().len(), 1);
    }
}
