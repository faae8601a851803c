//! Puts load on lockd and its gateway, and checks their answers for safety violations.
//!
//! - [`cli`]: the command.
//! - [`run`]: workloads on a cell, judged by an [`oracle`] while they run.
//! - [`compare`]: runs those workloads on other lock services too.
//! - [`chaos`]: real processes under faults, checked by their clients' histories.
//! - [`report`]: compares results and writes them as readable files.
//! - [`scale`]: the resource use of a cell with very many sessions and locks.
//! - [`overhead`]: the cost of the gateway in front of a database.
//! - [`trips`]: the round trips and syncs of a fenced transaction.
//! - [`peer`]: the lock services to measure, with their servers and clients.
//! - [`driver`]: the interface between a workload and a lock service.
//! - [`upstream`]: a server with a guarded record, and a gateway in front of it.
//! - [`target`]: a connection that writes to that record.
//! - [`output`]: prints a result as text or JSON.
//! - [`machine`]: CPU, memory and disk of the machine.
//!
//! The crates `demo` and `lockd-testbed` start nodes, clients and servers as child processes.
//! Nothing here is part of the product; the product knows nothing of this crate.

pub mod chaos;
pub mod cli;
mod clock;
pub mod compare;
mod connection;
mod demo;
pub mod driver;
pub mod machine;
pub mod oracle;
pub mod output;
pub mod overhead;
pub mod peer;
pub mod report;
pub mod run;
pub mod scale;
mod table;
pub mod target;
pub mod trips;
pub mod upstream;
