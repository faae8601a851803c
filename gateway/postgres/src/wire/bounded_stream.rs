//! Limits the data that a server may send on the gateway's own connections. The driver buffers
//! replies of any length, and computes as many SCRAM iterations as the server asks for, on the
//! thread that serves all clients. Parses only message headers and authentication messages.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use gateway_core::limits::ADMIN_REPLY_BYTES_MAX;
use gateway_core::net::stream::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::messages::{self, HEADER_BYTES};
use crate::limits::{AUTHENTICATION_MESSAGE_BYTES_MAX, SCRAM_ITERATIONS_MAX};

/// The code of `AuthenticationSASLContinue`.
const SASL_CONTINUE: u32 = 11;

/// A server connection that fails when the server exceeds a limit.
pub struct Bounded {
    stream: Stream,
    bounds: Bounds,
}

impl Bounded {
    pub fn new(stream: Stream) -> Bounded {
        let bounds = Bounds::default();
        Bounded { stream, bounds }
    }

    /// The server's certificate, if the connection is encrypted.
    pub(crate) fn certificate(&self) -> Option<&[u8]> {
        self.stream.server_certificate()
    }
}

/// Tracks message boundaries without buffering the messages.
#[derive(Default)]
struct Bounds {
    /// The bytes of the current message that are inspected: its header, or all of an authentication
    /// message.
    head: Vec<u8>,
    /// Bytes of the current message that remain to be skipped.
    skip: usize,
    /// Bytes received since the last ReadyForQuery.
    answer: usize,
}

impl Bounds {
    fn take(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let wanted = match self.skip {
                0 => self.wanted()?,
                skip => skip,
            };
            let (now, later) = bytes.split_at(wanted.min(bytes.len()));
            bytes = later;
            self.answer += now.len();
            if self.answer > ADMIN_REPLY_BYTES_MAX {
                return Err(hostile(
                    "a reply that is too long for any query of the gateway; check that [postgres] \
                     names a PostgreSQL server",
                ));
            }
            if self.skip > 0 {
                self.skip -= now.len();
                continue;
            }
            self.head.extend_from_slice(now);
            if self.wanted()? == 0 {
                self.begun()?;
            }
        }
        Ok(())
    }

    /// Returns how many more bytes are needed to inspect the current message.
    fn wanted(&self) -> io::Result<usize> {
        let header = messages::header(&self.head).map_err(|error| hostile(&error.to_string()))?;
        let whole = match header {
            Some(header) if header.kind == b'R' => header.total,
            _ => HEADER_BYTES,
        };
        if whole > AUTHENTICATION_MESSAGE_BYTES_MAX {
            return Err(hostile(
                "a login message that is too long; check that [postgres] names a PostgreSQL server",
            ));
        }
        Ok(whole - self.head.len())
    }

    fn begun(&mut self) -> io::Result<()> {
        let header = messages::header(&self.head).map_err(|error| hostile(&error.to_string()))?;
        let Some(header) = header else { return Ok(()) };
        if header.kind == b'Z' {
            self.answer = 0;
        }
        let asked = self.head.get(HEADER_BYTES..).and_then(iterations);
        if asked.is_some_and(|asked| asked > SCRAM_ITERATIONS_MAX) {
            return Err(hostile(&format!(
                "a request for more than {SCRAM_ITERATIONS_MAX} rounds of SCRAM; lower \
                 scram_iterations, and set the password again"
            )));
        }
        self.skip = header.total - self.head.len();
        self.head.clear();
        Ok(())
    }
}

/// Returns the SCRAM iteration count, if this message contains one.
fn iterations(message: &[u8]) -> Option<u64> {
    let (kind, text) = message.split_first_chunk::<4>()?;
    if u32::from_be_bytes(*kind) != SASL_CONTINUE {
        return None;
    }
    let mut attributes = text.split(|byte| *byte == b',');
    let count = attributes.find_map(|attribute| attribute.strip_prefix(b"i="))?;
    // An iteration count that fails to parse here also fails in the driver, so it needs no limit.
    std::str::from_utf8(count).ok()?.parse().ok()
}

fn hostile(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the server sends {what}"),
    )
}

impl AsyncRead for Bounded {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Bounded { stream, bounds } = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(stream).poll_read(cx, buf))?;
        let came = buf.filled().get(before..).unwrap_or_default();
        Poll::Ready(bounds.take(came))
    }
}

impl AsyncWrite for Bounded {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
        [&[kind], &length[..], body].concat()
    }

    fn scram(rounds: &str) -> Vec<u8> {
        let text = format!("r=abc,s=c2FsdA==,i={rounds}");
        message(
            b'R',
            &[&SASL_CONTINUE.to_be_bytes(), text.as_bytes()].concat(),
        )
    }

    #[test]
    fn byte_count_restarts_with_each_reply() {
        let answer = [
            scram("4096"),
            message(b'D', &[7; 3000]),
            message(b'Z', b"I"),
        ]
        .concat();
        for size in [1, 3, 5, 1000, answer.len()] {
            let mut bounds = Bounds::default();
            for _ in 0..3 {
                for piece in answer.chunks(size) {
                    bounds.take(piece).unwrap();
                }
                assert_eq!(bounds.answer, 1, "of pieces of {size}");
            }
        }
    }

    #[test]
    fn oversized_input_is_refused_before_buffering() {
        let refuses = |bytes: &[u8]| Bounds::default().take(bytes).is_err();
        assert!(refuses(&scram("100001")) && refuses(&scram("4294967295")));
        assert!(refuses(b"R\x7f\xff\xff\xff") && refuses(b"D\0\0\0\x03"));
        let rows = message(b'D', &[0; 1 << 20]);
        let mut bounds = Bounds::default();
        let taken = (0..100).take_while(|_| bounds.take(&rows).is_ok()).count();
        assert_eq!(taken, 15);
    }
}
