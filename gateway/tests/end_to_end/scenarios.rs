//! Scenarios and their helpers that the tests of several databases share.

pub(crate) mod commands;
pub(crate) mod upgrading;
