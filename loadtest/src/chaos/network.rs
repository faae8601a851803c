//! The network between the processes of a run. Every packet passes through this module, and may be
//! lost, delayed, duplicated or reordered.
//!
//! - `links`: the effects of faults on packets. Pure.
//! - `tunnels`: hosts with network namespaces of their own.
//! - `relays`: hosts on loopback, if namespaces are unavailable. `streams` is their TCP side,
//!   and `owners` finds the host of a socket.

pub mod links;
mod owners;
mod relays;
mod streams;
mod tunnels;

use std::cell::Cell;
use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use tokio::sync::oneshot;
use tokio::task::{LocalSet, spawn_local};

use links::{Copies, Host, LinkFault, Links};
use owners::Owners;
use relays::Relay;
pub(super) use tunnels::address;

/// Port at which nodes and gateway listen in namespaces of their own.
const PORT: u16 = 7000;

/// How the hosts are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Way {
    /// The hosts are connected by tunnels between network namespaces.
    Namespaces,
    /// The hosts are connected by relays on loopback, in front of the nodes only.
    Loopback,
}

impl Way {
    /// Moves this process into private network and mount namespaces, if permitted. They disappear
    /// with their last process. This process must have a single thread.
    ///
    /// # Errors
    /// If namespaces were requested but are unavailable.
    pub fn enter(wanted: Option<Way>) -> Result<Way, String> {
        if wanted == Some(Way::Loopback) {
            return Ok(Way::Loopback);
        }
        match leave_the_machine() {
            Ok(()) => Ok(Way::Namespaces),
            Err(_) if wanted.is_none() => Ok(Way::Loopback),
            Err(error) => Err(format!(
                "cannot create network namespaces ({error}): run this as root (in a container: \
                 CAP_SYS_ADMIN, CAP_NET_ADMIN and /dev/net/tun), or with --network loopback"
            )),
        }
    }
}

/// Moves this process, which must have a single thread, into private network and mount namespaces.
pub(super) fn leave_the_machine() -> io::Result<()> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/net/tun")?;
    let (user, group) = (rustix::process::geteuid(), rustix::process::getegid());
    if !user.is_root() {
        unshare(CloneFlags::CLONE_NEWUSER)?;
        std::fs::write("/proc/self/setgroups", "deny")?;
        std::fs::write("/proc/self/uid_map", format!("0 {} 1", user.as_raw()))?;
        std::fs::write("/proc/self/gid_map", format!("0 {} 1", group.as_raw()))?;
    }
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
    let nothing = None::<&str>;
    // Keep later mounts invisible outside this namespace.
    let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
    Ok(mount(nothing, "/", nothing, private, nothing)?)
}

/// A value shared between the forwarding thread and other threads.
struct Shared<T>(Arc<Mutex<T>>);

impl<T> Shared<T> {
    fn new(value: T) -> Shared<T> {
        Shared(Arc::new(Mutex::new(value)))
    }

    fn lock(&self) -> MutexGuard<'_, T> {
        // No code panics while holding this mutex.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared(Arc::clone(&self.0))
    }
}

