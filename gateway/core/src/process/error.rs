//! Errors that keep a gateway from serving.

use super::server_certificates::Unverified;
use crate::config::ConfigError;
use crate::net::listen::Address;
use crate::net::tls::TlsError;
use crate::net::upstream::CallError;

/// An error that keeps a gateway from serving.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Certificates or keys cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: Address,
        source: std::io::Error,
    },
    /// An operating system error, such as a failure to start threads or handle signals.
    #[error("cannot start the gateway: {0}")]
    Machine(#[from] std::io::Error),
    /// The server cannot be reached or used.
    #[error(transparent)]
    Upstream(#[from] CallError),
    /// A remote server fails the verification that applies by default.
    #[error(transparent)]
    Unverified(#[from] Unverified),
    /// A backend cannot use a file of its own, such as a store or a control socket.
    #[error(transparent)]
    Backend(Box<dyn std::error::Error + Send + Sync>),
    /// The server's fence does not hold.
    #[error("{0}; run `gateway check` for all problems and their remedies")]
    Unguarded(String),
}
