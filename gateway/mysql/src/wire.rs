//! The MariaDB protocol: its messages, logins and connections.

pub(crate) mod attributes;
pub(super) mod authentication;
pub(crate) mod certificates;
pub(crate) mod command;
pub mod connection;
pub(crate) mod handshake;
pub(crate) mod messages;
pub(crate) mod packet;
pub(super) mod probe;
pub(super) mod proof;
pub(crate) mod response;
pub(crate) mod statement;
pub(crate) mod tunnel;
