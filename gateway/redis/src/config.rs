//! `[redis]`: a Redis server, its application users, and the guard rules for its keys.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use gateway_core::config::kind::{Context, RawSection};
use gateway_core::config::server::{SectionName, UpstreamTls, current_password};
use gateway_core::config::{Endpoint, RawGuard, TlsFiles, Upstream, Wrong, encryption, wrong};
use gateway_core::limits::HOSTS_MAX;
use ring::digest::{SHA256, digest};
use serde::Deserialize;

use crate::limits::FREE_GLOBS_MAX;
use crate::rules::{FENCE_KEY, KeyGuard, KeyPattern};

/// The commands that applications may run by default: all except administrative ones and those that
/// are dangerous for reasons unrelated to stored data.
const COMMANDS_DEFAULT: &str =
    "+@all -@admin -@dangerous +info +keys +sort +sort_ro +role +restore";

const PORT_DEFAULT: u16 = 6379;
const SENTINEL_PORT_DEFAULT: u16 = 26379;

/// The means by which a Redis server refuses stale writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RedisFence {
    /// The fence consists of users that the gateway creates in the server's access list.
    #[default]
    Acl,
    /// The fence consists of keys that a holder's transactions `WATCH`. For servers that forbid
    /// `ACL SETUSER`.
    Data,
}

/// A Redis server and its guard rules.
#[derive(Clone, Debug, PartialEq)]
pub struct RedisConfig {
    /// Name, address or Unix socket of the first host. With Sentinel, that of the first Sentinel,
    /// until the primary has been located.
    pub host: String,
    pub port: u16,
    /// The address to dial, once `host` has been resolved.
    pub address: Option<IpAddr>,
    /// Further hosts that may be the primary.
    pub other_hosts: Vec<Endpoint>,
    /// All hosts in `host`, if there are several. The list stays when the configuration is narrowed
    /// to one node.
    pub nodes: Vec<Endpoint>,
    pub sentinel: Option<Box<SentinelConfig>>,
    pub fence: RedisFence,
    /// User of the gateway's own connection.
    pub user: String,
    /// The gateway's password as read at startup. Empty if the fence uses watch keys and the server
    /// needs no login.
    pub password: String,
    /// The file that the password was read from.
    pub password_file: Option<PathBuf>,
    /// Whether connections to the server are encrypted, clients' and the gateway's own.
    pub tls: UpstreamTls,
    /// Whether the file names no TLS mode, so that `tls` depends on where the server is.
    pub tls_is_default: bool,
    /// Certificate authorities of the server, a PEM file; for `verify-ca` and `verify-full`.
    pub ca: Option<PathBuf>,
    /// Client certificate, for a server with `tls-auth-clients yes`.
    pub identity: Option<TlsFiles>,
    /// Whether older tokens are shut out as soon as their lock is granted again.
    pub eager: bool,
    /// Users that applications log in as.
    pub users: Vec<RedisUser>,
    /// Keys that may be written without a ticket, unless a guard rule covers them.
    pub free: Vec<KeyPattern>,
    /// The keys that need no ticket (`free`), as ACL patterns that exclude the guarded keys.
    pub free_globs: Vec<String>,
    /// Guarded keys. Keys that are neither guarded nor free are read-only.
    pub guards: Vec<KeyGuard>,
    /// A digest of `free` and `guards`, which have to be the same in all gateways of a server.
    pub rules: String,
}

impl RedisConfig {
    /// Whether the fence uses watch keys instead of the server's access list.
    pub(crate) fn is_in_data(&self) -> bool {
        self.fence == RedisFence::Data
    }

    /// Returns the current password of the gateway's own user.
    pub(crate) fn own_password(&self) -> String {
        let now = current_password(self.password_file.as_deref(), Some(&self.password));
        now.unwrap_or_default()
    }

    /// Returns the application with this user name.
    pub(crate) fn app(&self, name: &str) -> Option<&RedisUser> {
        self.users.iter().find(|user| user.name == name)
    }

