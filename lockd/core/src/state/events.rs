//! Numbered lock events (a grant begins, changes or ends), and the metadata of grants.
//!
//! Metadata belongs to a grant and ends with it. Its version is the number of the event that set
//! it, so no version is used twice, even across holders.

use lockd_protocol::client::{Change, Event, Holder, Metadata, Outcome, Value};
use lockd_protocol::{EventNumber, LockName, Sequence, SessionId, Token};

use super::lock::Hold;
use super::{Effect, State, footprint};

#[cfg_attr(feature = "sim", planted::bugs)]
impl State {
    /// Returns the number of the last lock event, such as a grant or release; 0 before the first
    /// one.
    #[must_use]
    pub fn last_event(&self) -> EventNumber {
        self.last_event
    }

    /// Returns the number that the next lock event will have.
    pub(super) fn next_event(&self) -> EventNumber {
        self.last_event.next()
    }

    /// Emits a numbered event for watches, which reports a change to the grant that `holder`
    /// describes.
    pub(super) fn tell_change(
        &mut self,
        change: Change,
        holder: Holder,
        effects: &mut Vec<Effect>,
    ) {
        effects.push(event(&mut self.last_event, change, holder));
    }

    /// Replaces the metadata of a grant, if its version matches `expect`.
    pub(super) fn set_metadata(
        &mut self,
        id: SessionId,
        acquire: Sequence,
        token: Token,
        expect: Option<EventNumber>,
        value: Value,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let session = self.sessions.get(&id);
        let acquisition = session.and_then(|session| session.acquisitions().get(&acquire));
        let held = acquisition.and_then(|acquisition| {
            let mut held = acquisition.held();
            held.find(|(_, of)| *of == token)
                .map(|(name, _)| name.clone())
        });
        let Some(name) = held else {
            return Outcome::NotHeld;
        };
        let version = self.next_event();
        let Some(hold) = self.hold_mut(&name, token) else {
            return Outcome::NotHeld;
        };
        let present = hold
            .metadata()
            .map_or(EventNumber(0), |there| there.version);
        let other = expect.is_some_and(|expected| expected != present);
        if other {
            return Outcome::OtherMetadata { version: present };
        }
        let before = footprint::hold(hold);
        hold.more_mut().metadata = Some(Metadata { version, value });
        let (after, holder) = (footprint::hold(hold), hold.holder(&name));
        if let Some(session) = self.sessions.get_mut(&id) {
            session.bytes.subtract(before);
            session.bytes.add(after);
        }
        self.tell_change(Change::MetadataSet, holder, effects);
        Outcome::MetadataSet { version }
    }

    pub(super) fn hold_mut(&mut self, name: &LockName, token: Token) -> Option<&mut Hold> {
        self.locks.get_mut(name)?.holds.get_mut(token)
    }
}

/// Builds the event after `last`, and advances that counter.
pub(super) fn event(last: &mut EventNumber, change: Change, holder: Holder) -> Effect {
    *last = last.next();
    Effect::Changed(Event {
        number: *last,
        change,
        holder,
    })
}

impl Hold {
    /// Returns the grant as a watch reports it.
    pub(super) fn holder(&self, lock: &LockName) -> Holder {
        Holder {
            lock: lock.clone(),
            token: self.token,
            session: self.session,
            mode: self.mode,
            slot: self.slot,
            metadata: self.metadata().cloned(),
        }
    }
}