/// The network of one run. Forwarding stops on drop.
pub struct Network {
    links: Shared<Links>,
    places: Places,
    /// The path of this executable. The scripts that run it on a host of the test network are
    /// written to `directory`.
    program: PathBuf,
    directory: PathBuf,
    gateway: SocketAddr,
    /// How many times all nodes have moved to new addresses.
    moves: Cell<u16>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

enum Places {
    Namespaces(Vec<File>),
    Loopback {
        nodes: Vec<(SocketAddr, SocketAddr)>,
        owners: Shared<Owners>,
    },
}

impl Network {
    /// Connects all possible hosts. `program` is this executable; `directory` receives start
    /// scripts.
    ///
    /// # Errors
    /// If the devices or sockets cannot be created.
    pub fn start(way: Way, seed: u64, program: &Path, directory: &Path) -> io::Result<Network> {
        let links = Shared::new(Links::new(seed));
        let (stop, stopped) = oneshot::channel();
        let (thread, places, gateway) = match way {
            Way::Namespaces => {
                let (sender, receiver) = mpsc::channel();
                let links = links.clone();
                let thread = std::thread::spawn(move || {
                    let dug = runtime(async {
                        let tunnels = tunnels::dig()?;
                        let spaces = tunnels.iter().map(|tunnel| tunnel.namespace.try_clone());
                        let spaces = spaces.collect::<io::Result<Vec<File>>>()?;
                        // Ignore a send error: the channel's receiver is gone only if the chaos run
                        // was abandoned.
                        let _ = sender.send(Ok(spaces));
                        until(stopped, tunnels::forward(tunnels, links)).await;
                        Ok(())
                    });
                    if let Err(error) = dug {
                        let _ = sender.send(Err(error));
                    }
                });
                let spaces = receiver.recv().map_err(io::Error::other)??;
                let gateway = SocketAddr::from((tunnels::address(Host::Gateway), PORT));
                (thread, Places::Namespaces(spaces), gateway)
            }
            Way::Loopback => {
                let relays = Relay::all()?;
                let nodes = relays.iter().map(|relay| (relay.known, relay.own()));
                let (nodes, owners) = (nodes.collect(), Shared::new(Owners::default()));
                let forward = (links.clone(), owners.clone());
                let thread = std::thread::spawn(move || {
                    let forward = relays::forward(relays, forward.0, forward.1);
                    // If the forwarding thread's runtime fails, no packet arrives, and the
                    // processes that wait for one report that.
                    let _ = runtime(async {
                        until(stopped, forward).await;
                        Ok(())
                    });
                });
                let gateway = lockd_testbed::free_address()?;
                (thread, Places::Loopback { nodes, owners }, gateway)
            }
        };
        Ok(Network {
            links,
            places,
            program: program.to_owned(),
            directory: directory.to_owned(),
            gateway,
            moves: Cell::new(0),
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Returns the advertised address and the listening address of the node on a machine.
    #[must_use]
    pub fn node(&self, node: u8) -> (SocketAddr, SocketAddr) {
        match &self.places {
            Places::Namespaces(_) => {
                let port = PORT + self.moves.get();
                let address = SocketAddr::from((tunnels::address(Host::Node(node)), port));
                (address, address)
            }
            Places::Loopback { nodes, .. } => nodes[usize::from(node) - 1],
        }
    }

    /// Gives all nodes new addresses.
    ///
    /// # Errors
    /// On loopback, where addresses are fixed.
    pub fn move_nodes(&self) -> Result<(), String> {
        match &self.places {
            Places::Namespaces(_) => {
                self.moves.set(self.moves.get() + 1);
                Ok(())
            }
            Places::Loopback { .. } => Err(
                "nodes cannot change addresses on loopback: give --network namespaces".to_owned(),
            ),
        }
    }

    /// Returns the address at which all hosts reach this process.
    #[must_use]
    pub fn stage_address(&self) -> Ipv4Addr {
        match &self.places {
            Places::Namespaces(_) => tunnels::address(Host::Stage),
            Places::Loopback { .. } => Ipv4Addr::LOCALHOST,
        }
    }

    /// Where the gateway listens.
    #[must_use]
    pub fn gateway(&self) -> SocketAddr {
        self.gateway
    }

    /// Writes a script that starts this executable as `host`, with extra environment variables.
    ///
    /// # Errors
    /// If the script cannot be written.
    pub fn program(&self, host: Host, environment: &[(String, String)]) -> io::Result<PathBuf> {
        let path = self.script(host);
        let mut script = "#!/bin/sh\n".to_owned();
        let namespace = match &self.places {
            Places::Namespaces(spaces) => {
                let descriptor = spaces[usize::from(host.index())].as_raw_fd();
                let own = std::process::id();
                format!("nsenter --net=/proc/{own}/fd/{descriptor} ")
            }
            Places::Loopback { .. } => String::new(),
        };
        let variables = environment
            .iter()
            .map(|(name, value)| format!("{name}='{value}' "));
        let variables = variables.collect::<String>();
        let program = self.program.display();
        script += &format!("exec {namespace}env {variables}'{program}' \"$@\"\n");
        std::fs::write(&path, script)?;
        std::fs::set_permissions(&path, Permissions::from_mode(0o755))?;
        Ok(path)
    }

    /// Returns the path of the script that [`Network::program`] writes for `host`.
    #[must_use]
    pub fn script(&self, host: Host) -> PathBuf {
        self.directory.join(format!("start-{host:?}.sh"))
    }

    /// Attributes the sockets of a process to `host`. With namespaces, the source address already
    /// identifies the host.
    pub fn belongs(&self, pid: u32, host: Host) {
        if let Places::Loopback { owners, .. } = &self.places {
            owners.lock().insert(pid, host);
        }
    }

    /// Starts a link fault.
    pub fn begin(&self, trouble: LinkFault) {
        self.links.lock().begin(trouble);
    }

    /// Returns the number of packets that an active link fault has affected.
    #[must_use]
    pub fn met(&self, trouble: LinkFault) -> u64 {
        self.links.lock().met(trouble)
    }

    /// Ends a link fault, and returns the number of packets that it affected.
    pub fn end(&self, trouble: LinkFault) -> u64 {
        self.links.lock().end(trouble)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // Ignore the result of joining the forwarding thread, which returns nothing.
            let _ = thread.join();
        }
    }
}

fn runtime(work: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(LocalSet::new().run_until(work))
}

/// Runs `work` until `stopped` completes.
async fn until(stopped: oneshot::Receiver<()>, work: impl Future<Output = ()>) {
    tokio::select! {
        _ = stopped => {}
        () = work => {}
    }
}

/// Sends each copy of a packet when it is due.
fn pass_on(copies: Copies, packet: &[u8], send: impl Fn(&[u8]) + Clone + 'static) {
    for delay in copies.into_iter().flatten() {
        if delay == Duration::ZERO {
            send(packet);
            continue;
        }
        let (packet, send) = (packet.to_vec(), send.clone());
        spawn_local(async move {
            tokio::time::sleep(delay).await;
            send(&packet);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use links::{Effect, Hosts};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpStream, UdpSocket};

    /// Starts a loopback network in which this process is client 1. Also returns a fault that
    /// partitions this client.
    fn loopback() -> (Network, LinkFault) {
        let nowhere = Path::new("/nonexistent");
        let network = Network::start(Way::Loopback, 1, nowhere, nowhere).unwrap();
        network.belongs(std::process::id(), Host::Client(1));
        let cut = LinkFault {
            from: Host::Client(1).into(),
            to: Hosts::nodes(),
            both_ways: true,
            effect: Effect::Cut,
        };
        (network, cut)
    }

    #[tokio::test]
    async fn loopback_cut_holds_tcp_data_back_until_it_ends() {
        let (network, cut) = loopback();
        let (known, own) = network.node(1);
        let listener = tokio::net::TcpListener::bind(own).await.unwrap();
        let mut client = TcpStream::connect(known).await.unwrap();
        let (mut node, _) = listener.accept().await.unwrap();
        network.begin(cut);
        client.write_all(b"late").await.unwrap();
        let retransmitted = async {
            while network.met(cut) < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let mut data = [0; 4];
        tokio::select! {
            _ = node.read(&mut data) => panic!("the data crossed the cut"),
            () = retransmitted => network.end(cut),
        };
        node.read_exact(&mut data).await.unwrap();
        assert_eq!(&data, b"late");
        node.write_all(b"yes").await.unwrap();
        drop(node);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "yes");
    }

    #[tokio::test]
    async fn loopback_cut_drops_only_the_victims_datagrams() {
        let (network, cut) = loopback();
        let (known, own) = network.node(1);
        let node = UdpSocket::bind(own).await.unwrap();
        let socket = async |ip| {
            let socket = UdpSocket::bind((ip, 0)).await.unwrap();
            socket.connect(known).await.unwrap();
            socket
        };
        let cut_off = socket(Ipv4Addr::LOCALHOST.into()).await;
        let other_node = socket(network.node(2).1.ip()).await;
        network.begin(cut);
        cut_off.send(b"lost").await.unwrap();
        other_node.send(b"heard").await.unwrap();
        let mut piece = [0; 16];
        let (length, _) = node.recv_from(&mut piece).await.unwrap();
        assert_eq!(&piece[..length], b"heard");
        assert_eq!(network.end(cut), 1);
        cut_off.send(b"again").await.unwrap();
        let (length, from) = node.recv_from(&mut piece).await.unwrap();
        assert_eq!(&piece[..length], b"again");
        node.send_to(b"yes", from).await.unwrap();
        let length = cut_off.recv(&mut piece).await.unwrap();
        assert_eq!(&piece[..length], b"yes");
    }
}
