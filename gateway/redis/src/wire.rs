//! The Redis protocol: its messages, logins and connections.

pub(super) mod commands;
pub mod link;
pub(super) mod pipeline;
pub(super) mod redirect;
pub(super) mod request;
pub(super) mod resp;
pub(super) mod sentinel;
