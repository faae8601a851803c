//! The demo, which `loadtest demo` runs too.
//!
//! - [`story`]: a lock holder is paused past its lease, and its late write is refused.
//! - [`stage`]: the gateway and its data store.
//! - [`command`]: the command line, and the hidden subcommands for child processes.

pub mod command;
pub mod stage;
pub mod story;
