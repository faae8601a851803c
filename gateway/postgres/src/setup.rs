//! `gateway install`, `check` and `uninstall` for PostgreSQL.

mod backups;
pub(super) mod bypasses;
pub(crate) mod cells;
pub mod check;
pub(crate) mod encryption;
pub mod install;
pub mod sql;
pub(crate) mod survey;
pub mod uninstall;
