//! Drives lockd and its gateway, and proves safety while it does.
//!
//! - [`launch`]: builds only the code that a command needs, so that the demo starts soon.
//! - [`cli`]: the command.
//! - [`bench`]: the one way in which any lock service is measured.
//! - [`demo`]: the accident of the paused lock holder, with everything real.
//! - [`run`]: workloads on a cell, judged by an [`oracle`] while they run.
//! - [`compare`]: the same on what people use for locks without lockd.
//! - [`chaos`]: real processes under faults, judged by what their clients saw.
//! - [`report`]: compares results and writes them as readable files.
//! - [`scale`]: a cell with very many sessions and locks, and what they cost.
//! - [`overhead`]: what the gateway costs in front of a database.
//! - [`driver`]: what a workload needs of a lock service.
//! - `actor`: clients as child processes, for the demo and for comparisons.
//! - [`cell`]: nodes as child processes, which can be paused and killed.
//! - [`keeper`]: servers of other projects.
//! - [`machine`]: what it all costs.
//!
//! Nothing here is part of the product; the product knows nothing of this crate.

#[cfg(feature = "demo")]
mod actor;
#[cfg(feature = "full")]
pub mod bench;
#[cfg(feature = "demo")]
pub mod cell;
#[cfg(feature = "full")]
pub mod chaos;
#[cfg(feature = "demo")]
pub mod cli;
#[cfg(feature = "full")]
mod clock;
#[cfg(feature = "full")]
pub mod compare;
#[cfg(feature = "demo")]
pub mod demo;
#[cfg(feature = "full")]
pub mod driver;
#[cfg(feature = "demo")]
pub mod keeper;
pub mod launch;
#[cfg(feature = "full")]
pub mod machine;
#[cfg(feature = "demo")]
pub mod names;
#[cfg(feature = "full")]
pub mod oracle;
#[cfg(feature = "full")]
pub mod overhead;
#[cfg(feature = "full")]
pub mod report;
#[cfg(feature = "full")]
pub mod run;
#[cfg(feature = "full")]
pub mod scale;
#[cfg(feature = "demo")]
pub mod terminal;

#[cfg(feature = "demo")]
pub use cli::main;
#[cfg(not(feature = "demo"))]
pub use launch::main;
