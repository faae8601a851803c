//! Tracks the cell in which each owner has its locks, for a client with several cells.
//!
//! A cell detects deadlocks among the owners that wait in it. No cell could detect a cycle that
//! spans two cells, so an owner may hold and wait in only one cell at a time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockd_protocol::{CellId, CellMap};

use crate::check::invalid;
use crate::error::AcquireError;

/// The named lock owners (such as threads) of this client that hold a lock or wait for one.
#[derive(Debug, Default)]
pub(crate) struct Owners(Mutex<HashMap<String, CellUse>>);

#[derive(Debug)]
struct CellUse {
    cell: CellId,
    /// The number of this lock owner's acquisitions that are granted or waiting.
    acquisitions: usize,
}

/// A guard that counts as one of a lock owner's acquisitions until it is dropped.
#[derive(Debug)]
pub(crate) struct Owned {
    owners: Arc<Owners>,
    owner: String,
}

impl Owners {
    /// Counts an acquisition that an owner is about to make in this cell.
    pub(crate) fn begin(
        self: &Arc<Owners>,
        owner: &str,
        cell: CellId,
        map: &CellMap,
    ) -> Result<Owned, AcquireError> {
        let mut places = self.places();
        let place = places.entry(owner.to_owned()).or_insert(CellUse {
            cell,
            acquisitions: 0,
        });
        if place.cell != cell {
            let (here, there) = (map.describe(cell), map.describe(place.cell));
            let problem = format!(
                "{owner:?} holds or waits for a lock in {there}, and asks for a lock in {here}: \
                 neither cell would see a deadlock between them, so release the first lock before \
                 you acquire the second, or acquire without an owner"
            );
            return Err(invalid("owner", problem));
        }
        place.acquisitions += 1;
        Ok(Owned {
            owners: Arc::clone(self),
            owner: owner.to_owned(),
        })
    }

    fn places(&self) -> MutexGuard<'_, HashMap<String, CellUse>> {
        // Ignore poisoning, because nothing can panic while this mutex is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        let mut places = self.owners.places();
        if let Some(place) = places.get_mut(&self.owner) {
            place.acquisitions -= 1;
            if place.acquisitions == 0 {
                places.remove(&self.owner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_has_its_locks_in_one_cell_at_a_time() {
        let (home, billing) = (CellId([0; 16]), CellId([1; 16]));
        let mut map = CellMap::new(home);
        map.insert("billing/", billing).unwrap();
        let owners = Arc::new(Owners::default());
        let first = owners.begin("worker", billing, &map).unwrap();
        let again = owners.begin("worker", billing, &map).unwrap();
        owners.begin("another", home, &map).unwrap();
        drop(first);
        let refused = owners.begin("worker", home, &map).unwrap_err().to_string();
        assert!(
            refused.contains("\"billing/\"") && refused.contains("all other names"),
            "{refused}"
        );
        drop(again);
        owners.begin("worker", home, &map).unwrap();
        assert!(owners.places().is_empty());
    }
}
