//! The gateway in front of HTTP servers.

mod active;
mod flood;
mod order;
mod proxy;
mod s3;
mod uploads;
