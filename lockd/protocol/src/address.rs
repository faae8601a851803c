//! Network addresses in the form `host:port`. A host name is kept unresolved and looked up at each
//! dial, because its IP address may change.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::limits::HOST_NAME_BYTES_MAX;

/// An IP address or a name, and a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostPort {
    text: String,
    ip: Option<SocketAddr>,
}

/// The error for text that is not a valid `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is no address: write a host and a port, such as node-1:7400, 10.0.0.1:7400 or \
     [fd00::1]:7400"
)]
pub struct InvalidAddress(String);

impl HostPort {
    /// Returns the IP address and port, or `None` if the host is a name.
    #[must_use]
    pub fn ip(&self) -> Option<SocketAddr> {
        self.ip
    }

    /// The port part of `host:port`.
    #[must_use]
    pub fn port(&self) -> u16 {
        match self.ip {
            Some(ip) => ip.port(),
            None => port_of(&self.text).map_or(0, |(_, port)| port),
        }
    }

    /// Whether the host is a loopback address or the name `localhost`.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self.ip {
            Some(ip) => ip.ip().is_loopback(),
            None => port_of(&self.text).is_some_and(|(host, _)| host == "localhost"),
        }
    }

    /// Whether other machines could dial this address. False for the wildcards `0.0.0.0` and
    /// `[::]`, and for port 0.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.port() != 0 && !self.ip.is_some_and(|ip| ip.ip().is_unspecified())
    }

    /// Returns this address with the port replaced.
    #[must_use]
    pub fn with_port(&self, port: u16) -> HostPort {
        match (self.ip, port_of(&self.text)) {
            (None, Some((host, _))) => HostPort {
                text: format!("{host}:{port}"),
                ip: None,
            },
            (ip, _) => {
                let mut ip = ip.unwrap_or_else(|| SocketAddr::from(([0; 4], 0)));
                ip.set_port(port);
                ip.into()
            }
        }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(ip: SocketAddr) -> HostPort {
        HostPort {
            text: ip.to_string(),
            ip: Some(ip),
        }
    }
}

impl FromStr for HostPort {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<HostPort, InvalidAddress> {
        if let Ok(ip) = text.parse::<SocketAddr>() {
            return Ok(ip.into());
        }
        let named = port_of(text).is_some_and(|(host, _)| is_host_name(host));
        named
            .then(|| HostPort {
                text: text.to_owned(),
                ip: None,
            })
            .ok_or_else(|| InvalidAddress(text.chars().take(HOST_NAME_BYTES_MAX).collect()))
    }
}

impl TryFrom<String> for HostPort {
    type Error = InvalidAddress;

    fn try_from(text: String) -> Result<HostPort, InvalidAddress> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> String {
        address.text
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn port_of(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let digits = port.bytes().all(|b| b.is_ascii_digit());
    digits.then_some((host, port.parse().ok()?))
}

/// Accepts letters, digits, hyphens, underscores and dots. A numeric last label is rejected as a
/// mistyped IP address.
fn is_host_name(host: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    let last = host.trim_end_matches('.').rsplit('.').next().unwrap_or("");
    host.len() <= HOST_NAME_BYTES_MAX
        && host.bytes().all(allowed)
        && last.bytes().any(|b| !b.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> HostPort {
        text.parse().unwrap()
    }

    #[test]
    fn host_names_and_ip_addresses_are_distinguished() {
        for (text, port, named) in [
            ("10.0.0.1:7400", 7400, false),
            ("[fd00::1]:7400", 7400, false),
            ("node-1:7400", 7400, true),
            ("lockd_1.eu.example.:1", 1, true),
        ] {
            let address = parse(text);
            assert_eq!(address.to_string(), text);
            assert_eq!((address.port(), address.ip().is_none()), (port, named));
            assert_eq!(address.with_port(9).port(), 9);
        }
        assert_eq!(parse("node-1:7400").with_port(9).to_string(), "node-1:9");
    }

    #[test]
    fn invalid_address_is_refused_with_an_example() {
        let long = format!("{}:1", "a".repeat(300));
        for text in [
            "",
            "node-1",
            "10.0.0.1",
            "10.0.0:7400",
            "fd00::1:7400",
            ":7400",
            "a b:1",
            "a:+1",
            "a:65536",
            "a:",
            "...:1",
            &long,
        ] {
            let error = text.parse::<HostPort>().unwrap_err().to_string();
            assert!(error.contains("node-1:7400"), "{text}: {error}");
        }
    }

    #[test]
    fn wildcard_address_is_not_reachable() {
        assert!(!parse("0.0.0.0:7400").is_reachable());
        assert!(!parse("[::]:7400").is_reachable());
        assert!(!parse("127.0.0.1:0").is_reachable());
        assert!(parse("localhost:7400").is_reachable());
        assert!(parse("localhost:7400").is_local() && parse("127.0.0.9:1").is_local());
        assert!(!parse("node-1:7400").is_local());
    }
}
