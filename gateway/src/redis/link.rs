//! One connection of the gateway's own: logs in, sends commands together, reads their replies in
//! order. Knows nothing of the fence.
//!
//! A connection on which anything went wrong is dropped, never used again: its next reply could
//! be another command's.

use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::resp::{self, End, Malformed, Value};
use crate::config::RedisConfig;
use crate::limits::ADMIN_REPLY_BYTES_MAX;
use crate::net::stream::Stream;
use crate::net::wire::Place;
use crate::tls::TlsError;
use crate::upstream::{CallError, Target};

impl From<std::io::Error> for CallError {
    fn from(error: std::io::Error) -> CallError {
        CallError::Broken(error.to_string())
    }
}

impl From<Malformed> for CallError {
    fn from(error: Malformed) -> CallError {
        CallError::Broken(error.to_string())
    }
}

/// Where the server of a configuration is.
pub(super) fn target(config: &RedisConfig) -> Result<Target, TlsError> {
    let place = Place::new(&config.host, config.port, |path: &Path, _| path.into());
    let ca = config.ca.as_deref();
    Target::new("Redis", place, &config.host, config.tls, ca)
}

/// A connection that is logged in.
pub(super) struct Link {
    stream: Stream,
    received: Vec<u8>,
    /// Names the server's process.
    pub(super) run_id: String,
    /// The server's version, as it writes it.
    pub(super) version: String,
}

/// Commands to be sent together.
#[derive(Default)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    count: usize,
}

impl Batch {
    pub(super) fn add<A: AsRef<[u8]>>(&mut self, arguments: &[A]) {
        resp::encode(&mut self.bytes, arguments);
        self.count += 1;
    }

    /// The same between MULTI and EXEC.
    pub(super) fn as_transaction(&self) -> Batch {
        let mut whole = Batch::default();
        whole.add(&["MULTI"]);
        whole.bytes.extend_from_slice(&self.bytes);
        whole.count += self.count;
        whole.add(&["EXEC"]);
        whole
    }
}

impl Link {
    /// Connects and logs in.
    pub(super) async fn connect(
        target: &Target,
        user: &str,
        password: Option<&str>,
    ) -> Result<Link, CallError> {
        let mut link = Link::over(target.dial().await?);
        let mut batch = Batch::default();
        if let Some(password) = password {
            batch.add(&["AUTH", user, password]);
        }
        batch.add(&["CLIENT", "SETNAME", "lockd-gateway"]);
        batch.add(&["INFO", "server"]);
        link.learn(&batch).await?;
        Ok(link)
    }

    /// Asks a fresh connection which process it has reached, and leaves it as fresh as it was.
    pub(super) async fn identify(
        stream: Stream,
        user: &str,
        password: &str,
    ) -> Result<(Stream, String), CallError> {
        let mut link = Link::over(stream);
        let mut batch = Batch::default();
        batch.add(&["AUTH", user, password]);
        batch.add(&["INFO", "server"]);
        batch.add(&["RESET"]);
        link.learn(&batch).await?;
        if !link.received.is_empty() {
            return Err(Malformed.into());
        }
        Ok((link.stream, link.run_id))
    }

    fn over(stream: Stream) -> Link {
        Link {
            stream,
            received: Vec::new(),
            run_id: String::new(),
            version: String::new(),
        }
    }

    /// Sends the first commands, among them the question for the server's own facts.
    async fn learn(&mut self, batch: &Batch) -> Result<(), CallError> {
        let replies = self.send(batch).await?;
        for reply in &replies {
            refused(reply)?;
        }
        let mut texts = replies.iter().filter_map(Value::text);
        let info = texts.find(|text| field(text, "run_id").is_some());
        let info = info.ok_or(Malformed)?;
        let fact = |name: &str| field(info, name).unwrap_or_default().to_owned();
        (self.run_id, self.version) = (fact("run_id"), fact("redis_version"));
        Ok(())
    }

    /// Sends commands and reads as many replies; errors among them are for the caller.
    pub(super) async fn send(&mut self, batch: &Batch) -> Result<Vec<Value>, CallError> {
        self.stream.write_all(&batch.bytes).await?;
        self.stream.flush().await?;
        let mut replies = Vec::with_capacity(batch.count.min(1024));
        let mut end = End::default();
        while replies.len() < batch.count {
            let Some(length) = end.find(&self.received)? else {
                self.receive().await?;
                continue;
            };
            let whole = self.received.get(..length).unwrap_or_default();
            let (value, _) = resp::parse(whole)?.ok_or(Malformed)?;
            self.received.drain(..length);
            replies.push(value);
            end = End::default();
        }
        Ok(replies)
    }

    async fn receive(&mut self) -> Result<(), CallError> {
        if self.received.len() > ADMIN_REPLY_BYTES_MAX {
            return Err(Malformed.into());
        }
        match self.stream.read_buf(&mut self.received).await? {
            0 => Err(CallError::Broken("the server closed it".into())),
            _ => Ok(()),
        }
    }

    /// Sends one command; its reply, unless that is an error.
    pub(super) async fn ask(&mut self, arguments: &[&str]) -> Result<Value, CallError> {
        let mut batch = Batch::default();
        batch.add(arguments);
        let mut replies = self.send(&batch).await?;
        let reply = replies.pop().ok_or(Malformed)?;
        refused(&reply)?;
        Ok(reply)
    }
}

/// An error reply as an error.
pub(super) fn refused(reply: &Value) -> Result<(), CallError> {
    match reply {
        Value::Error(text) => Err(
            match text.split_ascii_whitespace().next().unwrap_or_default() {
                "NOPERM" | "WRONGPASS" | "NOAUTH" => CallError::NotInstalled {
                    what: "the gateway's user may not use the fence",
                    reason: text.clone(),
                },
                _ => CallError::Server(text.clone()),
            },
        ),
        _ => Ok(()),
    }
}

/// A line of INFO's answer.
pub(super) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = info.lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// What a line of CLIENT LIST says of its client under this name.
pub(super) fn fact<'a>(client: &'a str, name: &str) -> Option<&'a str> {
    let mut facts = client.split(' ').filter_map(|fact| fact.split_once('='));
    facts.find_map(|(of, value)| (of == name).then_some(value))
}
