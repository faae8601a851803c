//! One of the gateway's own connections: logs in, pipelines commands, and reads their replies in
//! order. Knows nothing of the fence.
//!
//! A connection that broke or missed a reply is dropped, never used again: its next reply could be
//! another command's.

use std::path::Path;

use gateway_core::limits::ADMIN_REPLY_BYTES_MAX;
use gateway_core::net::stream::Stream;
use gateway_core::net::tls::TlsError;
use gateway_core::net::upstream::{CallError, ErrorReply, Target};
use gateway_core::net::wire::Location;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::resp::{self, End, Malformed, Value};
use crate::config::RedisConfig;

impl From<Malformed> for CallError {
    fn from(error: Malformed) -> CallError {
        CallError::Malformed(error.to_string())
    }
}

/// Returns the address and TLS settings of the configured server. A server that demands a client
/// certificate does so on clients' connections too; [`Link::identify`] drops any login that the
/// certificate brings.
pub(crate) fn target(config: &RedisConfig) -> Result<Target, TlsError> {
    let place = Location::new(&config.host, config.port, |path: &Path, _| path.into());
    let ca = config.ca.as_deref();
    Target::new("Redis", place, &config.host, config.tls, ca)?
        .at(config.address)
        .with_identity(config.identity.as_ref())
}

/// The name of the gateway's own connections in `CLIENT LIST`. `gateway uninstall` finds running
/// gateways by it, also those of the previous release.
pub(crate) const CONNECTION_NAME: &str = "lockd-gateway-3";

/// One of the gateway's own connections to Redis, already logged in.
pub(crate) struct Link {
    stream: Stream,
    received: Vec<u8>,
    /// The progress of the search for the end of the first reply in `received`.
    end: End,
    /// The server's run ID, which identifies its process and changes at each restart.
    pub(crate) run_id: String,
    /// The version that the server reports.
    pub(crate) version: String,
    /// The mode that the Redis server reports: `standalone`, `cluster` or `sentinel`.
    pub(crate) mode: String,
}

/// Commands to be sent together.
#[derive(Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    count: usize,
}

impl Batch {
    pub(crate) fn add<A: AsRef<[u8]>>(&mut self, arguments: &[A]) {
        resp::encode(&mut self.bytes, arguments);
        self.count += 1;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Returns the commands in RESP.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Adds an `ACL SETUSER` command to the batch.
    pub(crate) fn set_user<A: AsRef<str>>(&mut self, name: &str, rules: &[A]) {
        let mut words = vec!["ACL", "SETUSER", name];
        words.extend(rules.iter().map(AsRef::as_ref));
        self.add(&words);
    }

    /// Wraps the commands in MULTI and EXEC.
    pub(crate) fn as_transaction(&self) -> Batch {
        let mut whole = Batch::default();
        whole.add(&["MULTI"]);
        whole.bytes.extend_from_slice(&self.bytes);
        whole.count += self.count;
        whole.add(&["EXEC"]);
        whole
    }
}

impl Link {
    /// Connects to the configured server as the gateway's own user.
    pub(crate) async fn own(config: &RedisConfig) -> Result<Link, CallError> {
        Link::own_at(&target(config)?, config).await
    }

    pub(crate) async fn own_at(target: &Target, config: &RedisConfig) -> Result<Link, CallError> {
        let password = Some(config.own_password()).filter(|password| !password.is_empty());
        match Link::connect(target, &config.user, password.as_deref()).await {
            // Do not advise running `install`: it creates no user for a fence that uses watch keys.
            Err(CallError::NotInstalled { reason, .. }) if config.is_in_data() => {
                let text =
                    format!("the server refuses `user` and `password` of [redis] ({reason})");
                Err(CallError::Unsupported(text))
            }
            link => link,
        }
    }

