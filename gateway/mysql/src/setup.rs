//! `gateway install`, `check` and `uninstall` for MariaDB.

mod account;
pub mod administrator;
pub mod cells;
pub mod check;
pub(super) mod guard;
pub mod install;
pub(super) mod preflight;
pub mod replicas;
pub(super) mod script;
pub mod survey;
pub mod uninstall;
