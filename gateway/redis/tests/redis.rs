//! The gateway in front of Redis and Valkey.

mod batches;
mod data;
mod durability;
mod fence;
mod flood;
mod libraries;
mod redirects;
mod relay;
mod reuse;
mod server;
mod sweeps;
mod topology;
mod transparency;
mod units;
