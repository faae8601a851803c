//! `gateway install`, `check` and `uninstall` for Redis.

pub(super) mod administrator;
pub mod check;
pub mod install;
pub(super) mod preflight;
pub(super) mod replay;
pub(super) mod report;
pub(super) mod saved_users;
pub(crate) mod support;
pub mod uninstall;
