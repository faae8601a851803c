//! Addresses in the configuration: servers, and networks of trusted proxies.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

/// One server that may be the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The server's host name, IP address, or Unix socket path. TLS verifies this name.
    pub host: String,
    pub port: u16,
    /// The address to dial, once the name has been resolved.
    pub address: Option<IpAddr>,
}

impl Endpoint {
    /// Builds an endpoint whose name is not resolved yet.
    #[must_use]
    pub fn new(host: impl Into<String>, port: u16) -> Endpoint {
        Endpoint {
            host: host.into(),
            port,
            address: None,
        }
    }

    /// Whether a connection to this server stays on this machine. Resolves no name, because the
    /// answer could change or be forged.
    pub fn is_local(&self) -> bool {
        match self.address.or_else(|| self.host.parse().ok()) {
            Some(address) => address.to_canonical().is_loopback(),
            None => self.host == "localhost" || self.host.starts_with('/'),
        }
    }

    /// Parses `host`, `host:port`, `[v6]:port`, a bare IPv6 address or a path.
    pub fn parse(text: &str, default_port: u16) -> Option<Endpoint> {
        let is_bare_v6 = text.split('%').next()?.parse::<Ipv6Addr>().is_ok();
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !is_bare_v6 && !text.starts_with('/') && !text.ends_with(']') => {
                (host, port.parse().ok()?)
            }
            _ => (text, default_port),
        };
        let bracketed = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        let host = bracketed.unwrap_or(host);
        (!host.is_empty() && !host.contains('\0')).then(|| Endpoint::new(host, port))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port)?,
            false => write!(f, "{}:{}", self.host, self.port)?,
        }
        match self.address {
            Some(address) => write!(f, " ({address})"),
            None => Ok(()),
        }
    }
}

/// A range of IP addresses, such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix_bits: u32,
}

impl Network {
    /// Parses an address, or an address with the length of its prefix.
    pub(super) fn parse(text: &str) -> Option<Network> {
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix.parse().ok()?)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().ok()?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix_bits = prefix.unwrap_or(bits);
        (prefix_bits <= bits).then_some(Network {
            address,
            prefix_bits,
        })
    }

    pub(crate) fn contains(&self, other: IpAddr) -> bool {
        let common_bits = match (self.address, other.to_canonical()) {
            (IpAddr::V4(own), IpAddr::V4(other)) => {
                (own.to_bits() ^ other.to_bits()).leading_zeros()
            }
            (IpAddr::V6(own), IpAddr::V6(other)) => {
                (own.to_bits() ^ other.to_bits()).leading_zeros()
            }
            _ => return false,
        };
        common_bits >= self.prefix_bits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_may_name_its_port() {
        for (text, host, port) in [
            ("db", "db", 1),
            ("db:2", "db", 2),
            ("::1", "::1", 1),
            ("[::1]", "::1", 1),
            ("[::1]:2", "::1", 2),
            ("/run/a:b", "/run/a:b", 1),
        ] {
            assert_eq!(Endpoint::parse(text, 1), Some(Endpoint::new(host, port)));
        }
        for text in ["", ":2", "db:x", "db:70000"] {
            assert_eq!(Endpoint::parse(text, 1), None, "{text}");
        }
    }

    #[test]
    fn a_network_contains_addresses_with_its_prefix() {
        for (network, address, contains) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("10.0.0.0/8", "::ffff:10.0.0.1", true),
            ("10.0.0.1", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.0", false),
            ("0.0.0.0/0", "::1", false),
            ("fd00::/8", "fd12::1", true),
        ] {
            let parsed = Network::parse(network).unwrap();
            let found = parsed.contains(address.parse().unwrap());
            assert_eq!(found, contains, "{network} {address}");
        }
        assert_eq!(Network::parse("10.0.0.0/33"), None);
        assert_eq!(Network::parse("balancer"), None);
    }
}
