//! The plumbing that nodes, clients, agents and gateways share. Not a stable interface.
//!
//! Clients need only configuration files, host names, the QUIC socket and a few system calls. The
//! feature `service` adds the parts of a long-running program: listening, logging, monitoring,
//! reloading and manual pages.

#[cfg(feature = "crypto")]
pub mod crypto;
pub mod dates;
pub mod durations;
pub mod files;
#[cfg(feature = "service")]
pub mod limits;
#[cfg(feature = "service")]
pub mod listen;
#[cfg(feature = "service")]
pub mod logging;
#[cfg(feature = "service")]
pub mod machine;
#[cfg(feature = "service")]
pub mod manual;
#[cfg(feature = "service")]
pub mod monitoring;
#[cfg(feature = "service")]
pub mod open_files;
pub mod os;
#[cfg(all(feature = "service", target_os = "linux"))]
pub mod processes;
pub mod quic;
pub mod reach;
#[cfg(feature = "service")]
pub mod reload;
pub mod resolver;
#[cfg(feature = "service")]
pub mod status_socket;
#[cfg(feature = "service")]
pub mod supervisor;
#[cfg(feature = "service")]
pub mod tcp_table;
#[cfg(feature = "service")]
pub mod usage;
#[cfg(feature = "service")]
pub mod validity;
#[cfg(feature = "service")]
pub mod version;
