//! Forwards TCP connections to servers in turn, as a load balancer without health checks does, and
//! can delay or hold back their answers.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_local;

use crate::run::timer::Timer;

/// Maximum amount of data that is read at once, bytes.
const CHUNK_BYTES: usize = 16 * 1024;

/// Maximum number of delayed chunks of one connection.
const CHUNKS_DELAYED_MAX: usize = 64;

/// Controls the answers on all connections of a forwarder. Requests always pass at once, so the
/// delay is that of a round trip.
#[derive(Default)]
pub(crate) struct Line {
    delay: Cell<Duration>,
    /// The number of chunks that have been read from the servers.
    answers: Cell<u64>,
    /// The number of the last chunk that may pass, or `None` while the line is open.
    limit: watch::Sender<Option<u64>>,
    /// The number of chunks that have been passed on, in either direction.
    passed: Cell<u64>,
}

impl Line {
    pub(crate) fn set_delay(&self, delay: Duration) {
        self.delay.set(delay);
    }

    /// Releases the answers that have arrived, and holds back all later ones.
    pub(crate) fn step(&self) {
        self.limit.send_replace(Some(self.answers.get()));
    }

    /// Stops holding back answers.
    pub(crate) fn open(&self) {
        self.limit.send_replace(None);
    }

    /// Returns whether an answer is waiting for [`Line::step`].
    pub(crate) fn is_holding(&self) -> bool {
        self.limit
            .borrow()
            .is_some_and(|last| last < self.answers.get())
    }

    /// Returns a number that rises whenever data moves.
    pub(crate) fn activity(&self) -> u64 {
        self.answers.get() + self.passed.get()
    }
}

/// A listening forwarder. Dropping it closes the port; open connections continue.
pub(crate) struct Forwarder {
    pub(crate) address: SocketAddr,
    _stop: oneshot::Sender<()>,
}

impl Forwarder {
    /// Listens on `address`. Needs a `LocalSet`.
    pub(crate) async fn start(
        address: SocketAddr,
        servers: Vec<SocketAddr>,
        line: Rc<Line>,
    ) -> io::Result<Forwarder> {
        let listener = TcpListener::bind(address).await?;
        let (address, (stop, stopped)) = (listener.local_addr()?, oneshot::channel());
        spawn_local(accept(listener, servers, line, stopped));
        Ok(Forwarder {
            address,
            _stop: stop,
        })
    }
}

async fn accept(
    listener: TcpListener,
    servers: Vec<SocketAddr>,
    line: Rc<Line>,
    mut stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let mut servers = servers.into_iter().cycle();
    let mut pass_on = |client| {
        if let Some(server) = servers.next() {
            // An error closes both connections, which is how the two ends learn of it.
            spawn_local(forward(client, server, Rc::clone(&line)));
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

async fn forward(mut client: TcpStream, server: SocketAddr, line: Rc<Line>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, mut to_server)) = (client.split(), server.split());
    let requests = async {
        // Ignore errors here, so that the server's last words still reach the client.
        let _ = copy(from_client, &mut to_server, &line).await;
        let _ = to_server.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        result = requests => result,
        result = copy_late(from_server, to_client, &line) => result,
    }
}

/// Copies requests until the client closes the connection.
async fn copy(mut from: ReadHalf<'_>, to: &mut WriteHalf<'_>, line: &Line) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let length @ 1.. = from.read(&mut chunk).await? {
        to.write_all(&chunk[..length]).await?;
        line.passed.update(|count| count + 1);
    }
    Ok(())
}

/// Copies answers until the server closes or resets the connection.
async fn copy_late(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, line: &Line) -> io::Result<()> {
    let (sender, mut delayed) = mpsc::channel(CHUNKS_DELAYED_MAX);
    let reading = async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut chunk).await {
            line.answers.update(|count| count + 1);
            let due = Instant::now() + line.delay.get();
            let timed = (line.answers.get(), due, chunk[..length].to_vec());
            sender.send(timed).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let writing = async {
        let (timer, mut limit) = (Timer::new()?, line.limit.subscribe());
        while let Some((number, due, chunk)) = delayed.recv().await {
            if due > Instant::now() {
                timer.sleep_until(due).await?;
            }
            let released = limit.wait_for(|limit| limit.is_none_or(|last| number <= last));
            released.await.map_err(io::Error::other)?;
            to.write_all(&chunk).await?;
            line.passed.update(|count| count + 1);
        }
        to.shutdown().await
    };
    tokio::try_join!(reading, writing).map(drop)
}
