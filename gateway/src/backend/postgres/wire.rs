//! The PostgreSQL protocol: its messages, logins and connections.

pub(super) mod binding;
pub(super) mod bounded_stream;
pub(super) mod login;
pub(super) mod messages;
pub(super) mod startup;
pub(super) mod statement;
pub(super) mod upstream;