    /// Returns the configured hosts.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        let first = Endpoint {
            address: self.address,
            ..Endpoint::new(&self.host, self.port)
        };
        [vec![first], self.other_hosts.clone()].concat()
    }

    /// Whether Sentinel has yet to be asked for the primary.
    pub(crate) fn uses_sentinel(&self) -> bool {
        self.sentinel
            .as_ref()
            .is_some_and(|it| !it.endpoints.is_empty())
    }

    pub fn has_several_nodes(&self) -> bool {
        self.uses_sentinel() || !self.other_hosts.is_empty()
    }

    /// Whether there are replicas that each need an installation: Redis does not replicate users.
    pub(crate) fn needs_fence_on_replicas(&self) -> bool {
        self.has_several_nodes() && !self.is_in_data()
    }

    /// Returns this configuration with one node as its only server.
    pub fn of_node(&self, node: &Endpoint) -> RedisConfig {
        let mut config = RedisConfig {
            host: node.host.clone(),
            port: node.port,
            address: node.address,
            other_hosts: Vec::new(),
            ..self.clone()
        };
        if let Some(sentinel) = &mut config.sentinel {
            sentinel.endpoints.clear();
            // Sentinels on this machine may name nodes on others.
            if self.tls_is_default && self.tls == UpstreamTls::Disable {
                let named = [Endpoint::new(&node.host, node.port)];
                (config.tls, config.ca) = encryption::by_default(&named, self.ca.clone());
            }
        }
        config
    }
}

/// The Sentinels that know the primary.
#[derive(Clone, Debug, PartialEq)]
pub struct SentinelConfig {
    /// The Sentinels' addresses. Empty once the configuration has been narrowed to a single node.
    pub endpoints: Vec<Endpoint>,
    /// The name under which the Sentinels monitor the primary.
    pub master: String,
    /// The gateway's login at the Sentinels. Without a password it does not log in.
    pub user: String,
    pub password: Option<String>,
    pub password_file: Option<PathBuf>,
    /// The address that the gateway gives to Sentinel clients, if not the one they connected to.
    pub announce: Option<Endpoint>,
}

impl SentinelConfig {
    pub(crate) fn current_password(&self) -> Option<String> {
        current_password(self.password_file.as_deref(), self.password.as_deref())
    }
}

