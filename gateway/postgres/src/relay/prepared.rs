//! Remembers a session's prepared statements or portals, except for those of ordinary queries.
//!
//! A Parse, Bind or Close may fail or be skipped. So its change stays pending until the server has
//! answered it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::expected::Position;
use super::local_tickets::TicketStatement;
use super::transaction::Step;
use crate::limits::{
    IDLE_QUEUE_ENTRIES_MAX, PENDING_NAMES_MAX, REMEMBERED_NAMES_MAX, TICKET_STATEMENTS_MAX,
};
use crate::wire::messages::significant;
use crate::wire::statement::control::{Deallocation, Kind};
use crate::wire::statement::hidden::Suspicion;

/// The meaning of a prepared statement or portal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Prepared {
    Runs(Step),
    Deallocates(Kind, Deallocation),
    /// A statement that sets `fence.ticket` for some parameters, in a form that fences nothing.
    Suspect(Kind, Suspicion),
    /// The portal of a `SET LOCAL fence.ticket`, with its passes.
    Presents(Arc<str>),
    /// A statement that may present tickets for one transaction.
    LocalTickets {
        statement: Arc<TicketStatement>,
        /// The rewritten text that the server has under this name, unless it has a placeholder.
        on_server: Option<Arc<[u8]>>,
    },
}

impl Prepared {
    /// The meaning of every name that is not remembered.
    pub(super) const ORDINARY: Prepared = Prepared::Runs(Step::Run(Kind::Query));

    pub(super) fn step(&self) -> Step {
        match self {
            Prepared::Runs(step) => *step,
            Prepared::Deallocates(kind, _) | Prepared::Suspect(kind, _) => Step::Run(*kind),
            Prepared::Presents(_) => Step::Ticket,
            Prepared::LocalTickets { statement, .. } => Step::UnboundTicket(statement.kind()),
        }
    }

    pub(super) fn suspicion(&self) -> Suspicion {
        match self {
            Prepared::Suspect(_, suspicion) => *suspicion,
            _ => Suspicion::None,
        }
    }

    pub(super) fn passes(&self) -> Option<Arc<str>> {
        match self {
            Prepared::Presents(passes) => Some(Arc::clone(passes)),
            _ => None,
        }
    }

    pub(super) fn ticket_statement(self) -> Option<Arc<TicketStatement>> {
        match self {
            Prepared::LocalTickets { statement, .. } => Some(statement),
            _ => None,
        }
    }

    pub(super) fn has_tickets(&self) -> bool {
        matches!(self, Prepared::LocalTickets { .. })
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    confirmed: BTreeMap<Vec<u8>, Prepared>,
    pending: VecDeque<Change>,
    /// Whether a name was not remembered for lack of room, so that an absent one may mean anything.
    is_incomplete: bool,
}

#[derive(Clone, Debug)]
struct Change {
    position: Position,
    /// `None` stands for all names but the empty one.
    name: Option<Vec<u8>>,
    meaning: Prepared,
}

impl Change {
    fn concerns(&self, name: &[u8]) -> bool {
        self.name.as_ref().map_or(!name.is_empty(), |it| it == name)
    }
}

impl Names {
    /// Returns the meaning of a name, if all pending changes succeed.
    pub(super) fn get(&self, name: &[u8]) -> Prepared {
        let name = significant(name);
        let pending = self.last_change(name).map(|change| &change.meaning);
        match pending.or_else(|| self.confirmed.get(name)) {
            Some(meaning) => meaning.clone(),
            None if self.is_incomplete && !name.is_empty() => {
                Prepared::Runs(Step::Run(Kind::Unknown))
            }
            None => Prepared::ORDINARY,
        }
    }

    /// Whether the meaning of a name depends on a message before `unit_start`, which may fail
    /// although the current unit runs.
    pub(super) fn is_in_doubt(&self, name: &[u8], unit_start: Position) -> bool {
        let change = self.last_change(significant(name));
        change.is_some_and(|change| change.position < unit_start)
    }

    /// Whether a name may mean something other than an ordinary query.
    pub(super) fn may_know(&self, name: &[u8]) -> bool {
        let is_notable = |it: &Change| it.concerns(name) && it.meaning != Prepared::ORDINARY;
        self.confirmed.contains_key(name) || self.pending.iter().any(is_notable)
    }

    /// Records that the message at `position` gives a name this meaning.
    pub(super) fn set(&mut self, position: Position, name: &[u8], meaning: Prepared) {
        let name = significant(name);
        if meaning != Prepared::ORDINARY || self.may_know(name) {
            self.pending.push_back(Change {
                position,
                name: Some(name.to_vec()),
                meaning,
            });
        }
    }

    /// Records that the statement at `position` drops prepared statements.
    pub(super) fn deallocate(&mut self, position: Position, deallocation: &Deallocation) {
        match deallocation {
            Deallocation::One(name) => self.set(position, name, Prepared::ORDINARY),
            Deallocation::All => self.pending.push_back(Change {
                position,
                name: None,
                meaning: Prepared::ORDINARY,
            }),
        }
    }

    /// Forgets the changes of messages that have failed or were skipped.
    pub(super) fn discard(&mut self, failed: &Range<Position>) {
        self.pending.retain(|it| !failed.contains(&it.position));
    }

    /// Applies the changes of the messages before `answered`.
    pub(super) fn confirm(&mut self, answered: Position) {
        while self
            .pending
            .front()
            .is_some_and(|it| it.position < answered)
            && let Some(Change { name, meaning, .. }) = self.pending.pop_front()
        {
            let Some(name) = name else {
                self.confirmed.retain(|name, _| name.is_empty());
                self.is_incomplete = false;
                continue;
            };
            self.confirmed.remove(&name);
            if meaning == Prepared::ORDINARY {
                continue;
            }
            let has_room = self.confirmed.len() < REMEMBERED_NAMES_MAX;
            if has_room || name.is_empty() || meaning.has_tickets() {
                self.confirmed.insert(name, meaning);
            } else {
                self.is_incomplete = true;
            }
        }
        if self.pending.is_empty() {
            self.pending.shrink_to(IDLE_QUEUE_ENTRIES_MAX);
        }
    }

    /// Forgets the confirmed names, as the end of a transaction does with portals.
    pub(super) fn clear(&mut self) {
        if !self.confirmed.is_empty() {
            self.confirmed.clear();
        }
        self.is_incomplete = false;
    }

    /// Whether the server has to answer before more changes are recorded.
    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= PENDING_NAMES_MAX
    }

    /// Whether there is room for a statement of this name that presents tickets.
    pub(super) fn has_room_for_tickets(&self, name: &[u8]) -> bool {
        // The pending changes are not counted, because they have a limit of their own.
        let is_kept =
            |name: &[u8], it: &Prepared| it.has_tickets() && self.last_change(name).is_none();
        let with_tickets = || self.confirmed.iter().filter(|(name, it)| is_kept(name, it));
        name.is_empty() || with_tickets().count() < TICKET_STATEMENTS_MAX
    }

    fn last_change(&self, name: &[u8]) -> Option<&Change> {
        self.pending.iter().rfind(|change| change.concerns(name))
    }
}
