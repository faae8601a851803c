//! The `lockd` command line, with its agent and console.
//!
//! The crate also re-exports the parts of `lockd-server` that tests and examples use to run a cell.

pub mod cli;
pub mod limits;

pub use lockd_server::provision::{backup, identities, init, renewal, restore, ticket_keys};
pub use lockd_server::{dev, node as server};
