//! The processes that the demo and `loadtest` both run. The crate has few dependencies beyond the
//! product's, so that the README's first command builds quickly.
//!
//! - [`actor`]: clients as child processes.
//! - [`keeper`]: private servers of other projects.
//! - [`upstream`]: a server with a guarded record, and a gateway in front of it.
//! - [`target`]: a connection that writes to that record.
//! - [`program`]: the runtime, signals and exit codes of a program.

pub mod actor;
pub mod keeper;
pub mod names;
pub mod program;
pub mod target;
pub mod terminal;
pub mod upstream;
