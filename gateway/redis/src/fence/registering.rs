//! The Redis transactions that admit a connection and that release its tickets.
//!
//! Shutting out lower tokens and ending their writes in flight are one step here, because the
//! server runs one command at a time. After the transaction, each holder's user with a lower token
//! has lost its write access, and its blocked commands have been ended. Those must be ended because
//! the server checked their rights before they blocked. Only [`module_writes`] need a second step,
//! and the mark lists the older users until that is done.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use gateway_core::net::upstream::CallError;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::set::TicketSet;
use lockd_protocol::types::LockName;

use super::acl::{self, app_of, connection_of};
use super::hash::{Connected, Registration, locks, seal, unlist};
use super::mark::{Mark, Registered};
use super::profile::Profile;
use super::state::mark_field;
use super::{module_writes, rule_change};
use crate::config::RedisConfig;
use crate::rules::FENCE_KEY;
use crate::wire::link::{Batch, Link};

/// Returns the locks of a ticket set, followed by the other locks from the connection's previous
/// admission.
pub(crate) fn locks_of<'a>(
    set: &'a TicketSet,
    earlier: Option<&'a Registration>,
) -> Vec<&'a LockName> {
    let mut all = locks(set);
    for ticket in earlier.iter().flat_map(|earlier| earlier.set.tickets()) {
        if !all.contains(&&ticket.lock) {
            all.push(&ticket.lock);
        }
    }
    all
}

fn admitted(raises: bool) -> Admitted {
    match raises {
        true => Admitted::Advanced,
        false => Admitted::Done,
    }
}

/// Builds the Redis commands of one admission. Without a `new` user for the holder, it only shuts
/// out lower tokens.
pub(crate) struct Admission<'a> {
    pub(crate) config: &'a RedisConfig,
    pub(crate) profile: &'a Profile,
    pub(crate) new: Option<&'a Registration>,
    pub(crate) earlier: Option<&'a Registration>,
}

impl Admission<'_> {
    /// Admits a set of tickets in a Redis transaction of its own. Used for the cases that a batch
    /// of admissions does not handle.
    pub(crate) async fn admit_over(
        &self,
        c: &mut Connected,
        set: &TicketSet,
    ) -> Result<Admitted, CallError> {
        let (config, profile) = (self.config, self.profile);
        c.sweep_if_due().await?;
        let all = locks_of(set, self.earlier);
        let (mut advances, mut drained) = (false, Vec::new());
        loop {
            let state = c.look(&all).await?;
            state.require_rules(config)?;
            if state.rules.differ() {
                rule_change::apply(c, config, profile).await?;
                continue;
            }
            let Some((era, _)) = state.era else {
                return Ok(Admitted::Unseeded);
            };
            // Check all tickets of the set before revoking any older holder's access.
            if let Some(answer) = state.obstacle(set, &state.marks) {
                return Ok(answer);
            }
            let mut change = self.change(set, &all, state.marks.clone(), era)?;
            change.below.retain(|one| !drained.contains(one));
            let mut batch = closing(&mut c.link, config, profile, &change.below).await?;
            if profile.unusual.writes_late && !change.below.is_empty() {
                // Raise the marks in the transaction that revokes access, because only the marks
                // tell a refused client that it is stale.
                raise_in(&mut batch, set, state.marks);
                seal(&mut batch, &state.rules);
                let names: Vec<_> = change.below.iter().map(|one| one.name.as_str()).collect();
                if module_writes::revoke_and_end(c, batch, &names).await? {
                    drained.extend(change.below);
                    advances |= change.raises;
                }
                continue;
            }
            self.register_in(&mut batch, change.marks);
            seal(&mut batch, &state.rules);
            if c.transact(&batch).await? {
                c.admitted();
                return Ok(admitted(advances || change.raises));
            }
        }
    }

    /// Adds all commands of this admission to a Redis transaction. `marks` are those of the locks
    /// in `all`, and must permit the admission; they are updated. Changes nothing and returns
    /// `None` if the admission needs more than one transaction.
    pub(crate) fn add_to(
        &self,
        batch: &mut Batch,
        set: &TicketSet,
        all: &[&LockName],
        marks: &mut [Option<Mark>],
        era: Era,
    ) -> Option<Admitted> {
        let change = self.change(set, all, marks.to_vec(), era).ok()?;
        let rights = |name: &str| self.profile.reader(self.config, app_of(name)?);
        let is_usual = |one: &Registered| rights(&one.name).is_some();
        let drains_modules = self.profile.unusual.writes_late && !change.below.is_empty();
        if drains_modules || !change.below.iter().all(is_usual) {
            return None;
        }
        close_in(batch, &change.below, rights);
        for (lock, mark) in all.iter().zip(marks) {
            if let Some((_, changed)) = change.marks.iter().find(|(of, _)| of == lock) {
                *mark = Some(changed.clone());
            }
        }
        self.register_in(batch, change.marks);
        Some(admitted(change.raises))
    }

    /// Computes the marks after this admission.
    fn change<'l>(
        &self,
        set: &'l TicketSet,
        all: &[&'l LockName],
        marks: Vec<Option<Mark>>,
        era: Era,
    ) -> Result<Change<'l>, CallError> {
        let name = self.new.map(|new| new.name.as_str());
        let earlier = self.earlier.map(|earlier| earlier.name.as_str());
        let (mut change, mut marks) = (Change::default(), marks.into_iter());
        for ticket in set.tickets() {
            let before = marks.next().flatten();
            change.raises |= before.as_ref().is_some_and(|it| it.token < ticket.token);
            let admitted = Mark::admit(before, ticket.token, era, name, earlier);
            let (mark, lower) = admitted.map_err(|full| CallError::Failed(full.to_string()))?;
            change.marks.push((&ticket.lock, mark));
            change.below.extend(lower);
        }
        for (lock, mark) in all.iter().copied().skip(set.tickets().len()).zip(marks) {
            if let (Some(mark), Some(earlier)) = (mark, earlier) {
                change.marks.push((lock, mark.without(earlier)));
            }
        }
        Ok(change)
    }

    /// Adds the commands that write the marks and replace the rights from the connection's previous
    /// admission with the new ones.
    fn register_in(&self, batch: &mut Batch, marks: Vec<(&LockName, Mark)>) {
        let (config, name) = (self.config, self.new.map(|new| &new.name));
        if let Some(earlier) = self.earlier.filter(|earlier| Some(&earlier.name) != name) {
            let rights = self.profile.reader(config, &earlier.app);
            strip_in(batch, &earlier.name, rights.unwrap_or_default());
        }
        for (lock, mark) in marks {
            batch.add(&["HSET", FENCE_KEY, &mark_field(lock), &mark.text()]);
        }
        // The lookup of the application succeeds, because sessions request admission only for
        // configured applications.
        if let Some((new, user)) = self.new.and_then(|new| Some((new, config.app(&new.app)?))) {
            let mut rules = vec!["reset".into(), "on".into(), format!(">{}", new.password)];
            rules.extend(self.profile.rights(config, user, locks(&new.set)));
            batch.set_user(&new.name, &rules);
        }
    }
}

