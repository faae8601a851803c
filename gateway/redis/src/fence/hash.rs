//! The fence's state in a Redis server: marks, registrations and eras.
//!
//! The state is one hash, [`FENCE_KEY`], with the fields `run` (the server process and replication
//! ID under which the era began), `era`, `horizon`, and a [`Mark`] for each lock. Each change is a
//! transaction that watches the hash and modifies it, so changes are ordered and a delayed copy of
//! one has no effect.
//!
//! The hash can be rolled back without a restart, by a restored dump or by replication. So each
//! transaction that raises a mark or registers a connection writes a new random `seal` to both the
//! hash and the access list. The two are never restored together; if they differ, the hash is not
//! trusted.
//!
//! The seal's user also records which rules are installed. `rules` in the hash records the rules
//! from which the registrations were made.
//!
//! The data fence has no users. It keeps the installed rules in the hash, and a constant seal.

use std::collections::BTreeSet;

use gateway_core::limits::SWEEP_PAGE_MARKS;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::LockFence;
use lockd_fence::admission::Era;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::{LockName, Token};

use super::acl::{REGISTRATION, connection_of};
use super::data;
use super::mark::Mark;
use super::seal_user::{SEAL_USER, revocation};
use super::state::{Both, Reading, State, mark_field};
use crate::config::RedisConfig;
use crate::limits::SWEEP_AFTER_ADMISSIONS;
use crate::rules::FENCE_KEY;
use crate::wire::link::{Batch, Link, refused};
use crate::wire::resp::Value;

/// The highest admitted token of one lock, as listed for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockMark {
    pub lock: String,
    pub token: Token,
    /// The number of connections that were admitted under this lock's mark.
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

/// A Redis user that the gateway creates for one client connection, with the tickets of one
/// admission.
#[derive(Clone, Debug)]
pub struct Registration {
    pub(crate) name: String,
    pub(crate) password: String,
    /// The application's Redis user, from whose rights those of the holder's temporary user are
    /// derived.
    pub(crate) app: String,
    pub(crate) set: TicketSet,
    /// The run ID of the server process that the client's connection has reached. The holder's
    /// temporary user must be created in that process.
    pub(crate) run_id: String,
}

/// A connection that reads and changes the fence's state.
pub(crate) struct Connected {
    pub(crate) link: Link,
    /// The number of admissions since leftover temporary users of holders were last deleted.
    unswept: u32,
    /// The digest of this gateway's guard rules, if the fence uses watch keys instead of the access
    /// list.
    data_rules: Option<String>,
    /// With watch keys as the fence: the fields of the fence's hash, as they were last read.
    seen: Vec<(String, Value)>,
}

impl Connected {
    pub(crate) fn new(link: Link, config: &RedisConfig) -> Connected {
        Connected {
            link,
            unswept: SWEEP_AFTER_ADMISSIONS,
            data_rules: config.is_in_data().then(|| config.rules.clone()),
            seen: Vec::new(),
        }
    }

    /// Counts an admission towards the next cleanup of holders' leftover temporary users.
    pub(crate) fn admitted(&mut self) {
        self.unswept += 1;
    }

    /// Reads the fence's hash and sets a `WATCH` on it. On a replica, deletes all holders'
    /// temporary users and fails.
    pub(crate) async fn look(&mut self, locks: &[&LockName]) -> Result<State, CallError> {
        let mut state = self.look_once(locks).await?;
        for _ in 0..LOOKS_MAX {
            if state.seals.hash == state.seals.user {
                break;
            }
            // Read the seals again: another gateway may have written new ones between the reads of
            // the fence's hash and of the access list.
            let before = state.seals.clone();
            state = self.look_once(locks).await?;
            if state.seals == before {
                break;
            }
        }
        Ok(state)
    }

    async fn look_once(&mut self, locks: &[&LockName]) -> Result<State, CallError> {
        let is_in_data = self.data_rules.is_some();
        let (mut batch, reading) = (Batch::default(), Reading::of(locks, is_in_data));
        batch.add(&["UNWATCH"]);
        batch.add(&["WATCH", FENCE_KEY]);
        reading.add_to(&mut batch);
        let replies = self.link.send(&batch).await?;
        if is_in_data {
            let values = replies.last().map_or(&[][..], Value::items).to_vec();
            self.seen = reading.fields.iter().cloned().zip(values).collect();
        }
        if let Some(state) = reading.parse(&self.link.run_id, replies)? {
            return Ok(state);
        }
        if !is_in_data {
            self.revoke_all().await?;
        }
        let text = "this server is a replica: let the gateway connect to the primary";
        Err(CallError::Failed(text.into()))
    }

    /// Runs the commands atomically. Returns `false` if the fence's hash has changed since it was
    /// last read.
    pub(crate) async fn transact(&mut self, commands: &Batch) -> Result<bool, CallError> {
        Ok(self.execute(commands).await?.is_some())
    }