/// A user that applications log in as.
#[derive(Clone, Debug, PartialEq)]
pub struct RedisUser {
    /// The Redis user's name. `default` is the user of clients that do not log in.
    pub name: String,
    /// The password that `gateway install` sets. Without one, the user keeps its passwords.
    pub password: Option<String>,
    /// The user's commands, as ACL rules. Commands that would bypass the fence are removed.
    pub commands: Vec<String>,
    /// Patterns of the Pub/Sub channels that this Redis user may use.
    pub channels: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    host: Option<String>,
    port: Option<u16>,
    sentinels: Option<Vec<String>>,
    master: Option<String>,
    sentinel_user: Option<String>,
    sentinel_password: Option<String>,
    sentinel_password_file: Option<PathBuf>,
    announce: Option<String>,
    #[serde(default)]
    fence: RedisFence,
    user: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
    tls: Option<UpstreamTls>,
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    #[serde(default)]
    eager: bool,
    #[serde(default, rename = "app")]
    apps: Vec<RawUser>,
    #[serde(default)]
    free: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawUser {
    name: String,
    password: Option<String>,
    password_file: Option<PathBuf>,
    commands: Option<String>,
    channels: Option<Vec<String>>,
}

const SECTION: SectionName = SectionName("redis");

impl RawSection for Raw {
    fn validate(self: Box<Raw>, context: &Context<'_>) -> Result<Upstream, Wrong> {
        self.check(context.dir, context.guards).map(Upstream::new)
    }
}

impl Raw {
    fn check(self, dir: &Path, guards: &[RawGuard]) -> Result<RedisConfig, Wrong> {
        let sentinel = self.sentinel(dir)?.map(Box::new);
        let (first, other_hosts) = match (&self.host, &sentinel) {
            (Some(host), None) => SECTION.hosts(host, self.port.unwrap_or(PORT_DEFAULT))?,
            (None, Some(sentinel)) if self.port.is_none() => {
                let (first, _) = SECTION.first_and_others(sentinel.endpoints.clone())?;
                (first, Vec::new())
            }
            _ => {
                return SECTION.wrong(
                    "host",
                    "give `host` and `port`, or `sentinels` and `master`",
                );
            }
        };
        let password = SECTION.password(dir, self.password, self.password_file.as_deref())?;
        let (user, password) = own_credentials(self.fence, self.user, password)?;
        let servers = match &sentinel {
            Some(sentinel) => sentinel.endpoints.clone(),
            None => [std::slice::from_ref(&first), &other_hosts].concat(),
        };
        let (tls, ca) = SECTION.encryption(dir, &servers, self.tls, self.ca)?;
        let users = self
            .apps
            .into_iter()
            .map(|user| user.check(dir))
            .collect::<Result<Vec<_>, _>>()?;
        check_applications(self.fence, &users, &user)?;
        let free = self
            .free
            .iter()
            .map(|text| free_pattern(text))
            .collect::<Result<Vec<_>, _>>()?;
        let guards = key_guards(guards)?;
        keep_apart(&free, &guards)?;
        let free_globs = free_globs(&free, &guards)?;
        let rules = rules(&free, &guards);
        let nodes = match other_hosts.is_empty() {
            true => Vec::new(),
            false => servers,
        };
        Ok(RedisConfig {
            ca,
            identity: SECTION.identity(dir, tls, self.certificate, self.key)?,
            host: first.host,
            port: first.port,
            address: None,
            nodes,
            other_hosts,
            sentinel,
            fence: self.fence,
            user,
            password,
            password_file: self.password_file.map(|file| dir.join(file)),
            tls,
            tls_is_default: self.tls.is_none(),
            eager: self.eager,
            users,
            free,
            free_globs,
            guards,
            rules,
        })
    }
}

impl Raw {
    fn sentinel(&self, dir: &Path) -> Result<Option<SentinelConfig>, Wrong> {
        let (password, file) = (&self.sentinel_password, &self.sentinel_password_file);
        let options = [&self.master, &self.sentinel_user, password, &self.announce];
        let Some(sentinels) = &self.sentinels else {
            if file.is_some() || options.iter().any(|option| option.is_some()) {
                let reason = "is missing, but `master`, `announce` or `sentinel_..` is set";
                return SECTION.wrong("sentinels", reason);
            }
            return Ok(None);
        };
        let parse = |text: &String| Endpoint::parse(text, SENTINEL_PORT_DEFAULT);
        let endpoints: Option<Vec<_>> = sentinels.iter().map(parse).collect();
        let Some(endpoints) = endpoints.filter(|all| (1..=HOSTS_MAX).contains(&all.len())) else {
            let reason = format!("list 1 to {HOSTS_MAX} addresses, such as \"one:26379\"");
            return SECTION.wrong("sentinels", reason);
        };
        let Some(master) = self.master.clone().filter(|name| !name.is_empty()) else {
            return SECTION.wrong("master", "give the name that follows `sentinel monitor`");
        };
        let announce = match self
            .announce
            .as_deref()
            .map(|text| Endpoint::parse(text, 0))
        {
            Some(None | Some(Endpoint { port: 0, .. })) => {
                return SECTION.wrong("announce", "write \"host:port\"");
            }
            announce => announce.flatten(),
        };
        let password = SECTION.password(dir, password.clone(), file.as_deref());
        let password = password.map_err(|wrong| Wrong {
            field: "redis.sentinel_password".into(),
            ..wrong
        })?;
        if self.sentinel_user.is_some() && password.is_none() {
            return SECTION.wrong(
                "sentinel_password",
                "is missing, but `sentinel_user` is set",
            );
        }
        Ok(Some(SentinelConfig {
            endpoints,
            master,
            user: self.sentinel_user.as_deref().unwrap_or("default").into(),
            password,
            password_file: file.as_ref().map(|file| dir.join(file)),
            announce,
        }))
    }
}

impl RawUser {
    fn check(self, dir: &Path) -> Result<RedisUser, Wrong> {
        let words = self.commands.as_deref().unwrap_or(COMMANDS_DEFAULT);
        let commands: Vec<_> = words.split_ascii_whitespace().map(str::to_owned).collect();
        let is_command = |word: &String| {
            let name = word.strip_prefix(['+', '-']).unwrap_or_default();
            let plain = |c: char| c.is_ascii_alphanumeric() || "@|-_.".contains(c);
            !name.is_empty() && name.chars().all(plain)
        };
        if let Some(bad) = commands.iter().find(|word| !is_command(word)) {
            let reason = format!("{bad:?}: write +command, -command, +@category or -@category");
            return SECTION.wrong("app.commands", reason);
        }
        let channels = self.channels.unwrap_or_else(|| vec!["*".to_owned()]);
        let is_channel = |c: &String| !c.is_empty() && !c.contains(char::is_whitespace);
        if !channels.iter().all(is_channel) {
            return SECTION.wrong("app.channels", "a pattern is empty or has a space in it");
        }
        Ok(RedisUser {
            name: user_name("app.name", self.name)?,
            password: SECTION.password(dir, self.password, self.password_file.as_deref())?,
            commands,
            channels,
        })
    }
}

/// Returns the gateway's user and password. If the fence uses watch keys, the gateway may share the
/// applications' login.
fn own_credentials(
    fence: RedisFence,
    user: Option<String>,
    password: Option<String>,
) -> Result<(String, String), Wrong> {
    let password = password.unwrap_or_default();
    match (fence, user) {
        (RedisFence::Data, None) => Ok(("default".into(), password)),
        (RedisFence::Acl, None) => SECTION.wrong(
            "user",
            "name the gateway's own user, or set fence = \"data\" for hosted Redis",
        ),
        _ if password.is_empty() => SECTION.wrong(
            "password",
            "is missing: the gateway's own user needs a password",
        ),
        (_, Some(user)) => Ok((user_name("user", user)?, password)),
    }
}

fn check_applications(fence: RedisFence, users: &[RedisUser], own: &str) -> Result<(), Wrong> {
    for (at, user) in users.iter().enumerate() {
        let again = users.iter().skip(at + 1).any(|u| u.name == user.name);
        if again || user.name == own {
            return SECTION.wrong(
                "app.name",
                format!(
                    "the user {:?} is named twice; each application and the gateway need a user of \
                     their own",
                    user.name
                ),
            );
        }
    }
    match (fence, users) {
        (RedisFence::Acl, []) => {
            SECTION.wrong("app", "name at least one user that applications log in as")
        }
        (RedisFence::Data, [_, ..]) => SECTION.wrong(
            "app",
            "remove it: with fence = \"data\" the gateway does not manage users",
        ),
        _ => Ok(()),
    }
}

/// Validates a user name, which becomes part of the names of the fence's own users.
fn user_name(field: &str, name: String) -> Result<String, Wrong> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if !(1..=64).contains(&name.len()) || !name.chars().all(plain) {
        let reason = format!("{name:?}: use 1 to 64 letters, digits, '-', '_', '.' and '@'");
        return SECTION.wrong(field, reason);
    }
    Ok(name)
}

