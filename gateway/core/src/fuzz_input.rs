//! Delivers fuzzer input as a connection would: in pieces, and from two sides.

use crate::net::buffer::Buffer;

/// A fuzz target's name, and its function, which accepts arbitrary bytes.
pub type Target = (&'static str, fn(&[u8]));

/// Longest input whose result must not depend on how it is split. Parsers give up on input beyond
/// their look-ahead, so for longer input the split matters.
pub const PIECES_BYTES_MAX: usize = 900;

/// Feeds input through a buffer, and asserts that the forwarded bytes equal the input.
pub struct Flow<'a> {
    input: &'a [u8],
    /// The number of input bytes that have been read into the buffer.
    read: usize,
    /// The number of bytes forwarded or removed.
    pub gone: usize,
}

impl<'a> Flow<'a> {
    pub fn new(input: &'a [u8]) -> Flow<'a> {
        Flow {
            input,
            read: 0,
            gone: 0,
        }
    }

    /// Reads up to `most` bytes into the buffer, and returns their number.
    pub fn read(&mut self, buffer: &mut Buffer, most: usize) -> usize {
        let end = self.input.len().min(self.read.saturating_add(most));
        let read = buffer.push(self.input.get(self.read..end).unwrap_or_default());
        self.read += read;
        read
    }

    /// Forwards the buffered bytes that the parser has approved, and returns whether there were
    /// any.
    pub fn write(&mut self, buffer: &mut Buffer) -> bool {
        let cleared = buffer.cleared();
        let count = cleared.len();
        let came = self.input.get(self.gone..self.gone + count);
        assert_eq!(came, Some(cleared), "something else goes on than came in");
        self.gone += count;
        buffer.sent(count);
        count > 0
    }

    /// Whether all of the fuzzer's input has been read into the buffer.
    pub fn is_read(&self) -> bool {
        self.read == self.input.len()
    }
}

/// Splits fuzzer input into a dialogue. Returns each side's bytes, and the pieces in order as side
/// and length. A record is a header byte (highest bit: side; other bits: length) and its data.
pub fn two_sides(mut records: &[u8]) -> ([Vec<u8>; 2], Vec<(usize, usize)>) {
    let (mut said, mut pieces) = ([Vec::new(), Vec::new()], Vec::new());
    while let Some((&record, after)) = records.split_first() {
        let (side, count) = (usize::from(record >> 7), usize::from(record & 0x7f));
        let (piece, after) = after.split_at(count.min(after.len()));
        said[side].extend_from_slice(piece);
        pieces.push((side, piece.len()));
        records = after;
    }
    (said, pieces)
}