    /// Runs the commands as [`Connected::transact`] does, and returns their replies unless the hash
    /// has changed. With the data fence, a full server returns an empty list.
    pub(crate) async fn execute(
        &mut self,
        commands: &Batch,
    ) -> Result<Option<Vec<Value>>, CallError> {
        let replies = self.link.send(&commands.as_transaction()).await?;
        match replies.last() {
            Some(Value::Nil) => Ok(None),
            Some(Value::Array(done)) => {
                done.iter().try_for_each(refused)?;
                Ok(Some(done.clone()))
            }
            _ if self.data_rules.is_some() && replies.iter().any(data::full::is_full) => {
                let changed = data::full::change_fence(&mut self.link, &self.seen, commands);
                Ok(changed.await?.then(Vec::new))
            }
            // The first error names the cause; the last one is only EXECABORT.
            _ => {
                for reply in &replies {
                    refused(reply)?;
                }
                Err(CallError::Failed(
                    "the server's reply to EXEC is not a list; check that [redis] names a Redis or \
                     Valkey server"
                        .into(),
                ))
            }
        }
    }

    /// Deletes a holder's temporary Redis user, which closes any connection still logged in as that
    /// user.
    pub(crate) async fn forget(&mut self, registration: &Registration) -> Result<(), CallError> {
        loop {
            let mut state = self.look(&locks(&registration.set)).await?;
            let mut batch = Batch::default();
            batch.add(&["ACL", "DELUSER", &registration.name]);
            unlist(&mut batch, registration, &mut state.marks);
            if self.transact(&batch).await? {
                return Ok(());
            }
        }
    }

    /// Deletes the temporary users of all holders on a replica, which closes their connections.
    pub(crate) async fn revoke_all(&mut self) -> Result<(), CallError> {
        let names = self.registrations().await?;
        let replies = self.link.send(&revocation(&names)).await?;
        replies.iter().try_for_each(refused)
    }

    /// Begins an era, and deletes the temporary Redis users of all holders, whether the fence's
    /// hash lists them or not.
    pub(crate) async fn begin_era(&mut self) -> Result<Era, CallError> {
        loop {
            let state = self.look(&[]).await?;
            if let Some((era, _)) = state.era {
                return Ok(era);
            }
            let fresh = Era(rand::random::<i64>() >> 2);
            let mut batch = Batch::default();
            if let Some(own) = &self.data_rules {
                // If a flush has erased the installed guard rules, the first gateway to begin an
                // era installs its own.
                let rules = state.rules.user.as_ref().unwrap_or(own);
                batch.add(&["HSET", FENCE_KEY, "seal", data::SEAL, "rules", rules]);
            } else {
                for name in self.registrations().await? {
                    batch.add(&["ACL", "DELUSER", &name]);
                }
                seal(&mut batch, &state.rules);
            }
            let era = fresh.0.to_string();
            let unknown = i64::MAX.to_string();
            let hset = [
                "HSET", FENCE_KEY, "run", &state.run, "era", &era, "horizon", &unknown,
            ];
            batch.add(&hset);
            if self.transact(&batch).await? {
                return Ok(fresh);
            }
        }
    }

