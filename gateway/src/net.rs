//! Networking shared by all kinds of upstream: accepts connections, and moves bytes between the two
//! legs of a session through fixed buffers. Knows no protocol but HTTP.

pub(crate) mod accept;
pub(crate) mod buffer;
pub(crate) mod h1;
pub(crate) mod legs;
pub(crate) mod phase;
mod proxy_protocol;
pub(crate) mod stream;
pub(crate) mod wire;
