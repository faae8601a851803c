//! Tracks the server's answer to one command: finds its last packet, and reads the session status
//! from it. Looks at the first bytes of packets only. No I/O.

use super::packet::{EOF, ERR, Fields, HEADER_BYTES, Header, OK};

/// The number of bytes that the gateway inspects at the start of a packet's payload.
pub(crate) const LOOK_BYTES: usize = 32;

/// The server status flag that says that a transaction is open.
pub const IN_TRANSACTION: u16 = 0x0001;
pub(crate) const IN_READ_ONLY_TRANSACTION: u16 = 0x2000;
pub const AUTOCOMMIT: u16 = 0x0002;
pub const NO_BACKSLASH_ESCAPES: u16 = 0x0200;
const ANSI_QUOTES: u16 = 0x8000;
/// The status flags that mirror settings.
pub(crate) const SETTINGS: u16 = AUTOCOMMIT | NO_BACKSLASH_ESCAPES | ANSI_QUOTES;
const MORE_RESULTS: u16 = 0x0008;
const CURSOR_EXISTS: u16 = 0x0040;

/// The error code of a progress report, which is sent as an error packet.
pub(crate) const PROGRESS: u16 = 0xffff;

/// Fast authentication success of `caching_sha2_password`. The server's final packet follows at
/// once, without a reply from the client.
pub(crate) const KNOWN_PASSWORD: [u8; 2] = [1, 3];

/// The session's capabilities that affect the framing of packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dialect {
    /// Whether rows end with an OK packet instead of EOF, and column descriptions have no
    /// terminator.
    pub(crate) no_eof: bool,
    /// Whether a result's column count is followed by a flag that says if the column descriptions
    /// are sent.
    pub(crate) may_omit_columns: bool,
    /// Whether a query packet has attributes in front of its text.
    pub query_attributes: bool,
}

/// The part of the server's answer that is expected next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The server's next packet is OK, an error, the start of a result set, or a request for a
    /// file.
    Result,
    /// Like [`Response::Result`], for a command that has asked for a cursor. If the server opens
    /// one, its answer has no rows.
    Cursor,
    /// The server will send this many more column descriptions, and then an EOF packet if the
    /// dialect has one.
    Columns { left: u64, may_be_cursor: bool },
    /// The server will send rows, or an unknown number of column descriptions, up to a terminator.
    Rows,
    /// The server will answer a command that prepares a statement.
    Prepared,
    /// The server's answer has this many more packets, of any kind.
    Count(u64),
    /// The server will authenticate the client again, after a change of user.
    Authentication,
}

/// Whether a packet continues or ends the server's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    /// More packets of the server's answer follow.
    More,
    /// One result ended with this status, and another follows.
    Next(u16),
    /// The answer ended successfully, with the session's status if the packet contains it.
    Done(Option<u16>),
    /// The server's answer ended with an error.
    Failed,
    /// The server asks the client to upload a file.
    File,
    /// The server waits for the client's next authentication packet.
    Ask,
}

