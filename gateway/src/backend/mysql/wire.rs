//! The MariaDB protocol: its messages, logins and connections.

pub(super) mod attributes;
pub(super) mod command;
pub mod connection;
pub(super) mod handshake;
pub(super) mod login;
pub(super) mod messages;
pub(super) mod packet;
pub(super) mod probe;
pub(super) mod response;
pub(super) mod statement;
