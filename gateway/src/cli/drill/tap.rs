//! Carries one PostgreSQL connection of the drill's job to the gateway. It changes no byte, but
//! lets the drill delay each write and learn the answer.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Mutex, mpsc, oneshot};

use crate::backend::postgres::wire::messages::{
    backend, c_string, error_field, frontend, is_fatal,
};
use crate::backend::postgres::wire::statement::writing::first_write;

/// The length of a request for encryption, which is answered by a single byte.
const ENCRYPTION_REQUEST_BYTES: usize = 8;
const LENGTH_BYTES: usize = 4;

/// A write that the job has sent, and that the gateway has not seen yet.
pub(super) struct Write {
    pub(super) statement: String,
    pub(super) hold: Hold,
    pub(super) answer: oneshot::Receiver<Answer>,
}

/// Keeps a write from the gateway. Dropping it discards the write and closes the connection.
pub(super) struct Hold(oneshot::Sender<()>);

impl Hold {
    /// Delivers the write, unless its connection has ended meanwhile.
    pub(super) fn release(self) {
        let _ = self.0.send(());
    }
}

/// The database's answer to a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Accepted,
    Error { code: String, message: String },
}

/// Relays a connection until the gateway closes it.
pub(super) async fn relay(
    mut client: UnixStream,
    gateway: SocketAddr,
    writes: mpsc::UnboundedSender<Write>,
) -> io::Result<()> {
    let mut gateway = TcpStream::connect(gateway).await?;
    gateway.set_nodelay(true)?;
    loop {
        let packet = read_packet(&mut client).await?;
        gateway.write_all(&packet).await?;
        if packet.len() != ENCRYPTION_REQUEST_BYTES {
            break;
        }
        client.write_u8(gateway.read_u8().await?).await?;
    }
    let (mut from_client, mut to_client) = client.split();
    let (mut from_gateway, mut to_gateway) = gateway.split();
    let dialog = Mutex::new(Dialog::default());
    let requests = async {
        while let Ok(message) = Message::read(&mut from_client).await {
            let write = dialog.lock().await.request(message.kind, message.body());
            if let Some((statement, answer)) = write {
                let (hold, released) = oneshot::channel();
                let write = Write {
                    statement,
                    hold: Hold(hold),
                    answer,
                };
                if writes.send(write).is_err() || released.await.is_err() {
                    return;
                }
            }
            if to_gateway.write_all(&message.bytes()).await.is_err() {
                break;
            }
        }
        // The drill needs the answer to a write even if the job has gone.
        if dialog.lock().await.unanswered.is_empty() {
            let _ = to_gateway.shutdown().await;
        }
        std::future::pending().await
    };
    let answers = async {
        while let Ok(message) = Message::read(&mut from_gateway).await {
            dialog.lock().await.response(message.kind, message.body());
            let _ = to_client.write_all(&message.bytes()).await;
        }
    };
    tokio::select! {
        () = requests => {}
        () = answers => {}
    }
    Ok(())
}

/// Matches answers to writes. A unit is the login, one Query, or the messages up to a Sync.
#[derive(Default)]
struct Dialog {
    /// The prepared statements by name, each with its first words if it writes.
    prepared: HashMap<Vec<u8>, Option<String>>,
    /// The number of complete units that the client has sent after the login.
    sent: u64,
    /// The number of the unit that the server answers next. The login has the number 0.
    answering: u64,
    last_was_sync: bool,
    /// The writes that have no answer yet, with the numbers of their units.
    unanswered: VecDeque<(u64, oneshot::Sender<Answer>)>,
}

impl Dialog {
    /// Records a client's message. For a write, returns its first words and its future answer.
    fn request(&mut self, kind: u8, body: &[u8]) -> Option<(String, oneshot::Receiver<Answer>)> {
        let unit = self.sent + 1;
        match kind {
            frontend::QUERY | frontend::SYNC | frontend::FUNCTION_CALL => self.sent += 1,
            // The server ignores a Sync that precedes the data of a COPY.
            frontend::COPY_DATA | frontend::COPY_DONE if self.last_was_sync => self.sent -= 1,
            _ => {}
        }
        self.last_was_sync = kind == frontend::SYNC;
        let (first, rest) = c_string(body)?;
        let statement = match kind {
            frontend::QUERY => first_write(first)?,
            frontend::BIND => self.prepared.get(c_string(rest)?.0)?.clone()?,
            frontend::PARSE => {
                self.prepared
                    .insert(first.to_vec(), first_write(c_string(rest)?.0));
                return None;
            }
            _ => return None,
        };
        let (sender, answer) = oneshot::channel();
        self.unanswered.push_back((unit, sender));
        Some((statement, answer))
    }

    fn response(&mut self, kind: u8, body: &[u8]) {
        if kind == backend::READY_FOR_QUERY {
            self.answer_up_to(self.answering, &Answer::Accepted);
            self.answering += 1;
        } else if kind == backend::ERROR {
            let field = |name| String::from_utf8_lossy(error_field(body, name)).into_owned();
            let (code, message) = (field(b'C'), field(b'M'));
            let last = if is_fatal(body) {
                u64::MAX
            } else {
                self.answering
            };
            self.answer_up_to(last, &Answer::Error { code, message });
        }
    }

    fn answer_up_to(&mut self, last: u64, answer: &Answer) {
        let count = self.unanswered.partition_point(|(unit, _)| *unit <= last);
        for (_, sender) in self.unanswered.drain(..count) {
            // The drill ignores the answers to writes from before the pause.
            let _ = sender.send(answer.clone());
        }
    }
}

struct Message {
    kind: u8,
    packet: Vec<u8>,
}

impl Message {
    async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Message> {
        let kind = from.read_u8().await?;
        let packet = read_packet(from).await?;
        Ok(Message { kind, packet })
    }

    fn body(&self) -> &[u8] {
        self.packet.get(LENGTH_BYTES..).unwrap_or_default()
    }

    fn bytes(&self) -> Vec<u8> {
        [&[self.kind], self.packet.as_slice()].concat()
    }
}

/// Reads a length, which counts itself, and the bytes that follow. Returns both.
async fn read_packet(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from.read_u32().await?;
    let mut packet = length.to_be_bytes().to_vec();
    let rest = u64::from(length).saturating_sub(LENGTH_BYTES as u64);
    from.take(rest).read_to_end(&mut packet).await?;
    Ok(packet)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipelined_write_gets_the_answer_of_its_own_unit() {
        let mut dialog = Dialog::default();
        dialog.response(backend::READY_FOR_QUERY, b"I");
        dialog.request(frontend::PARSE, b"s\0delete from t\0");
        dialog.request(frontend::QUERY, b"select 1\0");
        let (_, mut answer) = dialog.request(frontend::BIND, b"\0s\0").unwrap();
        dialog.request(frontend::SYNC, b"");
        dialog.response(backend::ERROR, b"SERROR\0CFN001\0\0");
        dialog.response(backend::READY_FOR_QUERY, b"I");
        assert!(answer.try_recv().is_err());
        dialog.response(backend::READY_FOR_QUERY, b"I");
        assert_eq!(answer.try_recv(), Ok(Answer::Accepted));
    }
}
