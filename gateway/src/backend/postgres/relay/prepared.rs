//! Tracks a session's prepared statements that present tickets or control its transaction. No I/O.

use std::collections::HashMap;

use super::local_tickets::Deferred;
use crate::backend::postgres::wire::statement::control::{self, Control, Deallocation, Kind};
use crate::limits::TICKET_STATEMENTS_MAX;

/// A prepared statement that the gateway acts on at each Bind.
#[derive(Debug)]
pub(crate) enum Prepared {
    /// A prepared `SET fence.ticket`, which presents tickets for the session.
    SessionTickets {
        tickets: String,
        /// Whether the tickets were just presented by the Parse message, so that the first Bind
        /// need not present them again.
        is_fresh: bool,
    },
    LocalTickets(Deferred),
    Control(Control),
}

/// Prepared statements by name, at most [`TICKET_STATEMENTS_MAX`].
#[derive(Debug, Default)]
pub(crate) struct PreparedStatements {
    by_name: HashMap<Vec<u8>, Prepared>,
    /// Whether a statement that is no query was not remembered, for lack of room.
    is_incomplete: bool,
}

impl PreparedStatements {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&Prepared> {
        self.by_name.get(name)
    }

    /// Whether there is room to remember a prepared statement of this name.
    pub(crate) fn has_room_for(&self, name: &[u8]) -> bool {
        self.by_name.len() < TICKET_STATEMENTS_MAX || self.by_name.contains_key(name)
    }

    pub(crate) fn insert(&mut self, name: &[u8], prepared: Prepared) {
        self.by_name.insert(name.to_vec(), prepared);
    }

    pub(crate) fn remove(&mut self, name: &[u8]) {
        self.by_name.remove(name);
    }

    /// Records the Parse of a statement without tickets.
    pub(crate) fn parsed(&mut self, name: &[u8], control: Control) {
        self.remove(name);
        if control == Control::default() {
            return;
        }
        // Half of the capacity for remembered statements is reserved for statements with tickets,
        // and a quarter for statements that end a transaction or reset the session.
        let is_important = control.ends || control.rolls_back_to || control.resets;
        let room = TICKET_STATEMENTS_MAX
            / if is_important || name.is_empty() {
                2
            } else {
                4
            };
        match self.by_name.len() < room {
            true => self.insert(name, Prepared::Control(control)),
            false => self.is_incomplete = true,
        }
    }

    /// Returns the effects of running the prepared statement of this name.
    pub(crate) fn control(&self, name: &[u8]) -> Control {
        match self.get(name) {
            Some(Prepared::Control(control)) => *control,
            Some(Prepared::SessionTickets { .. }) => Control {
                kind: Kind::WithoutSnapshot,
                ..Control::default()
            },
            // Like `LOCK TABLE`, an unknown statement must not get a snapshot in front of it.
            _ if self.is_incomplete => Control {
                kind: Kind::Lock,
                ..Control::default()
            },
            _ => Control::default(),
        }
    }

    /// Returns the names of the deferred statements that a `DEALLOCATE` in `text` names.
    pub(crate) fn deferred_dropped_by(&self, text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        let is_deferred = |name: &[u8]| matches!(self.get(name), Some(Prepared::LocalTickets(_)));
        control::deallocations(text).filter_map(move |deallocation| match deallocation {
            Deallocation::One(name) if !name.is_empty() && is_deferred(&name) => Some(name),
            _ => None,
        })
    }

    /// Records that the client has bound this prepared statement.
    pub(crate) fn bound(&mut self, name: &[u8]) {
        if let Some(Prepared::SessionTickets { is_fresh, .. }) = self.by_name.get_mut(name) {
            *is_fresh = false;
        }
    }

    /// Forgets the prepared statements that SQL commands in `text` drop. Statements that present
    /// session tickets are kept: if the command failed, a later Bind would otherwise leave the
    /// session under its previous tickets.
    pub(crate) fn deallocate(&mut self, text: &[u8]) {
        if self.by_name.is_empty() {
            return;
        }
        for deallocation in control::deallocations(text) {
            self.by_name.retain(|name, prepared| {
                let is_dropped = match &deallocation {
                    Deallocation::All => !name.is_empty(),
                    Deallocation::One(dropped) => dropped == name,
                };
                !is_dropped || matches!(prepared, Prepared::SessionTickets { .. })
            });
        }
    }
}