/// The effect of an admission on the fence's state.
#[derive(Default)]
struct Change<'l> {
    marks: Vec<(&'l LockName, Mark)>,
    /// The users of holders with lower tokens, which lose their write access in this admission.
    below: Vec<Registered>,
    /// Whether the admission raises an existing mark of at least one lock.
    raises: bool,
}

/// Raises the marks, but keeps the users of lower tokens listed in them until those users' writes
/// in flight have ended.
fn raise_in(batch: &mut Batch, set: &TicketSet, marks: Vec<Option<Mark>>) {
    for (ticket, mark) in set.tickets().iter().zip(marks) {
        if let Some(mut mark) = mark {
            mark.token = ticket.token;
            batch.add(&["HSET", FENCE_KEY, &mark_field(&ticket.lock), &mark.text()]);
        }
    }
}

/// Takes the tickets away from a holder's temporary user. Its connection keeps the application's
/// rights.
pub(crate) async fn release(
    c: &mut Connected,
    config: &RedisConfig,
    profile: &Profile,
    registration: &Registration,
) -> Result<(), CallError> {
    loop {
        let mut state = c.look(&locks(&registration.set)).await?;
        let installed = state.rules.user.as_ref();
        let app = &registration.app;
        let rights = match installed.is_some_and(|rules| *rules != config.rules) {
            // Use the rights installed in the server, because this gateway's configuration is
            // outdated and may list keys as free that are guarded now.
            true => installed_rights(&mut c.link, app).await?.into(),
            false => reader_rights(&mut c.link, config, profile, app).await?,
        };
        let mut batch = Batch::default();
        strip_in(&mut batch, &registration.name, &rights);
        unlist(&mut batch, registration, &mut state.marks);
        // Modify the fence's hash even if no mark changes: this aborts a delayed admission that
        // `WATCH`es the hash.
        batch.add(&["HSET", FENCE_KEY, "released", ""]);
        if c.transact(&batch).await? {
            return Ok(());
        }
    }
}

/// Builds the commands that revoke the write access of these holders' users and end their blocked
/// commands.
async fn closing(
    link: &mut Link,
    config: &RedisConfig,
    profile: &Profile,
    below: &[Registered],
) -> Result<Batch, CallError> {
    let apps: BTreeSet<&str> = below.iter().filter_map(|one| app_of(&one.name)).collect();
    let mut rights = BTreeMap::<&str, Cow<'_, [String]>>::new();
    for app in apps {
        rights.insert(app, reader_rights(link, config, profile, app).await?);
    }
    let mut batch = Batch::default();
    let rights = |name: &str| Some(&**rights.get(app_of(name)?)?);
    close_in(&mut batch, below, rights);
    Ok(batch)
}

/// Adds the commands of [`closing`], which revoke older holders' write access. `rights` looks up
/// the rights of such a holder's application.
fn close_in<'r>(
    batch: &mut Batch,
    below: &[Registered],
    rights: impl Fn(&str) -> Option<&'r [String]>,
) {
    for Registered { name, .. } in below {
        strip_in(batch, name, &acl::stale(rights(name).unwrap_or_default()));
    }
    for connection in below.iter().filter_map(|one| connection_of(&one.name)) {
        batch.add(&["CLIENT", "UNBLOCK", &connection.to_string(), "ERROR"]);
    }
}

/// Returns an application's rights without a ticket. Another gateway's application is looked up in
/// the server.
async fn reader_rights<'p>(
    link: &mut Link,
    config: &RedisConfig,
    profile: &'p Profile,
    app: &str,
) -> Result<Cow<'p, [String]>, CallError> {
    Ok(match profile.reader(config, app) {
        Some(rights) => rights.into(),
        None => installed_rights(link, app).await?.into(),
    })
}

async fn installed_rights(link: &mut Link, app: &str) -> Result<Vec<String>, CallError> {
    Ok(acl::rights_of(&link.ask(&["ACL", "GETUSER", app]).await?))
}

/// Revokes write access with a command that cannot fail, then grants the application's `rights`.
pub(crate) fn strip_in(batch: &mut Batch, name: &str, rights: &[String]) {
    batch.set_user(name, acl::STRIPPED);
    if !rights.is_empty() {
        let rules = ["on"].into_iter().chain(rights.iter().map(String::as_str));
        batch.set_user(name, &rules.collect::<Vec<_>>());
    }
}
