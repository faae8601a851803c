//! Delivers fuzzer input as a connection would: in pieces, and from two sides.

use crate::net::buffer::Buffer;

/// Longest input of which is asked what it is in other pieces. Parsers give up on what is longer
/// than they look at, and then it matters how much of it they have.
pub(crate) const PIECES_BYTES_MAX: usize = 900;

/// Puts as much of a piece into a buffer as it takes, and lets everything that is cleared go on:
/// it has to be what came in.
pub(crate) struct Flow<'a> {
    input: &'a [u8],
    /// How much has been read into the buffer.
    read: usize,
    /// How much has gone on, or was taken out.
    pub(crate) gone: usize,
}

impl<'a> Flow<'a> {
    pub(crate) fn new(input: &'a [u8]) -> Flow<'a> {
        Flow {
            input,
            read: 0,
            gone: 0,
        }
    }

    /// Reads up to so many bytes. How many there were.
    pub(crate) fn read(&mut self, buffer: &mut Buffer, most: usize) -> usize {
        let end = self.input.len().min(self.read.saturating_add(most));
        let read = buffer.push(self.input.get(self.read..end).unwrap_or_default());
        self.read += read;
        read
    }

    /// Lets go on what may. Whether anything did.
    pub(crate) fn write(&mut self, buffer: &mut Buffer) -> bool {
        let cleared = buffer.cleared();
        let count = cleared.len();
        let came = self.input.get(self.gone..self.gone + count);
        assert_eq!(came, Some(cleared), "something else goes on than came in");
        self.gone += count;
        buffer.sent(count);
        count > 0
    }

    /// Whether everything has been read.
    pub(crate) fn is_read(&self) -> bool {
        self.read == self.input.len()
    }
}

/// What two sides say in turns, each in one piece, and the pieces in order as side and length: read
/// from records of one byte (its highest bit says which side, the others how much) and the bytes.
pub(crate) fn two_sides(mut records: &[u8]) -> ([Vec<u8>; 2], Vec<(usize, usize)>) {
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
