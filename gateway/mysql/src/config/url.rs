//! URLs of MariaDB and MySQL servers, as `mysql.url` and `--admin` take them.

use std::path::PathBuf;

use gateway_core::config::server::{self, UpstreamTls};
use gateway_core::config::{Sources, Url, refuse_unencoded};
use mysql_async::{Opts, UrlError};

use super::option_files;

/// The hint in errors about a malformed URL.
const FORM: &str = "write mysql://user:password@host:port/database";

/// A parsed server URL.
#[derive(Debug)]
pub struct MysqlUrl {
    /// All connection options except TLS.
    pub driver_config: Opts,
    /// The URL's comma-separated hosts, if it has several. `login` contains only the first.
    pub hosts: Option<String>,
    /// The TLS mode that `require_ssl`, `verify_ca` and `verify_identity` select.
    pub(crate) tls: UpstreamTls,
    /// The mode that the URL asks for if verification is the default, as for a remote server.
    pub stated_tls: Option<UpstreamTls>,
    /// The system's certificate authorities, if the server is verified.
    pub(crate) ca: Option<PathBuf>,
    /// Whether the URL has a password, which may be empty: `root:@host`.
    has_password: bool,
}

impl MysqlUrl {
    /// The characters at which the driver may end the credentials.
    pub const RESERVED: [char; 4] = ['@', '/', '?', '#'];

    pub fn parse(url: &str) -> Result<MysqlUrl, String> {
        let parts = Url::split(url).ok_or(FORM)?;
        refuse_unencoded(&parts, &MysqlUrl::RESERVED)?;
        let driver_config = Opts::from_url(&for_driver(&parts)).map_err(|error| match error {
            UrlError::UnknownParameter { param } => format!(
                "the gateway does not support {param}: remove it; for TLS, write require_ssl=true"
            ),
            // The driver would quote the value, which may run on into `;password=..`.
            UrlError::InvalidParamValue { param, .. } => {
                format!("the value of {param} is invalid; {FORM}")
            }
            error => format!("{error}; {FORM}"),
        })?;
        let tls = tls_mode(url, &driver_config);
        let stated_tls = match tls {
            UpstreamTls::Disable if has(url, "require_ssl=false") => Some(UpstreamTls::Disable),
            UpstreamTls::Disable if has(url, "verify_ca=false") => Some(UpstreamTls::Require),
            UpstreamTls::Disable if has(url, "verify_identity=false") => {
                Some(UpstreamTls::VerifyCa)
            }
            UpstreamTls::Disable => None,
            tls => Some(tls),
        };
        let uses_system = tls >= UpstreamTls::VerifyCa && !has(url, "built_in_roots=false");
        let ca = uses_system.then(server::system_authorities).transpose()?;
        let hosts = parts.authority;
        Ok(MysqlUrl {
            driver_config,
            hosts: hosts.contains(',').then(|| hosts.to_owned()),
            tls,
            stated_tls,
            ca,
            has_password: parts.password().is_some(),
        })
    }

    /// Returns the password that the server's own client would use, unless the URL has one.
    pub fn inherited_password(&self) -> Option<(String, Sources)> {
        match self.has_password {
            true => None,
            false => option_files::password_with_source(),
        }
    }
}

/// The driver ignores a request to verify the server unless `require_ssl=true` accompanies it. For
/// the servers' own clients, such a request implies TLS.
fn tls_mode(url: &str, driver_config: &Opts) -> UpstreamTls {
    match driver_config.ssl_opts() {
        Some(ssl) if ssl.accept_invalid_certs() => UpstreamTls::Require,
        Some(ssl) if ssl.skip_domain_validation() => UpstreamTls::VerifyCa,
        Some(_) => UpstreamTls::VerifyFull,
        None if has(url, "require_ssl=false") => UpstreamTls::Disable,
        None if has(url, "verify_identity=true") => UpstreamTls::VerifyFull,
        None if has(url, "verify_ca=true") => UpstreamTls::VerifyCa,
        None => UpstreamTls::Disable,
    }
}

/// Whether the URL has this `name=value`.
fn has(url: &str, parameter: &str) -> bool {
    let is_wanted = |(name, value): (&str, Option<&str>)| {
        value.map(|value| (name, value)) == parameter.split_once('=')
    };
    Url::split(url).is_some_and(|url| url.parameters().any(is_wanted))
}

/// Writes the URL for the driver's parser, which accepts only one scheme and one host.
fn for_driver(url: &Url<'_>) -> String {
    let scheme = url.scheme.replace("mariadb", "mysql");
    let credentials = url.credentials.map(|it| format!("{it}@"));
    let credentials = credentials.unwrap_or_default();
    let first = url.authority.split(',').next().unwrap_or_default();
    format!("{scheme}://{credentials}{first}{}", url.tail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verification_implies_tls() {
        for (query, tls) in [
            ("verify_ca=true", UpstreamTls::VerifyCa),
            ("verify_identity=true", UpstreamTls::VerifyFull),
            ("verify_ca=true&require_ssl=false", UpstreamTls::Disable),
        ] {
            let url = MysqlUrl::parse(&format!("mysql://u@h/d?built_in_roots=false&{query}"));
            assert_eq!(url.map(|url| (url.tls, url.ca)), Ok((tls, None)));
        }
    }

    #[test]
    fn an_error_quotes_no_value() {
        let reason = MysqlUrl::parse("mysql://u@h?require_ssl=true;password=secret").unwrap_err();
        assert!(reason.contains("require_ssl") && !reason.contains("secret"));
    }

    #[test]
    fn tls_parameters_match_the_driver() {
        let parse = |query: &str| MysqlUrl::parse(&format!("mariadb://u:p@h/d{query}"));
        let tls = |query: &str| parse(query).unwrap().tls;
        assert_eq!(tls(""), UpstreamTls::Disable);
        assert_eq!(tls("?require_ssl=false"), UpstreamTls::Disable);
        let unverified = "?require_ssl=true&verify_ca=false&verify_identity=false";
        assert_eq!(tls(unverified), UpstreamTls::Require);
        if let Ok(system) = server::system_authorities() {
            let verified = parse("?require_ssl=true").unwrap();
            assert_eq!(verified.tls, UpstreamTls::VerifyFull);
            assert_eq!(verified.ca, Some(system));
            let any_name = tls("?require_ssl=true&verify_identity=false");
            assert_eq!(any_name, UpstreamTls::VerifyCa);
        }
    }
}
