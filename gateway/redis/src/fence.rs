//! The fence in Redis while the gateway serves: admissions, the sweep, and the primary.

pub(crate) mod acl;
pub mod admin;
pub(super) mod batches;
pub(super) mod data;
pub(super) mod hash;
pub(super) mod hints;
pub(super) mod history;
pub(super) mod mark;
pub(super) mod module_writes;
pub mod primary;
pub(super) mod profile;
mod reader;
pub(super) mod registering;
pub(super) mod reuse;
pub(super) mod rule_change;
pub(super) mod seal_user;
pub(super) mod session;
pub(super) mod state;
pub(super) mod steps;
pub(super) mod sweeping;
