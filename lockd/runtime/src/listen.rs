//! Listeners on a TCP address, or on a Unix socket whose file is removed when the program exits.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use listenfd::ListenFd;
use lockd_protocol::HostPort;
use nix::libc::{AF_INET, AF_INET6, SOCK_STREAM};
use rustix::net::SocketAddrUnix;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::limits::LISTEN_QUEUE;

/// A listen address. Configurations have it as a string, in which a path may be relative.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Address {
    /// An IP address or host name of this machine, with a port.
    Tcp(HostPort),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl Address {
    /// Parses `HOST:PORT`, `PORT` (on loopback), `unix:PATH` or `/PATH`. A relative path is
    /// resolved against `dir`.
    ///
    /// # Errors
    /// A message to include in the configuration error.
    pub fn parse(dir: &Path, text: &str) -> Result<Address, String> {
        if let Ok(port) = text.parse::<u16>() {
            let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            return Ok(Address::Tcp(loopback.into()));
        }
        match text.strip_prefix("unix:") {
            Some("") => Err("name the socket's file, as in unix:/run/lockd/gateway.sock".into()),
            Some(path) => Ok(Address::Unix(dir.join(path))),
            None if text.starts_with('/') => Ok(Address::Unix(text.into())),
            None => text.parse().map(Address::Tcp).map_err(|_| {
                format!("{text:?}: write a host and a port, as in 127.0.0.1:6543, or unix:PATH")
            }),
        }
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Address, String> {
        Address::parse(Path::new(""), &text)
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => address.fmt(f),
            Address::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Accepts connections at an [`Address`]. Clones share the socket.
#[derive(Clone)]
pub enum Listener {
    Tcp(Arc<TcpListener>),
    Unix(Arc<Socket>),
}

/// An accepted connection.
pub enum Accepted {
    /// A TCP connection, with the peer's address.
    Tcp(TcpStream, SocketAddr),
    Unix(UnixStream),
}

/// The byte stream of a TCP or Unix connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connects to `address`.
///
/// # Errors
/// If a system call fails.
pub async fn connect(address: &Address) -> io::Result<Box<dyn Stream>> {
    Ok(match address {
        Address::Tcp(address) => Box::new(TcpStream::connect(address.to_string()).await?),
        Address::Unix(path) => Box::new(UnixStream::connect(path).await?),
    })
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        Listener::Tcp(Arc::new(listener))
    }
}

impl Listener {
    /// Listens on `address`. `mode` sets the permissions of a Unix socket's file.
    ///
    /// # Errors
    /// If a system call fails.
    pub async fn bind(address: &Address, mode: u32) -> io::Result<Listener> {
        match address {
            Address::Tcp(address) => TcpListener::bind(address.to_string())
                .await
                .map(Listener::from),
            Address::Unix(path) => {
                let socket = Socket::bind(path, mode)?;
                Ok(Listener::Unix(Arc::new(socket)))
            }
        }
    }

    /// Returns the socket passed by systemd's socket activation, if any. That socket stays open
    /// across restarts, so clients queue on it meanwhile.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn inherited() -> io::Result<Option<Listener>> {
        let mut sockets = ListenFd::from_env();
        // systemd binds a bare port as an IPv6 socket, which also serves IPv4.
        let by_tcp = [AF_INET, AF_INET6].into_iter().find_map(|family| {
            let taken = sockets.take_custom(0, family, SOCK_STREAM, "a TCP socket");
            taken.ok().flatten()
        });
        if let Some(listener) = by_tcp {
            let listener: std::net::TcpListener = listener;
            listener.set_nonblocking(true)?;
            return Ok(Some(TcpListener::from_std(listener)?.into()));
        }
        let Some(listener) = sockets.take_unix_listener(0)? else {
            return Ok(None);
        };
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        Ok(Some(Listener::Unix(Arc::new(Socket {
            listener: UnixListener::from_std(listener)?,
            path: address.as_pathname().unwrap_or(Path::new("")).to_owned(),
            is_own: false,
        }))))
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn address(&self) -> io::Result<Address> {
        match self {
            Listener::Tcp(listener) => listener.local_addr().map(|own| Address::Tcp(own.into())),
            Listener::Unix(socket) => Ok(Address::Unix(socket.path().to_owned())),
        }
    }

    /// Accepts the next connection.
    ///
    /// # Errors
    /// If a system call fails.
    pub async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                Ok(Accepted::Tcp(stream, address))
            }
            Listener::Unix(socket) => socket.accept().await.map(Accepted::Unix),
        }
    }
}

/// A listening Unix socket. Its file is removed on drop, unless systemd created it.
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
    /// Whether this program created the socket file, rather than inheriting the socket from
    /// systemd.
    is_own: bool,
}

impl Socket {
    /// Listens on `path`, replacing a stale socket file left by a killed process.
    ///
    /// # Errors
    /// If another program listens on the path, the path is not a socket, or a system call fails.
    pub fn bind(path: &Path, mode: u32) -> io::Result<Socket> {
        make_way(path)?;
        let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        let socket = OwnedFd::from(socket);
        rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;
        // Set the socket file's permissions before `listen`, while no client can connect yet.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
        rustix::net::listen(&socket, LISTEN_QUEUE)?;
        Ok(Socket {
            listener: UnixListener::from_std(socket.into())?,
            path: path.to_path_buf(),
            is_own: true,
        })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Accepts the next connection.
    ///
    /// # Errors
    /// If a system call fails.
    pub async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.is_own {
            // Ignore a failure to remove the socket file: the next program to listen replaces a
            // stale one.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Removes the file at `path` only if it is a socket without a listener.
fn make_way(path: &Path) -> io::Result<()> {
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
        Ok(found) if !found.file_type().is_socket() => {
            let what = "a file that is not a socket exists there; choose another path, or remove \
                        the file";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, what));
        }
        Ok(_) => {}
    }
    match std::os::unix::net::UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path)
        }
        Err(error) => Err(error),
        Ok(_) => Err(io::ErrorKind::AddrInUse.into()),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn an_address_is_written_in_one_of_four_ways() {
        let parse = |text: &str| Address::parse(Path::new("/etc/gateway"), text);
        let unix = |path: &str| Ok(Address::Unix(path.into()));
        assert_eq!(parse("/run/a.sock"), unix("/run/a.sock"));
        assert_eq!(parse("unix:/run/a.sock"), unix("/run/a.sock"));
        assert_eq!(parse("unix:a.sock"), unix("/etc/gateway/a.sock"));
        assert_eq!(parse("9188"), parse("127.0.0.1:9188"));
        assert_eq!(parse("[::1]:5").unwrap().to_string(), "[::1]:5");
        assert_eq!(parse("localhost:5").unwrap().to_string(), "localhost:5");
        for wrong in ["unix:", "localhost", "127.0.0.1", "a.sock"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn bind_replaces_only_a_stale_socket_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        // Dropping std's listener leaves the socket file behind, as a killed process does.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let socket = Socket::bind(&path, 0o640).unwrap();
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o640);
        let second = Socket::bind(&path, 0o600).err().unwrap();
        assert_eq!(second.kind(), io::ErrorKind::AddrInUse);
        drop(socket);
        assert!(!path.exists());
        std::fs::write(&path, "a file of somebody").unwrap();
        assert!(Socket::bind(&path, 0o600).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"a file of somebody");
    }
}
