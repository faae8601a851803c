//! `gateway install`, `check` and `uninstall` for MariaDB.

mod account;
pub(crate) mod administrator;
pub(crate) mod cells;
pub mod check;
pub(super) mod guard;
pub mod install;
pub(super) mod preflight;
pub(super) mod script;
pub(crate) mod survey;
pub mod uninstall;
