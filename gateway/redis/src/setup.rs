//! `gateway install`, `check` and `uninstall` for Redis.

mod administrator;
pub mod check;
mod data;
mod gains;
pub mod install;
mod nodes;
mod persistence;
mod preflight;
mod replay;
pub(super) mod report;
mod saved_users;
pub mod support;
pub mod uninstall;
