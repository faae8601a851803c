//! Reading a snapshot, which may come from a damaged disk or from an untrusted source.

use lockd_protocol::client::runs::Job;
use lockd_protocol::client::{About, Outcome};
use lockd_protocol::limits::{
    ACQUISITIONS_PER_SESSION_MAX, JOBS_MAX, LOCK_DELAY_MAX_MS, PERMITS_MAX, REENTRIES_MAX,
    RUNS_KEPT, SESSION_WINDOW, TTL_MAX_MS, TTL_MIN_MS,
};
use lockd_protocol::{LockName, Millis, Mode, Nonce, Sequence, SessionId};
use thiserror::Error;

use super::{ITEM_BYTES_MAX, Item, MAGIC, VERSION, VERSION_WITH_RUNS};
use crate::limits::SESSIONS_MAX;
use crate::state::acquire::{acquisition, check};
use crate::state::command::Undecodable;
use crate::state::jobs::Packed;
use crate::state::lock::{Closed, Hold, Waiter};
use crate::state::session::{Acquisition, Broken, Session};
use crate::state::{State, check_text, footprint};

/// The reason why bytes are not a valid snapshot of a cell's state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The bytes do not start with the snapshot magic.
    #[error("the file is damaged, or is not a snapshot of lockd's state")]
    Foreign,
    /// The snapshot was written by another version of lockd.
    #[error(
        "the snapshot has version {found}; this program reads versions {VERSION} and \
         {VERSION_WITH_RUNS} only: start the version of lockd that wrote it"
    )]
    Version { found: u8 },
    /// An item of the snapshot cannot be decoded.
    #[error("the snapshot is damaged: item {item} cannot be decoded: {reason:?}")]
    Malformed {
        /// The index of the offending item in the snapshot, counted from 0.
        item: u64,
        /// The error with which decoding the snapshot's item failed.
        reason: Undecodable,
    },
    /// An item of the snapshot violates a limit, or contradicts the items before it.
    #[error(
        "the snapshot is damaged at item {item}: {what}; it cannot be loaded, so an intact copy \
         from another node or backup is needed"
    )]
    Impossible {
        /// The index of the offending item in the snapshot, counted from 0.
        item: u64,
        /// Describes the rule that the snapshot's item violates.
        what: &'static str,
    },
    /// The snapshot has no end marker.
    #[error("the snapshot is damaged: it is truncated after {items} items")]
    Truncated {
        /// The number of items decoded before the snapshot ended prematurely.
        items: u64,
    },
    /// The snapshot has extra bytes after its end marker.
    #[error("the snapshot is damaged: it has data after its end marker")]
    Trailing,
}

/// The parameters with which a session was opened.
struct Opened<'a> {
    nonce: Nonce,
    ttl: Millis,
    identity: &'a str,
    about: About,
}

type Checked = Result<(), &'static str>;

/// A streaming decoder of snapshots.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The buffered bytes of a snapshot item that has not arrived completely.
    rest: Vec<u8>,
    state: State,
    items: u64,
    stage: Stage,
}

/// The section of the snapshot that was decoded last. No item of an earlier section may follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    #[default]
    Nothing,
    Head,
    Counters,
    /// The snapshot's section of sessions, each followed by its stored answers.
    Sessions,
    Holds,
    Waiters,
    Closed,
    Silent,
    Jobs,
    End,
}

