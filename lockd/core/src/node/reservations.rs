//! The bytes that a leader has admitted, and whose commands it has not applied yet.
//!
//! Without them, a burst would pass the quotas as a whole, because each of its requests is checked
//! against the state before the burst.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use lockd_protocol::{Nonce, Sequence, SessionId};

use crate::state::Effect;

/// Identifies a client's command, and all its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CommandId {
    Open(Nonce),
    Request(SessionId, Sequence),
}

#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Reservations {
    commands: BTreeMap<CommandId, (Arc<str>, u64)>,
    identities: BTreeMap<Arc<str>, u64>,
    total: u64,
}

impl Reservations {
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn of_identity(&self, identity: &str) -> u64 {
        self.identities.get(identity).copied().unwrap_or(0)
    }

    /// Returns whether an earlier copy of the command has reserved at least these bytes.
    pub(super) fn cover(&self, command: CommandId, bytes: u64) -> bool {
        let reserved = self.commands.get(&command);
        reserved.is_some_and(|(_, reserved)| *reserved >= bytes)
    }

    /// Reserves bytes for a command. Its copies share one reservation, because only one runs.
    pub(super) fn reserve(&mut self, command: CommandId, identity: Arc<str>, bytes: u64) {
        let (identity, reserved) = self.commands.entry(command).or_insert((identity, 0));
        let more = bytes.saturating_sub(*reserved);
        *reserved += more;
        *self.identities.entry(Arc::clone(identity)).or_default() += more;
        self.total += more;
    }

    /// Ends the reservations of the commands that an applied entry has answered or made void.
    pub(super) fn applied(&mut self, effects: &[Effect]) {
        for effect in effects {
            match *effect {
                Effect::Opened { nonce, .. } => self.end(CommandId::Open(nonce)),
                Effect::Reply {
                    session, sequence, ..
                } => self.end(CommandId::Request(session, sequence)),
                Effect::Ended { session, .. } => {
                    let id = |sequence| CommandId::Request(session, Sequence(sequence));
                    while let Some((next, _)) = self.commands.range(id(0)..=id(u64::MAX)).next() {
                        self.end(*next);
                    }
                }
                _ => {}
            }
        }
    }

    fn end(&mut self, command: CommandId) {
        let Some((identity, bytes)) = self.commands.remove(&command) else {
            return;
        };
        self.total -= bytes;
        if let Entry::Occupied(mut reserved) = self.identities.entry(identity) {
            *reserved.get_mut() -= bytes;
            if *reserved.get() == 0 {
                reserved.remove();
            }
        }
    }
}
