//! The gateway as its users meet it: real servers, real processes, and drivers that people use. One
//! program, because each would have to be linked with all of them.
// Helpers are outside of test functions; a failed one fails its test.
#![allow(clippy::unwrap_used)]

mod administration;
mod cell;
mod changing;
mod common;
mod eager;
mod edges;
mod escapes;
mod etcd;
mod etcd_guide;
mod failover;
mod flood;
mod hostile_server;
mod http_active;
mod http_flood;
mod http_order;
mod http_proxy;
mod installing;
mod logins;
mod mysql_administration;
mod mysql_check;
mod mysql_fence;
mod mysql_flood;
mod mysql_handlers;
mod mysql_holders;
mod mysql_relay;
mod mysql_transparency;
mod mysql_upgrade;
mod passwords;
mod processes;
mod redis_fence;
mod redis_flood;
mod redis_libraries;
mod redis_relay;
mod redis_server;
mod redis_transparency;
mod relay;
mod restoring;
mod row_fence;
mod row_rules;
mod seen;
mod several_cells;
mod store;
mod tickets;
mod transaction_cost;
mod transaction_fence;
mod transaction_flood;
mod transaction_leaks;
mod transaction_pooler;
mod transaction_statements;
mod transparency;
mod upgrading;
mod zookeeper;
mod zookeeper_guide;
