//! The rights of the user `default`, with which a starting server replays its append-only file.
//!
//! Before Redis 8.6 and Valkey 9.1.2, the replay checks each command of a transaction against the
//! rights of `default`, and silently skips a command that they deny. A script with several writes
//! is stored as a transaction too. So on these servers the fence disables `default`, closes its
//! connections, and then gives it all rights, which no client can use any more.

use std::collections::BTreeSet;
use std::time::Duration;

use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::Finding;

use crate::config::RedisConfig;
use crate::fence::acl::{self, serves_everybody};
use crate::wire::link::{Batch, Link, fact, field, refused};
use crate::wire::resp::{Malformed, Value};

/// Marks a `default` whose connections were closed after it was disabled. `CLIENT LIST` cannot show
/// that, because it names `default` for each connection that has not logged in.
const CLOSED_MARKER: &str = "~lockd:replay";

/// The first versions that replay the append-only file without checking rights.
const REDIS_MENDED: [u32; 3] = [8, 6, 0];
const VALKEY_MENDED: [u32; 3] = [9, 1, 2];

/// How often `install` looks whether the connections of `default` have logged in as another user
/// before it closes them, and the pause before each look.
const AUTHENTICATION_TRIES_MAX: u32 = 20;
const AUTHENTICATION_PAUSE: Duration = Duration::from_millis(50);

const LOSS: &str = "the server replays its append-only file with the rights of the user \
                    \"default\", so a restart loses the writes of transactions and scripts";

const WITHOUT_DEFAULT: &str = "let applications log in as another user than \"default\", upgrade \
                               to Redis 8.6 or Valkey 9.1.2, or use the data fence (fence = \
                               \"data\" in [redis])";

/// The rights that the fence gives to a disabled `default`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rights {
    /// The server's replay checks no rights.
    None,
    All,
}

impl Rights {
    /// Returns the ACL rules for a `default` that is disabled and has no connection.
    pub(crate) fn rules(self) -> Vec<String> {
        let rules = match self {
            Rights::None => "clearselectors -@all".to_owned(),
            Rights::All => format!("clearselectors resetkeys ~* +@all ({CLOSED_MARKER})"),
        };
        rules.split(' ').map(str::to_owned).collect()
    }
}

/// The facts that decide whether a server's next restart keeps all data.
pub(crate) struct Replay {
    /// Whether this version of the server checks rights during the replay.
    checks_rights: bool,
    has_file: bool,
    /// The reply to `ACL GETUSER default`, which is an error where a provider forbids the command.
    default: Value,
}

impl Replay {
    pub(crate) async fn read(link: &mut Link) -> Result<Replay, CallError> {
        let server = link.try_ask(&["INFO", "server"]).await?;
        let persistence = link.try_ask(&["INFO", "persistence"]).await?;
        let is_writing = field(persistence.text().unwrap_or_default(), "aof_enabled") == Some("1");
        // A replica stops writing the file while it loads its primary's data.
        let is_configured = link.setting("appendonly").await?.as_deref() == Some("yes");
        Ok(Replay {
            checks_rights: checks_rights(server.text().unwrap_or_default()),
            has_file: is_writing || is_configured,
            default: link.try_ask(&["ACL", "GETUSER", "default"]).await?,
        })
    }

    /// Whether a restart may lose the writes of a transaction.
    pub(crate) fn loses_transactions(&self) -> bool {
        self.needs_default() && !self.has_all_rights()
    }

    /// Whether a restart replays transactions with the rights of `default`.
    pub(crate) fn needs_default(&self) -> bool {
        self.checks_rights && self.has_file
    }

    /// Whether `default` is disabled, and no connection is logged in as it.
    pub(crate) fn is_closed(&self) -> bool {
        is_closed(&self.default)
    }

    pub(crate) fn is_enabled(&self) -> bool {
        acl::is_enabled(&self.default)
    }

    /// Returns the rights that `default` needs on this server.
    pub(crate) fn rights(&self) -> Rights {
        match self.checks_rights {
            false => Rights::None,
            true => Rights::All,
        }
    }

    /// Reports that the access-list fence would lose data on this server, whatever `install` does.
    pub(crate) fn obstacle(&self, config: &RedisConfig) -> Option<Finding> {
        let what = format!("{LOSS} on guarded keys while [[redis.app]] names that user");
        let is_lossy = self.needs_default() && serves_everybody(&config.users);
        is_lossy.then(|| Finding::problem(what, WITHOUT_DEFAULT).harmless())
    }

    /// Reports that the access-list fence loses data at a restart, or will once the append-only
    /// file is switched on. No stale write gets through, so the gateway keeps serving.
    pub(crate) fn finding(&self, config: &RedisConfig) -> Option<Finding> {
        if !self.checks_rights || self.has_all_rights() {
            return None;
        }
        if !self.has_file {
            let what = format!("if `appendonly` is switched on, {LOSS}");
            let remedy = match serves_everybody(&config.users) {
                true => format!("before that, {WITHOUT_DEFAULT}"),
                false => "before that, run `gateway install`".into(),
            };
            return Some(Finding::note(what, Some(remedy)));
        }
        let remedy = "run `gateway install` before the server restarts; if it has restarted \
                      already, first read about the append-only file in docs/operate/versions.md";
        let repairable = || Finding::problem(LOSS, remedy).harmless();
        Some(self.obstacle(config).unwrap_or_else(repairable))
    }

