//! Finds the loopback address in a connection string. No I/O.
//!
//! A string counts only if it names exactly one host and one port. With several, the driver has a
//! choice, and it may take a missing port from its environment or a file.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use lockd_client::connection_string::ConnectionString;

/// A TCP port on this machine's loopback interface.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loopback {
    /// The address, or `None` for `localhost`.
    ip: Option<IpAddr>,
    port: u16,
}

impl Loopback {
    /// Reads a value in any of the forms that `--login` accepts.
    pub(super) fn named_by(value: &str) -> Option<Loopback> {
        let (mut hosts, mut ports) = (Vec::new(), Vec::new());
        for setting in ConnectionString::read(value.trim())?.settings {
            let text = setting.text();
            match &*setting.key.replace([' ', '_'], "").to_ascii_lowercase() {
                "host" | "hostaddr" | "server" | "servername" | "datasource" | "address"
                | "addr" | "networkaddress" => {
                    let (host, port) = split_port(&text);
                    hosts.extend((!host.is_empty()).then(|| host.to_owned()));
                    ports.extend(port.map(str::to_owned));
                }
                "port" => ports.push(text.into_owned()),
                "socket" | "unixsocket" | "localsocket" | "socketpath" | "socketfactory" => {
                    return None;
                }
                _ => {}
            }
        }
        let ([host], [port]) = (&hosts[..], &ports[..]) else {
            return None;
        };
        let ip = match host.eq_ignore_ascii_case("localhost") {
            true => None,
            false => Some(host.parse::<IpAddr>().ok()?.to_canonical()),
        };
        let port = port.parse().ok().filter(|port| *port != 0)?;
        let is_loopback = ip.is_none_or(|ip| ip.is_loopback());
        is_loopback.then_some(Loopback { ip, port })
    }

    /// Returns the addresses to which this port's listener may be bound, the most specific first.
    pub(super) fn bound_addresses(self) -> Vec<SocketAddr> {
        let (any_v4, any_v6) = (Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
        let (own_v4, own_v6) = (Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into());
        let ips = match self.ip {
            Some(ip @ IpAddr::V4(_)) => vec![ip, any_v4, any_v6],
            Some(ip @ IpAddr::V6(_)) => vec![ip, any_v6],
            None => vec![own_v4, own_v6, any_v4, any_v6],
        };
        Vec::from_iter(ips.into_iter().map(|ip| SocketAddr::new(ip, self.port)))
    }
}

impl fmt::Display for Loopback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip {
            Some(ip) => SocketAddr::new(ip, self.port).fmt(f),
            None => write!(f, "localhost:{}", self.port),
        }
    }
}

/// Splits `host:port` or `[host]:port`. The port is optional, and so are the brackets without it.
fn split_port(address: &str) -> (&str, Option<&str>) {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port)),
        _ => (address, None),
    };
    (host.trim_matches(['[', ']']), port)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMS: [&str; 15] = [
        "postgres://app:secret@HOST:6432/shop?sslmode=disable",
        "postgresql://app@HOST:6432",
        "mysql://app@server:s3c@r:e#t,=%@HOST:6432/shop",
        "mysql+pymysql://app:1s3c/r?et==@HOST:6432/shop",
        "postgresql:///shop?host=HOST&port=6432&user=app",
        "jdbc:postgresql://HOST:6432/shop?user=app&password=a@b&socketTimeout=5",
        "app:s3c@r/e:t =?@tcp(HOST:6432)/shop?parseTime=true",
        "mysql://app:secret@tcp(HOST:6432)/shop",
        "host=HOST port=6432 user=app password=s3c;port=1",
        " hostaddr = 'HOST' port = 6432 user=app password='a\\' host=db' ",
        "password=a;b://c host=HOST port=6432 user=app",
        "Host=HOST;Port=6432;Username=app;Password=a host=db",
        "Host=HOST:6432;Username=app;",
        " ;User ID=app; Password=\"a\"\";Port=1\" ; Data Source = HOST ; Port=6432",
        "Driver={PostgreSQL Unicode};Server=HOST;Port=6432;UID=app",
    ];

    fn named_by(value: &str) -> Option<String> {
        Loopback::named_by(value).map(|it| it.to_string())
    }

    #[test]
    fn one_loopback_address_is_found_in_each_form() {
        for form in FORMS {
            for host in ["127.0.0.1", "127.8.0.2", "localhost", "[::1]"] {
                let value = form.replace("HOST", host);
                assert_eq!(named_by(&value), Some(format!("{host}:6432")), "{value}");
            }
            for host in [
                "db",
                "10.0.0.1",
                "db,localhost",
                "localhost:1,[::1]",
                "/run",
            ] {
                assert_eq!(named_by(&form.replace("HOST", host)), None, "{form} {host}");
            }
        }
        assert_eq!(named_by("host=::1 port=1 user=app").unwrap(), "[::1]:1");
    }

    #[test]
    fn a_value_that_leaves_the_driver_a_choice_names_no_address() {
        for value in [
            "app",
            "app@localhost",
            "postgres://app@localhost/shop",
            "postgres://localhost:1@db/shop",
            "postgres://app@localhost:1/shop?host=/run",
            "postgres://app@localhost:1/shop?port=2",
            "mysql://app@localhost:1/shop?unix_socket=/run/gateway",
            "mysql://app@localhost:0/shop",
            "host=localhost hostaddr=10.0.0.1 port=1 user=app",
            "port=1 user=app",
            "app@unix(/run/gateway)/shop",
        ] {
            assert_eq!(named_by(value), None, "{value}");
        }
    }

    #[test]
    fn a_damaged_value_for_another_host_names_no_address() {
        for form in FORMS {
            for (front, back) in (0..form.len()).map(|at| form.split_at(at)) {
                for c in "ü@:/?&=%'\";\\ []".chars() {
                    assert_eq!(named_by(&format!("{front}{c}{back}")), None);
                    assert_eq!(named_by(&format!("{front}{c}")), None);
                }
            }
        }
    }
}
