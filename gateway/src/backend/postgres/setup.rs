//! `gateway install`, `check` and `uninstall` for PostgreSQL.

pub(super) mod bypasses;
pub mod check;
pub mod install;
pub mod sql;
pub mod uninstall;
