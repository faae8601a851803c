//! URLs of PostgreSQL servers, as `postgres.url` and `--admin` take them: libpq's format, as far as
//! the gateway supports it. An unsupported parameter is refused by name. Errors never quote a
//! value, because it may be a part of a password.

use std::error::Error as _;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::SslMode;

use super::TlsFiles;
use super::server::{self, UpstreamTls};

/// The hint in errors about a malformed URL.
const FORM: &str = "write postgres://user:password@host:port/database";

/// A parsed server URL.
#[derive(Clone, Debug, Default)]
pub(crate) struct PostgresUrl {
    /// All connection options except TLS.
    pub(crate) login: Config,
    /// The URL's `sslmode`, if it has one.
    pub(crate) tls: Option<UpstreamTls>,
    /// The file of certificate authorities, from the URL's `sslrootcert` parameter.
    pub(crate) ca: Option<PathBuf>,
    /// The client certificate and its key, from the URL's `sslcert` and `sslkey` parameters.
    pub(crate) identity: Option<TlsFiles>,
}

impl PostgresUrl {
    /// As in libpq, direct TLS must not fall back to plain text.
    pub(crate) const DIRECT_NEEDS_TLS: &str =
        "sslnegotiation=direct needs sslmode=require, verify-ca or verify-full";

    pub(crate) fn parse(url: &str) -> Result<PostgresUrl, String> {
        server::refuse_unencoded(url, &['@'])?;
        let Some((address, query)) = url.split_once("://").and_then(|_| split_query(url)) else {
            return PostgresUrl::from_login(url);
        };
        let (mut mode, mut root, mut others) = (None, None, Vec::new());
        let (mut certificate, mut key) = (None, None);
        for parameter in query.split('&').filter(|text| !text.is_empty()) {
            match parameter.split_once('=') {
                Some(("sslmode", value)) => mode = Some(decoded(value)?),
                Some(("sslrootcert", value)) => root = Some(decoded(value)?),
                Some(("sslcert", value)) => certificate = Some(decoded(value)?),
                Some(("sslkey", value)) => key = Some(decoded(value)?),
                // Drop `target_session_attrs=primary`: libpq accepts this value, but the driver
                // does not.
                Some(("target_session_attrs", "primary")) => {}
                _ => others.push(parameter),
            }
        }
        let mut parsed = PostgresUrl::from_login(&format!("{address}?{}", others.join("&")))?;
        parsed.tls = match mode.as_deref() {
            None => None,
            Some("disable") => Some(UpstreamTls::Disable),
            Some("allow") => Some(UpstreamTls::Allow),
            Some("prefer") => Some(UpstreamTls::Prefer),
            // As in libpq, a file of authorities makes `require` verify the server.
            Some("require") if root.is_some() => Some(UpstreamTls::VerifyCa),
            Some("require") => Some(UpstreamTls::Require),
            Some("verify-ca") => Some(UpstreamTls::VerifyCa),
            Some("verify-full") => Some(UpstreamTls::VerifyFull),
            Some(_) => {
                return Err(
                    "sslmode: write disable, allow, prefer, require, verify-ca or verify-full"
                        .into(),
                );
            }
        };
        parsed.ca = match (root.as_deref(), parsed.tls) {
            (None, _) => None,
            (Some("system"), Some(UpstreamTls::VerifyFull)) => Some(server::system_authorities()?),
            // Anybody can get a certificate from a public authority, so the server's host name must
            // be verified too.
            (Some("system"), _) => {
                return Err(
                    "sslrootcert=system needs certificate verification: add sslmode=verify-full"
                        .into(),
                );
            }
            (Some(file), Some(UpstreamTls::VerifyCa | UpstreamTls::VerifyFull)) => {
                Some(file.into())
            }
            (Some(_), _) => {
                return Err(
                    "sslrootcert needs certificate verification: add sslmode=verify-ca or \
                     sslmode=verify-full"
                        .into(),
                );
            }
        };
        parsed.identity = match (certificate, key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some(TlsFiles {
                certificate: certificate.into(),
                key: key.into(),
            }),
            _ => return Err("give both sslcert and sslkey".into()),
        };
        Ok(parsed)
    }

