//! Remembers the passes of admitted tickets, so that the relay can forward a presentation while its
//! tickets are admitted again. An entry proves nothing: it may be outdated, or from another server.

use std::sync::Arc;

use dashmap::DashMap;

use crate::fence::set::TicketSet;
use crate::limits::{VERIFIED_SETS_MAX, VERIFIED_TEXT_BYTES_MAX};

/// The result of the last admission of each text of tickets: the passes, and the verified tickets.
#[derive(Default)]
pub(crate) struct RememberedPasses(DashMap<Box<str>, Arc<(String, TicketSet)>>);

impl RememberedPasses {
    pub(crate) fn get(&self, text: &str) -> Option<Arc<(String, TicketSet)>> {
        self.0.get(text).map(|entry| Arc::clone(&entry))
    }

    /// Records a committed admission, which every later snapshot therefore contains.
    pub(super) fn insert(&self, text: &str, admitted: (String, TicketSet)) {
        if self.0.len() >= VERIFIED_SETS_MAX {
            // Emptying the map costs each ticket that is still in use one round trip.
            self.0.clear();
        }
        if text.len() <= VERIFIED_TEXT_BYTES_MAX {
            self.0.insert(text.into(), Arc::new(admitted));
        }
    }

    pub(super) fn remove(&self, text: &str) {
        self.0.remove(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_and_size_of_entries_are_bounded() {
        let remembered = RememberedPasses::default();
        for number in 0..=2 * VERIFIED_SETS_MAX {
            remembered.insert(&number.to_string(), Default::default());
            assert!(remembered.get(&number.to_string()).is_some());
            assert!(remembered.0.len() <= VERIFIED_SETS_MAX);
        }
        let long = " ".repeat(VERIFIED_TEXT_BYTES_MAX + 1);
        remembered.insert(&long, Default::default());
        assert!(remembered.get(&long).is_none());
    }
}
