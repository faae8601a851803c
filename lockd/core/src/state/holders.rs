//! Lists holders page by page, for the initial listing of a watch.

use std::ops::Bound;

use lockd_protocol::client::{Holder, Scope};
use lockd_protocol::{LockName, Token};

use super::State;
use super::listing::{ITEM_BYTES, PAGE_BYTES, metadata_bytes};
use super::lock::Lock;
use crate::limits::LISTED_LOCKS_PER_PAGE_MAX;

/// A cursor: the grant after which a listing continues. Grants are ordered by lock and token.
pub type GrantCursor = (LockName, Token);

/// One page of the grants of a watched lock or prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HoldersPage {
    /// The grants on this page, ordered by lock and token.
    pub holders: Vec<Holder>,
    /// The cursor for the next page; `None` on the last page.
    pub next: Option<GrantCursor>,
    bytes: usize,
}

impl State {
    /// Returns one page of the grants in `scope` after a cursor, scanning a bounded number of
    /// locks.
    #[must_use]
    pub fn holders_page(&self, scope: &Scope, after: Option<&GrantCursor>) -> HoldersPage {
        let mut page = HoldersPage::default();
        let of_first = |name: &LockName| match after {
            Some((lock, token)) if lock == name => *token,
            _ => Token(0),
        };
        match scope {
            Scope::Lock(name) => {
                if let Some(lock) = self.locks.get(name) {
                    page.take(name, lock, of_first(name));
                }
            }
            Scope::Prefix(prefix) => {
                let from = match after {
                    Some((name, _)) => Bound::Included(name.as_str()),
                    None => Bound::Included(prefix.as_str()),
                };
                let locks = self.locks.range::<str, _>((from, Bound::Unbounded));
                let matching = locks.take_while(|(name, _)| name.as_str().starts_with(prefix));
                for (seen, (name, lock)) in matching.enumerate() {
                    if seen >= LISTED_LOCKS_PER_PAGE_MAX {
                        // No grant has token 0, so this cursor points just before the lock's first
                        // grant.
                        page.next = Some((name.clone(), Token(0)));
                        break;
                    }
                    if !page.take(name, lock, of_first(name)) {
                        break;
                    }
                }
            }
        }
        page
    }
}

impl HoldersPage {
    /// Adds a lock's grants with tokens above `after` to the page. Returns `false` if not all of
    /// them fit.
    fn take(&mut self, name: &LockName, lock: &Lock, after: Token) -> bool {
        let first = lock.holds.count_through(after);
        let mut last = after;
        for hold in lock.holds.skip(first) {
            let bytes = name.as_str().len() + metadata_bytes(hold) + ITEM_BYTES;
            if self.bytes + bytes > PAGE_BYTES {
                self.next = Some((name.clone(), last));
                return false;
            }
            self.bytes += bytes;
            self.holders.push(hold.holder(name));
            last = hold.token;
        }
        true
    }
}
