//! Networking shared by all kinds of upstream: accepts connections, and moves bytes between a
//! session's client and server connections through fixed buffers. Knows no protocol but HTTP.

pub mod authentications;
pub mod buffer;
pub mod draining;
pub mod h1;
pub mod legs;
pub mod listen;
pub mod locality;
pub mod phase;
pub mod pool;
pub(crate) mod proxy_protocol;
pub mod query_timeout;
pub mod stream;
pub mod tasks;
pub mod tls;
pub mod topology;
pub mod upstream;
mod window;
pub mod wire;
