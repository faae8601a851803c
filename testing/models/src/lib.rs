//! Sequential models of locks, and a check that a history of concurrent operations is linearizable
//! against one (Herlihy and Wing, 1990).
//!
//! - [`lock`]: the five models of Hazelcast's lock tests for Jepsen, as one with three switches.
//! - [`check()`]: the search for an order.
//!
//! Locks are independent, so each has its own history. Linearizability is closed under prefixes, so
//! a long history is checked by its prefix.
//!
//! The feature `checker` adds the module of that name: the harness for model checks of the
//! production code.

pub mod check;
#[cfg(feature = "checker")]
pub mod checker;
pub mod lock;
#[cfg(test)]
mod tests;

pub use check::{Refusal, Verdict, check, check_beginning};
pub use lock::{LockModel, Op, Owner, Ret};
