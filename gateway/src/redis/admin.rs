//! The gateway's calls to the fence in a Redis server, over connections of its own: to make, strip
//! and forget registrations. Decides nothing that the fence's core decides.
//!
//! To close an epoch and to drain it is one step here. The server does one thing at a time: when
//! the transaction has been done, each registration with a lower token has lost its write access,
//! and clients blocked under one have been unblocked. Only what modules write ([`module_writes`]) needs a
//! second step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};

use lockd_protocol::types::{LockName, Token};
use tokio::sync::Mutex;

use super::acl::{self, REGISTRATION};
use super::commands::Unusual;
pub use super::hash::LockMark;
use super::hash::{
    Connected, OTHER_RULES, OTHER_RULES_REMEDY, Registration, State, connection_of, locks,
    mark_field, seal,
};
use super::keys::FENCE_KEY;
use super::link::{Batch, Link, refused};
use super::mark::{Mark, Registered};
use super::module_writes;
use crate::admission::Fence;
use crate::config::{RedisConfig, RedisUser};
use crate::fence::admission::{Admitted, Era};
use crate::fence::refusal::Refusal;
use crate::fence::set::{Shown, TicketSet};
use crate::fence::{Standing, standing};
use crate::limits::ADMIN_CALL_TIMEOUT;
use crate::telemetry::Telemetry;
use crate::upstream::{CallError, Target};

/// The gateway's own connections.
pub struct Admin {
    /// For what changes the fence, one after the other.
    link: Mutex<Option<Connected>>,
    /// For reading the fence, so that refused clients do not delay admissions.
    looking: Mutex<Option<Connected>>,
    target: Target,
    config: RedisConfig,
    /// What was last learned of the server's modules.
    unusual: RwLock<Arc<Unusual>>,
    telemetry: Arc<Telemetry>,
}

