//! Forwards TCP connections to servers in turn, as a load balancer without health checks does, and
//! can delay their answers.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep_until};

/// Maximum amount of data that is read at once, bytes.
const CHUNK_BYTES: usize = 16 * 1024;

/// Maximum number of delayed chunks of one connection.
const CHUNKS_DELAYED_MAX: usize = 64;

/// The current delay of all answers.
pub(super) type Delay = Rc<Cell<Duration>>;

/// A listening forwarder. Dropping it closes the port; open connections continue.
pub(super) struct Forwarder {
    pub(super) address: SocketAddr,
    _stop: oneshot::Sender<()>,
}

impl Forwarder {
    /// Listens on `address`. Needs a `LocalSet`.
    pub(super) async fn start(
        address: SocketAddr,
        servers: Vec<SocketAddr>,
        delay: Delay,
    ) -> io::Result<Forwarder> {
        let listener = TcpListener::bind(address).await?;
        let (address, (stop, stopped)) = (listener.local_addr()?, oneshot::channel());
        spawn_local(accept(listener, servers, delay, stopped));
        Ok(Forwarder {
            address,
            _stop: stop,
        })
    }
}

async fn accept(
    listener: TcpListener,
    servers: Vec<SocketAddr>,
    delay: Delay,
    mut stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let mut servers = servers.into_iter().cycle();
    let mut pass_on = |client| {
        if let Some(server) = servers.next() {
            // An error closes both connections, which is how the two ends learn of it.
            spawn_local(forward(client, server, Rc::clone(&delay)));
        }
    };
    loop {
        tokio::select! {
            accepted = listener.accept() => pass_on(accepted?.0),
            _ = &mut stopped => break,
        }
    }
    // Closing the port would reset the connections in its queue, which are already open.
    let listener = listener.into_std()?;
    while let Ok((client, _)) = listener.accept() {
        client.set_nonblocking(true)?;
        pass_on(TcpStream::from_std(client)?);
    }
    Ok(())
}

async fn forward(mut client: TcpStream, server: SocketAddr, delay: Delay) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, to_client), (from_server, mut to_server)) =
        (client.split(), server.split());
    let requests = async {
        // Ignore errors here, so that the server's last words still reach the client.
        let _ = tokio::io::copy(&mut from_client, &mut to_server).await;
        let _ = to_server.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        result = requests => result,
        result = copy_late(from_server, to_client, &delay) => result,
    }
}

/// Copies data until the server closes or resets the connection.
async fn copy_late(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, delay: &Delay) -> io::Result<()> {
    let (sender, mut delayed) = mpsc::channel(CHUNKS_DELAYED_MAX);
    let reading = async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut chunk).await {
            let due = Some(delay.get()).filter(|it| !it.is_zero());
            let timed = (due.map(|it| Instant::now() + it), chunk[..length].to_vec());
            sender.send(timed).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let writing = async {
        while let Some((due, chunk)) = delayed.recv().await {
            if let Some(due) = due {
                sleep_until(due).await;
            }
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(reading, writing).map(drop)
}
