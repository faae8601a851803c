//! lockd: a distributed lock service whose grants carry fencing tokens.
//!
//! * [`server`]: a node: the core without I/O, and the shell that gives it sockets and a disk.
//! * [`init`]: makes a cell.
//! * [`backup`], [`restore`]: the way back after a cell is lost.
//! * [`identities`], [`renewal`], [`ticket_keys`]: further clients; new certificates and keys.
//! * [`register`]: the certificates that were issued.
//! * [`dev`]: a whole cell in this process.
//! * [`cli`]: the `lockd` command line.
//! * [`logging`], [`monitoring`]: the log, and the address for monitoring systems.
//! * [`reload`], [`validity`], [`supervisor`]: changed and expiring credentials; systemd.
//! * [`listen`], [`manual`]: sockets, and manual pages with completions; for the gateway as well.

mod authority;
pub mod backup;
mod cell_directory;
pub mod cli;
pub mod dev;
pub mod identities;
pub mod init;
pub mod limits;
pub mod listen;
pub mod logging;
pub mod manual;
pub mod monitoring;
pub mod register;
pub mod reload;
pub mod renewal;
pub mod restore;
mod revoked_names;
pub mod server;
pub mod supervisor;
pub mod ticket_keys;
pub mod validity;

/// Stops the compilation of an optimised server that contains planted bugs. Cargo enables them when
/// one command builds the server together with a simulator.
///
/// # Panics
/// At compile time, in such a build.
#[doc(hidden)]
pub const fn refuse_planted_bugs() {
    let has_bugs = paxos::HAS_PLANTED_BUGS || lockd_protocol::HAS_PLANTED_BUGS;
    assert!(
        cfg!(debug_assertions) || !has_bugs,
        "this build contains planted bugs; build servers with a plain `cargo build --release`"
    );
}
