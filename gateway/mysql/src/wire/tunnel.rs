//! Encrypts the driver's connections with the gateway's own TLS, so that the gateway has one rule
//! for servers' certificates.
//!
//! The driver accepts neither a verifier nor an open stream, and does not reveal the certificate.
//! So it connects to a Unix socket of this process, and a task carries its packets to the server.
//! The driver takes a socket for secure, so **no byte of it may leave without TLS**.

use std::collections::BTreeSet;
use std::io;
use std::sync::LazyLock;

use gateway_core::limits::ADMIN_CALL_TIMEOUT;
use gateway_core::net::stream::Stream;
use gateway_core::net::tasks;
use gateway_core::net::upstream::Target;
use mysql_async::{Conn, DriverError, Error, OptsBuilder};
use tempfile::TempDir;
use tokio::io::{AsyncWriteExt as _, copy, split};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::authentication::{hand_over, read_packet, send};
use super::handshake::{Answer, Greeting};
use super::packet::{self, ERR, OK};
use super::response::KNOWN_PASSWORD;

/// The name of each open tunnel's socket.
static OPEN: LazyLock<watch::Sender<BTreeSet<String>>> = LazyLock::new(Default::default);

/// Logs in, through a tunnel if the target has TLS. The options must have no TLS of their own.
pub async fn connect(opts: OptsBuilder, target: &Target) -> Result<Conn, Error> {
    if !target.wants_tls() {
        return Conn::new(opts).await;
    }
    let entrance = Entrance::new()?;
    let mut driver = Conn::new(opts.socket(Some(&entrance.name)));
    let ends = tokio::select! {
        ends = Box::pin(log_in(&entrance, target)) => ends?,
        failed = &mut driver => return failed,
    };
    if let Some((near, server)) = ends {
        tasks::spawn(Tunnel::new(&entrance.name).carry(near, server));
    }
    driver.await
}

/// Says goodbye to the server, and waits until a tunnel has passed that on. A command may exit
/// next, and the server would log an aborted connection.
pub(super) async fn disconnect(conn: Conn) -> Result<(), Error> {
    let name = conn.opts().socket().unwrap_or_default().to_owned();
    conn.disconnect().await?;
    let mut open = OPEN.subscribe();
    drop(timeout(ADMIN_CALL_TIMEOUT, open.wait_for(|it| !it.contains(&name))).await);
    Ok(())
}

/// A listening socket for one connection of the driver.
struct Entrance {
    name: String,
    listener: UnixListener,
    _directory: Option<TempDir>,
}

impl Entrance {
    fn new() -> io::Result<Entrance> {
        // An abstract socket needs no writable directory, which a container may lack.
        let (name, directory) = if cfg!(target_os = "linux") {
            let name = format!("\0lockd-tunnel-{:032x}", rand::random::<u128>());
            (name, None)
        } else {
            let directory = tempfile::tempdir()?;
            let name = directory.path().join("tunnel").display().to_string();
            (name, Some(directory))
        };
        Ok(Entrance {
            listener: UnixListener::bind(&name)?,
            name,
            _directory: directory,
        })
    }

    /// Accepts only this process, because the tunnel presents the gateway's client certificate.
    async fn accept(&self) -> io::Result<UnixStream> {
        loop {
            let (stream, _) = self.listener.accept().await?;
            if stream.peer_cred()?.pid() == Some(std::process::id().cast_signed()) {
                return Ok(stream);
            }
        }
    }
}

