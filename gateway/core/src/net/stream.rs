//! A session's connection to its client or its server, plain or encrypted, and the polling that
//! relays do with it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_rustls::{client, server};

use super::buffer::Buffer;
use super::phase::Phases;
use super::wire::Wire;
use crate::limits::UPSTREAM_CONNECT_TIMEOUT;

/// A session's connection to its client or its server, plain or encrypted.
pub enum Stream {
    Plain(Wire),
    Client(Box<server::TlsStream<Wire>>),
    Server(Box<client::TlsStream<Wire>>),
}

impl Stream {
    /// Returns the connection below the encryption.
    pub fn wire_mut(&mut self) -> &mut Wire {
        match self {
            Stream::Plain(wire) => wire,
            Stream::Client(stream) => stream.get_mut().0,
            Stream::Server(stream) => stream.get_mut().0,
        }
    }

    /// Returns the server's certificate, if this is an encrypted connection to a server.
    pub fn server_certificate(&self) -> Option<&[u8]> {
        let Stream::Server(stream) = self else {
            return None;
        };
        let (_, session) = stream.get_ref();
        session.peer_certificates()?.first().map(AsRef::as_ref)
    }

    /// Closes a connection to a server, and returns the certificates that the server presented.
    pub async fn into_server_chain(self) -> Vec<CertificateDer<'static>> {
        let Stream::Server(mut stream) = self else {
            return Vec::new();
        };
        // Wait for the server's end too. Unread session tickets would reset the connection, which
        // the server logs as an error.
        let closing = async {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        drop(tokio::time::timeout(UPSTREAM_CONNECT_TIMEOUT, closing).await);
        let (_, session) = stream.get_ref();
        session.peer_certificates().unwrap_or_default().to_vec()
    }

    /// Returns the TLS error that has ended a connection to a server, if any.
    pub fn tls_error(&mut self) -> Option<rustls::Error> {
        match self {
            Stream::Server(stream) => stream.get_mut().1.process_new_packets().err(),
            Stream::Plain(_) | Stream::Client(_) => None,
        }
    }

    /// Takes the subscription to the gateway's life cycle state, if this is a client's connection.
    pub fn take_phases(&mut self) -> Option<Phases> {
        match self {
            Stream::Plain(wire) => wire.take_phases(),
            Stream::Client(stream) => stream.get_mut().0.take_phases(),
            Stream::Server(_) => None,
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Stream::Client(stream) => Pin::new(stream).poll_read(cx, buf),
            Stream::Server(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Stream::Client(stream) => Pin::new(stream).poll_write(cx, buf),
            Stream::Server(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Client(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Server(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Client(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Server(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// Reads into a buffer's free space, and returns the number of bytes.
pub fn poll_read(
    stream: &mut Stream,
    cx: &mut Context<'_>,
    buffer: &mut Buffer,
) -> io::Result<Poll<usize>> {
    let mut room = ReadBuf::new(buffer.room());
    match Pin::new(stream).poll_read(cx, &mut room) {
        Poll::Ready(Ok(())) => {
            let count = room.filled().len();
            buffer.advance(count);
            Ok(Poll::Ready(count))
        }
        Poll::Ready(Err(error)) => Err(error),
        Poll::Pending => Ok(Poll::Pending),
    }
}

/// Turns a write of zero bytes into an error, because that stream will never accept more.
pub(crate) fn written(count: io::Result<usize>) -> io::Result<usize> {
    match count {
        Ok(0) => Err(io::ErrorKind::WriteZero.into()),
        other => other,
    }
}
