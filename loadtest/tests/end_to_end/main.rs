//! End-to-end tests of every `loadtest` command, with the processes that it starts.
// Allow `unwrap` in helpers outside of test functions too: a helper that panics fails its test.
#![allow(clippy::unwrap_used)]

mod accident;
mod availability;
mod chaos;
mod clusters;
mod common;
mod compare;
mod console;
mod demo;
mod durability;
mod failover;
mod holders;
mod installation;
mod overhead;
mod report;
mod run;
mod stalls;
mod statements;
mod trips;
