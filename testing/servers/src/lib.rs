//! Databases, lock services and other servers for tests and measurements. Each runs on loopback,
//! keeps its data in a temporary directory, and ends when its [`Server`] is dropped. Not for data
//! that matters.
//!
//! - [`postgres`], [`mariadb`], [`redis`], [`nginx`], [`pgbouncer`], [`etcd`], [`zookeeper`]: each
//!   has a `start`, whose error names the package to install if the server is missing.
//! - [`fenced`]: a connection to any of the three databases, and a gateway's configuration.
//! - [`prometheus`]: evaluates the shipped alerts.
//! - [`Pair`]: a primary and a replica that fail over, for each of the three databases.
//! - [`Frozen`]: stops all processes of a server.
//! - `forwarder`: a TCP port in front of servers, which delays or cuts their traffic.
//! - [`cell`]: a lockd cell whose nodes can be paused, killed and restarted.
//! - [`disk`]: makes a node's disk slow, failing or full.
//! - [`faketime`]: the library that gives a process a false clock.
//! - [`free_ports`]: ports that no other test takes while their server is down.
//! - [`process`]: any other program that is to be paused, killed or talked to.
//! - [`fuzz`]: replays the corpus of the gateway's fuzz targets.
//! - [`manual`]: the manual's code blocks, which tests run against these servers.
//!
//! No published crate depends on this one except for its tests.

pub mod cell;
pub mod disk;
pub mod etcd;
pub mod faketime;
pub mod fenced;
#[cfg(target_os = "linux")]
pub mod forwarder;
mod frozen;
pub mod fuzz;
pub mod manual;
pub mod mariadb;
pub mod nginx;
mod pair;
pub mod pgbouncer;
mod ports;
pub mod postgres;
pub mod process;
pub mod prometheus;
pub mod redis;
mod server;
mod template;
#[cfg(target_os = "linux")]
pub mod timer;
pub mod zookeeper;

pub use frozen::Frozen;
pub use pair::Pair;
pub use ports::{free_address, free_ports};
pub use server::{Server, ServerError};
