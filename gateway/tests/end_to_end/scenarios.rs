//! Scenarios and their helpers that the tests of several databases share.

pub(crate) mod commands;
pub(crate) mod lost_marks;
pub(crate) mod outcomes;
pub(crate) mod start_up_tickets;
pub(crate) mod upgrading;
