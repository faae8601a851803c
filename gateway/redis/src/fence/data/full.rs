//! Keeps the data fence usable on a server that is out of memory, so that holders can make room.
//!
//! Such a server refuses the transactions of an admission, and Redis 7.0 refuses to queue any
//! command. A script is atomic too, and compares values in place of the `WATCH`. A failover can
//! bring back an old value of a watch key, so a holder's script also compares the replication ID
//! with one that was read before the holder's last admission.

use gateway_core::net::upstream::CallError;
use lockd_fence::admission::Era;
use lockd_fence::set::VerifiedTicket;

use super::table::timeout_position;
use super::{watch_key, watch_value};
use crate::rules::FENCE_KEY;
use crate::wire::link::{Batch, Link};
use crate::wire::request::Request;
use crate::wire::resp::{self, Value};

const CHANGE_FENCE: &str = include_str!("change_fence.lua");
const GUARDED_WRITE: &str = include_str!("guarded_write.lua");

/// The write commands that a full server runs outside a transaction.
const NEEDS_NO_MEMORY: &str = "blmpop blpop brpop bzmpop bzpopmax bzpopmin del expire expireat \
    getdel getex hdel lmpop lpop lrem ltrim move persist pexpire pexpireat rename renamenx rpop \
    smove spop srem unlink xack xautoclaim xclaim xdel xgroup xreadgroup xtrim zmpop zpopmax \
    zpopmin zrem zremrangebylex zremrangebyrank zremrangebyscore";

/// Whether a reply says that the server is out of memory.
pub(crate) fn is_full(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with("OOM"))
}

/// Whether a full server would run this write for a direct client.
pub(crate) fn may_run(command: &Request) -> bool {
    NEEDS_NO_MEMORY.split(' ').any(|name| command.is(0, name))
}

/// Returns the replication ID with which a holder's script has refused to run.
pub(crate) fn other_history(reply: &Value) -> Option<&str> {
    match reply {
        Value::Error(text) => text.strip_prefix("HISTORY "),
        _ => None,
    }
}

/// Runs commands that change the fence. Returns `false`, and runs none, unless the fields of the
/// fence's hash still have the values that were `seen`.
pub(crate) async fn change_fence(
    link: &mut Link,
    seen: &[(String, Value)],
    commands: &Batch,
) -> Result<bool, CallError> {
    let count = seen.len().to_string();
    let head = ["EVAL", CHANGE_FENCE, "1", FENCE_KEY, &count];
    let mut words: Vec<Vec<u8>> = head.map(Vec::from).into();
    for (field, value) in seen {
        words.push(field.clone().into_bytes());
        words.push(match value {
            Value::Text(text) => [b"=", text.as_slice()].concat(),
            _ => Vec::new(),
        });
    }
    let mut rest = commands.bytes();
    while let Some((command, length)) = resp::parse(rest)? {
        words.push(command.items().len().to_string().into_bytes());
        words.extend(command.items().iter().filter_map(|word| match word {
            Value::Text(text) => Some(text.clone()),
            _ => None,
        }));
        rest = rest.get(length..).unwrap_or_default();
    }
    let mut script = Batch::default();
    script.add(&words);
    match link.send(&script).await?.pop() {
        Some(Value::Error(text)) => Err(CallError::Failed(format!(
            "Redis is out of memory, and refuses the script that the gateway then needs to admit \
             tickets ({text}); free memory, or allow the gateway's user EVAL"
        ))),
        reply => Ok(reply == Some(Value::Number(1))),
    }
}

/// The conditions under which a holder's write runs.
pub(crate) struct Write<'a> {
    pub(crate) tickets: &'a [VerifiedTicket],
    pub(crate) era: Era,
    pub(crate) history: &'a str,
    pub(crate) database: Option<&'a str>,
    pub(crate) is_resp3: bool,
}

impl Write<'_> {
    /// Encodes a script that runs the command, and answers as `EXEC` would.
    pub(crate) fn encode(&self, command: &Request) -> Vec<u8> {
        let protocol = if self.is_resp3 { "3" } else { "2" };
        let (database, count) = (self.database.unwrap_or("0"), self.tickets.len().to_string());
        let pair =
            |ticket: &VerifiedTicket| [watch_key(&ticket.lock), watch_value(ticket, self.era)];
        let pairs: Vec<String> = self.tickets.iter().flat_map(pair).collect();
        let head = [
            "EVAL",
            GUARDED_WRITE,
            "0",
            self.history,
            database,
            protocol,
            &count,
        ];
        let texts = head.into_iter().chain(pairs.iter().map(String::as_str));
        let mut words: Vec<&[u8]> = texts.map(str::as_bytes).collect();
        // Redis 7.0 refuses `XREADGROUP .. BLOCK` in a script.
        let timeout = timeout_position(command).filter(|_| command.is(0, "xreadgroup"));
        let is_kept = |at: &usize| timeout.is_none_or(|it| *at != it && at + 1 != it);
        words.extend(
            (0..command.len())
                .filter(is_kept)
                .map(|at| command.word(at)),
        );
        let mut script = Vec::new();
        resp::encode(&mut script, &words);
        script
    }
}
