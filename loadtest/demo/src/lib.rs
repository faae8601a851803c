//! The demo, and the child processes that it shares with `loadtest`. The crate has few dependencies
//! beyond the product's, so that the README's first command builds quickly.
//!
//! - [`story`]: a lock holder is paused past its lease, and its late write is refused.
//! - [`command`]: the command line, and the hidden subcommands for child processes.
//! - [`actor`]: clients as child processes.
//! - [`keeper`]: private servers of other projects.

pub mod actor;
pub mod command;
pub mod keeper;
pub mod names;
pub mod story;
pub mod terminal;
