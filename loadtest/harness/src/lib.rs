//! The processes that the demo and `loadtest` both run. The crate needs no database driver, so
//! that the README's first command builds quickly.
//!
//! - [`actor`]: clients as child processes.
//! - [`keeper`]: private servers of other projects.
//! - [`gateway`]: a gateway as a child process.
//! - [`record`]: a connection that writes to that gateway's embedded store.
//! - [`program`]: the runtime, signals and exit codes of a program.

pub mod actor;
pub mod gateway;
pub mod keeper;
pub mod names;
pub mod program;
pub mod record;
pub mod terminal;
