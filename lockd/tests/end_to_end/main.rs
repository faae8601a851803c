//! End-to-end tests of the lock service: the program `lockd`, and cells of real processes that are
//! killed, paused and given false input.
// Allow `unwrap` in helpers outside test functions too: a panic there fails the calling test.
#![allow(clippy::unwrap_used)]

mod abuse;
mod addresses;
mod agent;
mod agent_keeping;
mod agent_restarts;
mod bad_input;
mod bugs_of_others;
mod cancelling;
mod certificates;
mod cli_admin;
mod cli_config;
mod cli_lock;
mod cli_processes;
mod cli_reading;
mod cli_runs;
mod cli_slow_stops;
mod cli_stopping;
mod cli_support;
mod cli_terminal;
mod console;
mod credentials;
mod disks;
mod edited_input;
mod faults;
mod first_token;
mod handing_over;
mod helm;
mod identities;
mod kubernetes;
mod loss;
mod members;
mod monitoring;
mod nodes;
mod once;
mod once_schedules;
mod outdated_addresses;
mod own_authority;
mod owners;
mod prefix_tables;
mod restore_inputs;
mod revocation;
mod scheduled_jobs;
mod self_checks;
mod session_contract;
mod setup;
mod several_cells;
mod snapshots;
mod support;
mod survival;
mod tcp;
mod units;
mod upgrading;
