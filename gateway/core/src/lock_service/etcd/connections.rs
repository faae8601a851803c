//! The HTTP connections to one etcd member, which are kept between requests. Knows nothing of
//! etcd's messages.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::limits::{ETCD_ANSWER_BYTES_MAX, ETCD_CONNECTION_AGE_MAX};
use crate::lock_service::member::Member;
use crate::net::tasks::SpawnBoxed as _;

/// An etcd member and its idle connections, which never outnumber the peak of concurrent requests.
pub(super) struct Connections {
    pub(super) member: Member,
    idle: Mutex<Vec<Connection>>,
}

struct Connection {
    sender: SendRequest<Full<Bytes>>,
    opened: Instant,
    /// Dropping this task closes the connection, so a cancelled request leaves no answer behind
    /// for the next one.
    _driver: JoinSet<hyper::Result<()>>,
}

impl Connections {
    pub(super) fn new(member: Member) -> Connections {
        let idle = Mutex::default();
        Connections { member, idle }
    }

    /// Sends a request, and reads the whole response. If a kept connection fails, the request is
    /// repeated on a new one, because the member may have closed the connection or restarted.
    pub(super) async fn send(
        &self,
        request: Request<Full<Bytes>>,
    ) -> io::Result<(StatusCode, Bytes)> {
        if let Some(kept) = self.take_idle() {
            match self.send_on(kept, request.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => tracing::debug!(%error, "a kept connection to etcd has broken"),
            }
        }
        // Boxed, because a TLS handshake would enlarge the future of every request.
        let connection = Box::pin(self.open()).await?;
        self.send_on(connection, request).await
    }

    pub(super) fn close_idle(&self) {
        self.idle().clear();
    }

    async fn send_on(
        &self,
        mut connection: Connection,
        request: Request<Full<Bytes>>,
    ) -> io::Result<(StatusCode, Bytes)> {
        connection.sender.ready().await.map_err(io::Error::other)?;
        let answer = connection.sender.send_request(request).await;
        let (head, body) = answer.map_err(io::Error::other)?.into_parts();
        let body = Limited::new(body, ETCD_ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(io::Error::other)?.to_bytes();
        self.idle().push(connection);
        Ok((head.status, body))
    }

    async fn open(&self) -> io::Result<Connection> {
        let stream = TokioIo::new(self.member.dial().await?);
        let (sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
        let mut driver = JoinSet::new();
        driver.spawn_boxed(connection);
        Ok(Connection {
            sender,
            opened: Instant::now(),
            _driver: driver,
        })
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle();
        idle.retain(|kept| kept.opened.elapsed() < ETCD_CONNECTION_AGE_MAX);
        idle.pop()
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
