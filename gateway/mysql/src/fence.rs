//! The fence in MariaDB while the gateway serves: admissions, the sweep, and the primary.

pub mod admin;
pub(super) mod primary;
pub(super) mod read_locks;
pub(super) mod session;
pub(super) mod vouching;
