//! A stand-in for a pooler that, like pgcat, keeps the messages of PostgreSQL's extended protocol
//! until a Sync, ignores a Flush, and forwards a Query at once. Each client has its own backend.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// The request for TLS, which may precede the start-up packet.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

/// A running stand-in, which serves until it is dropped.
pub struct Reordering {
    pub port: u16,
    task: JoinHandle<()>,
}

impl Drop for Reordering {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Reordering {
    pub async fn start(server: SocketAddr) -> Reordering {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let task = tokio::spawn(async move {
            let mut sessions = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                sessions.spawn(serve(client, server));
            }
        });
        Reordering { port, task }
    }
}

async fn serve(mut client: TcpStream, server: SocketAddr) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let mut startup = read_counted(&mut client).await?;
    if startup == SSL_REQUEST {
        client.write_all(b"N").await?;
        startup = read_counted(&mut client).await?;
    }
    server.write_all(&startup).await?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let up = async {
        let mut kept = Vec::new();
        loop {
            let kind = from_client.read_u8().await?;
            let message = [vec![kind], read_counted(&mut from_client).await?].concat();
            match kind {
                b'H' => {}
                b'P' | b'B' | b'D' | b'E' | b'C' => kept.extend(message),
                b'S' => {
                    let unit = [std::mem::take(&mut kept), message].concat();
                    to_server.write_all(&unit).await?;
                }
                _ => to_server.write_all(&message).await?,
            }
        }
    };
    tokio::select! {
        ended = up => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

/// Reads a length that counts itself, and the bytes behind it.
async fn read_counted(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from.read_u32().await?;
    let mut bytes = length.to_be_bytes().to_vec();
    bytes.resize(length as usize, 0);
    from.read_exact(&mut bytes[4..]).await?;
    Ok(bytes)
}
