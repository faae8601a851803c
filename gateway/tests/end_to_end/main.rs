//! The gateway as its users meet it: real servers, real processes, and drivers that people use. One
//! program, because each would have to be linked with all of them.
// Helpers are outside of test functions; a failed one fails its test.
#![allow(clippy::unwrap_used)]

mod common;
mod eager;
mod edge_cases;
mod hostile_server;
mod http;
mod lock_service;
mod monitoring;
mod mysql;
mod passwords;
mod postgres;
mod processes;
mod redis;
mod reload;
mod store;
