//! The servers behind a gateway. Each backend has its framing, its relay, and the fence that it
//! installs. No backend depends on another.

#[cfg(any(test, feature = "fuzz"))]
mod fuzz_input;
pub mod http;
pub(crate) mod installed;
pub mod mysql;
pub mod postgres;
pub(crate) mod problem;
mod query_timeout;
pub mod redis;
pub mod store;
