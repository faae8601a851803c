//! Maps lock names to cells, where several cells share a namespace: the longest matching prefix
//! decides.
//!
//! Clients and gateways must use the same map. Two cells that granted the same lock would do so
//! under tokens that cannot be compared.
//!
//! Cells share no state. A client has one session with each cell, and refuses a request that spans
//! cells. A gateway accepts a lock's ticket only from the cell that owns the lock.

use crate::limits::CELL_PREFIXES_MAX;
use crate::types::{CellId, InvalidName, LockName};

/// A map from lock names to cells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CellMap {
    /// The cell that owns the locks whose names match no prefix.
    rest: CellId,
    /// The lock name prefixes with their cells, sorted longest first.
    prefixes: Vec<(String, CellId)>,
}

/// The reason why a lock name prefix cannot be assigned to a cell.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPrefix {
    /// The lock name prefix is empty.
    #[error("is empty: locks that match no prefix already belong to the file's own cell")]
    Empty,
    /// No valid lock name starts with the prefix.
    #[error("cannot begin a lock's name: {0}")]
    Name(InvalidName),
    /// The prefix contains `#`, so it could split a semaphore's permits between cells.
    #[error(
        "{0:?} has a `#`, which separates a semaphore's name from its permit numbers: leave it out"
    )]
    Permit(String),
    /// The prefix is already assigned to a cell.
    #[error("{0:?} is there twice: give each prefix to one cell")]
    Repeated(String),
    /// The map already has the maximum number of prefixes, [`CELL_PREFIXES_MAX`].
    #[error("is one too many: at most {CELL_PREFIXES_MAX} prefixes are allowed")]
    TooMany,
}

impl CellMap {
    /// Creates a map that assigns every name to `cell`.
    #[must_use]
    pub fn new(cell: CellId) -> CellMap {
        CellMap {
            rest: cell,
            prefixes: Vec::new(),
        }
    }

    /// Assigns names that start with `prefix` to `cell`, unless a longer prefix matches.
    ///
    /// # Errors
    /// [`InvalidPrefix`]; the map is left unchanged.
    pub fn insert(&mut self, prefix: &str, cell: CellId) -> Result<(), InvalidPrefix> {
        match LockName::new(prefix) {
            Ok(_) => {}
            Err(InvalidName::Empty) => return Err(InvalidPrefix::Empty),
            Err(error) => return Err(InvalidPrefix::Name(error)),
        }
        if prefix.contains('#') {
            return Err(InvalidPrefix::Permit(prefix.to_owned()));
        }
        if self.prefixes.iter().any(|(known, _)| known == prefix) {
            return Err(InvalidPrefix::Repeated(prefix.to_owned()));
        }
        if self.prefixes.len() == CELL_PREFIXES_MAX {
            return Err(InvalidPrefix::TooMany);
        }
        let longer = |(known, _): &(String, CellId)| known.len() >= prefix.len();
        let at = self.prefixes.partition_point(longer);
        self.prefixes.insert(at, (prefix.to_owned(), cell));
        Ok(())
    }

    /// Returns the cell that owns the lock with this name.
    #[must_use]
    pub fn cell_of(&self, lock: &str) -> CellId {
        let mut fitting = self.prefixes.iter();
        let fits = |(prefix, _): &&(String, CellId)| lock.starts_with(prefix.as_str());
        fitting.find(fits).map_or(self.rest, |(_, cell)| *cell)
    }

    /// Returns the distinct cells of all locks whose names start with `beginning`.
    #[must_use]
    pub fn cells_under(&self, beginning: &str) -> Vec<CellId> {
        let mut cells = vec![self.cell_of(beginning)];
        for (prefix, cell) in &self.prefixes {
            if prefix.starts_with(beginning) && !cells.contains(cell) {
                cells.push(*cell);
            }
        }
        cells
    }

    /// Each prefix with its cell, the longest first.
    pub fn prefixes(&self) -> impl Iterator<Item = (&str, CellId)> {
        let prefixes = self.prefixes.iter();
        prefixes.map(|(prefix, cell)| (prefix.as_str(), *cell))
    }

    /// Describes a cell by its prefix, for messages: `the cell of "billing/"`.
    #[must_use]
    pub fn describe(&self, cell: CellId) -> String {
        let own = self.prefixes().filter(|(_, of)| *of == cell);
        match own.map(|(prefix, _)| prefix).min() {
            Some(prefix) if cell != self.rest => format!("the cell of {prefix:?}"),
            _ => "the cell of all other names".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: CellId = CellId([0; 16]);
    const BILLING: CellId = CellId([1; 16]);
    const EUROPE: CellId = CellId([2; 16]);

    fn map() -> CellMap {
        let mut map = CellMap::new(HOME);
        for (prefix, cell) in [
            ("billing/", BILLING),
            ("billing/eu/", EUROPE),
            ("invoices/", BILLING),
            ("billing/eu/old/", HOME),
        ] {
            map.insert(prefix, cell).unwrap();
        }
        map
    }

    #[test]
    fn the_longest_prefix_that_fits_a_name_decides() {
        for (lock, cell) in [
            ("orders/1", HOME),
            ("billing", HOME),
            ("billing/1", BILLING),
            ("billing/", BILLING),
            ("billing/eu", BILLING),
            ("billing/eu/1", EUROPE),
            ("billing/eu/old/1", HOME),
            ("invoices/1", BILLING),
        ] {
            assert_eq!(map().cell_of(lock), cell, "{lock}");
        }
    }

    #[test]
    fn cells_under_a_prefix_include_longer_prefixes() {
        assert_eq!(map().cells_under("orders/"), [HOME]);
        assert_eq!(map().cells_under("invoices/2"), [BILLING]);
        assert_eq!(map().cells_under("billing/eu/o"), [EUROPE, HOME]);
        let mut all = map().cells_under("");
        all.sort_unstable();
        assert_eq!(all, [HOME, BILLING, EUROPE]);
    }

    #[test]
    fn a_cell_is_described_by_its_names() {
        assert_eq!(map().describe(BILLING), "the cell of \"billing/\"");
        assert_eq!(map().describe(HOME), "the cell of all other names");
    }

    #[test]
    fn prefixes_that_would_be_ambiguous_are_refused() {
        let refused = |prefix: &str| map().insert(prefix, EUROPE).unwrap_err();
        assert_eq!(refused(""), InvalidPrefix::Empty);
        assert!(matches!(refused("a\nb"), InvalidPrefix::Name(_)));
        assert!(matches!(refused("workers#1"), InvalidPrefix::Permit(_)));
        assert!(matches!(refused("invoices/"), InvalidPrefix::Repeated(_)));
        let mut map = CellMap::new(HOME);
        for number in 0..CELL_PREFIXES_MAX {
            map.insert(&format!("{number}/"), BILLING).unwrap();
        }
        assert_eq!(map.insert("x", BILLING), Err(InvalidPrefix::TooMany));
    }

    #[test]
    fn a_semaphore_and_its_permits_belong_to_one_cell() {
        let semaphore = LockName::new("billing/workers").unwrap();
        let permit = semaphore.of_permit(3).unwrap();
        assert_eq!(map().cell_of(permit.as_str()), BILLING);
    }
}
