//! `gateway check`: finds problems that keep a server's guard rules from holding, with remedies.
//! Logs in as the gateway's own user and changes nothing.
//!
//! The server rewrites access rules, so their text is not compared. Instead `ACL DRYRUN` tests each
//! user's rights, for every command that this server has.

use gateway_core::limits::FENCE_LOOK_TIMEOUT;
use gateway_core::net::upstream::{CallError, InstallError};
use gateway_core::telemetry::findings::{Finding, Severity};

use super::gains::{Gains, Rights};
use super::nodes::{Node, Nodes};
use super::persistence::HOW_TO_SAVE;
use super::report::Report;
use super::saved_users::{self, Before};
use super::{data, install, replay, support};
use crate::config::RedisConfig;
use crate::fence::acl::{self, REGISTRATION};
use crate::fence::primary;
use crate::fence::profile::{self, Profile};
use crate::fence::seal_user::{SEAL_USER, installed_rules};
use crate::fence::state::{OTHER_RULES, OTHER_RULES_REMEDY};
use crate::rules::{FENCE_KEY, KeyPattern};
use crate::wire::commands::{self, Command};
use crate::wire::link::{self, Batch, Link, fact, field, refused};
use crate::wire::resp::Value;

type Outcome<T> = Result<T, CallError>;

const INSTALL: &str = "run `gateway install`";

/// Returns all findings, problems first.
///
/// # Errors
/// [`CallError`] if the server cannot be asked.
pub async fn check(config: &RedisConfig) -> Result<Vec<Finding>, CallError> {
    let at_primary = primary::locate(config).await?;
    let primary = one_server(&at_primary).await?;
    let mut findings = primary.findings;
    if !config.is_in_data() && primary.profile.is_some() && !primary.is_inconclusive {
        findings.extend(past_gains(&at_primary).await?);
    }
    if config.needs_fence_on_replicas() {
        findings.extend(other_nodes(config, &primary.run_id).await?);
    }
    findings.sort_by_key(|finding| finding.severity == Severity::Note);
    Ok(findings)
}

/// Runs the check for a running gateway, on the one server that it uses.
///
/// # Errors
/// [`CallError`] if the server cannot be asked, or refuses the gateway's login or commands.
pub(crate) async fn recheck(config: &RedisConfig) -> Result<Vec<Finding>, CallError> {
    let report = one_server(&primary::locate(config).await?).await?;
    Ok(report.if_conclusive()?.findings)
}

/// Names the rights that applications have, but lacked before the fence was installed.
async fn past_gains(config: &RedisConfig) -> Outcome<Vec<Finding>> {
    let link = &mut Link::own(config).await?;
    let commands = commands::parse(&link.ask(&["COMMAND"]).await?);
    let mut notes = Vec::new();
    for name in config.users.iter().map(|user| &user.name) {
        let user = link.ask(&["ACL", "GETUSER", name]).await?;
        let kept = saved_users::find(link, name).await?;
        let Some(kept) = kept.filter(|it| it.before != Before::Absent && user != Value::Nil) else {
            continue;
        };
        // The copy is always disabled, so it cannot show whether logins were allowed on purpose.
        let mut own = Rights::of(&kept.rights);
        if kept.before == Before::Off && own.only_allow_reading() {
            continue;
        }
        own.is_enabled = true;
        let gains = Gains::find(&own, &Rights::of(&user), config, &commands);
        if !gains.is_empty() {
            let what = format!("under the fence, the user {name:?} has gained the right {gains}");
            let remedy = format!("{}; then {INSTALL}", gains.remedy(&kept.name, &own));
            notes.push(Finding::note(what, Some(remedy)));
        }
    }
    Ok(notes)
}

/// Returns the problems that the other nodes would have after a promotion. They are harmless until
/// then, and the gateway checks each new primary before it serves clients there.
async fn other_nodes(config: &RedisConfig, primary: &str) -> Outcome<Vec<Finding>> {
    let nodes = Nodes::reach(config, None).await?;
    let mut findings = Vec::new();
    for (endpoint, error) in nodes.failed {
        let what = format!("the node {endpoint} cannot be checked: {error}");
        findings.push(Finding::problem(
            what,
            format!("start it if it is down, and {INSTALL}"),
        ));
    }
    for node in nodes.reached {
        if node.link.run_id != primary {
            findings.extend(after_promotion(node).await?);
        }
    }
    Ok(findings.into_iter().map(Finding::harmless).collect())
}

