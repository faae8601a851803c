//! Drives lockd and its gateway, and proves safety while it does.
//!
//! - [`cli`]: the command.
//! - [`bench`]: the one way in which any lock service is measured.
//! - [`run`]: workloads on a cell, judged by an [`oracle`] while they run.
//! - [`compare`]: the same on other lock services.
//! - [`chaos`]: real processes under faults, judged by what their clients saw.
//! - [`report`]: compares results and writes them as readable files.
//! - [`scale`]: a cell with very many sessions and locks, and what they cost.
//! - [`overhead`]: the cost of the gateway in front of a database.
//! - [`driver`]: the interface between a workload and a lock service.
//! - [`machine`]: CPU, memory and disk of the machine.
//!
//! The crate `demo` has the demo, and starts nodes, clients and servers as child processes.
//! Nothing here is part of the product; the product knows nothing of this crate.

pub mod bench;
pub mod chaos;
pub mod cli;
mod clock;
pub mod compare;
pub mod driver;
pub mod machine;
pub mod oracle;
pub mod overhead;
pub mod report;
pub mod run;
pub mod scale;
