//! Creates and maintains the files of a cell: certificates, keys, configurations and backups.

pub mod authority;
pub mod backup;
pub mod cell_directory;
pub mod identities;
pub mod init;
pub mod register;
pub mod renewal;
pub mod restore;
pub mod ticket_keys;
