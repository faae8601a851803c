//! URLs of PostgreSQL servers, as `postgres.url` and `--admin` take them: libpq's format, as far as
//! the gateway supports it. An unsupported parameter is refused by name. Errors never quote a
//! value, because it may be a part of a password.

mod environment;
mod parameters;

use std::path::PathBuf;

use gateway_core::config::server::{self, UpstreamTls};
use gateway_core::config::url::AMBIGUOUS;
use gateway_core::config::{Endpoint, TlsFiles};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslNegotiation};

pub use self::parameters::Parameters;

pub(super) const PORT_DEFAULT: u16 = 5432;

/// The hint in errors about a malformed URL.
const FORM: &str = "write postgres://user:password@host:port/database";

/// A parsed server URL.
#[derive(Clone, Debug, Default)]
pub struct PostgresUrl {
    pub servers: Vec<Endpoint>,
    /// The URL's first port, for hosts that are named elsewhere.
    pub(crate) port: Option<u16>,
    /// The options of the login itself.
    pub driver_config: Config,
    /// The URL's `sslmode`, if it has one.
    pub tls: Option<UpstreamTls>,
    /// The file of certificate authorities, from the URL's `sslrootcert` parameter.
    pub ca: Option<PathBuf>,
    /// The client certificate and its key, from the URL's `sslcert` and `sslkey` parameters.
    pub identity: Option<TlsFiles>,
    /// Whether the URL's `@` could also be part of a parameter's value.
    pub(super) is_ambiguous: bool,
}

impl PostgresUrl {
    /// As in libpq, direct TLS must not fall back to plain text.
    pub(crate) const DIRECT_NEEDS_TLS: &str =
        "sslnegotiation=direct needs sslmode=require, verify-ca or verify-full";

    pub(crate) const NEEDS_AUTHORITIES: &str =
        "this sslmode needs the server's authorities: add sslrootcert=FILE or sslrootcert=system";

    /// Parses the URL of a configuration file.
    pub fn parse(url: &str) -> Result<PostgresUrl, String> {
        let parameters = Parameters::parse(url)?;
        if parameters.get("passfile").is_some() {
            return Err("passfile is not supported here: remove it, and set password_file".into());
        }
        match PostgresUrl::of(&parameters) {
            Err(reason) if parameters.is_ambiguous => Err(format!("{reason}; or {AMBIGUOUS}")),
            parsed => parsed,
        }
    }

    pub fn of(parameters: &Parameters) -> Result<PostgresUrl, String> {
        for (name, value) in parameters.all() {
            require_supported(name, value, parameters.has_public_names)?;
        }
        let (tls, ca) = verification(parameters)?;
        let identity = match (parameters.get("sslcert"), parameters.get("sslkey")) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some(TlsFiles {
                certificate: certificate.into(),
                key: key.into(),
            }),
            _ => return Err("give both sslcert and sslkey".into()),
        };
        let ports = parameters.list("port").map(|port| match port {
            "" => Ok(PORT_DEFAULT),
            port => port.parse().or(Err(format!("invalid port; {FORM}"))),
        });
        let ports = ports.collect::<Result<Vec<_>, _>>()?;
        Ok(PostgresUrl {
            servers: servers(parameters, &ports)?,
            port: ports.first().copied(),
            driver_config: driver_config(parameters)?,
            tls,
            ca,
            identity,
            is_ambiguous: parameters.is_ambiguous,
        })
    }
}

/// The values of a parameter that the gateway follows, or ignores without losing protection.
enum Support {
    Any,
    Only(&'static [&'static str]),
    /// Not a parameter of libpq.
    Unknown,
}

impl Support {
    fn of(name: &str) -> Support {
        use Support::{Any, Only, Unknown};
        match name {
            "host" | "hostaddr" | "port" | "dbname" | "user" | "password" | "passfile" => Any,
            "options" | "application_name" | "channel_binding" | "sslnegotiation" => Any,
            "sslmode" | "sslrootcert" | "sslcert" | "sslkey" => Any,
            // The gateway has its own timeouts, encoding and choice of the server.
            "connect_timeout" | "tcp_user_timeout" | "keepalives" | "keepalives_idle" => Any,
            "keepalives_interval" | "keepalives_count" | "keepalives_retries" => Any,
            "client_encoding" | "fallback_application_name" | "load_balance_hosts" => Any,
            // These only tune features that libpq may do without.
            "sslcompression" | "max_protocol_version" => Any,
            "krbsrvname" | "gsslib" | "gssdelegation" => Any,
            "ssl" => Only(&["true"]),
            "requiressl" => Only(&["0", "1"]),
            "sslsni" => Only(&["1"]),
            "sslcertmode" => Only(&["allow"]),
            "ssl_min_protocol_version" => Only(&["TLSv1", "TLSv1.1", "TLSv1.2"]),
            "ssl_max_protocol_version" => Only(&["TLSv1.3"]),
            "gssencmode" => Only(&["disable", "prefer"]),
            "min_protocol_version" => Only(&["3.0"]),
            "replication" => Only(&["0", "false", "off", "no"]),
            "target_session_attrs" => Only(&["any", "read-write", "primary"]),
            "require_auth" | "requirepeer" | "service" => Only(&[]),
            "sslcrl" | "sslcrldir" | "sslpassword" => Only(&[]),
            _ => Unknown,
        }
    }
}

