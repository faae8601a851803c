//! Interning: each distinct value is stored once under a small number, so that a state of the whole
//! cell is a handful of integers. Also memoises results about those values.
//!
//! Values are compared by a 128-bit hash, so fields that their `Hash` omits do not count.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, PoisonError, RwLock};

/// An interning table: distinct values, numbered in the order in which they were first seen.
pub struct Arena<T>(RwLock<Content<T>>);

struct Content<T> {
    ids: HashMap<u128, u32>,
    values: Vec<Arc<T>>,
}

impl<T> Default for Arena<T> {
    fn default() -> Arena<T> {
        let (ids, values) = (HashMap::new(), Vec::new());
        Arena(RwLock::new(Content { ids, values }))
    }
}

impl<T: Hash> Arena<T> {
    /// Interns a value, and returns its number.
    pub fn number(&self, value: T) -> u32 {
        let digest = digest(&value);
        let content = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(id) = content.ids.get(&digest) {
            return *id;
        }
        drop(content);
        let mut content = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let Content { ids, values } = &mut *content;
        *ids.entry(digest).or_insert_with(|| {
            values.push(Arc::new(value));
            u32::try_from(values.len() - 1).expect("fewer than 2^32 values")
        })
    }

    pub fn get(&self, id: u32) -> Arc<T> {
        let content = self.0.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&content.values[id as usize])
    }

    pub(super) fn len(&self) -> usize {
        let content = self.0.read().unwrap_or_else(PoisonError::into_inner);
        content.values.len()
    }
}

/// A cache of computed results.
pub type Memory<K, V> = RwLock<HashMap<K, V>>;

/// Returns the value cached under `key`, computing it with `find` if there is none.
pub fn recall<K: Clone + Eq + Hash, V: Clone>(
    memory: &Memory<K, V>,
    key: &K,
    find: impl FnOnce() -> V,
) -> V {
    let known = memory.read().unwrap_or_else(PoisonError::into_inner);
    if let Some(value) = known.get(key) {
        return value.clone();
    }
    drop(known);
    let value = find();
    let mut known = memory.write().unwrap_or_else(PoisonError::into_inner);
    known.entry(key.clone()).or_insert(value).clone()
}

pub(super) fn digest(value: &impl Hash) -> u128 {
    let half = |salt: u64| {
        let mut hasher = DefaultHasher::new();
        salt.hash(&mut hasher);
        value.hash(&mut hasher);
        u128::from(hasher.finish())
    };
    half(1) << 64 | half(2)
}
