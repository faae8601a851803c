//! The PostgreSQL protocol: its messages, logins and connections.

pub(super) mod authentication;
pub(crate) mod binding;
pub(crate) mod bounded_stream;
pub(crate) mod messages;
pub(crate) mod startup;
pub(crate) mod statement;
pub(crate) mod upstream;