fn require_supported(name: &str, value: &str, is_public: bool) -> Result<(), String> {
    let is_word = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    match Support::of(name) {
        Support::Any => Ok(()),
        Support::Only(values) if values.contains(&value) => Ok(()),
        Support::Unknown if !is_public || !is_word => Err(format!(
            "a parameter is not supported: remove it, or quote a value with spaces, or {FORM}"
        )),
        // Removing a misspelt `sslmode` would silently give up TLS.
        Support::Unknown => Err(format!(
            "the gateway does not know {name}: remove it only if it is not misspelt; TLS is \
             configured by sslmode and sslrootcert"
        )),
        Support::Only([]) => Err(format!("the gateway does not support {name}: remove it")),
        Support::Only(values) => Err(format!(
            "the gateway supports {name} only as {}: remove it",
            values.join(" or ")
        )),
    }
}

fn servers(parameters: &Parameters, ports: &[u16]) -> Result<Vec<Endpoint>, String> {
    let addresses: Vec<_> = parameters.list("hostaddr").collect();
    let mut hosts: Vec<_> = parameters.list("host").collect();
    if hosts.is_empty() {
        hosts.clone_from(&addresses);
    }
    let server = |(at, host): (usize, &str)| {
        let address = addresses.get(at).filter(|it| !it.is_empty());
        let address = address.map(|it| it.parse()).transpose();
        Ok(Endpoint {
            host: host.to_owned(),
            // As in libpq, if only one port is given, it applies to all hosts.
            port: *ports.get(at).or(ports.first()).unwrap_or(&PORT_DEFAULT),
            address: address.or(Err("hostaddr: write an IP address, or remove it"))?,
        })
    };
    hosts.into_iter().enumerate().map(server).collect()
}

fn driver_config(parameters: &Parameters) -> Result<Config, String> {
    let mut driver_config = Config::new();
    for (name, value) in parameters.all() {
        match (name, value) {
            ("user", _) => driver_config.user(value),
            ("password", _) => driver_config.password(value),
            ("dbname", _) => driver_config.dbname(value),
            ("options", _) => driver_config.options(value),
            ("application_name", _) => driver_config.application_name(value),
            ("channel_binding", "disable") => {
                driver_config.channel_binding(ChannelBinding::Disable)
            }
            ("channel_binding", "prefer") => driver_config.channel_binding(ChannelBinding::Prefer),
            ("channel_binding", "require") => {
                driver_config.channel_binding(ChannelBinding::Require)
            }
            ("channel_binding", _) => {
                return Err("channel_binding: write disable, prefer or require".into());
            }
            ("sslnegotiation", "postgres") => {
                driver_config.ssl_negotiation(SslNegotiation::Postgres)
            }
            ("sslnegotiation", "direct") => driver_config.ssl_negotiation(SslNegotiation::Direct),
            ("sslnegotiation", _) => return Err("sslnegotiation: write postgres or direct".into()),
            _ => continue,
        };
    }
    Ok(driver_config)
}

/// Returns the TLS mode, and the file of the authorities that it verifies the server against.
fn verification(parameters: &Parameters) -> Result<(Option<UpstreamTls>, Option<PathBuf>), String> {
    use UpstreamTls::{Disable, Require, VerifyCa, VerifyFull};
    match (parameters.get("sslrootcert"), tls_mode(parameters)?) {
        (Some("system"), None | Some(VerifyFull)) => {
            Ok((Some(VerifyFull), Some(server::system_authorities()?)))
        }
        // Anybody can get a certificate from a public authority, so the server's host name must be
        // verified too.
        (Some("system"), _) => Err("sslrootcert=system needs sslmode=verify-full".into()),
        (None, tls) | (_, tls @ Some(Disable)) => Ok((tls, None)),
        // As in libpq, a file of authorities makes `require` verify the server.
        (Some(file), Some(tls @ (Require | VerifyCa | VerifyFull))) => {
            Ok((Some(tls.max(VerifyCa)), Some(file.into())))
        }
        (Some(_), _) => Err(
            "sslrootcert needs certificate verification: add sslmode=verify-ca or \
             sslmode=verify-full, or remove it"
                .into(),
        ),
    }
}

