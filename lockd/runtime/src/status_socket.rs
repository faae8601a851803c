//! The socket on which a gateway tells the programs of its machine whether it can serve a job.
//!
//! Probing the gateway's own port would do harm: each connection reaches the database, and MariaDB
//! blocks a host after 100 aborted ones. So the gateway also listens on an abstract Unix socket,
//! such as `@lockd-gateway/127.0.0.1:6432`. It writes one [`Status`] as JSON to each client, and
//! reads nothing. Like a port, the name belongs to a network namespace and ends with its process.
//!
//! Any local user can read the socket or take its name, so a status has no secrets and is only a
//! hint. Only Linux has abstract sockets; elsewhere no gateway answers.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use crate::limits::{
    STATUS_BYTES_MAX, STATUS_REASON_CHARS_MAX, STATUS_RETRY_PAUSE, STATUS_TIMEOUT,
};

/// A gateway's state. Readers ignore unknown fields, and a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Whether the gateway knows of no obstacle to a fenced login.
    pub ready: bool,
    /// The obstacle as a clause, such as "it is draining".
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// The result of [`ask`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Status(Status),
    /// A process has the socket, but did not answer in time.
    Silent,
}

/// Asks the gateway that is bound to exactly this address. Returns `None` if there is no status
/// socket, or if its answer is not a status.
pub async fn ask(bound: SocketAddr) -> Option<Answer> {
    let mut bytes = Vec::new();
    let reading = async {
        let stream = UnixStream::connect(name(bound)?).await?;
        stream.take(STATUS_BYTES_MAX).read_to_end(&mut bytes).await
    };
    match timeout(STATUS_TIMEOUT, reading).await {
        Ok(Ok(_)) => parse(&bytes).map(Answer::Status),
        // Earlier clients have filled the backlog of a frozen gateway.
        Ok(Err(error)) => (error.kind() == ErrorKind::WouldBlock).then_some(Answer::Silent),
        Err(_) => Some(Answer::Silent),
    }
}

/// The gateway's side of the socket. Dropping it frees the name.
#[derive(Debug)]
pub struct StatusSocket {
    name: String,
    listener: OnceCell<UnixListener>,
}

impl StatusSocket {
    /// Takes the name for a gateway's address, if it is free. Returns `None` on a system without
    /// abstract sockets. Needs a runtime.
    #[must_use]
    pub fn new(bound: SocketAddr) -> Option<StatusSocket> {
        let name = name(bound).ok()?;
        let listener = UnixListener::bind(&name).inspect_err(|error| {
            tracing::info!(
                %error,
                socket = name.replace('\0', "@"),
                "cannot open the status socket for `lockd once` yet, and will keep trying; `ss \
                 -xlp` shows whether another process has it"
            );
        });
        let listener = OnceCell::new_with(listener.ok());
        Some(StatusSocket { name, listener })
    }

    /// Answers clients until the future is dropped. Waits for the name first, which the previous
    /// process may still have during a restart.
    pub async fn serve(&self, status: impl Fn() -> Status) {
        loop {
            let Ok(mut client) = self.accept().await else {
                sleep(STATUS_RETRY_PAUSE).await;
                continue;
            };
            let line = format!("{}\n", serde_json::json!(status()));
            // The line fits the socket's buffer, so no client can delay the next one. The write
            // fails if the client has given up.
            let _ = client.write_all(line.as_bytes()).await;
        }
    }

    async fn accept(&self) -> io::Result<UnixStream> {
        let bind = || std::future::ready(UnixListener::bind(&self.name));
        let listener = self.listener.get_or_try_init(bind).await?;
        Ok(listener.accept().await?.0)
    }
}

/// Returns the socket's name. Its first byte tells tokio that it is abstract.
fn name(bound: SocketAddr) -> io::Result<String> {
    let bound = SocketAddr::new(bound.ip().to_canonical(), bound.port());
    match cfg!(target_os = "linux") {
        true => Ok(format!("\0lockd-gateway/{bound}")),
        false => Err(ErrorKind::Unsupported.into()),
    }
}

/// Parses a status, and makes its text safe for a terminal or a log.
fn parse(bytes: &[u8]) -> Option<Status> {
    let mut status: Status = serde_json::from_slice(bytes).ok()?;
    status.reason.retain(|c| matches!(c, ' '..='~'));
    status.reason.truncate(STATUS_REASON_CHARS_MAX);
    Some(status)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Reserves a port, so that no other test uses the same name.
    fn reserved() -> (TcpListener, SocketAddr) {
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = port.local_addr().unwrap();
        (port, address)
    }

    fn unready(reason: &str) -> Status {
        let (ready, reason) = (false, reason.to_owned());
        Status { ready, reason }
    }

    #[tokio::test]
    async fn a_new_process_answers_once_the_old_one_has_freed_the_name() {
        let (_port, address) = reserved();
        assert_eq!(ask(address).await, None);
        let [old, new] = [(); 2].map(|()| StatusSocket::new(address).unwrap());
        tokio::spawn(async move { new.serve(|| unready("new")).await });
        assert_eq!(ask(address).await, Some(Answer::Silent));
        drop(old);
        let answered = async {
            while ask(address).await != Some(Answer::Status(unready("new"))) {
                sleep(STATUS_RETRY_PAUSE / 10).await;
            }
        };
        timeout(60 * STATUS_TIMEOUT, answered).await.unwrap();
    }

    #[tokio::test]
    async fn an_endless_answer_is_cut_off_and_ignored() {
        let (_port, address) = reserved();
        let foreign = UnixListener::bind(name(address).unwrap()).unwrap();
        tokio::spawn(async move {
            let (mut client, _) = foreign.accept().await.unwrap();
            while client.write_all(&[b' '; 1024]).await.is_ok() {}
        });
        assert_eq!(ask(address).await, None);
    }

    #[test]
    fn a_status_may_have_new_fields_and_its_reason_is_sanitised() {
        let later = br#"{"ready":false,"reason":"a\n\u001b\u202eb","new":[1]}"#;
        assert_eq!(parse(later), Some(unready("ab")));
        let long = serde_json::to_vec(&unready(&"x".repeat(1000))).unwrap();
        assert_eq!(parse(&long).unwrap().reason.len(), STATUS_REASON_CHARS_MAX);
        for foreign in ["", "{}", "hello"] {
            assert_eq!(parse(foreign.as_bytes()), None);
        }
    }
}