/// Relays the driver's login, and starts TLS before the driver's first packet. Returns both ends,
/// or `None` if the driver has been given the server's refusal.
async fn log_in(
    entrance: &Entrance,
    target: &Target,
) -> Result<Option<(UnixStream, Stream)>, Error> {
    let mut driver = entrance.accept().await?;
    let (mut wire, _) = target.connect().await?;
    let (_, first) = read_packet(&mut wire).await.map_err(in_login)?;
    send(&mut driver, &packet::packet(0, &first)).await?;
    if first.first() == Some(&ERR) {
        return Ok(None);
    }
    let greeting = Greeting::parse(&first).map_err(io::Error::other)?;
    if !greeting.offers_tls() {
        return Err(DriverError::NoClientSslFlagFromServer.into());
    }
    let (_, answer) = read_packet(&mut driver).await?;
    let answer = Answer::parse(&answer, &greeting).map_err(io::Error::other)?;
    let mut server = hand_over(wire, target, &answer.for_server(true)).await?;
    // The request for TLS has put the server's sequence numbers ahead by one.
    loop {
        let (header, request) = read_packet(&mut server).await.map_err(in_login)?;
        let sequence = header.sequence;
        let relayed = packet::packet(sequence.wrapping_sub(1), &request);
        send(&mut driver, &relayed).await?;
        match request.first() {
            Some(&OK) => return Ok(Some((driver, server))),
            Some(&ERR) => return Ok(None),
            _ if request == KNOWN_PASSWORD => {}
            _ => {
                let (_, reply) = read_packet(&mut driver).await?;
                let reply = packet::packet(sequence.wrapping_add(1), &reply);
                send(&mut server, &reply).await?;
            }
        }
    }
}

/// Words the end of the connection as the driver does.
fn in_login(error: io::Error) -> io::Error {
    match error.kind() {
        kind @ io::ErrorKind::UnexpectedEof => io::Error::new(kind, "connection closed"),
        _ => error,
    }
}

/// An entry of [`OPEN`], which is removed when this value is dropped.
struct Tunnel(String);

impl Tunnel {
    fn new(name: &str) -> Tunnel {
        OPEN.send_modify(|open| open.extend([name.to_owned()]));
        Tunnel(name.to_owned())
    }

    /// Copies in both directions, and closes both ends as soon as one ends. The driver reports a
    /// broken connection itself.
    async fn carry(self, mut driver: UnixStream, server: Stream) {
        let (mut from_driver, mut to_driver) = driver.split();
        let (mut from_server, mut to_server) = split(server);
        let requests = async {
            copy(&mut from_driver, &mut to_server).await?;
            to_server.shutdown().await
        };
        tokio::select! {
            biased;
            _ = copy(&mut from_server, &mut to_driver) => {}
            _ = requests => {}
        }
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        OPEN.send_if_modified(|open| open.remove(&self.0));
    }
}

#[cfg(test)]
mod tests {
    use gateway_core::config::UpstreamTls;
    use gateway_core::net::wire::Location;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the error of a login at a server that sends these bytes, and must receive none.
    async fn error_after(bytes: &[u8]) -> Error {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let place = Location::Tcp("127.0.0.1".into(), listener.local_addr().unwrap().port());
        let target = Target::new("MariaDB", place, "db", UpstreamTls::Require, None).unwrap();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(bytes).await.unwrap();
            // Unread bytes turn the end of the connection into a reset.
            assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
        };
        let opts = OptsBuilder::default().user(Some("gw")).pass(Some("secret"));
        let (connected, ()) = tokio::join!(Box::pin(connect(opts, &target)), server);
        connected.unwrap_err()
    }

    #[tokio::test]
    async fn a_refusal_in_place_of_the_greeting_keeps_its_code() {
        let error = error_after(&packet::packet(0, b"\xff\x10\x04Too many connections")).await;
        assert!(
            matches!(&error, Error::Server(it) if it.code == 1040),
            "{error}"
        );
    }

    #[tokio::test]
    async fn no_login_is_sent_to_a_server_without_tls() {
        let greeting = b"\x0a9.0.0\0\x01\0\0\0abcdefgh\0\x01\x82\x2d\x02\0\x08\0\x15\
                         \0\0\0\0\0\0\0\0\0\0ijklmnopqrst\0caching_sha2_password\0";
        let error = error_after(&packet::packet(0, greeting)).await;
        let is_plain = matches!(error, Error::Driver(DriverError::NoClientSslFlagFromServer));
        assert!(is_plain, "{error}");
        // The driver may skip this error packet as a report of progress, and wait for a greeting.
        let progress = packet::packet(0, b"\xff\xff\xff\x01\x01\x01\0\0\0\0");
        error_after(&[progress, packet::packet(1, greeting)].concat()).await;
    }
}