/// What can be asked of the fence. Each may be repeated.
#[derive(Clone, Copy)]
enum Request<'a> {
    Look(&'a [&'a LockName]),
    Admit(&'a Registering<'a>, &'a TicketSet),
    Strip(&'a str),
    Forget(&'a Registration),
    BeginEra,
    SetHorizon(Era, Token),
    Seed(Era, &'a Shown),
    Marks(usize),
    Highest,
}

/// What came of it.
enum Answer {
    State(State),
    Admitted(Admitted),
    Done,
    Era(Era),
    Marks(Vec<LockMark>),
    Highest(Token),
}

impl Admin {
    pub(super) fn new(config: &RedisConfig, target: Target, telemetry: Arc<Telemetry>) -> Admin {
        Admin {
            link: Mutex::new(None),
            looking: Mutex::new(None),
            target,
            config: config.clone(),
            unusual: RwLock::new(Arc::new(Unusual {
                // Unless the server says otherwise.
                writes_late: true,
                ..Unusual::default()
            })),
            telemetry,
        }
    }

    /// The server has these modules' commands.
    pub(super) fn learn(&self, unusual: Unusual) {
        let mut known = self.unusual.write().unwrap_or_else(PoisonError::into_inner);
        *known = Arc::new(unusual);
    }

    fn unusual(&self) -> Arc<Unusual> {
        let known = self.unusual.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&known)
    }

    /// Ends all registrations if the fence's memory was set back, since older ones may have their
    /// rights again: an access list that is loaded from a file has what was saved there.
    pub(super) async fn end_what_was_set_back(&self) -> Result<bool, CallError> {
        let Answer::State(state) = self.call(Request::Look(&[])).await? else {
            return Err(mismatched());
        };
        if !state.is_set_back() {
            return Ok(false);
        }
        self.call(Request::BeginEra).await?;
        Ok(true)
    }

    /// The configured user of this name.
    pub(super) fn user(&self, name: &str) -> Option<&RedisUser> {
        self.config.users.iter().find(|user| user.name == name)
    }

    /// Takes a registration's writes away. Its connection goes on with its application's rights.
    pub(super) async fn strip(&self, registration: &Registration) -> Result<(), CallError> {
        self.call(Request::Strip(&registration.name))
            .await
            .map(drop)
    }

    /// A registration has ended: its user goes, and a connection that still is that user.
    pub(super) async fn forget(&self, registration: &Registration) -> Result<(), CallError> {
        self.call(Request::Forget(registration)).await.map(drop)
    }

    /// Why is this connection refused a key: has one of its tickets gone stale?
    pub(super) async fn stale(&self, set: &TicketSet) -> Result<Option<Refusal>, CallError> {
        let Answer::State(state) = self.call(Request::Look(&locks(set))).await? else {
            return Ok(None);
        };
        let mut tickets = set.tickets().iter().zip(state.marks);
        Ok(tickets.find_map(
            |(ticket, mark)| match standing(Some(mark?.token), ticket.token) {
                Standing::Stale { needed } => Some(Refusal::Stale {
                    lock: ticket.lock.clone(),
                    shown: ticket.token,
                    needed: Some(needed),
                }),
                Standing::Current | Standing::Newer => None,
            },
        ))
    }

    /// Whether any session may still write under a lower token of this lock.
    pub(super) async fn is_behind(&self, shown: &Shown) -> Result<bool, CallError> {
        let Answer::State(state) = self.call(Request::Look(&[&shown.lock])).await? else {
            return Err(mismatched());
        };
        let mark = state.marks.into_iter().flatten().next();
        let has_lower = |mark: &Mark| mark.registered.iter().any(|one| one.token < shown.token);
        Ok(mark.is_some_and(|mark| mark.token < shown.token || has_lower(&mark)))
    }

    /// The marks, in order of lock.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn marks(&self, most: usize) -> Result<Vec<LockMark>, CallError> {
        let mut marks = match self.call(Request::Marks(most)).await? {
            Answer::Marks(marks) => marks,
            _ => Vec::new(),
        };
        marks.sort_by(|a, b| a.lock.cmp(&b.lock));
        Ok(marks)
    }

    /// The highest token that was ever admitted.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn highest(&self) -> Result<Token, CallError> {
        match self.call(Request::Highest).await? {
            Answer::Highest(token) => Ok(token),
            _ => Err(mismatched()),
        }
    }

    /// Whether the server can be reached and the fence be used.
    ///
    /// # Errors
    /// [`CallError`] says why not.
    pub async fn ping(&self) -> Result<(), CallError> {
        self.call(Request::Look(&[])).await.map(drop)
    }

    /// Has something done over a connection, connecting if need be, and once more if it broke.
    /// Whatever does not come to its end takes the connection with it.
    async fn call(&self, request: Request<'_>) -> Result<Answer, CallError> {
        let link = match request {
            Request::Look(_) | Request::Marks(_) | Request::Highest => &self.looking,
            _ => &self.link,
        };
        let mut place = link.lock().await;
        let mut broken = None;
        for _ in 0..2 {
            let attempt = async {
                let mut connected = match place.take() {
                    Some(connected) => connected,
                    None => self.connect().await?,
                };
                let answer = self.perform(&mut connected, request).await?;
                Ok((answer, connected))
            };
            match tokio::time::timeout(ADMIN_CALL_TIMEOUT, attempt).await {
                Ok(Ok((answer, connected))) => {
                    *place = Some(connected);
                    return Ok(answer);
                }
                Ok(Err(CallError::Broken(reason))) => broken = Some(reason),
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(CallError::Timeout),
            }
        }
        Err(CallError::Broken(broken.unwrap_or_default()))
    }

    async fn perform(&self, c: &mut Connected, request: Request<'_>) -> Result<Answer, CallError> {
        Ok(match request {
            Request::Look(locks) => Answer::State(c.look(locks).await?),
            Request::Admit(registering, set) => {
                Answer::Admitted(registering.admit_over(c, set).await?)
            }
            Request::Strip(name) => {
                let mut batch = Batch::default();
                let app = app_of(name).unwrap_or_default();
                let rights = self.rights_without(&mut c.link, app).await?;
                strip_in(&mut batch, name, &rights);
                // The first suffices, and cannot fail for what is in the configuration.
                c.link.send(&batch).await?.first().map_or(Ok(()), refused)?;
                Answer::Done
            }
            Request::Forget(registration) => {
                c.forget(registration).await?;
                Answer::Done
            }
            Request::BeginEra => Answer::Era(c.begin_era().await?),
            Request::SetHorizon(era, horizon) => {
                c.set_horizon(era, horizon).await?;
                Answer::Done
            }
            Request::Seed(era, shown) => {
                c.seed(era, shown).await?;
                Answer::Done
            }
            Request::Marks(most) => Answer::Marks(c.marks(most).await?),
            Request::Highest => Answer::Highest(c.highest().await?),
        })
    }

    async fn connect(&self) -> Result<Connected, CallError> {
        let password = self.config.own_password();
        let link = Link::connect(&self.target, &self.config.user, Some(&password)).await?;
        Ok(Connected::new(link))
    }

    /// What takes the writes of these registrations away, and ends those that wait to be done.
    async fn closing(&self, link: &mut Link, below: &[Registered]) -> Result<Batch, CallError> {
        let apps: BTreeSet<&str> = below.iter().filter_map(|one| app_of(&one.name)).collect();
        let mut rights = BTreeMap::new();
        for app in apps {
            rights.insert(app, self.rights_without(link, app).await?);
        }
        let mut batch = Batch::default();
        for Registered { name, .. } in below {
            let rights = app_of(name).and_then(|app| rights.get(app));
            strip_in(&mut batch, name, rights.map_or(&[][..], Vec::as_slice));
        }
        for connection in below.iter().filter_map(|one| connection_of(&one.name)) {
            batch.add(&["CLIENT", "UNBLOCK", &connection.to_string(), "ERROR"]);
        }
        Ok(batch)
    }

    /// What an application may do without a ticket. Of one that only other gateways are configured
    /// for, the server knows it.
    async fn rights_without(&self, link: &mut Link, app: &str) -> Result<Vec<String>, CallError> {
        match self.user(app) {
            Some(user) => Ok(acl::reader(&self.config, user, &self.unusual())),
            None => Ok(acl::rights_of(&link.ask(&["ACL", "GETUSER", app]).await?)),
        }
    }
}

