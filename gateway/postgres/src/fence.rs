//! The fence in PostgreSQL while the gateway serves: admissions, the sweep, and the primary.

pub mod admin;
pub(super) mod admitting;
pub(super) mod identity;
pub(super) mod incarnation;
pub(super) mod primary;
mod remembered;
pub(super) mod replacement;
mod roster;
pub(super) mod session;
