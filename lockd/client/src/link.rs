//! One established connection to a node, which decodes incoming frames and writes outgoing bytes.
//! Knows nothing of sessions.

mod tcp;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockd_protocol::NodeId;
use lockd_protocol::client::NodeFrame;
use lockd_protocol::frame::{self, Decoder};
use quinn::{ReadError, VarInt, WriteError};
use rustls::pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use lockd_runtime::reach;
#[cfg(feature = "test-kit")]
use {
    crate::test_kit::Pipe,
    std::sync::atomic::{AtomicU64, Ordering},
    tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf},
};

/// Maximum number of bytes read from the stream at once.
const READ_BYTES: usize = 64 * 1024;

/// A membership epoch of the cell, and its members with their addresses.
pub(crate) type Members = (u32, Vec<(NodeId, String)>);

/// An established connection to a node, which has answered the client's Hello with Welcome.
pub(crate) struct Link {
    /// The node address that this connection was dialled to.
    pub(crate) address: String,
    /// The id that the node reported in its Welcome frame.
    pub(crate) node: Option<NodeId>,
    /// The connected node's address in the cell's member list, set once the node has sent that
    /// list.
    pub(crate) member_address: Arc<OnceLock<String>>,
    /// Whether this connection may have been relayed to the leader, so that `node` can differ from
    /// the node at `address`.
    pub(crate) allows_relay: bool,
    /// The time from dialling the node until its Welcome frame arrived.
    pub(crate) welcome: Duration,
    /// The time from sending Hello until the node's Welcome frame arrived.
    pub(crate) round_trip: Duration,
    connection: Connection,
    sender: Sender,
    source: Source,
    decoder: Decoder,
    unread: Option<Box<NodeFrame>>,
}

enum Connection {
    Quic(quinn::Connection),
    /// A TCP connection, represented by the node's DER-encoded certificate.
    Tcp(Vec<u8>),
    #[cfg(feature = "test-kit")]
    Memory(Arc<AtomicU64>),
}

/// The sending direction of a [`Link`].
pub(crate) enum Sender {
    Quic(quinn::SendStream),
    Tcp(tcp::Writer),
    Closed,
    /// An in-memory stream of the test kit.
    #[cfg(feature = "test-kit")]
    Memory(WriteHalf<DuplexStream>),
}

enum Source {
    Quic(quinn::RecvStream),
    Tcp(tcp::Reader),
    Closed,
    #[cfg(feature = "test-kit")]
    Memory(ReadHalf<DuplexStream>),
}

/// The result of a read from a connection.
pub(crate) enum Received {
    /// Bytes arrived, so complete frames may be available.
    Some,
    /// The connection to the node has closed or failed.
    Gone(Gone),
}

/// The reason why a connection to a node ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Gone {
    /// The node ended the stream.
    #[error("the node closed the connection")]
    HungUp,
    /// Reading from a QUIC stream failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Writing to a QUIC stream failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The TCP connection or its TLS layer failed.
    #[error(transparent)]
    Tcp(std::io::Error),
}

impl Link {
    /// Wraps a QUIC connection to the node at `address` and its only stream.
    pub(crate) fn over_quic(
        address: &str,
        connection: quinn::Connection,
        (send, recv): (quinn::SendStream, quinn::RecvStream),
    ) -> Link {
        let connection = Connection::Quic(connection);
        Link::new(address, connection, Sender::Quic(send), Source::Quic(recv))
    }

    pub(crate) fn over_tcp(address: &str, stream: TlsStream<TcpStream>) -> Link {
        let chain = stream.get_ref().1.peer_certificates();
        let certificate = chain.and_then(<[_]>::first).map(|own| own.to_vec());
        let connection = Connection::Tcp(certificate.unwrap_or_default());
        let (writer, reader) = tcp::split(stream);
        Link::new(
            address,
            connection,
            Sender::Tcp(writer),
            Source::Tcp(reader),
        )
    }

    /// Wraps an in-memory connection to a test kit's node.
    #[cfg(feature = "test-kit")]
    pub(crate) fn in_memory(address: &str, pipe: Pipe) -> Link {
        let (recv, send) = tokio::io::split(pipe.stream);
        let connection = Connection::Memory(pipe.packets);
        Link::new(
            address,
            connection,
            Sender::Memory(send),
            Source::Memory(recv),
        )
    }

    fn new(address: &str, connection: Connection, sender: Sender, source: Source) -> Link {
        Link {
            address: address.to_owned(),
            node: None,
            member_address: Arc::default(),
            allows_relay: false,
            welcome: Duration::ZERO,
            round_trip: Duration::ZERO,
            connection,
            sender,
            source,
            decoder: Decoder::default(),
            unread: None,
        }
    }

    pub(crate) fn is_tcp(&self) -> bool {
        matches!(self.connection, Connection::Tcp(_))
    }

    /// Returns the next complete frame from the node, if any. Refusals are converted to their form
    /// in protocol version 4.
    pub(crate) fn next_frame(&mut self) -> Result<Option<NodeFrame>, frame::FrameError> {
        if let Some(frame) = self.unread.take() {
            return Ok(Some(*frame));
        }
        let frame = self.decoder.next()?;
        if let Some(NodeFrame::Members { members, .. }) = &frame
            && let Some((_, own)) = members.iter().find(|(node, _)| Some(*node) == self.node)
        {
            self.member_address.get_or_init(|| own.clone());
        }
        Ok(frame.map(NodeFrame::unexplained))
    }

