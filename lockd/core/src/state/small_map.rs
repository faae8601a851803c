//! An ordered map that stores its first entry inline.
//!
//! Most sessions have one acquisition and one unacknowledged answer at a time. A B-tree would give
//! each of them a node for eleven entries, and every request would miss the CPU's cache there.

use std::collections::BTreeMap;

use super::steps;

/// An ordered map that allocates only for its second entry. The methods are those of [`BTreeMap`].
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SmallMap<K, V> {
    /// The entry with the lowest key; `None` only in an empty map. So equal maps have equal fields.
    first: Option<(K, V)>,
    rest: BTreeMap<K, V>,
}

impl<K: Ord, V> SmallMap<K, V> {
    pub(super) fn new() -> SmallMap<K, V> {
        SmallMap {
            first: None,
            rest: BTreeMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        match self.first.as_ref()? {
            (first, value) if first == key => Some(value),
            _ => self.rest.get(key),
        }
    }

    pub(super) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(super) fn first_key_value(&self) -> Option<(&K, &V)> {
        self.first.as_ref().map(|(key, value)| (key, value))
    }

    pub(super) fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        let entries = self.first_key_value().into_iter().chain(&self.rest);
        entries.inspect(|_| steps::count(1))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    #[cfg(test)]
    pub(super) fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match &mut self.first {
            Some((first, _)) if *first < key => self.rest.insert(key, value),
            Some((first, old)) if *first == key => Some(std::mem::replace(old, value)),
            first => {
                let (second, value) = first.replace((key, value))?;
                self.rest.insert(second, value)
            }
        }
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        match self.first.as_ref()?.0 == *key {
            true => self.pop_first().map(|(_, value)| value),
            false => self.rest.remove(key),
        }
    }

    pub(super) fn pop_first(&mut self) -> Option<(K, V)> {
        std::mem::replace(&mut self.first, self.rest.pop_first())
    }
}

#[cfg(test)]
impl<K: Ord, V> std::ops::Index<&K> for SmallMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sequence_of_five_changes_matches_a_btree() {
        const CHANGES: u32 = 7;
        for program in 0..CHANGES.pow(5) {
            let (mut small, mut tree) = (SmallMap::new(), BTreeMap::new());
            for step in 0..5 {
                match program / CHANGES.pow(step) % CHANGES {
                    key @ 0..3 => assert_eq!(small.insert(key, step), tree.insert(key, step)),
                    key @ 3..6 => assert_eq!(small.remove(&(key - 3)), tree.remove(&(key - 3))),
                    _ => assert_eq!(small.pop_first(), tree.pop_first()),
                }
                assert!(small.iter().eq(&tree), "{small:?}, {tree:?}");
                assert!((0..3).all(|key| small.get(&key) == tree.get(&key)));
                assert_eq!(small.first_key_value(), tree.first_key_value());
                assert_eq!(small.last_key_value(), tree.last_key_value());
                assert_eq!(
                    (small.len(), small.is_empty()),
                    (tree.len(), tree.is_empty())
                );
            }
        }
    }
}
