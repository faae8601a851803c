//! `gateway check`: what is missing in a server for its guard rules to hold, and the commands that
//! mend it. Asks as the gateway's own user; changes nothing.
//!
//! It does not compare texts of access lists, which the server rewrites: it asks the server what
//! each user may do (ACL DRYRUN), with the commands that this very server has.

use super::acl::REGISTRATION;
use super::commands::{self, Command, Unusual};
use super::hash::{OTHER_RULES, OTHER_RULES_REMEDY, SEAL_USER, installed_rules};
use super::install;
use super::keys::{FENCE_KEY, KeyPattern};
use super::link::{self, Batch, Link, field, refused};
use super::resp::Value;
use crate::config::RedisConfig;
use crate::findings::{Finding, Severity};
use crate::upstream::CallError;

type Outcome<T> = Result<T, CallError>;

/// Looks for everything that is missing, problems first.
///
/// # Errors
/// [`CallError`] if the server cannot be asked.
pub async fn check(config: &RedisConfig) -> Result<Vec<Finding>, CallError> {
    Ok(look(config).await?.findings)
}

/// What was found in a server.
#[derive(Default)]
pub(super) struct Report {
    pub(super) run_id: String,
    pub(super) findings: Vec<Finding>,
    pub(super) unusual: Unusual,
}

/// The same for the gateway itself.
pub(super) async fn look(config: &RedisConfig) -> Result<Report, CallError> {
    let target = link::target(config)?;
    let link = match Link::connect(&target, &config.user, Some(&config.own_password())).await {
        Ok(link) => link,
        Err(CallError::NotInstalled { reason, .. }) => {
            let what = format!("the user {:?} may not log in: {reason}", config.user);
            return Ok(Report {
                findings: vec![Finding::problem(what, "run `gateway install`").opening()],
                ..Report::default()
            });
        }
        Err(error) => return Err(error),
    };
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
            let what = format!(
                "the user {:?} may not look at the fence: {reason}",
                config.user
            );
            checked.gap(what, "run `gateway install`");
        }
        done => done?,
    }
    let findings = &mut checked.report.findings;
    findings.sort_by_key(|finding| finding.severity == Severity::Note);
    Ok(checked.report)
}

