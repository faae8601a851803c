//! The servers of a lock service, and how to connect to each. Knows nothing of their protocol.

use std::fmt;

use rustls::pki_types::ServerName;

use crate::config::{HttpUrl, LockServers};
use crate::net::stream::Stream;
use crate::net::tls::{self, Connector, TlsError};
use crate::net::wire;

pub(super) struct Member {
    pub(super) url: HttpUrl,
    tls: Option<(Connector, ServerName<'static>)>,
}

/// Builds the configured servers without connecting.
pub(super) fn all(config: &LockServers) -> Result<Vec<Member>, TlsError> {
    let connector = match config.endpoints.iter().any(|url| url.encrypted) {
        true => {
            let (ca, own) = (config.ca.as_deref(), config.certificate.as_ref());
            Some(tls::connector_as(ca, own)?)
        }
        false => None,
    };
    let member = |url: &HttpUrl| {
        let tls = match connector.clone().filter(|_| url.encrypted) {
            Some(connector) => Some((connector, tls::server_name(&url.host)?)),
            None => None,
        };
        let url = url.clone();
        Ok(Member { url, tls })
    };
    config.endpoints.iter().map(member).collect()
}

impl Member {
    pub(super) async fn dial(&self) -> std::io::Result<Stream> {
        let stream = wire::connect_tcp(&self.url.host, self.url.port).await?;
        match &self.tls {
            None => Ok(Stream::Plain(stream.into())),
            Some((connector, name)) => connector.connect(name, stream.into()).await,
        }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.url.host, self.url.port)
    }
}
