//! The harness that the model checks of the replica (`paxos/tests/model`) and of leases
//! (`lockd/core/tests/lease_model`) share. Both run production code under `stateright`.
//!
//! A model builds its nodes from [`Disk`] and [`Network`], keeps its states small with [`Tables`],
//! and implements [`Checked`]. Its tests then call [`check_all`] and [`find_all`].

mod arena;
mod coverage;
mod disk;
mod explore;
mod network;
mod subsumption;
mod tables;

pub use arena::{Arena, Memory, recall};
pub use coverage::{Coverage, Goal};
pub use disk::Disk;
pub use explore::{Checked, Counterexample, check_all, find_all, probe};
pub use network::{Envelope, Kind, Label, Network, Position, Sent};
pub use subsumption::Subsumption;
pub use tables::{NodeEvent, Tables};
