//! An ordered map for keys that arrive in ascending order, such as tokens and queue positions.
//!
//! Listings address entries by rank, which a B-tree can only count up to. A plain vector would move
//! its entries at each removal. So a removal leaves a gap, and a binary indexed tree (Fenwick,
//! 1994) counts the entries between the gaps. Every operation takes amortised logarithmic time.

use std::ops::Range;

use super::steps;

#[derive(Clone, Debug)]
pub(super) struct RankedMap<K, V> {
    slots: Vec<Slot<K, V>>,
    /// The number of gaps before the first entry.
    head: usize,
    len: usize,
}

#[derive(Clone, Debug)]
struct Slot<K, V> {
    key: K,
    value: Option<V>,
    /// The number of entries in the [`span`] that ends with this slot.
    count: usize,
}

impl<K: Ord + Copy, V> RankedMap<K, V> {
    pub(super) const fn new() -> RankedMap<K, V> {
        RankedMap {
            slots: Vec::new(),
            head: 0,
            len: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn get(&self, key: K) -> Option<&V> {
        self.slots[self.find(key)?].value.as_ref()
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let at = self.find(key)?;
        self.slots[at].value.as_mut()
    }

    /// Returns the number of entries whose keys are at most `key`.
    pub(super) fn count_through(&self, key: K) -> usize {
        self.count_in(0..self.slots.partition_point(|slot| slot.key <= key))
    }

    /// Returns the number of entries whose keys are less than `key`.
    pub(super) fn count_before(&self, key: K) -> usize {
        self.count_in(0..self.slots.partition_point(|slot| slot.key < key))
    }

    pub(super) fn nth(&self, rank: usize) -> Option<(K, &V)> {
        steps::count(1);
        if rank >= self.len {
            return None;
        }
        let slot = match rank == 0 || self.head + self.len == self.slots.len() {
            true => &self.slots[self.head + rank],
            false => &self.slots[self.select(rank)],
        };
        Some((slot.key, slot.value.as_ref()?))
    }

    pub(super) fn ranks(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = (K, &V)> {
        ranks.filter_map(|rank| self.nth(rank))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.ranks(0..self.len)
    }

    /// Adds an entry whose key is above all earlier keys.
    pub(super) fn push(&mut self, key: K, value: V) {
        let end = self.slots.len() + 1;
        let count = 1 + self.count_in(end - span(end)..end - 1);
        self.slots.push(Slot {
            key,
            value: Some(value),
            count,
        });
        self.len += 1;
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let at = self.find(key)?;
        let value = self.slots[at].value.take()?;
        self.len -= 1;
        let mut end = at + 1;
        while let Some(slot) = self.slots.get_mut(end - 1) {
            slot.count -= 1;
            end += span(end);
        }
        while self
            .slots
            .get(self.head)
            .is_some_and(|slot| slot.value.is_none())
        {
            self.head += 1;
        }
        if self.slots.len() > 2 * self.len {
            self.close_gaps();
        }
        Some(value)
    }

    fn close_gaps(&mut self) {
        steps::count(self.len);
        self.slots.retain(|slot| slot.value.is_some());
        self.slots.shrink_to(4 * (self.len + 1));
        self.head = 0;
        for (slot, end) in self.slots.iter_mut().zip(1..) {
            slot.count = span(end);
        }
    }

    fn find(&self, key: K) -> Option<usize> {
        // Most holds and waits end in the order in which they began.
        if self.slots.get(self.head)?.key == key {
            return Some(self.head);
        }
        self.slots.binary_search_by_key(&key, |slot| slot.key).ok()
    }

    /// Counts the entries in a range of slots that consists of whole spans.
    fn count_in(&self, Range { start, mut end }: Range<usize>) -> usize {
        let mut count = 0;
        while end > start {
            count += self.slots[end - 1].count;
            end -= span(end);
        }
        count
    }

    /// Returns the index of the slot that has the entry of this rank.
    fn select(&self, mut rank: usize) -> usize {
        let (mut at, mut width) = (0, self.slots.len().next_power_of_two());
        while width > 0 {
            if let Some(slot) = self.slots.get(at + width - 1)
                && slot.count <= rank
            {
                rank -= slot.count;
                at += width;
            }
            width /= 2;
        }
        at
    }
}

impl<K: Ord + Copy, V> Default for RankedMap<K, V> {
    fn default() -> RankedMap<K, V> {
        RankedMap::new()
    }
}

impl<K: Ord + Copy, V: PartialEq> PartialEq for RankedMap<K, V> {
    fn eq(&self, other: &RankedMap<K, V>) -> bool {
        self.iter().eq(other.iter())
    }
}

/// Returns how many slots the count of the slot `end - 1` covers: the lowest set bit of `end`.
fn span(end: usize) -> usize {
    1 << end.trailing_zeros()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_changes_match_a_vector() {
        let (mut map, mut keys, mut dice) = (RankedMap::new(), Vec::new(), 0);
        let mut below = |end: usize| lockd_protocol::random::next(&mut dice) as usize % end;
        for step in 1..3000_usize {
            let pushes_in_four = if step % 400 < 200 { 3 } else { 1 };
            if keys.is_empty() || below(4) < pushes_in_four {
                map.push(step, step);
                keys.push(step);
            } else {
                let key = keys.remove(below(keys.len()) * below(2));
                assert_eq!((map.remove(key), map.remove(key)), (Some(key), None));
            }
            assert!(map.iter().map(|(_, value)| value).eq(&keys));
            assert!(map.slots.len() <= 2 * keys.len());
            let key = step.saturating_sub(below(100));
            assert_eq!(map.get(key).is_some(), keys.contains(&key));
            assert_eq!(map.count_before(key), keys.partition_point(|it| *it < key));
            assert_eq!(
                map.count_through(key),
                keys.partition_point(|it| *it <= key)
            );
        }
    }
}
