//! The gateway in front of HTTP servers.

mod active;
mod flood;
mod order;
mod proxy;
