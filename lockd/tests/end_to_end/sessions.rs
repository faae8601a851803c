//! The guarantees of a session: its lease, its waits and its owners.

mod cancelling;
mod contract;
mod owners;