/// Like [`other_nodes`], for a running gateway. Skips a replica that is down or busy, which says
/// nothing about its fence.
///
/// # Errors
/// [`CallError`] without a login on the primary, because a refusing node could then be the primary.
pub(crate) async fn reachable_replicas(config: &RedisConfig) -> Outcome<Vec<Finding>> {
    let nodes = Nodes::reach(config, None).await?;
    if !nodes.reached.iter().any(|node| node.is_primary) {
        return Err(CallError::Unsupported("cannot log in to a primary".into()));
    }
    let mut findings = Vec::new();
    for (endpoint, error) in nodes.failed {
        let reason = match error {
            InstallError::Call(CallError::NotInstalled { reason, .. }) => reason,
            // A server without any users is in protected mode by default.
            InstallError::Call(CallError::Server(it)) if it.has_code("DENIED") => it.message,
            _ => continue,
        };
        let what = format!(
            "the node {endpoint} refuses the gateway's user ({reason}), so no client would be \
             served after its promotion"
        );
        findings.push(Finding::problem(what, INSTALL));
    }
    for node in nodes.reached.into_iter().filter(|node| !node.is_primary) {
        let endpoint = node.endpoint.clone();
        let found = tokio::time::timeout(FENCE_LOOK_TIMEOUT, after_promotion(node)).await;
        match found.unwrap_or(Err(CallError::Timeout)) {
            Ok(found) => findings.extend(found),
            Err(error) => tracing::debug!(%endpoint, %error, "cannot check a replica's fence"),
        }
    }
    Ok(findings.into_iter().map(Finding::harmless).collect())
}

/// Returns the problems that a node would have as the primary.
async fn after_promotion(node: Node) -> Outcome<Vec<Finding>> {
    let mut found = one_server(&node.config).await?.findings;
    found.retain(|it| it.severity == Severity::Problem && it.what != support::IS_REPLICA);
    for problem in &mut found {
        problem.what = format!("on the node {}, {}", node.endpoint, problem.what);
    }
    Ok(found)
}

/// Checks the fence on the first Redis host in the configuration.
pub(crate) async fn one_server(config: &RedisConfig) -> Outcome<Report> {
    let (finding, is_inconclusive) = match Link::own(config).await {
        Ok(mut link) => return over(&mut link, config).await,
        Err(CallError::Unsupported(what)) if config.is_in_data() => {
            (Finding::problem(what, data::RIGHTS), true)
        }
        Err(CallError::NotInstalled { reason, .. }) => (
            unauthenticated(config, &reason).await,
            !has_lost_its_users(config).await,
        ),
        Err(error) => return Err(error),
    };
    Ok(Report {
        findings: vec![finding],
        is_inconclusive,
        ..Report::default()
    })
}

/// Checks the fence on the server that a connection has reached.
pub(crate) async fn over(link: &mut Link, config: &RedisConfig) -> Outcome<Report> {
    if config.is_in_data() {
        return data::check(link, config).await;
    }
    let report = Report {
        run_id: link.run_id.clone(),
        ..Report::default()
    };
    let mut checked = Checked {
        link,
        config,
        report,
    };
    match checked.everything().await {
        Err(CallError::NotInstalled { reason, .. }) => {
            let user = &config.user;
            let what = format!("the user {user:?} may not look at the fence: {reason}");
            checked.problem(what, INSTALL);
            checked.report.is_inconclusive = true;
        }
        done => done?,
    }
    Ok(checked.report)
}

/// Explains a failed login. If the server accepts anonymous clients, it may show a reason why
/// `install` would not help.
async fn unauthenticated(config: &RedisConfig, reason: &str) -> Finding {
    support::seen_anonymously(config).await.unwrap_or_else(|| {
        let what = format!("the user {:?} may not log in: {reason}", config.user);
        Finding::problem(what, format!("{INSTALL}; {}", support::HOSTED))
    })
}

/// Whether the server accepts anonymous clients although the fence has switched them off.
async fn has_lost_its_users(config: &RedisConfig) -> bool {
    match link::target(config) {
        Ok(target) if !acl::serves_everybody(&config.users) => {
            Link::connect(&target, "default", None).await.is_ok()
        }
        _ => false,
    }
}

struct Checked<'a> {
    link: &'a mut Link,
    config: &'a RedisConfig,
    report: Report,
}

