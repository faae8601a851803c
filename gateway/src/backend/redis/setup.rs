//! `gateway install`, `check` and `uninstall` for Redis.

pub(super) mod administrator;
pub mod check;
mod gains;
pub mod install;
mod persistence;
pub(super) mod preflight;
pub(super) mod replay;
pub(super) mod report;
pub(super) mod saved_users;
pub(crate) mod support;
pub mod uninstall;
