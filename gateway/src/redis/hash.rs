//! The fence's memory in a Redis server: marks, registrations, eras.
//!
//! All of it is one hash, [`FENCE_KEY`]: `run` (which incarnation of the server it was written
//! under), `era`, `horizon`, and a [`Mark`] for each lock. Each change is one transaction that is
//! done only if the hash has not changed since it was looked at (WATCH), and that changes the hash
//! itself: so changes have an order, and a late copy of one has no effect.
//!
//! A key can be set back without a restart: by a dump that is restored, or by a primary that was a
//! replica for a while. So each transaction that raises a mark or registers a connection puts a new
//! random `seal` into the hash and into the access list, where a user without rights keeps it. The
//! two are never restored together; where they differ, the hash is not believed.
//!
//! Rights of registrations are made from a gateway's rules, so all gateways need the same ones. The
//! seal's user also records which rules are installed; `rules` in the hash records the rules from
//! which the registrations were made.

use std::collections::BTreeSet;

use lockd_protocol::types::{LockName, Token};

use super::acl::REGISTRATION;
use super::keys::FENCE_KEY;
use super::link::{Batch, Link, field, refused};
use super::mark::{Damaged, Mark};
use super::resp::Value;
use crate::fence::admission::Era;
use crate::fence::set::{Shown, TicketSet};
use crate::limits::SWEEP_AFTER_ADMISSIONS;
use crate::telemetry::LockFence;
use crate::upstream::CallError;

/// One lock's mark, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockMark {
    pub lock: String,
    pub token: Token,
    /// Connections that carry a ticket with it.
    pub sessions: usize,
}

impl From<LockMark> for LockFence {
    fn from(mark: LockMark) -> LockFence {
        LockFence {
            lock: mark.lock,
            token: mark.token.to_string(),
            drained: Some(true),
            sessions: Some((i64::try_from(mark.sessions).unwrap_or(i64::MAX), 0)),
        }
    }
}

/// A user that stands for one admission of one connection.
#[derive(Clone, Debug)]
pub(super) struct Registration {
    /// The user's name: `fence:<application>:<connection>:<random>`.
    pub(super) name: String,
    /// Its password: a random one.
    pub(super) password: String,
    /// The application's user whose rights it has.
    pub(super) app: String,
    /// What it is registered for.
    pub(super) set: TicketSet,
}

/// A connection to the server, and the hash by way of it.
pub(super) struct Connected {
    pub(super) link: Link,
    /// Admissions since leftovers were last looked for.
    unswept: u32,
}

/// What the fence's hash says.
pub(super) struct State {
    /// Names this incarnation of the server and of its data.
    pub(super) run: String,
    /// None if the hash is another incarnation's, was set back, or is not there.
    pub(super) era: Option<(Era, Token)>,
    pub(super) marks: Vec<Option<Mark>>,
    seals: Both,
    pub(super) rules: Both,
}

/// What is in the hash, and what is in the access list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Both {
    hash: Option<String>,
    pub(super) user: Option<String>,
}

impl Both {
    pub(super) fn differ(&self) -> bool {
        self.hash.is_some() && self.hash != self.user
    }
}

impl State {
    /// Whether the hash or the access list is older than the other.
    pub(super) fn is_set_back(&self) -> bool {
        self.seals.differ()
    }
}

impl Connected {
    pub(super) fn new(link: Link) -> Connected {
        Connected {
            link,
            unswept: SWEEP_AFTER_ADMISSIONS,
        }
    }

    /// An admission has been done.
    pub(super) fn admitted(&mut self) {
        self.unswept += 1;
    }

    /// Looks at the hash, and has the server notice if it is changed from now on.
    pub(super) async fn look(&mut self, locks: &[&LockName]) -> Result<State, CallError> {
        let mut state = self.look_once(locks).await?;
        for _ in 0..LOOKS_MAX {
            if state.seals.hash == state.seals.user {
                break;
            }
            // Another gateway may have put new seals in between the two questions.
            let before = state.seals.clone();
            state = self.look_once(locks).await?;
            if state.seals == before {
                break;
            }
        }
        Ok(state)
    }

