//! End-to-end tests of the lock service: the program `lockd`, and cells of real processes that are
//! killed, paused and given false input.
// Allow `unwrap` in helpers outside test functions too: a panic there fails the calling test.
#![allow(clippy::unwrap_used)]

mod agent;
mod cell;
mod cli;
mod console;
mod deploy;
mod faults;
mod jobs;
mod monitoring;
mod operations;
mod sessions;
mod tcp;

// These modules contain the helpers that the tests share.
mod cli_support;
mod nodes;
mod support;
