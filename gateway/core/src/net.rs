//! Networking shared by all kinds of upstream: accepts connections, and moves bytes between a
//! session's client and server connections through fixed buffers. Knows no protocol but HTTP.

pub(crate) mod authentications;
pub(crate) mod buffer;
pub(crate) mod draining;
pub(crate) mod h1;
pub(crate) mod legs;
pub mod listen;
pub(crate) mod locality;
pub(crate) mod phase;
pub(crate) mod pool;
pub(crate) mod proxy_protocol;
pub(crate) mod query_timeout;
pub(crate) mod stream;
pub mod tasks;
pub mod tls;
pub(crate) mod topology;
pub mod upstream;
mod window;
pub(crate) mod wire;
