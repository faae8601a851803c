//! Reads Linux's tables of TCP sockets, which proc_net(5) describes.

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, SocketAddr};

/// The state of a listening socket.
const LISTEN: &str = "0A";

/// The length of a line for IPv4. A larger read would make the kernel search its whole table of
/// connections for further lines, which takes milliseconds.
const LINE_BYTES: usize = 150;

/// Returns whether a socket listens on one of these addresses, or `None` if the tables are
/// unreadable.
#[must_use]
pub fn has_listener(bound: &[SocketAddr]) -> Option<bool> {
    let search = |file| lists(BufReader::with_capacity(LINE_BYTES, file), bound);
    if search(File::open("/proc/net/tcp").ok()?)? {
        return Some(true);
    }
    match File::open("/proc/net/tcp6") {
        Ok(file) => search(file),
        // A kernel without IPv6 has no such table.
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(false),
    }
}

/// Parses an address, which the kernel prints as words of 32 bits in the machine's byte order.
#[must_use]
pub fn address(text: &str) -> Option<SocketAddr> {
    let (mut words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    while let Some((word, rest)) = words.split_at_checked(8) {
        bytes.extend(u32::from_str_radix(word, 16).ok()?.to_ne_bytes());
        words = rest;
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(v6) => IpAddr::from(<[u8; 16]>::try_from(v6).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// Searches a table's listeners, which precede all its connections.
fn lists(table: impl BufRead, bound: &[SocketAddr]) -> Option<bool> {
    let mut lines = table.lines();
    let _heading = lines.next()?.ok()?;
    for line in lines {
        let line = line.ok()?;
        let mut fields = line.split_ascii_whitespace();
        let (local, state) = (address(fields.nth(1)?)?, fields.nth(1)?);
        if state != LISTEN {
            break;
        }
        if bound.contains(&local) {
            return Some(true);
        }
    }
    Some(false)
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_both_families_are_read() {
        for (text, expected) in [
            ("0200007F:1538", "127.0.0.2:5432"),
            ("0000000000000000FFFF00000200007F:1538", "127.0.0.2:5432"),
            ("00000000000000000000000001000000:1538", "[::1]:5432"),
        ] {
            assert_eq!(address(text), Some(expected.parse().unwrap()));
        }
    }

    #[test]
    fn a_connection_is_no_listener_and_an_unreadable_table_proves_nothing() {
        let table = "sl\n 0: 0100007F:0001 00000000:0000 0A\n 1: 0100007F:0002 0100007F:0009 06\n";
        let has = |table: &str, port| lists(table.as_bytes(), &[([127, 0, 0, 1], port).into()]);
        assert_eq!([has(table, 1), has(table, 2)], [Some(true), Some(false)]);
        assert_eq!([has("", 1), has("sl\nother form\n", 1)], [None, None]);
    }
}
