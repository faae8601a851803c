//! The protocol between lockd's clients, nodes and gateways: types, frames, tickets, limits.
//!
//! This crate performs no I/O and knows no clock, no randomness and no environment. Everything
//! in it that is read from a peer is checked before it is believed: a [`frame::Decoder`] bounds
//! its buffer, a [`LockName`] cannot hold a name that is not allowed, and a
//! [`ticket::Verifier`] rejects every altered bit.
//!
//! * [`address`]: `host:port` addresses.
//! * [`types`]: the newtypes of the vocabulary (session, sequence, token, lock name ...).
//! * [`frame`]: length-prefixed frames on a stream.
//! * [`client`]: the conversation between a client and a node (ALPN `lockd/1`).
//! * [`peer`]: how nodes introduce themselves to each other (ALPN `lockd-peer/4`).
//! * [`ticket`]: the signed, printable form of a grant.
//! * [`login`]: database user names that name a grant.
//! * [`roles`], [`rights`]: the roles and permissions that certificates carry.
//! * [`spans`]: trace events for grants.
//! * [`elapsed`]: how much time has passed, by two clocks of which either may be wrong.
//! * [`pattern`]: patterns that match one lock or a prefix.
//! * [`cell_map`]: which cell a lock belongs to, where there are several.
//! * [`limits`]: every bound, as a named constant with its unit.

#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod address;
pub mod cell_map;
pub mod client;
pub mod elapsed;
pub mod frame;
pub mod limits;
pub mod login;
pub mod pattern;
pub mod peer;
#[cfg(feature = "sim")]
pub mod planted;
pub mod random;
pub mod rights;
pub mod roles;
pub mod spans;
pub mod ticket;
pub mod types;

pub use address::HostPort;
pub use cell_map::CellMap;
pub use types::{
    CellId, EventNumber, InvalidName, LockName, Millis, Mode, NodeId, Nonce, Sequence, SessionId,
    Token,
};

/// Whether this build contains the deliberate bugs that tests can switch on.
#[doc(hidden)]
pub const HAS_PLANTED_BUGS: bool = cfg!(feature = "sim");
