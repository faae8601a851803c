//! Forwards TCP connections to servers in turn, as a load balancer without health checks does, and
//! can delay, hold back or cut off their traffic.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

use crate::timer::Timer;

/// The address that stands for a free port of loopback.
pub const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Maximum amount of data that is read at once, bytes.
const CHUNK_BYTES: usize = 16 * 1024;

/// Maximum number of delayed chunks of one connection.
const CHUNKS_DELAYED_MAX: usize = 64;

/// A listening forwarder. Dropping it closes the port; open connections continue.
pub struct Forwarder {
    pub address: SocketAddr,
    pub line: Arc<Line>,
    servers: watch::Sender<Vec<SocketAddr>>,
}

impl Forwarder {
    /// Listens on a free port of loopback, in front of one server.
    ///
    /// # Errors
    /// If no port can be bound.
    pub async fn to(server: SocketAddr) -> io::Result<Forwarder> {
        Forwarder::start(crate::free_address()?, vec![server], Arc::default()).await
    }

    /// Listens on `address`, in front of at least one server. Several forwarders may share a line.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn start(
        address: SocketAddr,
        servers: Vec<SocketAddr>,
        line: Arc<Line>,
    ) -> io::Result<Forwarder> {
        let listener = TcpListener::bind(address).await?;
        let (address, servers) = (listener.local_addr()?, watch::Sender::new(servers));
        tokio::spawn(accept(listener, servers.subscribe(), Arc::clone(&line)));
        Ok(Forwarder {
            address,
            line,
            servers,
        })
    }

    /// Leads new connections to another server.
    pub fn redirect(&self, server: SocketAddr) {
        self.servers.send_replace(vec![server]);
    }
}

/// The treatment of a new connection.
pub enum Verdict {
    Forward,
    /// Keeps the connection open, and discards its data.
    Ignore,
    Close,
}

/// Judges a new connection by the first bytes of its client.
pub type Filter = fn(&[u8]) -> Verdict;

/// Controls the traffic on all connections of a forwarder.
#[derive(Default)]
pub struct Line {
    delay: watch::Sender<Duration>,
    /// The number of chunks that have been read from the servers.
    answers: AtomicU64,
    /// The number of the last chunk that may pass, or `None` while the line is open.
    limit: watch::Sender<Option<u64>>,
    /// The number of chunks that have been passed on, in either direction.
    passed: AtomicU64,
    /// Requests that contain this text are held back.
    held_text: watch::Sender<Option<&'static str>>,
    held_requests: watch::Sender<usize>,
    is_cut: watch::Sender<bool>,
    disconnects: watch::Sender<()>,
    filter: watch::Sender<Option<Filter>>,
}

impl Line {
    /// Delays each answer. Requests pass at once, so this is the delay of a round trip.
    pub fn set_delay(&self, delay: Duration) {
        self.delay.send_replace(delay);
    }

    /// Releases the answers that have arrived, and holds back all later ones.
    pub fn step(&self) {
        self.limit.send_replace(Some(self.answers.load(SeqCst)));
    }

    /// Stops holding back answers.
    pub fn open(&self) {
        self.limit.send_replace(None);
    }

    /// Returns whether an answer is waiting for [`Line::step`].
    pub fn is_holding(&self) -> bool {
        self.limit
            .borrow()
            .is_some_and(|last| last < self.answers.load(SeqCst))
    }

    /// Returns a number that rises whenever data moves.
    pub fn activity(&self) -> u64 {
        self.answers.load(SeqCst) + self.passed.load(SeqCst)
    }

    /// Holds back each request that contains `text`, and all later ones of its connection. `None`
    /// delivers them, even if their senders have closed the connection since.
    pub fn hold_requests(&self, text: Option<&'static str>) {
        self.held_text.send_replace(text);
    }

    /// Returns the number of connections on which a request is held back.
    pub fn held_requests(&self) -> usize {
        *self.held_requests.borrow()
    }

    /// Begins a silent partition. A new connection looks established to its client.
    pub fn cut(&self) {
        self.is_cut.send_replace(true);
    }

    /// Ends the partition.
    pub fn heal(&self) {
        self.is_cut.send_replace(false);
    }

    /// Closes all connections to the servers. In a partition, the clients notice only at its end.
    pub fn disconnect(&self) {
        self.disconnects.send_replace(());
    }

    /// Filters new connections. Their clients must then send before the server does.
    pub fn set_filter(&self, filter: Option<Filter>) {
        self.filter.send_replace(filter);
    }

    async fn healed(&self) {
        until(&self.is_cut, |is_cut| !is_cut).await;
    }

    async fn deliver(&self, chunk: &[u8], to: &mut WriteHalf<'_>) -> io::Result<()> {
        self.healed().await;
        to.write_all(chunk).await?;
        self.passed.fetch_add(1, SeqCst);
        Ok(())
    }
}

async fn until<T>(value: &watch::Sender<T>, holds: impl FnMut(&T) -> bool) {
    // The wait cannot fail while the sender is borrowed.
    let _ = value.subscribe().wait_for(holds).await;
}