    async fn look_once(&mut self, locks: &[&LockName]) -> Result<State, CallError> {
        let mut fields = vec!["HMGET".to_owned(), FENCE_KEY.to_owned()];
        fields.extend(["run", "era", "horizon", "seal", "rules"].map(str::to_owned));
        fields.extend(locks.iter().map(|lock| mark_field(lock)));
        let mut batch = Batch::default();
        batch.add(&["UNWATCH"]);
        batch.add(&["WATCH", FENCE_KEY]);
        batch.add(&["INFO", "replication"]);
        batch.add(&["ACL", "GETUSER", SEAL_USER]);
        batch.add(&fields);
        let replies = self.link.send(&batch).await?;
        for reply in &replies {
            refused(reply)?;
        }
        let info = replies.get(2).and_then(Value::text).unwrap_or_default();
        if field(info, "role") != Some("master") {
            let text = "this server is a replica: let the gateway connect to the primary";
            return Err(CallError::Server(text.into()));
        }
        // The second number is for gateways that know no seals: a process that was a replica for a
        // while has another one. So has a primary after a backup by way of replication.
        let run = format!(
            "{} {}",
            self.link.run_id,
            field(info, "master_replid").unwrap_or("")
        );
        let user = replies.get(3);
        let (seal, rules) = (user.and_then(sealed), user.and_then(installed_rules));
        let Some(Value::Array(values)) = replies.into_iter().nth(4) else {
            return Err(CallError::Server(
                "HMGET does not answer with a list".into(),
            ));
        };
        let mut values = values.into_iter();
        let written = values.next();
        let number = |value: Option<Value>| value?.text()?.parse::<i64>().ok();
        let (era, horizon) = (number(values.next()), number(values.next()));
        let mut both = |user| {
            let hash = values
                .next()
                .and_then(|value| Some(value.text()?.to_owned()));
            let hash = hash.filter(|text| !text.is_empty());
            Both { hash, user }
        };
        let (seals, rules) = (both(seal), both(rules));
        let is_this_run = |written: &str| match (&seals.hash, &seals.user) {
            (None, None) => written == run,
            (hash, user) => {
                hash == user && written.split(' ').next() == Some(self.link.run_id.as_str())
            }
        };
        let era = match (written.as_ref().and_then(Value::text), era, horizon) {
            (Some(written), Some(era), Some(horizon)) if is_this_run(written) => {
                let horizon = u64::try_from(horizon).unwrap_or(u64::MAX);
                Some((Era(era), Token(horizon)))
            }
            _ => None,
        };
        let damaged = |error: Damaged| CallError::Server(error.to_string());
        let mark = |value: Value| match value {
            Value::Nil => Ok(None),
            value => Mark::parse(value.text().unwrap_or_default()).map(Some),
        };
        let marks = values
            .map(mark)
            .collect::<Result<Vec<_>, _>>()
            .map_err(damaged)?;
        Ok(State {
            run,
            era,
            marks,
            seals,
            rules,
        })
    }

    /// Does these commands as one, unless the hash has changed since it was looked at.
    pub(super) async fn transact(&mut self, commands: &Batch) -> Result<bool, CallError> {
        let replies = self.link.send(&commands.as_transaction()).await?;
        match replies.last() {
            Some(Value::Nil) => Ok(false),
            Some(Value::Array(done)) => {
                for reply in done {
                    refused(reply)?;
                }
                Ok(true)
            }
            // The first refusal says more than the last, which is that of the whole.
            _ => {
                for reply in &replies {
                    refused(reply)?;
                }
                Err(CallError::Server("EXEC does not answer with a list".into()))
            }
        }
    }

    pub(super) async fn forget(&mut self, registration: &Registration) -> Result<(), CallError> {
        let (locks, name) = (locks(&registration.set), registration.name.as_str());
        loop {
            let state = self.look(&locks).await?;
            let mut batch = Batch::default();
            batch.add(&["ACL", "DELUSER", name]);
            for (lock, mark) in locks.iter().zip(state.marks) {
                if let Some(mark) = mark {
                    let text = mark.without(name).text();
                    batch.add(&["HSET", FENCE_KEY, &mark_field(lock), &text]);
                }
            }
            if self.transact(&batch).await? {
                return Ok(());
            }
        }
    }

    /// Begins an era: whatever was registered so far is ended, known to the hash or not.
    pub(super) async fn begin_era(&mut self) -> Result<Era, CallError> {
        loop {
            let state = self.look(&[]).await?;
            if let Some((era, _)) = state.era {
                return Ok(era);
            }
            let fresh = Era(rand::random::<i64>() >> 2);
            let mut batch = self.ending_all().await?;
            let era = fresh.0.to_string();
            let unknown = i64::MAX.to_string();
            let hset = [
                "HSET", FENCE_KEY, "run", &state.run, "era", &era, "horizon", &unknown,
            ];
            batch.add(&hset);
            seal(&mut batch, &state.rules);
            if self.transact(&batch).await? {
                return Ok(fresh);
            }
        }
    }

