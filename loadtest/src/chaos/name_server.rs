//! The name server of a private network, which can be slow or fail.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::sleep;

const PORT: u16 = 53;

/// Size of a message's header, bytes (RFC 1035, section 4.1.1).
const HEADER_BYTES: usize = 12;

/// Response codes.
const SERVER_FAILURE: u8 = 2;
const NO_SUCH_NAME: u8 = 3;

/// The reaction to a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Address(Ipv4Addr),
    ServerFailure,
    NoSuchName,
    Silence,
}

/// The running name server. It stops on drop.
pub(super) struct NameServer {
    _task: JoinSet<()>,
}

impl NameServer {
    /// Starts a server. `decide` maps an asker and a name to the answer and its delay.
    pub(super) async fn start(
        address: Ipv4Addr,
        decide: impl Fn(IpAddr, &str) -> (Answer, Duration) + 'static,
    ) -> io::Result<NameServer> {
        let socket = UdpSocket::bind(SocketAddr::from((address, PORT))).await?;
        let mut task = JoinSet::new();
        task.spawn_local(serve(Rc::new(socket), decide));
        Ok(NameServer { _task: task })
    }
}

/// Mounts a `resolv.conf` with this text. The process must be in a private mount namespace.
pub(super) fn configure_resolver(resolv: &str) -> io::Result<()> {
    // Leave out sources such as systemd-resolved, which would ask the machine's own name service.
    let sources = "passwd: files\ngroup: files\nhosts: files dns\n";
    let (directory, nothing) = (tempfile::tempdir()?, None::<&str>);
    for (name, text) in [("resolv.conf", resolv), ("nsswitch.conf", sources)] {
        let (own, system) = (directory.path().join(name), format!("/etc/{name}"));
        std::fs::write(&own, text)?;
        mount(Some(&own), &*system, nothing, MsFlags::MS_BIND, nothing)?;
    }
    Ok(())
}

async fn serve(socket: Rc<UdpSocket>, decide: impl Fn(IpAddr, &str) -> (Answer, Duration)) {
    let (mut query, mut replies) = ([0; 512], JoinSet::new());
    while let Ok((length, asker)) = socket.recv_from(&mut query).await {
        while replies.try_join_next().is_some() {}
        let Some(name) = name_in(&query[..length]) else {
            continue;
        };
        let (answer, delay) = decide(asker.ip(), &name);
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

/// Returns the name that a query asks for, or `None` if the query is malformed.
fn name_in(query: &[u8]) -> Option<String> {
    let (mut rest, mut labels) = (query.get(HEADER_BYTES..)?, Vec::new());
    while let (length @ 1.., tail) = rest.split_first()? {
        let (label, tail) = tail.split_at_checked(usize::from(*length))?;
        labels.push(std::str::from_utf8(label).ok()?);
        rest = tail;
    }
    Some(labels.join("."))
}

/// Builds the reply to a query. Returns `None` for silence, and for a malformed query.
fn reply(query: &[u8], answer: Answer) -> Option<Vec<u8>> {
    let (header, rest) = query.split_at_checked(HEADER_BYTES)?;
    let name_bytes = rest.iter().position(|byte| *byte == 0)? + 1;
    let question = rest.get(..name_bytes + 4)?;
    let kind = &question[name_bytes..];
    let (code, address) = match answer {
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