/// A packet that violates the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server's answer cannot be understood ({0})")]
pub struct Violation(pub(crate) &'static str);

impl Response {
    /// Consumes the next packet, given its header and its payload or at least `LOOK_BYTES` of it.
    pub fn take(
        &mut self,
        header: Header,
        payload: &[u8],
        dialect: Dialect,
    ) -> Result<Taken, Violation> {
        let first = payload.first().copied();
        match *self {
            Response::Result | Response::Cursor => self.result(header, payload, dialect),
            Response::Columns { .. } if first == Some(ERR) => Ok(error(payload)),
            Response::Columns {
                left: 0,
                may_be_cursor,
            } => {
                if first != Some(EOF) {
                    return Err(Violation("the column definitions have no end marker"));
                }
                // A procedure that has used a cursor of its own sets that flag in each later
                // result, although rows and further results follow.
                let status = eof_status(payload)?;
                if may_be_cursor && status & (CURSOR_EXISTS | MORE_RESULTS) == CURSOR_EXISTS {
                    return Ok(Taken::Done(Some(status)));
                }
                *self = Response::Rows;
                Ok(Taken::More)
            }
            Response::Columns {
                left,
                may_be_cursor,
            } => {
                *self = Response::columns(left - 1, may_be_cursor, dialect);
                Ok(Taken::More)
            }
            Response::Rows => self.row(header, payload, dialect),
            Response::Prepared => self.prepared(payload, dialect),
            Response::Count(left) => {
                *self = Response::Count(left.saturating_sub(1));
                let over = left <= 1;
                Ok(if over { Taken::Done(None) } else { Taken::More })
            }
            Response::Authentication => match first {
                Some(OK) => Ok(Taken::Done(ok_status(payload))),
                Some(ERR) => Ok(Taken::Failed),
                _ if payload == KNOWN_PASSWORD => Ok(Taken::More),
                _ => Ok(Taken::Ask),
            },
        }
    }

    fn columns(left: u64, may_be_cursor: bool, dialect: Dialect) -> Response {
        match left {
            0 if dialect.no_eof => Response::Rows,
            _ => Response::Columns {
                left,
                may_be_cursor,
            },
        }
    }

    fn result(
        &mut self,
        header: Header,
        payload: &[u8],
        dialect: Dialect,
    ) -> Result<Taken, Violation> {
        match payload.first() {
            Some(&OK) => {
                let status = ok_status(payload).ok_or(Violation("an OK packet is truncated"))?;
                Ok(self.over(status))
            }
            Some(&ERR) => Ok(error(payload)),
            Some(0xfb) => Ok(Taken::File),
            Some(&EOF) if header.payload < 5 => Ok(Taken::Done(None)),
            Some(&EOF) => self.row(header, payload, dialect),
            _ => {
                let mut fields = Fields(payload);
                let columns = fields
                    .number()
                    .ok_or(Violation("a result has no column count"))?;
                let described = !dialect.may_omit_columns || fields.u8() != Some(0);
                let left = if described { columns } else { 0 };
                *self = Response::columns(left, *self == Response::Cursor, dialect);
                Ok(Taken::More)
            }
        }
    }

    fn row(
        &mut self,
        header: Header,
        payload: &[u8],
        dialect: Dialect,
    ) -> Result<Taken, Violation> {
        // A row also begins with the EOF byte if its first value has 16 MiB or more.
        let longest_end = if dialect.no_eof {
            super::packet::PAYLOAD_MAX
        } else {
            9
        };
        match payload.first() {
            Some(&ERR) => Ok(error(payload)),
            Some(&EOF) if header.payload < longest_end => {
                let status = if dialect.no_eof && header.payload != 5 {
                    ok_status(payload)
                        .ok_or(Violation("the packet that ends the rows is truncated"))?
                } else {
                    eof_or_short_ok_status(payload, dialect)?
                };
                Ok(self.over(status))
            }
            _ => Ok(Taken::More),
        }
    }

    fn prepared(&mut self, payload: &[u8], dialect: Dialect) -> Result<Taken, Violation> {
        if payload.first() != Some(&OK) {
            return Ok(Taken::Failed);
        }
        let mut fields = Fields(payload.get(5..).unwrap_or_default());
        let (Some(columns), Some(parameters)) = (fields.u16(), fields.u16()) else {
            return Err(Violation("the reply to a prepare is truncated"));
        };
        let packets = |descriptions: u16| match descriptions {
            0 => 0,
            count => u64::from(count) + u64::from(!dialect.no_eof),
        };
        match packets(columns) + packets(parameters) {
            0 => Ok(Taken::Done(None)),
            count => {
                *self = Response::Count(count);
                Ok(Taken::More)
            }
        }
    }

    /// Ends a result, and also the answer unless another result follows.
    fn over(&mut self, status: u16) -> Taken {
        if status & MORE_RESULTS != 0 {
            *self = Response::Result;
            return Taken::Next(status);
        }
        Taken::Done(Some(status))
    }
}

/// Sets the status flag for an open transaction in the OK or EOF packet that ends an answer.
pub(crate) fn report_transaction(packet: &mut [u8]) {
    let length = super::packet::header(packet).map_or(0, |header| header.payload);
    let payload = packet.get_mut(HEADER_BYTES..).unwrap_or_default();
    let mut fields = Fields(payload);
    let has_status = match fields.u8() {
        Some(OK) => fields.number().and_then(|_| fields.number()).is_some(),
        // Either the number of warnings or two zeros precede the status.
        _ => fields.u16().is_some(),
    };
    let at = payload.len() - fields.0.len();
    if let Some(flags) = payload.get_mut(at).filter(|_| has_status && at < length) {
        *flags |= IN_TRANSACTION.to_le_bytes()[0];
    }
}

/// Returns the code of an error packet.
pub fn error_code(payload: &[u8]) -> Option<u16> {
    Fields(payload.strip_prefix(&[ERR])?).u16()
}

fn error(payload: &[u8]) -> Taken {
    match error_code(payload) {
        Some(PROGRESS) => Taken::More,
        _ => Taken::Failed,
    }
}

/// Reads the status of an OK packet, which follows the affected rows and the last insert ID.
pub(crate) fn ok_status(payload: &[u8]) -> Option<u16> {
    let mut fields = Fields(payload.get(1..)?);
    fields.number()?;
    fields.number()?;
    fields.u16()
}

fn eof_status(payload: &[u8]) -> Result<u16, Violation> {
    let mut fields = Fields(payload.get(3..).unwrap_or_default());
    fields.u16().ok_or(Violation("an EOF packet is truncated"))
}

/// Reads the status flags of a packet that ends rows. After the columns of a cursor, servers send a
/// five-byte EOF packet even if OK packets were negotiated.
fn eof_or_short_ok_status(payload: &[u8], dialect: Dialect) -> Result<u16, Violation> {
    match (dialect.no_eof, ok_status(payload)) {
        (true, Some(status)) => Ok(status),
        _ => eof_status(payload),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::packet::PAYLOAD_MAX;

    const OLD: Dialect = Dialect {
        no_eof: false,
        may_omit_columns: false,
        query_attributes: false,
    };
    const NEW: Dialect = Dialect {
        no_eof: true,
        may_omit_columns: true,
        query_attributes: false,
    };

    fn all(mut response: Response, dialect: Dialect, packets: &[&[u8]]) -> Vec<Taken> {
        packets
            .iter()
            .map(|payload| {
                let header = Header {
                    payload: payload.len(),
                    sequence: 0,
                };
                response.take(header, payload, dialect).unwrap()
            })
            .collect()
    }

    fn last(response: Response, dialect: Dialect, packets: &[&[u8]]) -> Taken {
        let taken = all(response, dialect, packets);
        let (last, before) = taken.split_last().unwrap();
        assert!(
            before
                .iter()
                .all(|taken| matches!(taken, Taken::More | Taken::Next(_))),
            "{taken:?}"
        );
        *last
    }

    const OK_AUTOCOMMIT: &[u8] = &[0, 1, 0, 2, 0, 0, 0];
    const COLUMN: &[u8] = b"\x03def";
    const ROW: &[u8] = b"\x01x";

    #[test]
    fn the_status_follows_two_variable_length_numbers() {
        assert_eq!(
            last(Response::Result, OLD, &[OK_AUTOCOMMIT]),
            Taken::Done(Some(2))
        );
        let long = [0, 0xfc, 1, 1, 0xfe, 1, 2, 3, 4, 5, 6, 7, 8, 3, 0, 0, 0];
        assert_eq!(last(Response::Result, OLD, &[&long]), Taken::Done(Some(3)));
        assert_eq!(
            last(Response::Result, OLD, &[b"\xff\x48\x04#42000no"]),
            Taken::Failed
        );
    }

    #[test]
    fn a_result_set_ends_with_its_second_eof_or_with_an_ok() {
        let eof: &[u8] = &[0xfe, 0, 0, 3, 0];
        let rows: &[&[u8]] = &[&[2], COLUMN, COLUMN, eof, ROW, ROW, eof];
        assert_eq!(last(Response::Result, OLD, rows), Taken::Done(Some(3)));
        let end: &[u8] = &[0xfe, 0, 0, 2, 0, 0, 0];
        let rows: &[&[u8]] = &[&[1, 1], COLUMN, ROW, end];
        assert_eq!(last(Response::Result, NEW, rows), Taken::Done(Some(2)));
        let omitted: &[&[u8]] = &[&[1, 0], ROW, end];
        assert_eq!(last(Response::Result, NEW, omitted), Taken::Done(Some(2)));
        let failed: &[&[u8]] = &[&[1], COLUMN, eof, ROW, b"\xff\x00\x04#70100"];
        assert_eq!(last(Response::Result, OLD, failed), Taken::Failed);
    }

    #[test]
    fn further_results_belong_to_the_same_answer() {
        let more: &[u8] = &[0, 0, 0, 0x0a, 0, 0, 0];
        let packets = &[more, more, OK_AUTOCOMMIT];
        assert_eq!(last(Response::Result, OLD, packets), Taken::Done(Some(2)));
        let eof_more: &[u8] = &[0xfe, 0, 0, 0x0a, 0];
        let packets: &[&[u8]] = &[&[1], COLUMN, eof_more, ROW, eof_more, OK_AUTOCOMMIT];
        assert_eq!(last(Response::Result, OLD, packets), Taken::Done(Some(2)));
    }

    #[test]
    fn a_cursor_answer_ends_after_its_columns() {
        let cursor: &[u8] = &[0xfe, 0, 0, 0x42, 0];
        let packets: &[&[u8]] = &[&[1], COLUMN, cursor];
        assert_eq!(
            last(Response::Cursor, OLD, packets),
            Taken::Done(Some(0x42))
        );
        assert_eq!(
            last(Response::Rows, OLD, &[ROW, &[0xfe, 0, 0, 0x82, 0]]),
            Taken::Done(Some(0x82))
        );
    }

    #[test]
    fn a_procedures_own_cursor_does_not_end_the_answer() {
        let (alone, more): (&[u8], &[u8]) = (&[0xfe, 0, 0, 0x42, 0], &[0xfe, 0, 0, 0x4a, 0]);
        for (response, end) in [
            (Response::Result, alone),
            (Response::Result, more),
            (Response::Cursor, more),
        ] {
            let packets: &[&[u8]] = &[&[1], COLUMN, end, ROW, more, OK_AUTOCOMMIT];
            assert_eq!(last(response, OLD, packets), Taken::Done(Some(2)));
        }
    }

    #[test]
    fn a_row_starting_with_16_mib_is_not_an_eof() {
        let mut response = Response::Rows;
        let mut start = vec![0xfe];
        start.extend_from_slice(&(1_u64 << 24).to_le_bytes());
        start.resize(LOOK_BYTES, b'x');
        for dialect in [OLD, NEW] {
            let header = Header {
                payload: PAYLOAD_MAX,
                sequence: 0,
            };
            assert_eq!(response.take(header, &start, dialect), Ok(Taken::More));
        }
    }

    #[test]
    fn a_prepare_is_followed_by_its_parameters_and_columns() {
        let prepared: &[u8] = &[0, 1, 0, 0, 0, 1, 0, 2, 0, 0, 0, 0];
        let eof: &[u8] = &[0xfe, 0, 0, 2, 0];
        let packets = &[prepared, COLUMN, COLUMN, eof, COLUMN, eof];
        assert_eq!(last(Response::Prepared, OLD, packets), Taken::Done(None));
        let packets = &[prepared, COLUMN, COLUMN, COLUMN];
        assert_eq!(last(Response::Prepared, NEW, packets), Taken::Done(None));
        let nothing: &[u8] = &[0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(last(Response::Prepared, OLD, &[nothing]), Taken::Done(None));
    }

    #[test]
    fn progress_file_and_login_packets_are_classified() {
        let packets: &[&[u8]] = &[b"\xff\xff\xff\x01\x01\x02\0\0\0", OK_AUTOCOMMIT];
        assert_eq!(last(Response::Result, OLD, packets), Taken::Done(Some(2)));
        assert_eq!(last(Response::Result, OLD, &[b"\xfbfile.csv"]), Taken::File);
        assert_eq!(
            last(
                Response::Authentication,
                OLD,
                &[b"\xfemysql_native_password\0"]
            ),
            Taken::Ask
        );
        assert_eq!(
            last(
                Response::Authentication,
                OLD,
                &[&KNOWN_PASSWORD, OK_AUTOCOMMIT]
            ),
            Taken::Done(Some(2))
        );
        assert_eq!(
            last(Response::Count(1), OLD, &[b"Uptime: 5"]),
            Taken::Done(None)
        );
    }

    #[test]
    fn no_packet_causes_a_panic() {
        let states = [
            Response::Result,
            Response::Cursor,
            Response::columns(1, false, OLD),
            Response::columns(0, true, OLD),
            Response::Rows,
            Response::Prepared,
            Response::Count(1),
            Response::Authentication,
        ];
        for state in states {
            for first in 0..=255_u8 {
                for length in 0..12 {
                    for dialect in [OLD, NEW] {
                        let payload = vec![first; length];
                        let header = Header {
                            payload: length,
                            sequence: 0,
                        };
                        // Any result is acceptable; only a panic fails the test.
                        let _ = state.clone().take(header, &payload, dialect);
                    }
                }
            }
        }
    }
}
