//! The PostgreSQL protocol: its messages, logins and connections.

pub(super) mod binding;
pub(super) mod bounded_stream;
pub(super) mod login;
pub(crate) mod messages;
pub(crate) mod startup;
pub(crate) mod statement;
pub(super) mod upstream;
