//! End-to-end tests of the gateway's commands, and the scenarios that several backends share. They
//! use real servers, processes and drivers. Each backend has further tests in its own directory.
// Allow `unwrap` in helpers outside test functions too: a panic there fails the calling test.
#![allow(clippy::unwrap_used)]

mod admin_logins;
mod alerts;
mod capacity;
mod closed_output;
mod doubts;
mod durability;
mod eager;
mod edge_cases;
mod failback;
mod fenced_out;
mod held_sessions;
mod hostile_server;
mod interleavings;
mod life_cycle;
mod lock_service;
mod long_rollbacks;
mod lost_holders;
mod mistakes;
mod monitoring;
mod passwords;
mod processes;
mod refused_connections;
mod reload;
mod server_tls;
mod setup;
mod slow_checks;
mod slow_server;
mod stack_upgrading;
mod stalled_logins;
mod store;
mod takeover;
mod three_hosts;
mod verify;
