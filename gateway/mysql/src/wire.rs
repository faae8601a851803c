//! The MariaDB protocol: its messages, logins and connections.

pub mod attributes;
pub(super) mod authentication;
pub mod certificates;
pub mod command;
pub mod connection;
pub mod handshake;
pub mod messages;
pub mod packet;
pub(super) mod probe;
pub(super) mod proof;
pub mod response;
pub mod statement;
pub mod tunnel;
