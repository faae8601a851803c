//! Ports that no other test takes, even while their server is down.
//!
//! Tests restart servers, and expect the port of a dead one to refuse connections. A port that was
//! merely free may meanwhile go to another test. So each process claims blocks of ports, and hands
//! out each port of a block once. The claim is a socket on the block's first port: other processes
//! respect it, whichever account runs them, and it ends with its process.
//!
//! The suites of the Go, Java, Node.js and Python clients claim the same blocks in the same way.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use tokio::net::TcpSocket;

/// Below the ports that `lockd init` and the kernel choose, and above those that browsers refuse.
const PORTS: Range<u16> = 10_100..15_000;

const BLOCK_PORTS: u16 = 25;

/// Maximum number of blocks of one process. Beyond it, the process gives up its oldest block.
const BLOCKS_MAX: usize = 40;

static CLAIMS: Mutex<Claims> = Mutex::new(Claims::new());

/// Returns ports of 127.0.0.1 that are free for TCP and UDP. No process gets them from this
/// function again, until this one has exited or has taken about 900 more.
///
/// # Errors
/// If no port can be bound.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    (0..count).map(|_| Ok(free_address()?.port())).collect()
}

/// Returns 127.0.0.1 with one of the [`free_ports`].
///
/// # Errors
/// If no port can be bound.
pub fn free_address() -> io::Result<SocketAddr> {
    let mut claims = CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
    claims.take().map(local)
}

pub(crate) fn is_free(port: u16) -> bool {
    let bind = || {
        // Do not listen: a child that another thread is starting may briefly keep this socket open.
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(local(port))?;
        UdpSocket::bind(local(port))
    };
    bind().is_ok()
}

struct Claims {
    /// A socket on the first port of each block, oldest first.
    blocks: VecDeque<UdpSocket>,
    /// The remaining ports of the newest block.
    unused: Range<u16>,
}

impl Claims {
    const fn new() -> Claims {
        Claims {
            blocks: VecDeque::new(),
            unused: 0..0,
        }
    }

    fn take(&mut self) -> io::Result<u16> {
        let count = (PORTS.end - PORTS.start) / BLOCK_PORTS;
        // A random start makes it unlikely to get the block that a process has just given up.
        let start = rand::random_range(0..count);
        let mut blocks = (start..count).chain(0..start);
        loop {
            if let Some(port) = self.unused.find(|port| is_free(*port)) {
                return Ok(port);
            }
            let Some(block) = blocks.next() else {
                let reason = format!("the ports {PORTS:?} are taken: run fewer suites at once");
                return Err(io::Error::other(reason));
            };
            self.try_claim(PORTS.start + block * BLOCK_PORTS)?;
        }
    }

    /// Claims the block that begins at `first`, unless it is taken.
    fn try_claim(&mut self, first: u16) -> io::Result<()> {
        match UdpSocket::bind(local(first)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Ok(()),
            claim => self.blocks.push_back(claim?),
        }
        self.unused = first + 1..first + BLOCK_PORTS;
        if self.blocks.len() > BLOCKS_MAX {
            self.blocks.pop_front();
        }
        Ok(())
    }
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use lockd_client::ClientConfig;
    use lockd_server::provision::init::{InitOptions, init};

    use super::*;

    #[test]
    fn no_port_is_handed_out_twice_although_nothing_listens() {
        let mut processes = [const { Claims::new() }; 40];
        let ports = (0..800).map(|turn| processes[turn % 40].take().unwrap());
        assert_eq!(BTreeSet::from_iter(ports).len(), 800);
    }

    #[test]
    fn a_long_run_does_not_use_up_the_ports() {
        let mut claims = Claims::new();
        assert!(PORTS.into_iter().all(|_| claims.take().is_ok()));
        assert_eq!(claims.blocks.len(), BLOCKS_MAX);
    }

    #[test]
    fn ports_of_other_programs_are_skipped() {
        let tcp = TcpListener::bind(local(0)).unwrap();
        let udp = UdpSocket::bind(local(0)).unwrap();
        for taken in [tcp.local_addr(), udp.local_addr()].map(|it| it.unwrap().port()) {
            let mut claims = Claims::new();
            claims.unused = taken..taken + 1;
            assert_ne!(claims.take().unwrap(), taken);
        }
    }

    #[test]
    fn lockd_init_chooses_other_ports() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(directory.path(), &InitOptions::default()).unwrap();
        for node in ClientConfig::load(&cell.operator).unwrap().nodes {
            assert!(!PORTS.contains(&node.parse::<SocketAddr>().unwrap().port()));
        }
    }
}