    /// Connects to a Redis server and logs in.
    pub(crate) async fn connect(
        target: &Target,
        user: &str,
        password: Option<&str>,
    ) -> Result<Link, CallError> {
        let mut link = Link::over(target.dial().await?);
        let mut batch = Batch::default();
        if let Some(password) = password {
            batch.add(&["AUTH", user, password]);
        }
        batch.add(&["INFO", "server"]);
        batch.add(&["CLIENT", "SETNAME", CONNECTION_NAME]);
        let replies = link.send(&batch).await;
        let mut replies = replies.map_err(|error| match link.stream.tls_error() {
            Some(reason) => CallError::Handshake {
                address: target.address(),
                reason: reason.to_string(),
            },
            None => error,
        })?;
        // Ignore the reply to naming the connection: the name is optional, and some providers
        // forbid CLIENT.
        replies.pop();
        link.learn(&replies)?;
        Ok(link)
    }

    /// Returns the run ID of the server that a new connection has reached. `RESET` then logs the
    /// connection out, so the client does not inherit the gateway's login.
    pub(crate) async fn identify(
        stream: Stream,
        user: &str,
        password: &str,
    ) -> Result<(Stream, String), CallError> {
        let mut link = Link::over(stream);
        let mut batch = Batch::default();
        batch.add(&["AUTH", user, password]);
        batch.add(&["INFO", "server"]);
        batch.add(&["RESET"]);
        let replies = link.send(&batch).await?;
        link.learn(&replies)?;
        if !link.received.is_empty() {
            return Err(Malformed.into());
        }
        Ok((link.stream, link.run_id))
    }

    /// Returns a new connection if the server demands a login on it, and otherwise `None`.
    pub(crate) async fn if_login_is_needed(stream: Stream) -> Result<Option<Stream>, CallError> {
        let mut link = Link::over(stream);
        match link.try_ask(&["PING"]).await? {
            _ if !link.received.is_empty() => Err(Malformed.into()),
            Value::Error(text) if text.starts_with("NOAUTH") => Ok(Some(link.stream)),
            // The user `default` may lack this command, and have others.
            Value::Error(text) if !text.starts_with("NOPERM") => Err(CallError::of_reply(&text)),
            _ => Ok(None),
        }
    }

    fn over(stream: Stream) -> Link {
        Link {
            stream,
            received: Vec::new(),
            end: End::default(),
            run_id: String::new(),
            version: String::new(),
            mode: String::new(),
        }
    }

    /// Checks the replies to a login, and keeps the facts from `INFO server` among them.
    fn learn(&mut self, replies: &[Value]) -> Result<(), CallError> {
        replies.iter().try_for_each(refused)?;
        let mut texts = replies.iter().filter_map(Value::text);
        let info = texts.find(|text| field(text, "run_id").is_some());
        let info = info.ok_or(Malformed)?;
        let fact = |name: &str| field(info, name).unwrap_or_default().to_owned();
        (self.run_id, self.version) = (fact("run_id"), fact("redis_version"));
        let mode = field(info, "redis_mode").or_else(|| field(info, "server_mode"));
        mode.unwrap_or_default().clone_into(&mut self.mode);
        Ok(())
    }

    pub(crate) async fn is_primary(&mut self) -> Result<bool, CallError> {
        let info = self.ask(&["INFO", "replication"]).await?;
        Ok(field(info.text().unwrap_or_default(), "role") == Some("master"))
    }

    /// Returns a setting of the server, or `None` where CONFIG is disabled or forbidden.
    pub(crate) async fn setting(&mut self, name: &str) -> Result<Option<String>, CallError> {
        let reply = self.try_ask(&["CONFIG", "GET", name]).await?;
        Ok(reply.member(name).and_then(Value::text).map(str::to_owned))
    }

    /// Sends commands and reads one reply for each. The caller must check the replies for errors.
    pub(crate) async fn send(&mut self, batch: &Batch) -> Result<Vec<Value>, CallError> {
        self.write(&batch.bytes).await?;
        let mut replies = Vec::with_capacity(batch.count.min(1024));
        while replies.len() < batch.count {
            let reply = self.reply().await;
            replies.push(reply.map_err(|error| why_closed(&replies).unwrap_or(error))?);
        }
        Ok(replies)
    }

