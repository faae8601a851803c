//! The socket on which a gateway tells the programs of its machine whether it can serve a job.
//!
//! Probing the gateway's own port would do harm: each connection reaches the database, and MariaDB
//! blocks a host after 100 aborted ones. So the gateway also listens on an abstract Unix socket,
//! such as `@lockd-gateway/127.0.0.1:6432`. It writes one [`Status`] as JSON to each client, and
//! reads nothing. Like a port, the name belongs to a network namespace and ends with its process.
//!
//! A second name derives from the path of the gateway's configuration file, so that `gateway setup`
//! finds the process even after `listen` was edited.
//!
//! Any local user can read the socket or take its name, so a status has no secrets and is only a
//! hint. Only Linux has abstract sockets; elsewhere no gateway answers.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use crate::limits::{
    STATUS_BYTES_MAX, STATUS_REASON_CHARS_MAX, STATUS_RETRY_PAUSE, STATUS_TIMEOUT,
};

/// The [`Status::reason`] for an outage of the database. `lockd once` compares this text, also with
/// that of another release's gateway.
pub const DATABASE_UNAVAILABLE: &str = "its database is unavailable";

/// A gateway's state. Readers ignore unknown fields, and a new field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Whether the gateway knows of no obstacle to a fenced login.
    pub ready: bool,
    /// The obstacle as a clause, such as "it is draining".
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_use: Option<Box<InUse>>,
    /// The process that has answered, according to the kernel.
    #[serde(skip)]
    pub peer: Option<UCred>,
}

/// The program and the settings that a gateway runs with, which may differ from those on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InUse {
    /// The version and the commit.
    pub build: String,
    /// The bound address.
    pub listen: String,
    /// The SQL servers and the database, as in `one:5432,two:5432/shop`; empty for other kinds.
    pub server: String,
    /// Whether the last probe and the last check of the fence have passed.
    pub server_works: bool,
    /// Whether the last probe of the lock service has passed.
    pub cell_works: bool,
    pub is_draining: bool,
    /// The number of reloads by SIGHUP that have ended, with any result.
    pub reloads: u64,
    /// Whether the last reload kept the previous configuration, although the file differs.
    pub reload_failed: bool,
    /// The changed settings that the last reload found, and that only a restart applies.
    pub needs_restart: Vec<String>,
    /// A file that the gateway had no permission to read, at its start or last reload.
    pub unreadable: Option<String>,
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
    ask_at(&name(bound).ok()?).await
}

/// Like [`ask`], for the gateway that was started with this configuration file.
pub async fn ask_by_file(config: &Path) -> Option<Answer> {
    ask_at(&name_of_file(config).ok()?).await
}

async fn ask_at(name: &str) -> Option<Answer> {
    let mut bytes = Vec::new();
    let reading = async {
        let stream = UnixStream::connect(name).await?;
        let peer = stream.peer_cred().ok();
        stream
            .take(STATUS_BYTES_MAX)
            .read_to_end(&mut bytes)
            .await?;
        io::Result::Ok(peer)
    };
    match timeout(STATUS_TIMEOUT, reading).await {
        Ok(Ok(peer)) => parse(&bytes).map(|status| Answer::Status(Status { peer, ..status })),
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
        name(bound).ok().map(StatusSocket::named)
    }

    /// Like [`StatusSocket::new`], with the name for a gateway's configuration file.
    #[must_use]
    pub fn of_file(config: &Path) -> Option<StatusSocket> {
        name_of_file(config).ok().map(StatusSocket::named)
    }

    fn named(name: String) -> StatusSocket {
        let listener = UnixListener::bind(&name).inspect_err(|error| {
            tracing::info!(
                %error,
                socket = name.replace('\0', "@"),
                "cannot open the status socket yet, and will keep trying; `ss -xlp` shows whether \
                 another process has it"
            );
        });
        let listener = OnceCell::new_with(listener.ok());
        StatusSocket { name, listener }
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

fn name(bound: SocketAddr) -> io::Result<String> {
    abstract_name(SocketAddr::new(bound.ip().to_canonical(), bound.port()))
}

/// Hashes the path, because a name has at most 107 bytes. Resolves only the directory, because the
/// file may be a link that each deployment replaces.
fn name_of_file(config: &Path) -> io::Result<String> {
    let directory = config.with_file_name(".").canonicalize()?;
    let path = directory.join(config.file_name().unwrap_or_default());
    let hash = digest(&SHA256, path.as_os_str().as_encoded_bytes());
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    abstract_name(String::from_iter(digits))
}

/// Returns a socket's name. Its first byte tells tokio that it is abstract.
fn abstract_name(key: impl std::fmt::Display) -> io::Result<String> {
    match cfg!(target_os = "linux") {
        true => Ok(format!("\0lockd-gateway/{key}")),
        false => Err(ErrorKind::Unsupported.into()),
    }
}

/// Makes a text safe for a terminal or a log, as [`ask`] does with each text of a status.
pub fn sanitise(text: &mut String) {
    text.retain(|c| matches!(c, ' '..='~'));
    text.truncate(STATUS_REASON_CHARS_MAX);
}

fn parse(bytes: &[u8]) -> Option<Status> {
    let mut status: Status = serde_json::from_slice(bytes).ok()?;
    let mut texts = vec![&mut status.reason];
    if let Some(it) = status.in_use.as_deref_mut() {
        texts.extend([&mut it.build, &mut it.listen, &mut it.server]);
        texts.extend(it.needs_restart.iter_mut().chain(&mut it.unreadable));
    }
    texts.into_iter().for_each(sanitise);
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
        Status {
            ready,
            reason,
            ..Status::default()
        }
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
            while !matches!(ask(address).await, Some(Answer::Status(it)) if it.reason == "new") {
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