impl Decoder {
    /// Decodes the next bytes of the snapshot, which may be split anywhere.
    ///
    /// # Errors
    /// [`SnapshotError`]; the decoder is unusable afterwards.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let mut held = std::mem::take(&mut self.rest);
        held.extend_from_slice(bytes);
        let mut left = held.as_slice();
        if self.stage == Stage::Nothing {
            let Some((version, after)) = check_head(left)? else {
                self.rest = held;
                return Ok(());
            };
            left = after;
            self.state.records_runs = version == VERSION_WITH_RUNS;
            self.stage = Stage::Head;
        }
        while !left.is_empty() {
            if self.stage == Stage::End {
                return Err(SnapshotError::Trailing);
            }
            match postcard::take_from_bytes::<Item<'_>>(left) {
                Ok((item, after)) => {
                    let number = self.items;
                    self.take(item)
                        .map_err(|what| SnapshotError::Impossible { item: number, what })?;
                    left = after;
                }
                Err(Undecodable::Decode(postcard::DecodeError::Pop(_)))
                    if left.len() < ITEM_BYTES_MAX =>
                {
                    break;
                }
                Err(reason) => {
                    let item = self.items;
                    return Err(SnapshotError::Malformed { item, reason });
                }
            }
        }
        let used = held.len() - left.len();
        held.drain(..used);
        self.rest = held;
        Ok(())
    }

    /// Returns the decoded lock state, once all bytes of the snapshot have been fed.
    ///
    /// # Errors
    /// If the end marker is missing.
    pub fn finish(self) -> Result<State, SnapshotError> {
        match self.stage {
            Stage::End => Ok(self.state),
            _ => Err(SnapshotError::Truncated { items: self.items }),
        }
    }

    fn take(&mut self, item: Item<'_>) -> Checked {
        let stage = match item {
            Item::Counters { .. } => Stage::Counters,
            Item::Session { .. } | Item::Answer { .. } | Item::Broken { .. } => Stage::Sessions,
            Item::Hold { .. } => Stage::Holds,
            Item::Waiter { .. } => Stage::Waiters,
            Item::Closed { .. } => Stage::Closed,
            Item::Silent { .. } => Stage::Silent,
            Item::Job(_) => Stage::Jobs,
            Item::End { .. } => Stage::End,
        };
        if stage < self.stage || (self.stage == Stage::Head) != (stage == Stage::Counters) {
            return Err(
                "the sections are not in this order: counters, sessions, holders, waiters, delayed \
                 locks, silent sessions, jobs",
            );
        }
        self.stage = stage;
        match item {
            Item::Counters {
                last_session,
                last_token,
                last_place,
                last_event,
                leadership,
            } => {
                self.state.last_session = last_session;
                self.state.last_token = last_token;
                self.state.last_place = last_place;
                self.state.last_event = last_event;
                self.state.leadership = leadership;
            }
            Item::Session {
                id,
                nonce,
                ttl,
                identity,
                about,
                floor,
            } => {
                let opened = Opened {
                    nonce,
                    ttl,
                    identity,
                    about: about.into_owned(),
                };
                self.session(id, opened, floor)?;
            }
            Item::Answer { sequence, outcome } => self.answer(sequence, outcome.into_owned())?,
            Item::Broken { sequence, broken } => self.broken(sequence, broken.into_owned())?,
            Item::Hold { lock, hold } => self.hold(lock, hold.into_owned())?,
            Item::Waiter { place, waiter } => self.waiter(place, waiter.into_owned())?,
            Item::Closed { lock, closed } => self.closed(lock, closed)?,
            Item::Silent { session, spent } => self.silent(session, spent)?,
            Item::Job(job) => self.job(&job)?,
            Item::End { items } => {
                if items != self.items {
                    return Err("the end marker has another number of items than were read");
                }
                let free = |(place, waiter): (&u64, &Waiter)| {
                    let wants = &waiter.acquire.wants;
                    self.state.choose(wants, *place, false).is_ok()
                };
                if self.state.waiters.iter().any(free) {
                    return Err("a stored waiter is queued for a lock that is free");
                }
                self.state.suspects.0 = self.state.find_suspects();
                for session in self.state.sessions.values_mut() {
                    self.state.accounts.update(session);
                }
            }
        }
        self.items += 1;
        Ok(())
    }

    fn session(&mut self, id: SessionId, opened: Opened<'_>, floor: Sequence) -> Checked {
        let last = self.state.sessions.last_key_value();
        if last.is_some_and(|(last, _)| *last >= id) || id.0 == 0 {
            return Err("the stored sessions are not in order of their IDs");
        }
        if id > self.state.last_session {
            return Err("a stored session's ID is newer than the last ID that was given out");
        }
        if self.state.sessions.len() >= SESSIONS_MAX {
            return Err("there are more sessions than a cell may have");
        }
        let Opened {
            nonce,
            ttl,
            identity,
            about,
        } = opened;
        if !(TTL_MIN_MS..=TTL_MAX_MS).contains(&ttl.0) {
            return Err("a stored session's TTL is outside the valid range");
        }
        check_text("", identity)
            .map_err(|_| "a stored session's identity is too long or has control characters")?;
        let checked = about.check();
        checked.map_err(|_| "a stored session's description or labels are invalid")?;
        let identity = self.state.accounts.intern(identity);
        let mut session = Session::new(nonce, ttl, identity, about);
        session.acknowledge(floor);
        self.state.accounts.add(&mut session);
        if self.state.nonces.insert(nonce, id).is_some() {
            return Err("two stored sessions have the same nonce, which must be unique");
        }
        self.state.sessions.insert(id, Box::new(session));
        Ok(())
    }

    fn answer(&mut self, sequence: Sequence, outcome: Outcome) -> Checked {
        let Some(mut session) = self.state.sessions.last_entry() else {
            return Err("a stored answer to a request belongs to no session");
        };
        let session = session.get_mut();
        let last = session.answers().last_key_value();
        let last = last.map_or(session.floor(), |(last, _)| *last);
        if sequence <= last || sequence > session.window_end() || !session.broken().is_empty() {
            return Err(
                "a stored answer's request number is out of order, or out of its session's window",
            );
        }
        session.answer(sequence, outcome);
        Ok(())
    }

    fn broken(&mut self, sequence: Sequence, broken: Broken) -> Checked {
        if !broken.token.is_valid() || broken.token > self.state.last_token {
            return Err("the record of a `lockd break` has a token that was never given out");
        }
        check_text("", &broken.reason).map_err(
            |_| "the stored reason of a `lockd break` is too long or has control characters",
        )?;
        let Some(mut session) = self.state.sessions.last_entry() else {
            return Err("the record of a `lockd break` belongs to no session");
        };
        let session = session.get_mut();
        let last = session.broken().last_key_value();
        if last.is_some_and(|(last, _)| *last >= sequence) || sequence > session.window_end() {
            return Err(
                "the request number in the record of a `lockd break` is out of order, or out of \
                 its session's window",
            );
        }
        if session.broken().len() >= ACQUISITIONS_PER_SESSION_MAX {
            return Err("a stored session has more acquisitions than the limit allows");
        }
        session.note_broken(sequence, broken);
        Ok(())
    }

    fn hold(&mut self, name: LockName, hold: Hold) -> Checked {
        if !hold.token.is_valid() || hold.token > self.state.last_token {
            return Err("a stored lock's token was never given out");
        }
        check_hold(&hold)?;
        let version = hold.metadata().map(|metadata| metadata.version.0);
        if version.is_some_and(|version| version == 0 || version > self.state.last_event.0) {
            return Err("a stored lock has metadata of a version that was never given out");
        }
        let last = self.state.locks.last_key_value();
        if last.is_some_and(|(last, _)| *last > name) {
            return Err("the stored lock holders are not in order of their locks' names");
        }
        let new = last.is_none_or(|(last, _)| *last < name);
        let lock = self.state.locks.entry(name.clone()).or_default();
        if !new
            && lock
                .holds
                .last()
                .is_some_and(|last| last.token >= hold.token)
        {
            return Err("the stored holders of a lock are not in order of their tokens");
        }
        if !lock.has_room(hold.mode) || lock.holds.is_slot_taken(hold.slot) {
            return Err("a stored lock has holders that exclude each other");
        }
        for (n, acquire) in hold.acquisitions().enumerate() {
            let session = self.session_of(hold.session)?;
            if n > 0 && session.acquisitions().contains_key(&acquire) {
                return Err("a stored acquisition's request number is taken by another one");
            }
            let known = session.acquisitions().get(&acquire);
            let mut held: Vec<_> = known
                .into_iter()
                .flat_map(Acquisition::held)
                .map(|(lock, token)| (lock.clone(), token))
                .collect();
            let at = held.partition_point(|(_, token)| *token < hold.token);
            if held.get(at).is_some_and(|(_, token)| *token == hold.token) {
                return Err("the same token is stored twice");
            }
            held.insert(at, (name.clone(), hold.token));
            let new = held.len() == 1;
            self.note(hold.session, acquire, acquisition(held), new)?;
            self.session_of(hold.session)?
                .note_owner(hold.owner(), |owned| {
                    owned.held.insert(acquire);
                });
        }
        let session = self.session_of(hold.session)?;
        if hold.breaking().is_some() {
            session.breaking.extend(hold.acquisitions());
        }
        session.bytes.add(footprint::hold(&hold));
        if let Some(lock) = self.state.locks.get_mut(&name) {
            lock.holds.push(hold);
            self.state.hold_count += 1;
        }
        Ok(())
    }

    fn waiter(&mut self, place: u64, waiter: Waiter) -> Checked {
        let last = self.state.waiters.last_key_value();
        let last = last.map_or(0, |(last, _)| *last);
        if place <= last || place > self.state.last_place {
            return Err(
                "a stored waiter's place in the queue is out of order, or was never given out",
            );
        }
        check(&waiter.acquire).map_err(|_| "a stored waiter's request for a lock is invalid")?;
        let (id, sequence) = (waiter.session, waiter.sequence);
        self.note(id, sequence, Acquisition::Queued(place), true)?;
        self.session_of(id)?.note_owner(waiter.owner(), |owned| {
            owned.places.insert(place);
        });
        self.session_of(id)?
            .bytes
            .add(footprint::waiter(&waiter.acquire));
        self.state.enter_queues(place, waiter.acquire.wants.each());
        self.state.waiters.insert(place, waiter);
        Ok(())
    }

    fn closed(&mut self, lock: LockName, closed: Closed) -> Checked {
        let last = self.state.closed.last_key_value();
        if last.is_some_and(|(last, _)| *last >= lock) {
            return Err("the stored delays after expiry are not in order of their locks' names");
        }
        let span = (1..=LOCK_DELAY_MAX_MS).contains(&closed.span.0);
        if !span || !closed.token.is_valid() || closed.token > self.state.last_token {
            return Err(
                "a lock's stored delay after expiry is zero, is longer than the limit, or belongs \
                 to no grant",
            );
        }
        self.state.closed.insert(lock, closed);
        Ok(())
    }

    fn silent(&mut self, session: SessionId, spent: Millis) -> Checked {
        let last = self.state.silent.last_key_value();
        if last.is_some_and(|(last, _)| *last >= session) {
            return Err(
                "the stored times since each session's last renewal are not in order of session \
                 IDs",
            );
        }
        let ttl = self.state.session_ttl(session);
        if ttl.is_none_or(|ttl| spent > ttl) {
            return Err(
                "a session that is stored as not renewed does not exist, or has not been renewed \
                 for longer than its TTL",
            );
        }
        self.state.silent.insert(session, spent);
        Ok(())
    }

    fn job(&mut self, job: &Job) -> Checked {
        let state = &mut self.state;
        if !state.records_runs || state.jobs.len() >= JOBS_MAX {
            return Err("there are more jobs than a snapshot of this version may have");
        }
        if state.jobs.keys().next_back() >= Some(&job.name) {
            return Err("the stored jobs are not in order of their names");
        }
        let is_sorted = job.runs.is_sorted_by(|new, old| new.token > old.token);
        if !is_sorted || !(1..=RUNS_KEPT).contains(&job.runs.len()) {
            return Err("a stored job has no runs, too many, or runs that are out of order");
        }
        for run in job.runs.iter().chain(&job.last_success) {
            if !run.token.is_valid() || run.token > state.last_token {
                return Err("a stored run's token was never given out");
            }
            let texts = check_text("", &run.host).and(check_text("", &run.identity));
            texts.map_err(|_| "a stored run's host or identity is invalid")?;
        }
        state.jobs.insert(job.name.clone(), Packed::new(job));
        Ok(())
    }

    fn session_of(&mut self, id: SessionId) -> Result<&mut Session, &'static str> {
        let session = self.state.sessions.get_mut(&id);
        session
            .map(|session| &mut **session)
            .ok_or("a stored holder or waiter belongs to no session")
    }

    /// Adds an acquisition to its session, after checking the session's limits.
    fn note(
        &mut self,
        session: SessionId,
        acquire: Sequence,
        acquisition: Acquisition,
        new: bool,
    ) -> Checked {
        let session = self.session_of(session)?;
        let known = session.acquisitions().contains_key(&acquire);
        let all = session.acquisitions().len() + session.broken().len();
        if !known && all >= ACQUISITIONS_PER_SESSION_MAX {
            return Err("a stored session has more acquisitions than the limit allows");
        }
        let over =
            session.answers().contains_key(&acquire) || session.broken().contains_key(&acquire);
        if (new && known) || over || acquire > session.window_end() {
            return Err(
                "a stored acquisition's request number is taken, or out of its session's window",
            );
        }
        session.add(acquire, acquisition);
        Ok(())
    }
}

