//! Remembers the passes of admitted tickets, so that a kept lock needs no further admission. The
//! pin checks a remembered pass, but cannot know that another server was the primary meanwhile.
//!
//! Only `set_config` uses a remembered pass, because its statement also contains the pin.

use std::sync::Arc;

use dashmap::DashMap;
use gateway_core::limits::{VERIFIED_SETS_MAX, VERIFIED_TEXT_BYTES_MAX};
use lockd_fence::continuity::Term;
use lockd_fence::set::TicketSet;

use super::incarnation::Incarnation;

/// The server and the term of an admission. Its passes are used only while both are unchanged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) server: Incarnation,
    pub(super) term: Term,
}

/// The result of the last admission of each text of tickets.
#[derive(Default)]
pub(super) struct RememberedPasses(DashMap<Box<str>, Entry>);

struct Entry {
    origin: Origin,
    /// The passes, and the verified tickets.
    admitted: Arc<(String, TicketSet)>,
}

impl RememberedPasses {
    pub(super) fn get(&self, text: &str, origin: Origin) -> Option<Arc<(String, TicketSet)>> {
        let entry = self.0.get(text).filter(|entry| entry.origin == origin)?;
        Some(Arc::clone(&entry.admitted))
    }

    /// Records a committed admission, which every later snapshot therefore contains.
    pub(super) fn insert(&self, text: &str, origin: Origin, admitted: (String, TicketSet)) {
        if self.0.len() >= VERIFIED_SETS_MAX {
            // Emptying the map costs each ticket that is still in use one round trip.
            self.clear();
        }
        if text.len() <= VERIFIED_TEXT_BYTES_MAX {
            let admitted = Arc::new(admitted);
            self.0.insert(text.into(), Entry { origin, admitted });
        }
    }

    pub(super) fn remove(&self, text: &str) {
        self.0.remove(text);
    }

    pub(super) fn clear(&self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(server: &str) -> Origin {
        Origin {
            server: Incarnation::parse(server).unwrap(),
            term: Term::default(),
        }
    }

    #[test]
    fn passes_are_not_used_on_another_server() {
        let remembered = RememberedPasses::default();
        remembered.insert("ticket", origin("a"), Default::default());
        assert!(remembered.get("ticket", origin("a")).is_some());
        assert!(remembered.get("ticket", origin("b")).is_none());
    }

    #[test]
    fn the_number_and_size_of_entries_are_bounded() {
        let (remembered, origin) = (RememberedPasses::default(), origin("a"));
        for number in 0..=2 * VERIFIED_SETS_MAX {
            remembered.insert(&number.to_string(), origin, Default::default());
            assert!(remembered.get(&number.to_string(), origin).is_some());
            assert!(remembered.0.len() <= VERIFIED_SETS_MAX);
        }
        let long = " ".repeat(VERIFIED_TEXT_BYTES_MAX + 1);
        remembered.insert(&long, origin, Default::default());
        assert!(remembered.get(&long, origin).is_none());
    }
}
