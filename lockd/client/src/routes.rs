//! A client with several cells: a session for each, and which of them a lock belongs to.
//!
//! Each cell has a background task of its own, which connects when it is first needed. So a cell
//! that is down delays only the acquisitions of its own locks.

use std::sync::Arc;

use lockd_protocol::client::{Want, Wants};
use lockd_protocol::{CellId, CellMap, LockName};

use crate::check::invalid;
use crate::error::AcquireError;
use crate::handle::Session;
use crate::owners::Owners;

/// The sessions of one client in several cells.
#[derive(Debug)]
pub(crate) struct Routes {
    pub(crate) map: CellMap,
    /// The client's session in each cell, beginning with its own (default) cell.
    pub(crate) sessions: Vec<Arc<Session>>,
    pub(crate) owners: Arc<Owners>,
}

impl Routes {
    pub(crate) fn new(map: CellMap, sessions: Vec<Arc<Session>>) -> Routes {
        Routes {
            map,
            sessions,
            owners: Arc::default(),
        }
    }

    /// Returns the client's session in this cell, if the client uses the cell.
    pub(crate) fn session_in(&self, cell: CellId) -> Option<&Arc<Session>> {
        self.sessions
            .iter()
            .find(|session| session.shared.cell == cell)
    }

    /// Returns the client's session in the cell that owns this lock.
    pub(crate) fn session_of(&self, lock: &LockName) -> Option<&Arc<Session>> {
        self.session_in(self.map.cell_of(lock.as_str()))
    }

    /// Refuses an acquisition whose locks belong to different cells, because no cell could grant
    /// them in one step.
    pub(crate) fn check_one_cell(&self, wants: &Wants) -> Result<(), AcquireError> {
        let mut locks = wants.each().iter().map(|Want { lock, .. }| lock);
        let Some(first) = locks.next() else {
            return Ok(());
        };
        let cell = self.map.cell_of(first.as_str());
        let Some(other) = locks.find(|lock| self.map.cell_of(lock.as_str()) != cell) else {
            return Ok(());
        };
        let (one, two) = (
            self.map.describe(cell),
            self.map.describe(self.map.cell_of(other.as_str())),
        );
        let field = match wants {
            Wants::Any(_) => "any_of",
            _ => "all_of",
        };
        let problem = format!(
            "names {first:?} in {one} and {other:?} in {two}: a cell can grant its own locks only, \
             so use an acquisition for each cell"
        );
        Err(invalid(field, problem))
    }
}