/// The fence, for one registration to be made, or for none: then what is below is closed only.
pub(super) struct Registering<'a> {
    pub(super) admin: &'a Admin,
    pub(super) new: Option<&'a Registration>,
    /// The same connection's last one.
    pub(super) earlier: Option<&'a Registration>,
}

impl Fence for Registering<'_> {
    type Session = ();
    type Error = CallError;

    fn telemetry(&self) -> &Telemetry {
        &self.admin.telemetry
    }

    async fn admit(&self, (): (), set: &TicketSet, _: i64) -> Result<Admitted, CallError> {
        match self.admin.call(Request::Admit(self, set)).await? {
            Answer::Admitted(admitted) => Ok(admitted),
            _ => Err(mismatched()),
        }
    }

    /// No writer is left in the way: see the module's description.
    async fn evict(&self, (): (), _: &TicketSet) -> Result<i32, CallError> {
        Ok(0)
    }

    async fn begin_era(&self, (): ()) -> Result<Era, CallError> {
        match self.admin.call(Request::BeginEra).await? {
            Answer::Era(era) => Ok(era),
            _ => Err(mismatched()),
        }
    }

    async fn set_horizon(&self, (): (), era: Era, horizon: Token) -> Result<(), CallError> {
        self.admin
            .call(Request::SetHorizon(era, horizon))
            .await
            .map(drop)
    }

    async fn seed(&self, (): (), era: Era, shown: &Shown) -> Result<(), CallError> {
        self.admin.call(Request::Seed(era, shown)).await.map(drop)
    }
}

impl Registering<'_> {
    async fn admit_over(&self, c: &mut Connected, set: &TicketSet) -> Result<Admitted, CallError> {
        c.sweep_if_due().await?;
        let mut all = locks(set);
        let earlier = self
            .earlier
            .map(|earlier| locks(&earlier.set))
            .unwrap_or_default();
        all.extend(
            earlier
                .into_iter()
                .filter(|lock| !locks(set).contains(lock)),
        );
        let (mut advances, mut drained) = (false, Vec::new());
        loop {
            let state = c.look(&all).await?;
            let installed = state.rules.user.as_ref();
            if installed.is_some_and(|rules| *rules != self.admin.config.rules) {
                let text = format!("{OTHER_RULES}: {OTHER_RULES_REMEDY}");
                return Err(CallError::Unsupported(text));
            }
            if state.rules.differ() {
                c.end_other_rules().await?;
                continue;
            }
            let Some((era, horizon)) = state.era else {
                return Ok(Admitted::Unseeded);
            };
            // The whole set is checked before anything is closed.
            if let Some(answer) = unfit(set, &state, era, horizon) {
                return Ok(answer);
            }
            let known = set.tickets().iter().zip(&state.marks);
            let mut known = known.filter_map(|(ticket, mark)| Some((ticket, mark.as_ref()?)));
            let raises = known.any(|(ticket, mark)| mark.token < ticket.token);
            let mut change = self.change(set, &all, state.marks.clone(), era)?;
            change.below.retain(|one| !drained.contains(one));
            let mut closing = self.admin.closing(&mut c.link, &change.below).await?;
            if self.admin.unusual().writes_late && !change.below.is_empty() {
                // In one transaction: only the marks tell a refused client that it is stale.
                raise_in(&mut closing, set, state.marks);
                seal(&mut closing, &state.rules);
                if c.transact(&closing).await? {
                    module_writes::end(&mut c.link, &change.below).await?;
                    drained.extend(change.below);
                    advances |= raises;
                }
                continue;
            }
            let mut transaction = self.transaction(set, closing, change.marks)?;
            seal(&mut transaction, &state.rules);
            if c.transact(&transaction).await? {
                c.admitted();
                return Ok(if advances || raises {
                    Admitted::Advanced
                } else {
                    Admitted::Done
                });
            }
        }
    }

    /// What the marks are after this admission.
    fn change<'l>(
        &self,
        set: &'l TicketSet,
        all: &[&'l LockName],
        marks: Vec<Option<Mark>>,
        era: Era,
    ) -> Result<Change<'l>, CallError> {
        let name = self.new.map(|new| new.name.as_str());
        let earlier = self.earlier.map(|earlier| earlier.name.as_str());
        let (mut fields, mut below) = (Vec::new(), Vec::new());
        let mut marks = marks.into_iter();
        for ticket in set.tickets() {
            let before = marks.next().flatten();
            let admitted = Mark::admit(before, ticket.token, era, name, earlier);
            let (mark, lower) = admitted.map_err(|full| CallError::Server(full.to_string()))?;
            fields.push((&ticket.lock, mark));
            below.extend(lower);
        }
        for (lock, mark) in all.iter().copied().skip(set.tickets().len()).zip(marks) {
            if let (Some(mark), Some(earlier)) = (mark, earlier) {
                fields.push((lock, mark.without(earlier)));
            }
        }
        Ok(Change {
            marks: fields,
            below,
        })
    }

    /// Closes, drains and registers.
    fn transaction(
        &self,
        set: &TicketSet,
        closing: Batch,
        marks: Vec<(&LockName, Mark)>,
    ) -> Result<Batch, CallError> {
        let mut batch = closing;
        if let Some(earlier) = self.earlier {
            let user = self.admin.user(&earlier.app);
            let reader = |user| acl::reader(&self.admin.config, user, &self.admin.unusual());
            strip_in(
                &mut batch,
                &earlier.name,
                &user.map(reader).unwrap_or_default(),
            );
        }
        for (lock, mark) in marks {
            batch.add(&["HSET", FENCE_KEY, &mark_field(lock), &mark.text()]);
        }
        let Some(new) = self.new else {
            return Ok(batch);
        };
        let Some(user) = self.admin.user(&new.app) else {
            return Err(CallError::Server(
                "the application's user is not configured".into(),
            ));
        };
        let rights = acl::writer(&self.admin.config, user, &self.admin.unusual(), set);
        let password = format!(">{}", new.password);
        set_user(
            &mut batch,
            &new.name,
            &["reset".into(), "on".into(), password],
            &rights,
        );
        Ok(batch)
    }
}