async fn accept(
    listener: TcpListener,
    servers: watch::Receiver<Vec<SocketAddr>>,
    line: Arc<Line>,
) -> io::Result<()> {
    let (mut owner, mut turn) = (servers.clone(), 0);
    let mut pass_on = |client| {
        let servers = servers.borrow();
        // An error closes both connections, which is how the two ends learn of it.
        tokio::spawn(forward(
            client,
            servers[turn % servers.len()],
            Arc::clone(&line),
        ));
        turn += 1;
    };
    loop {
        tokio::select! {
            accepted = listener.accept() => pass_on(accepted?.0),
            _dropped = owner.wait_for(|_| false) => break,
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

async fn forward(mut client: TcpStream, server: SocketAddr, line: Arc<Line>) -> io::Result<()> {
    let filter = *line.filter.borrow();
    if let Some(filter) = filter {
        let mut first = vec![0; CHUNK_BYTES];
        let length = client.peek(&mut first).await?;
        match filter(&first[..length]) {
            Verdict::Forward => {}
            Verdict::Ignore => {
                return tokio::io::copy(&mut client, &mut tokio::io::sink())
                    .await
                    .map(drop);
            }
            Verdict::Close => return Ok(()),
        }
    }
    line.healed().await;
    let mut disconnects = line.disconnects.subscribe();
    let result = tokio::select! {
        biased;
        _ = disconnects.changed() => Ok(()),
        result = relay(&mut client, server, &line) => result,
    };
    line.healed().await;
    result
}

async fn relay(client: &mut TcpStream, server: SocketAddr, line: &Line) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, mut to_server)) = (client.split(), server.split());
    let requests = async {
        // Ignore errors here, so that the server's last answers still reach the client.
        let _ = copy(from_client, &mut to_server, line).await;
        line.healed().await;
        let _ = to_server.shutdown().await;
        std::future::pending().await
    };
    let answers = async {
        let result = copy_late(from_server, to_client, line).await;
        // A held request must reach the server even if its client has gone.
        until(&line.held_requests, |count| *count == 0).await;
        result
    };
    tokio::select! {
        result = requests => result,
        result = answers => result,
    }
}

/// Copies requests until the client closes the connection.
async fn copy(mut from: ReadHalf<'_>, to: &mut WriteHalf<'_>, line: &Line) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let length @ 1.. = from.read(&mut buffer).await? {
        let chunk = &buffer[..length];
        let contains = |text: &str| chunk.windows(text.len()).any(|it| it == text.as_bytes());
        let is_held = line.held_text.borrow().is_some_and(contains);
        if is_held {
            line.held_requests.send_modify(|count| *count += 1);
            until(&line.held_text, Option::is_none).await;
        }
        let delivered = line.deliver(chunk, to).await;
        if is_held {
            line.held_requests.send_modify(|count| *count -= 1);
        }
        delivered?;
    }
    Ok(())
}

/// Copies answers until the server closes or resets the connection.
async fn copy_late(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, line: &Line) -> io::Result<()> {
    let (sender, mut delayed) = mpsc::channel(CHUNKS_DELAYED_MAX);
    let reading = async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut chunk).await {
            let number = line.answers.fetch_add(1, SeqCst) + 1;
            let due = Instant::now() + *line.delay.borrow();
            let timed = (number, due, chunk[..length].to_vec());
            sender.send(timed).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let writing = async {
        let timer = Timer::new()?;
        while let Some((number, due, chunk)) = delayed.recv().await {
            if due > Instant::now() {
                timer.sleep_until(due).await?;
            }
            until(&line.limit, |limit| limit.is_none_or(|last| number <= last)).await;
            line.deliver(&chunk, &mut to).await?;
        }
        line.healed().await;
        to.shutdown().await
    };
    tokio::try_join!(reading, writing).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::JoinSet;

    /// How long a test waits to confirm that a connection is silent.
    const SILENCE: Duration = Duration::from_millis(20);

    async fn echo() -> (SocketAddr, JoinSet<()>) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut clients = JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                clients.spawn(async move {
                    let (mut from, mut to) = client.split();
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                });
            }
        });
        (address, tasks)
    }

    #[tokio::test]
    async fn cut_connection_is_silent_until_healed() {
        let (server, _tasks) = echo().await;
        let forwarder = Forwarder::to(server).await.unwrap();
        let mut client = TcpStream::connect(forwarder.address).await.unwrap();
        client.write_all(b"a").await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), b'a');
        forwarder.line.cut();
        client.write_all(b"b").await.unwrap();
        let mut later = TcpStream::connect(forwarder.address).await.unwrap();
        later.write_all(b"c").await.unwrap();
        let silence = tokio::time::timeout(SILENCE, client.read_u8()).await;
        assert!(silence.is_err(), "{silence:?}");
        forwarder.line.heal();
        assert_eq!(client.read_u8().await.unwrap(), b'b');
        assert_eq!(later.read_u8().await.unwrap(), b'c');
    }

    #[tokio::test]
    async fn dropped_client_sees_the_close_only_after_healing() {
        let (server, _tasks) = echo().await;
        let forwarder = Forwarder::to(server).await.unwrap();
        let mut client = TcpStream::connect(forwarder.address).await.unwrap();
        client.write_all(b"a").await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), b'a');
        forwarder.line.cut();
        forwarder.line.disconnect();
        let silence = tokio::time::timeout(SILENCE, client.read_u8()).await;
        assert!(silence.is_err(), "{silence:?}");
        forwarder.line.heal();
        assert!(client.read_u8().await.is_err());
    }
}