    pub(super) async fn write(&mut self, commands: &[u8]) -> Result<(), CallError> {
        self.stream.write_all(commands).await?;
        Ok(self.stream.flush().await?)
    }

    /// Reads the next reply. Cancel safe.
    pub(super) async fn reply(&mut self) -> Result<Value, CallError> {
        loop {
            let Some(length) = self.end.find(&self.received)? else {
                self.receive().await?;
                continue;
            };
            let whole = self.received.get(..length).unwrap_or_default();
            let (value, _) = resp::parse(whole)?.ok_or(Malformed)?;
            self.received.drain(..length);
            self.end = End::default();
            return Ok(value);
        }
    }

    async fn receive(&mut self) -> Result<(), CallError> {
        if self.received.len() > ADMIN_REPLY_BYTES_MAX {
            return Err(Malformed.into());
        }
        match self.stream.read_buf(&mut self.received).await? {
            0 => Err(CallError::Broken(
                "Redis closed the gateway's own connection".into(),
            )),
            _ => Ok(()),
        }
    }

    /// Sends one command. An error reply becomes an error.
    pub(crate) async fn ask(&mut self, arguments: &[&str]) -> Result<Value, CallError> {
        let reply = self.try_ask(arguments).await?;
        refused(&reply)?;
        Ok(reply)
    }

    /// Sends one command and returns its reply, even if the reply is an error.
    pub(crate) async fn try_ask(&mut self, arguments: &[&str]) -> Result<Value, CallError> {
        let mut batch = Batch::default();
        batch.add(arguments);
        Ok(self.send(&batch).await?.pop().ok_or(Malformed)?)
    }
}

/// Returns the error with which a full server has closed a new connection.
fn why_closed(replies: &[Value]) -> Option<CallError> {
    match replies {
        [Value::Error(text)] if text.starts_with("ERR max number of clients") => {
            Some(CallError::of_reply(text))
        }
        _ => None,
    }
}

/// Whether an error reply reports a state of the server that passes. The connection is still usable
/// after such a reply.
pub(crate) fn is_temporary(reply: &ErrorReply) -> bool {
    matches!(
        reply.code.as_str(),
        "OOM" | "BUSY" | "MISCONF" | "NOREPLICAS"
    )
}

/// Whether an error reply reports a refused login or a missing right.
pub(crate) fn is_denied(text: &str) -> bool {
    let code = text.split_ascii_whitespace().next().unwrap_or_default();
    matches!(code, "NOPERM" | "WRONGPASS" | "NOAUTH")
}

/// Converts an error reply into a [`CallError`].
pub(crate) fn refused(reply: &Value) -> Result<(), CallError> {
    match reply {
        Value::Error(text) if is_denied(text) => Err(CallError::NotInstalled {
            what: "the gateway's user may not use the fence",
            reason: text.clone(),
        }),
        Value::Error(text) => Err(CallError::of_reply(text)),
        _ => Ok(()),
    }
}

/// Returns a field of the reply to INFO.
pub(crate) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = info.lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Returns a field of one line of CLIENT LIST.
pub(crate) fn fact<'a>(client: &'a str, name: &str) -> Option<&'a str> {
    let mut facts = client.split(' ').filter_map(|fact| fact.split_once('='));
    facts.find_map(|(of, value)| (of == name).then_some(value))
}

/// Whether the replication ID in a reply to INFO was created by a promotion. A primary also gets a
/// new ID when it creates or frees its backlog, but then it clears the previous ID.
pub(crate) fn was_promoted(info: &str) -> bool {
    field(info, "master_replid2").is_some_and(|id| id.bytes().any(|digit| digit != b'0'))
}