    /// Reports a loss that is due to the operator's own rights for `default`, if they are known.
    pub(crate) fn note_on_own_rights(&self) -> Option<Finding> {
        let is_known = self.default.member("commands").is_some();
        let what = format!("{LOSS} that this user may not run");
        let remedy = "disable that user, close its connections and give it `~* +@all`, or upgrade \
                      to Redis 8.6 or Valkey 9.1.2";
        (is_known && self.loses_transactions()).then(|| Finding::note(what, Some(remedy.into())))
    }

    fn has_all_rights(&self) -> bool {
        let has = |part: &str| self.default.member(part).and_then(Value::text);
        has("commands") == Some("+@all")
            && has("keys") == Some("~*")
            && has("databases").is_none_or(|databases| databases == "alldbs")
    }

    /// Gives these rights to `default`, which must be disabled by now. Closes its connections
    /// first, because they would get the rights too.
    pub(crate) async fn grant(&self, link: &mut Link, rights: Rights) -> Result<(), CallError> {
        let mut rules = rights.rules();
        if rights != Rights::None {
            close_connections(link, self.is_closed()).await?;
            let has_databases = self.default.member("databases").is_some();
            rules.extend(has_databases.then(|| "alldbs".to_owned()));
        }
        let mut batch = Batch::default();
        batch.set_user("default", &rules);
        link.send(&batch).await?.iter().try_for_each(refused)
    }
}

/// Whether this reply to `ACL GETUSER` shows a `default` that the fence has disabled, and whose
/// connections it has closed.
pub(crate) fn is_closed(default: &Value) -> bool {
    !acl::is_enabled(default) && acl::has_marker(default, CLOSED_MARKER)
}

/// Whether the last command in a line of `CLIENT LIST` is one that clients send after their login.
pub(crate) fn is_at_work(client: &str) -> bool {
    let command = fact(client, "cmd").unwrap_or_default();
    !["NULL", "auth", "hello", "reset", "ping"].contains(&command)
}

/// Closes the connections that may be logged in as the disabled `default`. Clients that are just
/// logging in as another user get a moment to finish.
///
/// If the connections were closed before, only those that are at work are closed: an administrator
/// may have enabled the user for a while.
async fn close_connections(link: &mut Link, was_closed: bool) -> Result<(), CallError> {
    let mut ids = connections(link, was_closed).await?;
    for _ in 0..AUTHENTICATION_TRIES_MAX {
        if ids.is_empty() {
            break;
        }
        tokio::time::sleep(AUTHENTICATION_PAUSE).await;
        ids = &ids & &connections(link, false).await?;
    }
    let mut batch = Batch::default();
    for id in &ids {
        batch.add(&["CLIENT", "KILL", "ID", id, "USER", "default"]);
    }
    link.send(&batch).await?.iter().try_for_each(refused)
}

/// Returns the IDs of the connections for which the server names the user `default`.
async fn connections(link: &mut Link, only_at_work: bool) -> Result<BTreeSet<String>, CallError> {
    let clients = link.ask(&["CLIENT", "LIST"]).await?;
    // An unreadable list must not count as an empty one.
    let clients = clients.text().ok_or(Malformed)?;
    let is_wanted = |client: &&str| {
        fact(client, "user") == Some("default") && (!only_at_work || is_at_work(client))
    };
    let ids = clients.lines().filter(is_wanted);
    Ok(ids
        .filter_map(|it| Some(fact(it, "id")?.to_owned()))
        .collect())
}

/// Whether the server with this reply to `INFO server` checks rights during the replay. An unknown
/// version counts as an old one.
fn checks_rights(info: &str) -> bool {
    let (version, mended) = match field(info, "valkey_version") {
        Some(version) => (version, VALKEY_MENDED),
        None => (field(info, "redis_version").unwrap_or(""), REDIS_MENDED),
    };
    let numbers = version.split('.').map_while(|it| it.parse::<u32>().ok());
    numbers.lt(mended)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_known_to_be_mended_need_no_rights() {
        for (info, checks) in [
            ("redis_version:7.0.15", true),
            ("redis_version:8.5.240", true),
            ("redis_version:8.6.0", false),
            ("redis_version:8.10.1", false),
            ("redis_version:7.2.4\r\nvalkey_version:9.1.0", true),
            ("redis_version:7.2.4\r\nvalkey_version:8.6.0", true),
            ("redis_version:7.2.4\r\nvalkey_version:9.1.2", false),
            ("redis_version:next", true),
            ("", true),
        ] {
            assert_eq!(checks_rights(info), checks, "{info}");
        }
    }
}