    /// Ends what was registered by other rules than those that are installed now.
    pub(super) async fn end_other_rules(&mut self) -> Result<(), CallError> {
        loop {
            let rules = self.look(&[]).await?.rules;
            if !rules.differ() {
                return Ok(());
            }
            let mut batch = self.ending_all().await?;
            let installed = rules.user.unwrap_or_default();
            batch.add(&["HSET", FENCE_KEY, "rules", &installed]);
            if self.transact(&batch).await? {
                return Ok(());
            }
        }
    }

    /// What ends all registrations.
    async fn ending_all(&mut self) -> Result<Batch, CallError> {
        let mut batch = Batch::default();
        for name in self.registrations().await? {
            batch.add(&["ACL", "DELUSER", &name]);
        }
        Ok(batch)
    }

    pub(super) async fn set_horizon(&mut self, era: Era, horizon: Token) -> Result<(), CallError> {
        loop {
            let state = self.look(&[]).await?;
            let Some((_, before)) = state.era.filter(|(now, _)| *now == era) else {
                return Ok(());
            };
            let mut batch = Batch::default();
            let lower = horizon.0.min(before.0).to_string();
            batch.add(&["HSET", FENCE_KEY, "horizon", &lower]);
            if self.transact(&batch).await? {
                return Ok(());
            }
        }
    }

    pub(super) async fn seed(&mut self, era: Era, shown: &Shown) -> Result<(), CallError> {
        loop {
            let mut state = self.look(&[&shown.lock]).await?;
            if state.era.is_none_or(|(now, _)| now != era) {
                return Ok(());
            }
            let before = state.marks.pop().flatten();
            let seeded = match before {
                // A holder has been admitted in this era: nothing is forgotten.
                Some(mark) if mark.era == era => return Ok(()),
                before => Mark {
                    token: before.map_or(shown.token, |mark| mark.token.max(shown.token)),
                    era,
                    registered: Vec::new(),
                },
            };
            let mut batch = Batch::default();
            batch.add(&["HSET", FENCE_KEY, &mark_field(&shown.lock), &seeded.text()]);
            if self.transact(&batch).await? {
                return Ok(());
            }
        }
    }

    /// A gateway that ended without a word leaves registrations behind. They go once the server
    /// says that their connections are gone, which it never says too early: it gives no number
    /// twice.
    pub(super) async fn sweep_if_due(&mut self) -> Result<(), CallError> {
        if self.unswept < SWEEP_AFTER_ADMISSIONS {
            return Ok(());
        }
        self.unswept = 0;
        let names = self.registrations().await?;
        if names.is_empty() {
            return Ok(());
        }
        let numbers: BTreeSet<u64> = names
            .iter()
            .filter_map(|name| connection_of(name))
            .collect();
        let numbers: Vec<String> = numbers.iter().map(u64::to_string).collect();
        let mut list = vec!["CLIENT", "LIST", "ID"];
        list.extend(numbers.iter().map(String::as_str));
        let list = self.link.ask(&list).await?;
        let alive = |line: &str| line.strip_prefix("id=")?.split(' ').next()?.parse().ok();
        let alive: BTreeSet<u64> = list
            .text()
            .unwrap_or("")
            .lines()
            .filter_map(alive)
            .collect();
        let mut batch = Batch::default();
        for name in &names {
            if connection_of(name).is_none_or(|number| !alive.contains(&number)) {
                batch.add(&["ACL", "DELUSER", name]);
            }
        }
        self.link.send(&batch).await?.iter().try_for_each(refused)
    }

    /// All registrations that the server knows.
    async fn registrations(&mut self) -> Result<Vec<String>, CallError> {
        let Value::Array(users) = self.link.ask(&["ACL", "USERS"]).await? else {
            return Err(CallError::Server(
                "ACL USERS does not answer with a list".into(),
            ));
        };
        let names = users.iter().filter_map(Value::text);
        Ok(names
            .filter(|name| name.starts_with(REGISTRATION))
            .map(str::to_owned)
            .collect())
    }