fn free_pattern(text: &str) -> Result<KeyPattern, Wrong> {
    match KeyPattern::parse(text) {
        Ok(pattern) if !pattern.has_id() => Ok(pattern),
        Ok(_) => SECTION.wrong(
            "free",
            format!(
                "{text:?}: {{id}} may be used in guard rules only; write a prefix here, as in \
                 \"cache:*\""
            ),
        ),
        Err(reason) => SECTION.wrong("free", reason),
    }
}

fn key_guards(guards: &[RawGuard]) -> Result<Vec<KeyGuard>, Wrong> {
    if guards.is_empty() {
        let reason = "no key is under guard: add [[guard]] with `keys` and `lock`";
        return wrong("guard", reason);
    }
    let guard = |guard: &RawGuard| match (&guard.keys, &guard.key, &guard.table) {
        (Some(keys), None, None) => {
            KeyGuard::parse(keys.as_slice(), &guard.lock).map_err(|reason| Wrong {
                field: "guard.keys".into(),
                reason,
            })
        }
        _ => wrong(
            "guard",
            "with [redis], each rule must have `keys` and `lock`",
        ),
    };
    guards.iter().map(guard).collect()
}

/// Returns a key pattern that matches the Redis key in which the fence stores its marks.
fn own_key() -> Result<KeyPattern, Wrong> {
    KeyPattern::parse(FENCE_KEY).map_err(|reason| Wrong {
        field: "redis".into(),
        reason,
    })
}