impl Checked<'_> {
    async fn everything(&mut self) -> Outcome<()> {
        if self.server().await? && self.own_rights().await? {
            self.rules().await?;
            self.applications().await?;
            self.others().await?;
            self.settings().await?;
        }
        Ok(())
    }

    /// Reports a problem that stops the gateway from serving clients.
    fn problem(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.report.findings.push(Finding::problem(what, remedy));
    }

    /// Reports a problem that lets no stale write through.
    fn harmless(&mut self, what: impl Into<String>, remedy: &str) {
        let problem = Finding::problem(what, remedy).harmless();
        self.report.findings.push(problem);
    }

    fn note(&mut self, what: impl Into<String>, remedy: Option<&str>) {
        let note = Finding::note(what, remedy.map(str::to_owned));
        self.report.findings.push(note);
    }

    /// Returns whether the server can have the fence at all.
    async fn server(&mut self) -> Outcome<bool> {
        let obstacle = match support::kind_of_server(self.link, self.config).await? {
            None => {
                let refusal = support::access_list(self.link).await?;
                self.report.is_inconclusive = refusal.is_some();
                refusal
            }
            obstacle => obstacle,
        };
        if let Some(obstacle) = obstacle {
            self.report.findings.push(obstacle);
            return Ok(false);
        }
        // The check continues on a replica, because its users matter once it is promoted.
        let role = support::role(self.link).await?;
        self.report.findings.extend(role);
        Ok(true)
    }

    /// Whether the gateway's user has the rights that the fence needs.
    async fn own_rights(&mut self) -> Outcome<bool> {
        let needed = [
            &["HSET", FENCE_KEY, "f", "v"][..],
            &["HMGET", FENCE_KEY, "f"],
            &["HSCAN", FENCE_KEY, "0"],
            &["WATCH", FENCE_KEY],
            &["MULTI"],
            &["EXEC"],
            &["ACL", "SETUSER", "x"],
            &["ACL", "DELUSER", "x"],
            &["ACL", "USERS"],
            &["CLIENT", "LIST"],
            &["CLIENT", "UNBLOCK", "1"],
        ];
        let may = self.may_each(&self.config.user, &words_of(&needed)).await?;
        let missing = needed.iter().zip(may).filter(|(_, may)| !may);
        let in_short = |words: &[&str]| words.iter().take(2).copied().collect::<Vec<_>>().join(" ");
        let missing: Vec<String> = missing.map(|(words, _)| in_short(words)).collect();
        let removal = words_of(&[&["HDEL", FENCE_KEY, "f"]]);
        if self.may_each(&self.config.user, &removal).await? == [false] {
            let what = "the gateway's user may not run HDEL, so old marks are never removed, and \
                        the fence grows with each new lock name";
            self.note(what, Some(INSTALL));
        }
        if !missing.is_empty() {
            let user = &self.config.user;
            let what = format!("the user {user:?} may not run {}", missing.join(", "));
            self.problem(what, INSTALL);
            self.report.is_inconclusive = true;
        }
        Ok(missing.is_empty())
    }

    /// Checks that the guard rules installed in the server match this gateway's configuration.
    async fn rules(&mut self) -> Outcome<()> {
        let user = self.link.ask(&["ACL", "GETUSER", SEAL_USER]).await?;
        if installed_rules(&user).is_some_and(|rules| rules != self.config.rules) {
            // Different guard rules let no stale write through, because each admission compares the
            // rules itself and refuses the ticket.
            self.harmless(OTHER_RULES, OTHER_RULES_REMEDY);
        }
        Ok(())
    }

    /// Checks that no command lets an application write a guarded key without a ticket.
    async fn applications(&mut self) -> Outcome<()> {
        let (profile, commands) = Profile::read(self.link, self.config).await?;
        self.report.profile = Some(profile);
        let writes: Vec<_> = commands.iter().filter(|of| of.may_write()).collect();
        for user in &self.config.users {
            let name = user.name.as_str();
            let rights = self.link.ask(&["ACL", "GETUSER", name]).await?;
            if rights == Value::Nil {
                self.harmless(format!("there is no user {name:?}"), INSTALL);
                continue;
            }
            self.record_if_passwordless(name, &rights);
            if profile::has_unlimited_selector(&rights) {
                let what = format!(
                    "a selector lifts the database limit of the user {name:?}: an ACL selector \
                     lets it use all databases, although it is limited to some"
                );
                self.harmless(what, INSTALL);
            }
            let mut around = self.ways_around(name, &writes).await?;
            around.sort();
            around.dedup();
            if !around.is_empty() {
                let first: Vec<_> = around.iter().take(5).cloned().collect();
                let what = format!(
                    "the user {name:?} gets around the fence in {} ways: {}",
                    around.len(),
                    first.join(", ")
                );
                self.problem(what, INSTALL);
            }
            let needed = [&["ECHO", "x"][..], &["CLIENT", "ID"], &["ACL", "WHOAMI"]];
            let may = self.may_each(name, &words_of(&needed)).await?;
            for (words, _) in needed.iter().zip(may).filter(|(_, may)| !may) {
                let what = format!("the user {name:?} may not run {}", words.join(" "));
                self.harmless(what, INSTALL);
            }
        }
        Ok(())
    }

    /// Returns the commands with which an application's user could write guarded keys.
    async fn ways_around(&mut self, name: &str, writes: &[&Command]) -> Outcome<Vec<String>> {
        let mut ways = words_of(CLOSED_FORMS);
        let free = self.config.free.first().map(KeyPattern::example);
        let free = free.unwrap_or_default();
        for (at, key) in self.guarded().iter().enumerate() {
            match at < KEYS_TRIED_WITH_EACH_COMMAND {
                true => {
                    ways.extend(writes.iter().filter_map(|of| of.on(key)));
                    ways.extend(commands::misread(key, &free));
                }
                false => ways.extend(words_of(&[&["set", key, "v"]])),
            }
        }
        let open = self.may_each(name, &ways).await?;
        let named = ways.iter().zip(open).filter(|(_, open)| *open);
        Ok(named.map(|(words, _)| words.join(" ")).collect())
    }

    /// Finds the Redis users outside the configuration that may write guarded keys.
    async fn others(&mut self) -> Outcome<()> {
        let users = self.link.ask(&["ACL", "USERS"]).await?;
        let ours = |name: &&str| {
            *name == self.config.user
                || name.starts_with(REGISTRATION)
                || self.config.users.iter().any(|user| user.name == *name)
        };
        let names = users.items().iter().filter_map(Value::text);
        let names: Vec<&str> = names.filter(|name| !ours(name)).collect();
        let key = self.guarded().into_iter().next();
        for name in names {
            let user = self.link.ask(&["ACL", "GETUSER", name]).await?;
            self.record_if_passwordless(name, &user);
            let Some(key) = &key else {
                continue;
            };
            let ways = [
                &["SET", key, "v"][..],
                &["DEL", key],
                &["FLUSHALL"],
                &["ACL", "SETUSER", "x"],
            ];
            if !self.may_each(name, &words_of(&ways)).await?.contains(&true) {
                continue;
            }
            if !acl::is_enabled(&user) {
                self.switched_off(name, &user).await?;
            } else if name == "default" {
                let what = "the user \"default\" is on: anonymous clients get around the fence";
                self.problem(what, INSTALL);
            } else {
                let what = format!("the user {name:?} can get around the fence");
                let remedy = "use it for administration only, or `ACL SETUSER .. off`";
                self.note(what, Some(remedy));
            }
        }
        Ok(())
    }

    fn record_if_passwordless(&mut self, name: &str, user: &Value) {
        if name != "default" && acl::needs_no_password(user) {
            self.report.passwordless.push(name.to_owned());
        }
    }

    /// Reports the open connections of a disabled user, which keep its rights although it cannot
    /// log in. As for enabled users, only `default` is a problem: any other may be an
    /// administrator.
    async fn switched_off(&mut self, name: &str, user: &Value) -> Outcome<()> {
        let clients = self.link.ask(&["CLIENT", "LIST"]).await?;
        let lines = clients.text().unwrap_or_default().lines();
        let open: Vec<&str> = lines.filter(|it| fact(it, "user") == Some(name)).collect();
        let at_work = open.iter().filter(|it| replay::is_at_work(it)).count();
        let what = |count: usize| {
            format!(
                "{count} connections of the user {name:?} may have been opened before the user \
                 was disabled, and could then write without a ticket"
            )
        };
        // The server also reports the user `default` for connections that have not logged in, so
        // anyone who can reach it could cause these findings. They therefore do not stop a gateway
        // whose fence is completely installed.
        match (name, replay::is_closed(user)) {
            _ if open.is_empty() => {}
            ("default", true) if at_work == 0 => {}
            ("default", true) => self.note(what(at_work), Some(INSTALL)),
            ("default", false) if at_work == 0 => self.harmless(what(open.len()), INSTALL),
            ("default", false) => self.problem(what(at_work), INSTALL),
            _ => self.note(what(open.len()), Some(&format!("ACL SETUSER {name} -@all"))),
        }
        Ok(())
    }

    async fn settings(&mut self) -> Outcome<()> {
        let info = self.link.ask(&["INFO", "memory", "modules"]).await?;
        let info = info.text().unwrap_or_default();
        let policy = field(info, "maxmemory_policy");
        if let Some(policy) = policy.filter(|policy| policy.starts_with("allkeys")) {
            self.note(
                format!(
                    "the server may evict the fence's key ({policy}): every connection that \
                     carries a ticket is closed then, and the lock service is asked again to \
                     confirm each ticket"
                ),
                Some("CONFIG SET maxmemory-policy noeviction (or a volatile one)"),
            );
        }
        if self.config.identity.is_some() {
            let what = "the server sees the gateway's client certificate on every connection, so \
                        clients of the gateway need only a password";
            self.note(what, Some("restrict who can reach `listen`"));
        }
        // No command shows the content of the server's file.
        let what = "the server forgets its users when it restarts, unless they were saved";
        self.note(what, Some(HOW_TO_SAVE));
        let notes = install::notes(self.link, self.config).await?;
        self.report.findings.extend(notes);
        // Valkey 9.1 lists its built-in Lua engine as a module.
        let modules = info.lines().filter_map(|line| line.strip_prefix("module:"));
        let modules = modules
            .filter(|module| !module.starts_with("name=lua,"))
            .count();
        if modules > 0 {
            let what = format!(
                "{modules} modules are loaded; the access list does not check their own writes, so \
                 make sure that no module writes guarded keys by itself"
            );
            self.note(what, None);
        }
        Ok(())
    }

    /// Returns an example key for each pattern of the guard rules.
    fn guarded(&self) -> Vec<String> {
        let patterns = self.config.guards.iter().flat_map(|guard| guard.keys());
        patterns.map(KeyPattern::example).collect()
    }

    /// Returns whether the server would let a user run each command. The requests are pipelined,
    /// because round trips to a busy server dominate the time.
    async fn may_each(&mut self, user: &str, commands: &[Vec<String>]) -> Outcome<Vec<bool>> {
        let mut replies = Vec::new();
        for some in commands.chunks(ASKED_AT_ONCE) {
            let mut batch = Batch::default();
            for words in some {
                let start = ["ACL", "DRYRUN", user].map(str::to_owned);
                batch.add(&start.iter().chain(words).collect::<Vec<_>>());
            }
            replies.extend(self.link.send(&batch).await?);
        }
        let open = |reply: &Value| match reply {
            // The server lacks the command or rejects this form, so no user can run it this way.
            Value::Error(text) if !text.starts_with("NOPERM") => Ok(false),
            Value::Text(text) => Ok(text == b"OK"),
            other => refused(other).map(|()| false),
        };
        replies.iter().map(open).collect()
    }
}

fn words_of(commands: &[&[&str]]) -> Vec<Vec<String>> {
    let owned = |words: &&[&str]| words.iter().map(|&word| word.to_owned()).collect();
    commands.iter().map(owned).collect()
}

/// Maximum number of requests in one pipeline. No reply is read until all are written, and a proxy
/// in between might not buffer more replies.
const ASKED_AT_ONCE: usize = 200;

/// Number of guarded keys that are tried with each of the hundreds of write commands. Further keys
/// are tried with SET only.
const KEYS_TRIED_WITH_EACH_COMMAND: usize = 50;

/// Commands that no application may run.
const CLOSED_FORMS: &[&[&str]] = &[
    &["flushall"],
    &["flushdb"],
    &["swapdb", "0", "1"],
    &["acl", "setuser", "x"],
    &["config", "set", "a", "b"],
    &["debug", "reload"],
    &["module", "load", "x"],
    &["replicaof", "no", "one"],
    &["shutdown"],
    &["client", "kill", "id", "1"],
    &["restore-asking", "k", "0", "v"],
    &["pfmerge", "k"],
];