fn check_hold(hold: &Hold) -> Checked {
    if matches!(hold.mode, Mode::Permit { of } if hold.slot >= of.min(PERMITS_MAX)) {
        return Err("a stored holder has a semaphore permit that does not exist");
    }
    let Some(more) = &hold.more else {
        return Ok(());
    };
    for text in [&more.owner, &more.breaking].into_iter().flatten() {
        check_text("", text).map_err(|_| {
            "a stored owner name or reason for `lockd break` is too long or has control characters"
        })?;
    }
    if more.reentries.len() > REENTRIES_MAX as usize || more.delay.0 > LOCK_DELAY_MAX_MS {
        return Err(
            "a stored holder has more re-entries or a longer delay after expiry than the limits \
             allow",
        );
    }
    if more.owner.is_none() && !more.reentries.is_empty() {
        return Err("a stored holder without owner name has re-entries, which need one");
    }
    Ok(())
}

/// Returns the header's version and the bytes after it, or `None` if the header is incomplete.
fn check_head(bytes: &[u8]) -> Result<Option<(u8, &[u8])>, SnapshotError> {
    let there = bytes.len().min(MAGIC.len());
    if bytes[..there] != MAGIC[..there] {
        return Err(SnapshotError::Foreign);
    }
    match bytes.get(MAGIC.len()) {
        None => Ok(None),
        Some(&found @ (VERSION | VERSION_WITH_RUNS)) => {
            Ok(Some((found, &bytes[MAGIC.len() + 1..])))
        }
        Some(&found) => Err(SnapshotError::Version { found }),
    }
}

const _: () = assert!(SESSION_WINDOW > 0 && ITEM_BYTES_MAX > MAGIC.len() + 1);
