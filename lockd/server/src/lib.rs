//! A lockd node, and the tools that create and maintain a cell.
//!
//! * [`node`]: gives the core of `lockd-core` its sockets, disk and clock.
//! * [`provision`]: creates cells, clients, certificates and backups.
//! * [`dev`]: a whole cell in this process.

pub mod crypto;
pub mod dev;
pub mod limits;
pub mod node;
pub mod provision;
pub mod revoked_names;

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
