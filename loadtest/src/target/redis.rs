//! Writes and reads one key in Redis.

use lockd_testbed::fenced::connect_redis;
use redis::aio::MultiplexedConnection;
use redis::{Pipeline, RedisError};

use super::{TargetError, broken};

/// A connection that writes one key.
pub struct Key {
    connection: MultiplexedConnection,
    key: String,
    closed: bool,
}

impl Key {
    pub(super) async fn connect(url: &str, key: &str) -> Result<Key, TargetError> {
        Ok(Key {
            connection: connect_redis(url).await.map_err(|failed| error(&failed))?,
            key: key.to_owned(),
            closed: false,
        })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Presents the ticket, if any, and writes the value, if any, in one round trip.
    pub(super) async fn send(
        &mut self,
        ticket: Option<&str>,
        value: Option<&str>,
    ) -> Result<(), TargetError> {
        let mut commands = Pipeline::new();
        if let Some(ticket) = ticket {
            commands
                .cmd("FENCE")
                .arg("TICKET")
                .arg(Vec::from_iter(ticket.split_whitespace()));
        }
        if let Some(value) = value {
            commands.set(&self.key, value);
        }
        let answered = commands.exec_async(&mut self.connection).await;
        answered.map_err(|failed| self.note(&failed))
    }

    /// Presents the ticket, writes, and clears the ticket, as Python's `fenced` does.
    pub(super) async fn write_in_block(
        &mut self,
        ticket: Option<&str>,
        value: &str,
    ) -> Result<(), TargetError> {
        if ticket.is_none() {
            return self.send(None, Some(value)).await;
        }
        self.send(ticket, None).await?;
        let written = self.send(None, Some(value)).await;
        written.and(self.send(Some(""), None).await)
    }

    pub(super) async fn read(&mut self) -> Result<String, TargetError> {
        let mut get = redis::cmd("GET");
        let value = get.arg(&self.key).query_async(&mut self.connection).await;
        let value: Option<String> = value.map_err(|failed| self.note(&failed))?;
        // A key does not exist before its first write, so report the initial value that rows have
        // in the SQL databases.
        Ok(value.unwrap_or_else(|| "new".to_owned()))
    }

    fn note(&mut self, failed: &RedisError) -> TargetError {
        self.closed |= failed.is_io_error();
        error(failed)
    }
}

/// Converts a Redis error into the demo's error, using the first error reply. The gateway's errors
/// have the form `FENCED FN001 message`.
fn error(failed: &RedisError) -> TargetError {
    let replies = failed.clone().into_server_errors();
    let Some((_, reply)) = replies.as_deref().and_then(<[_]>::first) else {
        return broken(failed);
    };
    let details = reply.details().unwrap_or_default();
    let (code, message) = match details.split_once(' ') {
        Some(fenced) if reply.code() == "FENCED" => fenced,
        _ => (reply.code(), details),
    };
    TargetError::Refused {
        code: code.to_owned(),
        message: message.to_owned(),
    }
}