struct Checked<'a> {
    link: Link,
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

    fn problem(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.report.findings.push(Finding::problem(what, remedy));
    }

    /// A problem by which writes pass the fence.
    fn gap(&mut self, what: String, remedy: &str) {
        let problem = Finding::problem(what, remedy).opening();
        self.report.findings.push(problem);
    }

    fn note(&mut self, what: impl Into<String>, remedy: Option<&str>) {
        let note = Finding::note(what, remedy.map(str::to_owned));
        self.report.findings.push(note);
    }

    /// Whether the rest can be looked at.
    async fn server(&mut self) -> Outcome<bool> {
        let version = self.link.version.clone();
        let major = version
            .split('.')
            .next()
            .and_then(|part| part.parse::<u32>().ok());
        if major.is_none_or(|major| major < 7) {
            let what = format!("the server is Redis {version}; the fence needs 7.0 or newer");
            self.problem(what, "upgrade the server");
            return Ok(false);
        }
        let info = self.link.ask(&["INFO", "replication"]).await?;
        if field(info.text().unwrap_or_default(), "role") != Some("master") {
            // What is missing here would be missing once it is promoted.
            self.problem(
                "this server is a replica",
                "let the gateway connect to the primary",
            );
        }
        Ok(true)
    }

    /// Whether the gateway's user may do what the fence needs, and not more.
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
        if !missing.is_empty() {
            let user = &self.config.user;
            let what = format!("the user {user:?} may not run {}", missing.join(", "));
            self.gap(what, "run `gateway install`");
        }
        Ok(missing.is_empty())
    }

    /// Whether the rules of the gateway are installed.
    async fn rules(&mut self) -> Outcome<()> {
        let user = self.link.ask(&["ACL", "GETUSER", SEAL_USER]).await?;
        if installed_rules(&user).is_some_and(|rules| rules != self.config.rules) {
            self.problem(OTHER_RULES, OTHER_RULES_REMEDY);
        }
        Ok(())
    }

    /// Each user of an application reads everything, writes free keys, and nothing that is under
    /// guard, with any command.
    async fn applications(&mut self) -> Outcome<()> {
        let commands = commands::parse(&self.link.ask(&["COMMAND"]).await?);
        if commands.is_empty() {
            let text = "COMMAND does not answer with a list of commands";
            return Err(CallError::Server(text.into()));
        }
        self.report.unusual = Unusual::of(&commands);
        let writes: Vec<_> = commands.iter().filter(|of| of.may_write()).collect();
        for user in &self.config.users {
            let name = user.name.as_str();
            if !self.exists(name).await? {
                let what = format!("there is no user {name:?}");
                self.problem(what, "run `gateway install`");
                continue;
            }
            let mut around = self.ways_around(name, &writes).await?;
            around.sort();
            around.dedup();
            if !around.is_empty() {
                let first: Vec<_> = around.iter().take(5).cloned().collect();
                let what = format!(
                    "the user {name:?} gets around the fence, {} ways: {}",
                    around.len(),
                    first.join(", ")
                );
                self.gap(what, "run `gateway install`");
            }
            let needed = [&["ECHO", "x"][..], &["CLIENT", "ID"], &["ACL", "WHOAMI"]];
            let may = self.may_each(name, &words_of(&needed)).await?;
            for (words, _) in needed.iter().zip(may).filter(|(_, may)| !may) {
                let what = format!("the user {name:?} may not run {}", words.join(" "));
                self.problem(what, "run `gateway install`");
            }
        }
        Ok(())
    }

    /// Commands by which a user of an application writes what is under guard.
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

    /// Finds all other users that may write guarded keys.
    async fn others(&mut self) -> Outcome<()> {
        let users = self.link.ask(&["ACL", "USERS"]).await?;
        let ours = |name: &&str| {
            *name == self.config.user
                || name.starts_with(REGISTRATION)
                || self.config.users.iter().any(|user| user.name == *name)
        };
        let names = users.items().iter().filter_map(Value::text);
        let names: Vec<&str> = names.filter(|name| !ours(name)).collect();
        let Some(key) = self.guarded().into_iter().next() else {
            return Ok(());
        };
        for name in names {
            let ways = [
                &["SET", &key, "v"][..],
                &["FLUSHALL"],
                &["ACL", "SETUSER", "x"],
            ];
            if !self.may_each(name, &words_of(&ways)).await?.contains(&true) {
                continue;
            }
            if !self.is_on(name).await? {
                self.switched_off(name).await?;
            } else if name == "default" {
                let what = "the user \"default\" is on: who does not log in gets around the fence";
                self.gap(what.into(), "run `gateway install`");
            } else {
                let what = format!("the user {name:?} can get around the fence");
                let remedy = "use it for administration only, or `ACL SETUSER .. off`";
                self.note(what, Some(remedy));
            }
        }
        Ok(())
    }

    /// A disabled user cannot log in, but connections that are already logged in keep its rights.
    async fn switched_off(&mut self, name: &str) -> Outcome<()> {
        let clients = self.link.ask(&["CLIENT", "LIST"]).await?;
        let of_user = format!(" user={name} ");
        let lines = clients.text().unwrap_or_default().lines();
        let count = lines.filter(|line| line.contains(&of_user)).count();
        if count > 0 {
            let what = format!(
                "{count} connections of the user {name:?} are from before it was switched off, and \
                 get around the fence"
            );
            let remedy = format!("ACL SETUSER {name} -@all");
            self.problem(what, remedy);
        }
        Ok(())
    }

    async fn settings(&mut self) -> Outcome<()> {
        let setting = |reply: Value| match reply {
            Value::Array(pair) => pair.get(1).and_then(Value::text).map(str::to_owned),
            _ => None,
        };
        let policy = setting(
            self.link
                .ask(&["CONFIG", "GET", "maxmemory-policy"])
                .await?,
        );
        if let Some(policy) = policy.filter(|policy| policy.starts_with("allkeys")) {
            self.note(
                format!(
                    "the server may evict the fence's key ({policy}): every connection that \
                     carries a ticket is closed then, and the lock service is asked again"
                ),
                Some("CONFIG SET maxmemory-policy noeviction (or a volatile one)"),
            );
        }
        self.report
            .findings
            .push(install::unsaved(&mut self.link).await?);
        let Value::Array(modules) = self.link.ask(&["MODULE", "LIST"]).await? else {
            return Ok(());
        };
        if !modules.is_empty() {
            let what = format!(
                "{} modules are loaded; what they write by themselves is not looked \
                at by the access list",
                modules.len()
            );
            self.note(what, None);
        }
        Ok(())
    }

    /// A key of each guard rule.
    fn guarded(&self) -> Vec<String> {
        let patterns = self.config.guards.iter().flat_map(|guard| guard.keys());
        patterns.map(KeyPattern::example).collect()
    }

    /// Whether the server would let a user run each of these. They are asked together: a server
    /// that has much to do answers a single question as late as hundreds.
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

    async fn exists(&mut self, user: &str) -> Outcome<bool> {
        Ok(self.link.ask(&["ACL", "GETUSER", user]).await? != Value::Nil)
    }

    async fn is_on(&mut self, user: &str) -> Outcome<bool> {
        let Value::Array(fields) = self.link.ask(&["ACL", "GETUSER", user]).await? else {
            return Ok(false);
        };
        Ok(matches!(fields.get(1), Some(Value::Array(flags))
            if flags.iter().any(|flag| flag.text() == Some("on"))))
    }
}

fn words_of(commands: &[&[&str]]) -> Vec<Vec<String>> {
    let owned = |words: &&[&str]| words.iter().map(|&word| word.to_owned()).collect();
    commands.iter().map(owned).collect()
}

/// Questions in one batch. It is written before the first answer is read, and a proxy in between
/// may not hold more answers than these.
const ASKED_AT_ONCE: usize = 200;

/// Guard rules are many in some servers, and the ways to write are some hundreds: beyond so many
/// keys one way stands for all.
const KEYS_TRIED_WITH_EACH_COMMAND: usize = 50;

/// What no application may run.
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
