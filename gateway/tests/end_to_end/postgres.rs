//! The gateway in front of PostgreSQL.

pub(crate) mod administration;
pub(crate) mod batches;
mod blockers;
mod escapes;
mod failover;
mod fatal_errors;
mod flood;
mod installing;
mod live_install;
mod logins;
mod overlapping_writers;
mod relay;
mod row_fence;
mod row_rules;
pub(crate) mod schema;
mod security;
mod sweep;
mod tickets;
mod topology;
pub(crate) mod transaction_fence;
mod transaction_flood;
mod transaction_leaks;
mod transaction_pooler;
mod transaction_statements;
mod transaction_tickets;
mod transparency;
mod upgrading;