/// Removes the guarded keys from wider patterns of keys that need no ticket, so that `*` means all
/// other keys.
fn free_globs(free: &[KeyPattern], guards: &[KeyGuard]) -> Result<Vec<String>, Wrong> {
    let own = own_key()?;
    let closed = || guards.iter().flat_map(KeyGuard::keys).chain([&own]);
    let mut globs = Vec::new();
    for pattern in free {
        let parts: Vec<_> = closed().filter(|key| key.is_part_of(pattern)).collect();
        match pattern.globs_without(&parts) {
            Ok(some) => globs.extend(some),
            Err(reason) => {
                let instead = "list each prefix that is free instead, such as \"cache:*\"";
                return SECTION.wrong("free", format!("{reason}: {instead}"));
            }
        }
    }
    if globs.len() > FREE_GLOBS_MAX {
        let reason = format!(
            "{} patterns would be needed to leave out what is under guard, and {FREE_GLOBS_MAX} \
             are allowed: list each prefix that is free instead, such as \"cache:*\"",
            globs.len()
        );
        return SECTION.wrong("free", reason);
    }
    Ok(globs)
}

/// Returns a digest that does not depend on the order of the rules.
fn rules(free: &[KeyPattern], guards: &[KeyGuard]) -> String {
    let free = free.iter().map(ToString::to_string);
    let mut rules: Vec<String> = free.chain(guards.iter().map(ToString::to_string)).collect();
    rules.sort();
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, rules.join("\n").as_bytes()))
}

/// Refuses overlapping key patterns: a key under two guard rules would have no single holder, and a
/// key that needs no ticket has none.
fn keep_apart(free: &[KeyPattern], guards: &[KeyGuard]) -> Result<(), Wrong> {
    let own = own_key()?;
    let groups = std::iter::once(("the fence's own key", std::slice::from_ref(&own)))
        .chain(
            free.iter()
                .map(|key| ("redis.free", std::slice::from_ref(key))),
        )
        .chain(guards.iter().map(|guard| ("a guard rule", guard.keys())));
    let groups: Vec<_> = groups.collect();
    for (at, (kind, keys)) in groups.iter().enumerate() {
        for (other_kind, others) in groups.iter().skip(at + 1) {
            if *kind == "redis.free" && *other_kind == "redis.free" {
                continue;
            }
            for (a, b) in keys.iter().flat_map(|a| others.iter().map(move |b| (a, b))) {
                let is_left_out = *kind == "redis.free" && b.is_part_of(a)
                    || *other_kind == "redis.free" && a.is_part_of(b);
                if a.meets(b) && !is_left_out {
                    let reason = format!(
                        "{a} ({kind}) and {b} ({other_kind}) may name one key; make the patterns \
                         disjoint"
                    );
                    return wrong("guard.keys", reason);
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