    pub(crate) async fn set_horizon(&mut self, era: Era, horizon: Token) -> Result<(), CallError> {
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

    pub(crate) async fn seed(
        &mut self,
        era: Era,
        presented: &VerifiedTicket,
    ) -> Result<(), CallError> {
        loop {
            let mut state = self.look(&[&presented.lock]).await?;
            if state.era.is_none_or(|(now, _)| now != era) {
                return Ok(());
            }
            let before = state.marks.pop().flatten();
            let seeded = match before {
                // Leave the lock's mark unchanged: a holder has been admitted in this era, so the
                // mark is already reliable.
                Some(mark) if mark.era == era => return Ok(()),
                Some(mark) => Mark {
                    token: mark.token.max(presented.token),
                    era,
                    registered: mark.registered,
                },
                None => Mark::new(presented.token, era),
            };
            let mut batch = Batch::default();
            batch.add(&[
                "HSET",
                FENCE_KEY,
                &mark_field(&presented.lock),
                &seeded.text(),
            ]);
            if self.data_rules.is_some() {
                // Delete the lock's watch key, because an admission assumes that an existing watch
                // key agrees with the mark.
                batch.add(&["DEL", &data::watch_key(&presented.lock)]);
            }
            if self.transact(&batch).await? {
                return Ok(());
            }
        }
    }

    pub(crate) async fn sweep_if_due(&mut self) -> Result<(), CallError> {
        match self.unswept < SWEEP_AFTER_ADMISSIONS {
            true => Ok(()),
            false => self.remove_leftover_users().await,
        }
    }

    /// Deletes holders' temporary users whose connections are gone, which a crashed gateway leaves
    /// behind. This is safe because the server never reuses a connection ID.
    pub(crate) async fn remove_leftover_users(&mut self) -> Result<(), CallError> {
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

    /// Lists the temporary users that gateways have created for holders in the server's access
    /// list.
    pub(crate) async fn registrations(&mut self) -> Result<Vec<String>, CallError> {
        let Value::Array(users) = self.link.ask(&["ACL", "USERS"]).await? else {
            return Err(CallError::Failed(
                "the server's reply to ACL USERS is not a list; check that [redis] names a Redis \
                 or Valkey server"
                    .into(),
            ));
        };
        let names = users.iter().filter_map(Value::text);
        Ok(names
            .filter(|name| name.starts_with(REGISTRATION))
            .map(str::to_owned)
            .collect())
    }

    /// Returns about `most` marks, in no particular order.
    pub(crate) async fn marks(&mut self, most: usize) -> Result<Vec<LockMark>, CallError> {
        let mut marks = Vec::new();
        let note = |lock: &str, mark: Mark| {
            marks.push(LockMark {
                lock: lock.to_owned(),
                token: mark.token,
                sessions: mark.registered.len(),
            });
        };
        self.scan(most, note).await?;
        Ok(marks)
    }

    /// Returns the highest token of all marks.
    pub(crate) async fn highest(&mut self) -> Result<Token, CallError> {
        let mut highest = Token(0);
        let note = |_: &str, mark: Mark| highest = highest.max(mark.token);
        self.scan(usize::MAX, note).await?;
        Ok(highest)
    }

    /// Visits the marks page by page, until at least `most` were seen. A mark may be visited twice.
    pub(crate) async fn scan(
        &mut self,
        most: usize,
        mut visit: impl FnMut(&str, Mark),
    ) -> Result<(), CallError> {
        let (mut next, mut seen) = (Some(0), 0);
        while let Some(cursor) = next.filter(|_| seen < most) {
            let marks;
            (marks, next) = self.page(cursor).await?;
            seen += marks.len();
            for (lock, mark) in marks {
                visit(&lock, mark);
            }
        }
        Ok(())
    }

    /// Reads one page of marks from the fence's Redis hash. Pass cursor 0 for the first page.
    pub(crate) async fn page(&mut self, cursor: u64) -> Result<Page, CallError> {
        let malformed = || {
            CallError::Failed(
                "the server's reply to HSCAN cannot be understood; check that [redis] names a \
                 Redis or Valkey server"
                    .into(),
            )
        };
        let (cursor, count) = (cursor.to_string(), SWEEP_PAGE_MARKS.to_string());
        let scan = ["HSCAN", FENCE_KEY, &cursor, "MATCH", "m:*", "COUNT", &count];
        let page = self.link.ask(&scan).await?;
        let [next, Value::Array(fields)] = page.items() else {
            return Err(malformed());
        };
        let next = next.text().and_then(|next| next.parse().ok());
        let next = Some(next.ok_or_else(malformed)?).filter(|&next| next != 0);
        let mark = |[field, value]: &[Value; 2]| {
            let lock = field.text()?.strip_prefix("m:")?;
            Some((lock.to_owned(), Mark::parse(value.text()?).ok()?))
        };
        let (pairs, _) = fields.as_chunks();
        Ok((pairs.iter().filter_map(mark).collect(), next))
    }
}

/// One page of a scan of the fence: lock names with their marks, and the cursor of the next page
/// unless this is the last.
pub(crate) type Page = (Vec<(String, Mark)>, Option<u64>);

/// Removes a holder's temporary user from the marks of its locks, and adds commands that write
/// them.
pub(crate) fn unlist(batch: &mut Batch, registration: &Registration, marks: &mut [Option<Mark>]) {
    for (lock, mark) in locks(&registration.set).into_iter().zip(marks) {
        *mark = mark.take().map(|it| it.without(&registration.name));
        if let Some(mark) = mark {
            batch.add(&["HSET", FENCE_KEY, &mark_field(lock), &mark.text()]);
        }
    }
}

/// Maximum number of attempts to read the fence's state while other gateways keep changing the
/// seals.
const LOOKS_MAX: u32 = 8;

/// Adds a new seal to a transaction, and records the guard rules from which the rights of holders'
/// users are derived.
pub(crate) fn seal(batch: &mut Batch, rules: &Both) {
    let seal = format!("{:032x}", rand::random::<u128>());
    let rules = rules.user.as_deref().unwrap_or_default();
    batch.add(&["HSET", FENCE_KEY, "seal", &seal, "rules", rules]);
    let key = format!("~{seal}");
    batch.add(&["ACL", "SETUSER", SEAL_USER, "resetkeys", &key]);
}

pub(crate) fn locks(set: &TicketSet) -> Vec<&LockName> {
    set.tickets().iter().map(|ticket| &ticket.lock).collect()
}