    /// Parses a URL whose TLS parameters were removed, or libpq's `host=.. user=..`.
    fn from_login(text: &str) -> Result<PostgresUrl, String> {
        let login: Config = text.parse().map_err(|error| reason(text, &error))?;
        Ok(PostgresUrl {
            tls: match login.get_ssl_mode() {
                SslMode::Disable => Some(UpstreamTls::Disable),
                // The driver reports `Prefer` for a missing `sslmode` too.
                SslMode::Prefer => text.contains("sslmode").then_some(UpstreamTls::Prefer),
                _ => Some(UpstreamTls::Require),
            },
            ca: None,
            identity: None,
            login,
        })
    }
}

/// Builds an error that names the invalid parameter, where that is safe: outside a URL, the driver
/// may mistake part of a password for a parameter's name.
fn reason(text: &str, error: &tokio_postgres::Error) -> String {
    let cause = error.source().map(ToString::to_string).unwrap_or_default();
    let is_name = |name: &&str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let name = cause.split('`').nth(1).filter(is_name);
    match name.filter(|name| text.starts_with("postgres") || name.starts_with("ssl")) {
        Some(name) => format!("{name} cannot be used as it is given; {FORM}"),
        None => FORM.to_owned(),
    }
}

/// Splits a URL into its address and its query. A password may contain question marks.
fn split_query(url: &str) -> Option<(&str, &str)> {
    let host = url.rfind('@').unwrap_or(0);
    let at = host + url.get(host..)?.find('?')?;
    Some((url.get(..at)?, url.get(at + 1..)?))
}

fn decoded(value: &str) -> Result<String, String> {
    match percent_decode_str(value).decode_utf8() {
        Ok(text) => Ok(text.into_owned()),
        Err(_) => Err("a parameter of the URL is not UTF-8 after percent-decoding".into()),
    }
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
            assert_eq!(url.login.get_password(), Some(&b"p??"[..]));
            assert_eq!(url.login.get_dbname(), Some("d"));
        }
        let words = PostgresUrl::parse("host=h user=u sslmode=require").unwrap();
        assert_eq!(words.tls, Some(UpstreamTls::Require));
        let words = PostgresUrl::parse("host=h sslmode=prefer").unwrap();
        assert_eq!(words.tls, Some(UpstreamTls::Prefer));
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
            ("host=h user=u sslmode=verify-full", "sslmode"),
            ("host=h user=u sslrootcert=f", "sslrootcert"),
            ("http://h/d", "postgres://"),
        ] {
            let reason = PostgresUrl::parse(url).unwrap_err();
            assert!(reason.contains(named), "{url}: {reason}");
        }
    }

    #[test]
    fn no_part_of_a_password_is_taken_for_a_host_or_named() {
        for url in [
            "postgres://gw:secret@island/w#rd%1@127.0.0.1:5432/shop",
            "postgres://gw:secret@island@127.0.0.1/shop",
            "postgresql://gw:secret@island?x=1@127.0.0.1/shop",
        ] {
            let reason = PostgresUrl::parse(url).unwrap_err();
            assert!(reason.contains("%40"), "{reason}");
            assert!(
                !reason.contains("island") && !reason.contains("secret"),
                "{reason}"
            );
        }
        let reason = PostgresUrl::parse("host=h password=my secret=x").unwrap_err();
        assert!(!reason.contains("secret"), "{reason}");
        // Special characters in a password need no encoding if the URL has only one `@`.
        let url = PostgresUrl::parse("postgres://gw:se/c#r?e%t@127.0.0.1/shop").unwrap();
        assert_eq!(url.login.get_password(), Some(&b"se/c#r?e%t"[..]));
    }
}
