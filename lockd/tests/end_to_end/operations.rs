//! Changes of a cell's members, addresses and credentials. `cargo xtask operations` runs these.

mod addresses;
mod certificates;
mod credentials;
mod identities;
mod members;
mod outdated_addresses;
mod own_authority;
mod restore_inputs;
pub(crate) mod revocation;
