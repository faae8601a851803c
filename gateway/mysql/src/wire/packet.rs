//! Framing of the MariaDB protocol: packets of at most 16 MiB with a sequence number, and the
//! variable-length integers in them. No I/O.

/// Length in bytes of the header in front of each packet's payload.
pub const HEADER_BYTES: usize = 4;

/// A packet with a payload of this length is continued by the next one.
pub(crate) const PAYLOAD_MAX: usize = 0xff_ff_ff;

/// First byte of an OK packet.
pub const OK: u8 = 0x00;
/// First byte of an error packet.
pub(crate) const ERR: u8 = 0xff;
/// First byte of the packet that ends columns or rows, or switches the authentication method.
pub(crate) const EOF: u8 = 0xfe;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Length of the packet's payload in bytes.
    pub payload: usize,
    /// The packet's sequence number within its command and answer, modulo 256.
    pub sequence: u8,
}

impl Header {
    /// Returns the packet's length, including its header.
    pub fn total(self) -> usize {
        HEADER_BYTES + self.payload
    }

    /// Whether the next packet continues this one.
    pub fn is_continued(self) -> bool {
        self.payload == PAYLOAD_MAX
    }
}

/// Reads the header at the beginning of `bytes`, if it is complete.
pub fn header(bytes: &[u8]) -> Option<Header> {
    let [a, b, c, sequence] = *bytes.first_chunk::<HEADER_BYTES>()?;
    let payload = usize::from(a) | usize::from(b) << 8 | usize::from(c) << 16;
    Some(Header { payload, sequence })
}

/// Builds a packet. The payload must be shorter than `PAYLOAD_MAX`, as the gateway's own are.
pub fn packet(sequence: u8, payload: &[u8]) -> Vec<u8> {
    let [a, b, c, ..] = payload.len().to_le_bytes();
    let mut bytes = vec![a, b, c, sequence];
    bytes.extend_from_slice(payload);
    bytes
}

/// Builds an OK packet with these status flags, no affected rows and no warnings.
pub(crate) fn ok(sequence: u8, status: u16) -> Vec<u8> {
    let [low, high] = status.to_le_bytes();
    packet(sequence, &[OK, 0, 0, low, high, 0, 0])
}

/// Builds an error packet in the server's format.
pub(crate) fn error(sequence: u8, code: u16, state: &str, text: &str) -> Vec<u8> {
    let mut payload = vec![ERR];
    payload.extend_from_slice(&code.to_le_bytes());
    payload.push(b'#');
    payload.extend(state.bytes().chain(std::iter::repeat(b'0')).take(5));
    payload.extend_from_slice(text.as_bytes());
    packet(sequence, &payload)
}

/// Returns a copy of an OK packet that reports this number of affected rows instead of 0.
pub(crate) fn with_affected_rows(ok: &[u8], rows: usize) -> Vec<u8> {
    let mut copy = ok.to_vec();
    // Only the first byte of the row count changes, because length-encoded integers up to 250 take
    // one byte.
    if let Some([OK, count @ 0, ..]) = copy.get_mut(HEADER_BYTES..) {
        *count = u8::try_from(rows.min(250)).unwrap_or(0);
    }
    copy
}

/// A cursor that reads the fields of a packet in order.
#[derive(Clone, Copy)]
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.bytes(1)?.first().copied()
    }

    pub fn u16(&mut self) -> Option<u16> {
        Some(u16::from_le_bytes(*self.bytes(2)?.first_chunk()?))
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        Some(u32::from_le_bytes(*self.bytes(4)?.first_chunk()?))
    }

    /// Reads a length-encoded integer.
    pub fn number(&mut self) -> Option<u64> {
        let wide = |bytes: &[u8]| {
            let folded = bytes.iter().rev().fold(0, |n, b| n << 8 | u64::from(*b));
            Some(folded)
        };
        match self.u8()? {
            0xfc => wide(self.bytes(2)?),
            0xfd => wide(self.bytes(3)?),
            0xfe => wide(self.bytes(8)?),
            small @ ..=0xfa => Some(u64::from(small)),
            _ => None,
        }
    }

    /// Reads a length-encoded string.
    pub fn counted(&mut self) -> Option<&'a [u8]> {
        let count = self.number()?;
        self.bytes(usize::try_from(count).ok()?)
    }

    /// Reads a NUL-terminated string.
    pub fn text(&mut self) -> Option<&'a [u8]> {
        let end = self.0.iter().position(|&b| b == 0)?;
        let text = self.bytes(end)?;
        self.bytes(1)?;
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_read_as_it_was_written() {
        let bytes = packet(7, &vec![1; 70_000]);
        let read = header(&bytes).unwrap();
        assert_eq!((read.payload, read.sequence), (70_000, 7));
        assert_eq!(read.total(), bytes.len());
        assert_eq!(header(&bytes[..3]), None);
        let full = Header {
            payload: PAYLOAD_MAX,
            sequence: 0,
        };
        assert!(full.is_continued() && !read.is_continued());
    }

    #[test]
    fn numbers_have_four_widths_and_may_be_cut_off() {
        for (bytes, number) in [
            (&[250][..], Some(250)),
            (&[0xfc, 1, 2], Some(0x201)),
            (&[0xfd, 1, 2, 3], Some(0x3_0201)),
            (&[0xfe, 1, 0, 0, 0, 0, 0, 0, 1], Some(0x0100_0000_0000_0001)),
            (&[0xfe, 1], None),
            (&[0xfb], None),
            (&[0xff], None),
            (&[], None),
        ] {
            assert_eq!(Fields(bytes).number(), number, "{bytes:?}");
        }
        assert_eq!(Fields(b"\x03abcd").counted(), Some(&b"abc"[..]));
        assert_eq!(
            Fields(b"\xfe\xff\xff\xff\xff\xff\xff\xff\xffa").counted(),
            None
        );
        assert_eq!(Fields(b"ab\0c").text(), Some(&b"ab"[..]));
    }

    #[test]
    fn an_error_has_code_state_and_text() {
        let bytes = error(1, 1644, "FN001", "stale");
        assert_eq!(&bytes, b"\x0e\0\0\x01\xff\x6c\x06#FN001stale");
    }
}
