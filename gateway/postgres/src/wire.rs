//! The PostgreSQL protocol: its messages, logins and connections.

pub(super) mod authentication;
pub mod binding;
pub mod bounded_stream;
pub mod messages;
pub mod startup;
pub mod statement;
pub mod upstream;