    /// Borrows the connection's sending and receiving halves, for use in one `select!`.
    pub(crate) fn split(&mut self) -> (&mut Sender, Receiver<'_>) {
        let receiver = Receiver {
            source: &mut self.source,
            decoder: &mut self.decoder,
        };
        (&mut self.sender, receiver)
    }

    /// Makes `frame` the next one that [`Link::next_frame`] returns.
    pub(crate) fn unread(&mut self, frame: NodeFrame) {
        self.unread = Some(Box::new(frame));
    }

    /// How many packets have come from the node; over TCP, how many reads have returned data.
    pub(crate) fn packets(&self) -> u64 {
        match &self.connection {
            Connection::Quic(connection) => connection.stats().udp_rx.datagrams,
            Connection::Tcp(_) => match &self.source {
                Source::Tcp(reader) => reader.reads,
                _ => 0,
            },
            #[cfg(feature = "test-kit")]
            Connection::Memory(packets) => packets.load(Ordering::Relaxed),
        }
    }

    /// Resolves when the node's machine reports that its port is closed.
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + use<> {
        let remote = match &self.connection {
            Connection::Quic(connection) => Some(connection.remote_address()),
            // A TCP connection needs no probe for a closed port: the node's operating system resets
            // it when the process dies.
            Connection::Tcp(_) => None,
            #[cfg(feature = "test-kit")]
            Connection::Memory(_) => None,
        };
        async move {
            match remote {
                Some(remote) => reach::closed(remote).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Returns the node's certificate as DER; empty for an in-memory connection.
    pub(crate) fn certificate(&self) -> Vec<u8> {
        let identity = match &self.connection {
            Connection::Quic(connection) => connection.peer_identity(),
            Connection::Tcp(certificate) => return certificate.clone(),
            #[cfg(feature = "test-kit")]
            Connection::Memory(_) => None,
        };
        let chain =
            identity.and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
        let own = chain.and_then(|chain| chain.into_iter().next());
        own.map_or_else(Vec::new, |own| own.to_vec())
    }

    /// Closes the connection. An in-memory connection closes when it is dropped.
    pub(crate) fn close(&mut self) {
        if let Sender::Quic(send) = &mut self.sender {
            // Ignore the result of `finish`, which fails only if the stream is already finished or
            // reset.
            let _ = send.finish();
        }
        match &self.connection {
            Connection::Quic(connection) => connection.close(VarInt::from_u32(0), b""),
            // Dropping both the read half and the write half closes the TCP socket.
            Connection::Tcp(_) => (self.sender, self.source) = (Sender::Closed, Source::Closed),
            #[cfg(feature = "test-kit")]
            Connection::Memory(_) => {}
        }
    }
}

impl Sender {
    /// Whether earlier bytes are still buffered, so that [`Sender::write`] must be called even
    /// without new bytes.
    pub(crate) fn is_unflushed(&self) -> bool {
        matches!(self, Sender::Tcp(writer) if writer.is_unflushed)
    }

    /// Writes as many bytes as the stream accepts. Cancel-safe.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<usize, Gone> {
        match self {
            Sender::Quic(send) => Ok(send.write(bytes).await?),
            Sender::Tcp(writer) => writer.write(bytes).await.map_err(Gone::Tcp),
            Sender::Closed => Err(Gone::HungUp),
            #[cfg(feature = "test-kit")]
            Sender::Memory(send) => send.write(bytes).await.map_err(|_| Gone::HungUp),
        }
    }

    pub(crate) async fn write_all(&mut self, bytes: &[u8]) -> Result<(), Gone> {
        let mut rest = bytes;
        while !rest.is_empty() || self.is_unflushed() {
            let written = self.write(rest).await?;
            rest = rest.get(written..).unwrap_or_default();
        }
        Ok(())
    }
}

/// The receiving direction of a [`Link`].
pub(crate) struct Receiver<'a> {
    source: &'a mut Source,
    decoder: &'a mut Decoder,
}

impl Receiver<'_> {
    /// Waits for bytes from the node. Cancel-safe.
    pub(crate) async fn receive(self) -> Received {
        let recv = match self.source {
            Source::Quic(recv) => recv,
            Source::Tcp(reader) => return reader.receive(self.decoder).await,
            Source::Closed => return Received::Gone(Gone::HungUp),
            #[cfg(feature = "test-kit")]
            Source::Memory(recv) => {
                let mut bytes = vec![0; READ_BYTES];
                return match recv.read(&mut bytes).await {
                    Ok(count @ 1..) => {
                        self.decoder.feed(&bytes[..count]);
                        Received::Some
                    }
                    Ok(0) | Err(_) => Received::Gone(Gone::HungUp),
                };
            }
        };
        match recv.read_chunk(READ_BYTES, true).await {
            Ok(Some(chunk)) => {
                self.decoder.feed(&chunk.bytes);
                Received::Some
            }
            Ok(None) => Received::Gone(Gone::HungUp),
            Err(error) => Received::Gone(error.into()),
        }
    }
}