    pub(super) async fn marks(&mut self, most: usize) -> Result<Vec<LockMark>, CallError> {
        let (mut marks, mut cursor) = (Vec::new(), "0".to_owned());
        loop {
            cursor = self.scan(&cursor, |mark| marks.push(mark)).await?;
            if cursor == "0" || marks.len() >= most {
                return Ok(marks);
            }
        }
    }

    /// The highest token of all marks.
    pub(super) async fn highest(&mut self) -> Result<Token, CallError> {
        let (mut highest, mut cursor) = (Token(0), "0".to_owned());
        loop {
            let higher = |mark: LockMark| highest = highest.max(mark.token);
            cursor = self.scan(&cursor, higher).await?;
            if cursor == "0" {
                return Ok(highest);
            }
        }
    }

    /// Looks at some marks from `cursor` on, and says where the next ones are: at 0 if there are no
    /// more.
    async fn scan(
        &mut self,
        cursor: &str,
        mut look: impl FnMut(LockMark),
    ) -> Result<String, CallError> {
        let scan = ["HSCAN", FENCE_KEY, cursor, "MATCH", "m:*", "COUNT", "1000"];
        let Value::Array(page) = self.link.ask(&scan).await? else {
            return Err(CallError::Server(
                "HSCAN does not answer with a list".into(),
            ));
        };
        let Some((Some(next), Some(Value::Array(fields)))) =
            page.first().map(|next| (next.text(), page.get(1)))
        else {
            return Err(CallError::Server(
                "HSCAN's answer cannot be understood".into(),
            ));
        };
        for pair in fields.chunks_exact(2) {
            let lock = pair
                .first()
                .and_then(Value::text)
                .and_then(|f| f.strip_prefix("m:"));
            let mark = pair.get(1).and_then(Value::text).map(Mark::parse);
            if let (Some(lock), Some(Ok(mark))) = (lock, mark) {
                look(LockMark {
                    lock: lock.to_owned(),
                    token: mark.token,
                    sessions: mark.registered.len(),
                });
            }
        }
        Ok(next.to_owned())
    }
}

/// The user of the server's access list that keeps the seal, as the pattern of a key, and which
/// rules are installed, as that of a channel. It cannot log in, and may do nothing.
pub(super) const SEAL_USER: &str = FENCE_KEY;

/// Prefix of the channel pattern that records the installed rules.
const RULES: &str = "&rules:";

/// Why a gateway admits no holder: the holder could write keys that only the installed rules guard.
pub(super) const OTHER_RULES: &str =
    "other rules (`free`, `[[guard]]`) are installed in the server than this gateway has";

/// What to do about it.
pub(super) const OTHER_RULES_REMEDY: &str =
    "reload the gateway with the installed rules, or run `gateway install`";

/// Most looks for two seals that are alike, while other gateways go on changing them.
const LOOKS_MAX: u32 = 8;

/// Has a transaction leave its seal, and by which rules it registers.
pub(super) fn seal(batch: &mut Batch, rules: &Both) {
    let seal = format!("{:032x}", rand::random::<u128>());
    let rules = rules.user.as_deref().unwrap_or_default();
    batch.add(&["HSET", FENCE_KEY, "seal", &seal, "rules", rules]);
    let key = format!("~{seal}");
    batch.add(&["ACL", "SETUSER", SEAL_USER, "resetkeys", &key]);
}

/// The seal in what the server says of its user.
fn sealed(user: &Value) -> Option<String> {
    let keys = user.member("keys")?.text()?;
    Some(keys.strip_prefix('~')?.to_owned())
}

/// The command that notes which rules are installed.
pub(super) fn note_rules(rules: &str) -> Vec<String> {
    let channel = format!("{RULES}{rules}");
    ["ACL", "SETUSER", SEAL_USER, "resetchannels", &channel]
        .map(str::to_owned)
        .to_vec()
}

/// The rules in what the server says of that user. None if an earlier release was installed.
pub(super) fn installed_rules(user: &Value) -> Option<String> {
    let channels = user.member("channels")?.text()?;
    Some(channels.strip_prefix(RULES)?.to_owned())
}

pub(super) fn locks(set: &TicketSet) -> Vec<&LockName> {
    set.tickets().iter().map(|ticket| &ticket.lock).collect()
}

pub(super) fn mark_field(lock: &LockName) -> String {
    format!("m:{lock}")
}

/// The connection in a registration's name.
pub(super) fn connection_of(name: &str) -> Option<u64> {
    name.strip_prefix(REGISTRATION)?
        .split(':')
        .nth(1)?
        .parse()
        .ok()
}
