//! A TCP proxy that holds back chosen requests, as a slow network or a paused gateway would.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::until;

pub struct Stall {
    pub address: SocketAddr,
    /// The proxy holds back requests that contain this text.
    word: watch::Sender<Option<&'static str>>,
    held: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Stall {
    pub async fn start(server: SocketAddr) -> Stall {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (word, held) = (watch::Sender::new(None), Arc::new(AtomicUsize::new(0)));
        let (address, words, count) = (listener.local_addr().unwrap(), word.clone(), held.clone());
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, server, words.subscribe(), count.clone()));
            }
        });
        Stall {
            address,
            word,
            held,
            task,
        }
    }

    /// Holds each request that contains this text, and all later ones of its connection.
    pub fn hold(&self, word: &'static str) {
        self.word.send_replace(Some(word));
    }

    /// Waits until a request is being held.
    pub async fn holds_one(&self) {
        until(async || self.held.load(Ordering::SeqCst) > 0).await;
    }

    /// Delivers the held requests, even if their senders have closed the connection since.
    pub async fn release(&self) {
        self.word.send_replace(None);
        until(async || self.held.load(Ordering::SeqCst) == 0).await;
    }

    /// Alternates between holding back and forwarding the requests that contain `word`, switching
    /// after each `pause`. Never returns.
    pub async fn stutter(&self, word: &'static str, pause: Duration) {
        for word in [Some(word), None].into_iter().cycle() {
            self.word.send_replace(word);
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns a configuration that connects to this proxy in place of the server.
    pub fn in_front(&self, text: &str, server: SocketAddr) -> String {
        let line = |address: SocketAddr| format!("port = {}\n", address.port());
        text.replace(&line(server), &line(self.address))
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn relay(
    client: TcpStream,
    server: SocketAddr,
    mut word: watch::Receiver<Option<&'static str>>,
    held: Arc<AtomicUsize>,
) -> std::io::Result<()> {
    let server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let up = async {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(count @ 1..) = from_client.read(&mut buffer).await {
            let bytes = &buffer[..count];
            let has = |word: &str| bytes.windows(word.len()).any(|it| it == word.as_bytes());
            let waits = word.borrow().is_some_and(has);
            if waits {
                held.fetch_add(1, Ordering::SeqCst);
                let _ = word.wait_for(Option::is_none).await;
            }
            let _ = to_server.write_all(bytes).await;
            held.fetch_sub(usize::from(waits), Ordering::SeqCst);
        }
        to_server.shutdown().await
    };
    let down = async {
        let _ = tokio::io::copy(&mut from_server, &mut to_client).await;
        to_client.shutdown().await
    };
    tokio::join!(up, down).0
}
