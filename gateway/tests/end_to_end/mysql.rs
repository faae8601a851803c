//! The gateway in front of MariaDB and MySQL.

mod administration;
mod batches;
mod check;
mod conditions;
mod conversations;
mod drill;
mod fence;
mod filtered_replicas;
mod flood;
mod handlers;
mod holders;
mod kept;
mod lifetimes;
pub(crate) mod production;
mod read_only;
mod relay;
mod restarts;
mod schema;
mod snapshots;
mod sweep;
mod tenants;
mod topology;
mod transaction_tickets;
mod transparency;
mod upgrade;
mod upgrading;
mod without_rules;