/// Returns the strongest mode that `sslmode` and its older spellings ask for.
fn tls_mode(parameters: &Parameters) -> Result<Option<UpstreamTls>, String> {
    let mode = match parameters.get("sslmode") {
        None => None,
        Some("disable") => Some(UpstreamTls::Disable),
        Some("allow") => Some(UpstreamTls::Allow),
        Some("prefer") => Some(UpstreamTls::Prefer),
        Some("require") => Some(UpstreamTls::Require),
        Some("verify-ca") => Some(UpstreamTls::VerifyCa),
        Some("verify-full") => Some(UpstreamTls::VerifyFull),
        Some(_) => {
            return Err(
                "sslmode: write disable, allow, prefer, require, verify-ca or verify-full".into(),
            );
        }
    };
    let requires = parameters.get("ssl").is_some() || parameters.get("requiressl") == Some("1");
    Ok(mode.max(requires.then_some(UpstreamTls::Require)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_parameters_match_libpq() {
        for (query, tls, ca) in [
            ("", None, None),
            ("?sslmode=disable", Some(UpstreamTls::Disable), None),
            ("?sslmode=allow", Some(UpstreamTls::Allow), None),
            ("?ssl=true", Some(UpstreamTls::Require), None),
            (
                "?sslmode=disable&requiressl=1",
                Some(UpstreamTls::Require),
                None,
            ),
            (
                "?sslmode=verify-ca&ssl=true",
                Some(UpstreamTls::VerifyCa),
                None,
            ),
            (
                "?gssencmode=disable&sslsni=1&keepalives_count=3&sslcrl= ",
                None,
                None,
            ),
            (
                "?sslmode=require&sslrootcert=f",
                Some(UpstreamTls::VerifyCa),
                Some("f"),
            ),
            (
                "?sslmode=prefer&application_name=x",
                Some(UpstreamTls::Prefer),
                None,
            ),
            (
                "?application_name=x&sslmode=require",
                Some(UpstreamTls::Require),
                None,
            ),
            (
                "?sslmode=verify-full&sslrootcert=ca%20s/root.pem",
                Some(UpstreamTls::VerifyFull),
                Some("ca s/root.pem"),
            ),
            (
                "?sslrootcert=/root.pem&sslmode=verify-full",
                Some(UpstreamTls::VerifyFull),
                Some("/root.pem"),
            ),
        ] {
            let url = PostgresUrl::parse(&format!("postgres://u:p%3f?@h/d{query}")).unwrap();
            assert_eq!((url.tls, url.ca), (tls, ca.map(PathBuf::from)), "{query}");
            assert_eq!(url.driver_config.get_password(), Some(&b"p??"[..]));
            assert_eq!(url.driver_config.get_dbname(), Some("d"));
        }
        let words = PostgresUrl::parse("host=h user=u sslmode=require").unwrap();
        assert_eq!(words.tls, Some(UpstreamTls::Require));
        let words = PostgresUrl::parse("host=h sslmode=prefer").unwrap();
        assert_eq!(words.tls, Some(UpstreamTls::Prefer));
        let words = PostgresUrl::parse("host=h sslmode = verify-full sslrootcert='a b'").unwrap();
        assert_eq!(words.tls, Some(UpstreamTls::VerifyFull));
        assert_eq!(words.ca, Some("a b".into()));
        if let Ok(system) = server::system_authorities() {
            let url = PostgresUrl::parse("postgres://h?sslrootcert=system").unwrap();
            assert_eq!(
                (url.tls, url.ca),
                (Some(UpstreamTls::VerifyFull), Some(system))
            );
        }
    }

    #[test]
    fn servers_match_libpq() {
        for (url, expected) in [
            ("postgres://one:1,[::1],two:2/d", "one:1 [::1]:5432 two:2"),
            ("postgres://one,two/d?port=7", "one:7 two:7"),
            ("postgres://one:1/d?host=%2Frun", "/run:1"),
            (
                "postgres:///d?host=one&host=two&port=1&port=2",
                "one:1 two:2",
            ),
            ("hostaddr=127.0.0.2 port=1", "127.0.0.2:1"),
        ] {
            let servers = PostgresUrl::parse(url).unwrap().servers.into_iter();
            let servers = servers.map(|it| Endpoint::new(it.host, it.port).to_string());
            assert_eq!(servers.collect::<Vec<_>>().join(" "), expected);
        }
        let url = PostgresUrl::parse("host=db hostaddr=127.0.0.2").unwrap();
        assert_eq!(url.servers[0].address, Some([127, 0, 0, 2].into()));
    }

    #[test]
    fn a_url_survives_its_conversion_to_keywords() {
        let parameters = Parameters::parse("postgres://u:a%20'%5C=://@h/d").unwrap();
        let url = PostgresUrl::parse(&parameters.to_keywords()).unwrap();
        assert_eq!(url.driver_config.get_password(), Some(&b"a '\\=://"[..]));
    }

    #[test]
    fn a_protection_that_the_gateway_lacks_is_never_ignored() {
        for parameter in [
            "gssencmode=require",
            "require_auth=scram-sha-256",
            "requirepeer=postgres",
            "sslcrl=f",
            "sslcrldir=d",
            "sslcertmode=require",
            "sslsni=0",
            "ssl_min_protocol_version=TLSv1.3",
            "service=production",
        ] {
            let (name, _) = parameter.split_once('=').unwrap();
            for url in [format!("postgres://h?{parameter}"), parameter.to_owned()] {
                let reason = PostgresUrl::parse(&url).unwrap_err();
                assert!(
                    reason.contains(name) && reason.contains("remove it"),
                    "{reason}"
                );
            }
        }
    }

    #[test]
    fn unsupported_parameters_are_refused_by_name() {
        for (url, named) in [
            ("postgres://u@h/d?sslmode=verify", "sslmode"),
            (
                "postgres://u@h/d?sslmode=verify-ca&sslrootcert=system",
                "verify-full",
            ),
            (
                "postgres://u@h/d?sslmode=prefer&sslrootcert=f",
                "sslrootcert",
            ),
            ("postgres://u@h/d?sslcert=f", "sslcert"),
            ("postgres://u@h/d?pgbouncer=true", "pgbouncer: remove it"),
            ("postgres://u@h/d?sslmod=require", "by sslmode"),
            ("postgresql+psycopg://u@h/d", "remove the `+`"),
            ("jdbc:postgresql://h/d", "remove `jdbc:`"),
            ("host=h user=u sslrootcert=f", "sslrootcert"),
            ("http://h/d", "postgres://"),
        ] {
            let reason = PostgresUrl::parse(url).unwrap_err();
            assert!(reason.contains(named), "{url}: {reason}");
        }
    }

    #[test]
    fn a_password_may_look_like_a_port_and_a_query() {
        for (password, address) in [
            ("5432/x?user=a", "db"),
            (
                "5432/x?user=a",
                "db/shop?sslmode=require&application_name=b",
            ),
            ("?host=a&port=1", "db:5433"),
            ("5432/x?password=a", "db:5432/shop"),
        ] {
            let url = PostgresUrl::parse(&format!("postgres://gw:{password}@{address}")).unwrap();
            assert_eq!(url.driver_config.get_user(), Some("gw"));
            assert_eq!(url.driver_config.get_password(), Some(password.as_bytes()));
            assert_eq!(url.servers[0].host, "db");
        }
    }

    #[test]
    fn no_part_of_a_password_is_taken_for_a_host_or_named() {
        for url in [
            "postgres://gw:secret@island/w#rd%1@127.0.0.1:5432/shop",
            "postgres://gw:secret@island@127.0.0.1/shop",
            "postgresql://gw:secret@island?x=1@127.0.0.1/shop",
            "postgres://127.0.0.1:5432/shop?user=gw&password=secret@island",
            "postgres://db?password=secret@island",
            "postgres://db/shop?password=secret@island/x",
            "postgres://db/shop?user=gw@island&password=secret",
            "postgres://[::1],db/shop?password=secret&application_name=a@island",
        ] {
            let reason = PostgresUrl::parse(url).unwrap_err();
            assert!(reason.contains("%40"), "{reason}");
            assert!(
                !reason.contains("island") && !reason.contains("secret"),
                "{reason}"
            );
        }
        for text in [
            "host=h password=my secret=x",
            "postgres://h?password=my&secret=x",
        ] {
            let reason = PostgresUrl::parse(text).unwrap_err();
            assert!(!reason.contains("secret"), "{reason}");
        }
    }

    #[test]
    fn a_password_needs_no_encoding_if_the_url_has_one_reading() {
        for password in ["se/c#r?e%t", "12/34", "/a?b=c", "1?user", "a/b?user=c"] {
            let url = PostgresUrl::parse(&format!("postgres://gw:{password}@h/shop")).unwrap();
            assert_eq!(url.driver_config.get_password(), Some(password.as_bytes()));
        }
    }
}
