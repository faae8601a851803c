//! Scenarios that the tests of PostgreSQL and of MariaDB share.

pub(crate) mod lost_marks;
pub(crate) mod outcomes;
pub(crate) mod start_up_tickets;
