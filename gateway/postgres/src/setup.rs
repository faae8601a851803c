//! `gateway install`, `check` and `uninstall` for PostgreSQL.

pub(super) mod bypasses;
pub mod cells;
pub mod check;
pub mod encryption;
pub mod install;
pub mod sql;
pub mod survey;
pub mod uninstall;
