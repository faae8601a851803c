//! A wrapper for data that only saves or measures work.

/// Data that depends on a replica's history, and so differs after a restart from a snapshot. It
/// must never change an answer. All hints compare as equal.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Hint<T>(pub(super) T);

impl<T> PartialEq for Hint<T> {
    fn eq(&self, _: &Hint<T>) -> bool {
        true
    }
}
