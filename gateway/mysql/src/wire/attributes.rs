//! Skips the attributes that MySQL clients may send before a query's text, for example for tracing.
//! No I/O.

use super::packet::Fields;

/// Returns a query's text, or `None` if its attributes are malformed or truncated.
pub fn text_behind(body: &[u8]) -> Option<&[u8]> {
    let mut rest = Fields(body);
    let count = usize::try_from(rest.number()?).ok()?;
    // Skip the number of parameter sets, which is always one.
    rest.number()?;
    if count == 0 {
        return Some(rest.0);
    }
    let nulls = rest.bytes(count.div_ceil(8))?;
    // This flag says that the attributes' types follow; it is always set.
    if rest.u8()? != 1 {
        return None;
    }
    let mut values = rest;
    for _ in 0..count {
        skip_type(&mut values)?;
    }
    for at in 0..count {
        let kind = skip_type(&mut rest)?;
        let is_null = nulls.get(at / 8)? >> (at % 8) & 1 == 1;
        if !is_null {
            skip_value(&mut values, kind)?;
        }
    }
    Some(values.0)
}

/// Returns an attribute's type, and skips its flags and name.
fn skip_type(rest: &mut Fields<'_>) -> Option<u8> {
    let kind = rest.u8()?;
    rest.u8()?;
    rest.counted()?;
    Some(kind)
}

/// Skips a value in the binary format of prepared statements.
fn skip_value(rest: &mut Fields<'_>, kind: u8) -> Option<()> {
    let size = match kind {
        // The MySQL types TINY and BOOL take one byte.
        0x01 | 0xf4 => 1,
        // The MySQL types SHORT and YEAR take two bytes.
        0x02 | 0x0d => 2,
        // The MySQL types LONG, FLOAT and INT24 take four bytes.
        0x03 | 0x04 | 0x09 => 4,
        // The MySQL types DOUBLE and LONGLONG take eight bytes.
        0x05 | 0x08 => 8,
        // A value of the MySQL type NULL takes no bytes.
        0x06 => 0,
        // Values of the MySQL types TIMESTAMP, DATE, TIME and DATETIME begin with a length byte.
        0x07 | 0x0a | 0x0b | 0x0c => usize::from(rest.u8()?),
        // All other MySQL types are sent as length-encoded strings.
        _ => return rest.counted().map(drop),
    };
    rest.bytes(size).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a query with attributes of these types and values, all named `a`.
    fn with(values: &[(u8, &[u8])], nulls: &[u8]) -> Vec<u8> {
        let mut body = vec![values.len() as u8, 1];
        body.extend_from_slice(nulls);
        body.push(1);
        for (kind, _) in values {
            body.extend_from_slice(&[*kind, 0, 1, b'a']);
        }
        for (_, value) in values {
            body.extend_from_slice(value);
        }
        body.extend_from_slice(b"select 1");
        body
    }

    #[test]
    fn the_text_is_found_behind_attributes_of_every_kind() {
        let text = Some(&b"select 1"[..]);
        assert_eq!(text_behind(b"\0\x01select 1"), text);
        let trace: &[u8] = b"\x0300-";
        for value in [
            (0xfe, trace),
            (0xfd, trace),
            (0x01, b"1"),
            (0x02, b"12"),
            (0x03, b"1234"),
            (0x08, b"12345678"),
            (0x0c, b"\x041234"),
            (0x0b, b"\0"),
            (0x06, b""),
        ] {
            let body = with(&[(0xfe, trace), value, (0x03, b"1234")], &[0]);
            assert_eq!(text_behind(&body), text, "{value:?}");
        }
        assert_eq!(
            text_behind(&with(&[(0x03, b""), (0xfe, trace)], &[1])),
            text
        );
        let many = [(0x01_u8, &b"1"[..]); 9];
        assert_eq!(text_behind(&with(&many, &[0, 0])), text);
    }

    #[test]
    fn truncated_attributes_yield_no_text() {
        let body = with(&[(0xfe, b"\x03abc"), (0x08, b"12345678")], &[0]);
        for end in 0..body.len() - b"select 1".len() {
            assert_eq!(text_behind(&body[..end]), None, "{end}");
        }
        assert_eq!(
            text_behind(b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01"),
            None
        );
    }
}
