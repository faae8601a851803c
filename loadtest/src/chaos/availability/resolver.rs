//! The name service of the private network. It knows one name, and can be slow or fail.

use std::cell::Cell;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::rc::Rc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub(super) const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 53), 53);

/// The name of the database servers' machine.
pub(super) const NAME: &str = "db.test";

/// [`NAME`] as a query contains it.
const ENCODED_NAME: &[u8] = b"\x02db\x04test\0";

/// Size of a message's header, bytes (RFC 1035, section 4.1.1).
const HEADER_BYTES: usize = 12;

/// Response codes.
const SERVER_FAILURE: u8 = 2;
const NO_SUCH_NAME: u8 = 3;

/// The reaction to a query for [`NAME`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Address(Ipv4Addr),
    ServerFailure,
    NoSuchName,
    Silence,
}

/// The running name server. It stops on drop.
pub(super) struct Resolver {
    /// The current answer, and its delay.
    setting: Rc<Cell<(Answer, Duration)>>,
    _task: JoinSet<()>,
}

impl Resolver {
    pub(super) async fn start() -> io::Result<Resolver> {
        let socket = Rc::new(UdpSocket::bind(ADDRESS).await?);
        let setting = Rc::new(Cell::new((Answer::NoSuchName, Duration::ZERO)));
        let mut task = JoinSet::new();
        task.spawn_local(serve(socket, Rc::clone(&setting)));
        Ok(Resolver {
            setting,
            _task: task,
        })
    }

    pub(super) fn answer(&self, answer: Answer, delay: Duration) {
        self.setting.set((answer, delay));
    }
}

async fn serve(socket: Rc<UdpSocket>, setting: Rc<Cell<(Answer, Duration)>>) {
    let (mut query, mut replies) = ([0; 512], JoinSet::new());
    while let Ok((length, asker)) = socket.recv_from(&mut query).await {
        while replies.try_join_next().is_some() {}
        let (answer, delay) = setting.get();
        if let Some(reply) = reply(&query[..length], answer) {
            let socket = Rc::clone(&socket);
            replies.spawn_local(async move {
                sleep(delay).await;
                // The asker may have given up.
                let _ = socket.send_to(&reply, asker).await;
            });
        }
    }
}

/// Builds the reply to a query. Returns `None` for silence, and for a malformed query.
fn reply(query: &[u8], answer: Answer) -> Option<Vec<u8>> {
    let (header, rest) = query.split_at_checked(HEADER_BYTES)?;
    let name_bytes = rest.iter().position(|byte| *byte == 0)? + 1;
    let question = rest.get(..name_bytes + 4)?;
    let (name, kind) = question.split_at(name_bytes);
    let (code, address) = match answer {
        _ if name != ENCODED_NAME => (NO_SUCH_NAME, None),
        // The name has a record of type A only.
        Answer::Address(address) => (0, kind.starts_with(&[0, 1]).then_some(address)),
        Answer::ServerFailure => (SERVER_FAILURE, None),
        Answer::NoSuchName => (NO_SUCH_NAME, None),
        Answer::Silence => return None,
    };
    let mut reply = header[..2].to_vec();
    let records = u8::from(address.is_some());
    reply.extend([0x81, 0x80 | code, 0, 1, 0, records, 0, 0, 0, 0]);
    reply.extend(question);
    if let Some(address) = address {
        // A pointer to the question's name, type A, class IN, a TTL of 1 s, and 4 bytes of data.
        reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4]);
        reply.extend(address.octets());
    }
    Some(reply)
}