/// What an admission changes in the fence's memory.
struct Change<'l> {
    marks: Vec<(&'l LockName, Mark)>,
    /// Registrations of lower tokens, which may write nothing afterwards.
    below: Vec<Registered>,
}

/// Raises the marks, and keeps the lower registrations in them until these are drained.
fn raise_in(batch: &mut Batch, set: &TicketSet, marks: Vec<Option<Mark>>) {
    for (ticket, mark) in set.tickets().iter().zip(marks) {
        if let Some(mut mark) = mark {
            mark.token = ticket.token;
            batch.add(&["HSET", FENCE_KEY, &mark_field(&ticket.lock), &mark.text()]);
        }
    }
}

/// Why this set cannot be admitted as things stand.
fn unfit(set: &TicketSet, state: &State, era: Era, horizon: Token) -> Option<Admitted> {
    set.tickets()
        .iter()
        .zip(&state.marks)
        .find_map(|(ticket, mark)| {
            let mark = mark.as_ref();
            let stale = standing(mark.map(|mark| mark.token), ticket.token);
            if let Standing::Stale { needed } = stale {
                return Some(Admitted::Stale {
                    lock: ticket.lock.clone(),
                    shown: ticket.token,
                    needed,
                });
            }
            let whole = mark.is_some_and(|mark| mark.era == era);
            (!whole && ticket.token <= horizon).then(|| Admitted::Unknown(era, ticket.clone()))
        })
}

/// Each request has one kind of answer.
fn mismatched() -> CallError {
    CallError::Server("an answer to something else".into())
}

/// First what cannot fail and suffices, then what the application may do without a ticket.
fn strip_in(batch: &mut Batch, name: &str, rights: &[String]) {
    let bare = ["ACL", "SETUSER", name].into_iter();
    let bare = bare.chain(acl::STRIPPED.iter().copied());
    batch.add(&bare.collect::<Vec<_>>());
    if !rights.is_empty() {
        set_user(batch, name, &["on".to_owned()], rights);
    }
}

fn set_user(batch: &mut Batch, name: &str, first: &[String], rights: &[String]) {
    let command = ["ACL", "SETUSER", name].map(str::to_owned);
    let arguments: Vec<_> = command.iter().chain(first).chain(rights).collect();
    batch.add(&arguments);
}

/// The application in a registration's name.
fn app_of(name: &str) -> Option<&str> {
    name.strip_prefix(REGISTRATION)?.split(':').next()
}
