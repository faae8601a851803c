//! The job's connection to MariaDB or MySQL, whose drivers spell their TLS settings in many ways.

use std::path::{Path, PathBuf};

use gateway_core::config::{Endpoint, UpstreamTls, system_authorities};
use gateway_core::net::tls;
use gateway_core::net::upstream::Target;
use gateway_core::net::wire::Location;
use gateway_mysql::config::client_password;
use gateway_mysql::connection;
use gateway_mysql::wire::messages::{CLIENT_UNSAFE, TLS_REQUIRED};
use gateway_mysql::wire::{certificates, tunnel};
use lockd_protocol::login::PREFIX;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, DriverError, OptsBuilder, Row};

use super::answer::{Error, ErrorKind, Server};
use super::expiry;
use super::url::JobUrl;

const MODES: [&str; 5] = ["ssl-mode", "ssl_mode", "sslMode", "sslmode", "tls"];
const SWITCHES: [&str; 4] = ["require_ssl", "useSSL", "useSsl", "ssl"];
const AUTHORITIES: [&str; 4] = ["ssl-ca", "ssl_ca", "sslca", "serverSslCert"];

const HOW_TO_ENCRYPT: &str = "Write ssl-mode=REQUIRED, or your driver's equivalent, such as \
                              sslMode=REQUIRED in Connector/J and tls=skip-verify in Go";

pub(super) struct Connection(Conn);

pub(super) async fn open(url: &JobUrl, at: &Endpoint, user: &str) -> Result<Connection, Error> {
    let is_socket = at.host.starts_with('/');
    let mode = tls_mode(url)?;
    let ca = authorities(url, mode)?;
    let plain = OptsBuilder::default()
        .ip_or_hostname(at.host.as_str())
        .tcp_port(at.port)
        .resolved_ips(at.address.map(|address| vec![address]))
        .socket(is_socket.then_some(at.host.as_str()))
        // Otherwise the driver would move to the server's own socket, past the gateway.
        .prefer_socket(false)
        .user(Some(user))
        .pass(password(url))
        .db_name(url.get(&["dbname"]));
    let opened = match is_socket {
        true => Conn::new(plain.clone()).await,
        false => {
            let target = target(at, mode, ca.as_deref())?;
            Box::pin(tunnel::connect(plain.clone(), &target)).await
        }
    };
    let opened = match opened {
        Err(mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer))
            if mode == UpstreamTls::Prefer =>
        {
            Conn::new(plain).await
        }
        opened => opened,
    };
    let mut opened = Connection(opened.map_err(login_error)?);
    // A server with an anonymous account accepts any name.
    let seen = opened.text("select user()", 0).await?;
    if seen.starts_with(PREFIX) {
        let message = format!("the server sees the user {seen}");
        return Err(Error::new(ErrorKind::Denied, message));
    }
    Ok(opened)
}

pub(super) async fn expiries(url: &JobUrl, at: &Endpoint) -> Result<Vec<String>, Error> {
    let mode = tls_mode(url)?;
    let Some(ca) = authorities(url, mode)? else {
        return Ok(Vec::new());
    };
    let target = target(at, mode, Some(&ca))?;
    let password = password(url).unwrap_or_default();
    let presented = certificates::presented(&target, &url.user, &password).await;
    let presented = presented.map_err(|error| Error::new(ErrorKind::Other, error))?;
    Ok(expiry::of_gateway(at, &presented, &ca))
}

impl Connection {
    pub(super) async fn server(&mut self) -> Result<Server, Error> {
        let (product, schema) = match self.is_mariadb().await? {
            true => ("MariaDB", "information_schema"),
            false => ("MySQL", "performance_schema"),
        };
        // The time and the uptime refer to the statement's start, so their difference is exact.
        let query = format!(
            "select concat('{product} ', substring_index(version(), '-', 1), ' on ', @@hostname,
               ', port ', @@port, ', server_id ', @@global.server_id,
               ', database ', coalesce(database(), '(none)'), ', started ',
               utc_timestamp() - interval cast(variable_value as signed) second, ' UTC')
             from {schema}.global_status where variable_name = 'Uptime' limit 1"
        );
        let identity = Some(self.text(&query, 0).await?).filter(|it| !it.is_empty());
        Ok(Server {
            identity: identity.ok_or_else(|| Error::new(ErrorKind::Other, "no row"))?,
            address: None,
        })
    }

    pub(super) async fn query(&mut self) -> Result<(), Error> {
        let query = "select 1 from information_schema.schemata limit 1";
        Ok(self.0.query_drop(query).await?)
    }

    /// MySQL asks for the whole password only while its cache lacks the account. Any login fills
    /// the cache, so a driver that cannot send the password works until the next restart.
    pub(super) async fn advice(&mut self, url: &JobUrl) -> Result<Option<String>, Error> {
        if self.is_mariadb().await? {
            return Ok(None);
        }
        let cipher = "show session status like 'Ssl_cipher'";
        let is_server_encrypted = !self.text(cipher, 1).await?.is_empty();
        let need = match (is_server_encrypted, tls_mode(url)? >= UpstreamTls::Require) {
            (true, true) => "use TLS, as this URL demands".to_owned(),
            (true, false) => format!("use TLS, which this URL does not demand. {HOW_TO_ENCRYPT}"),
            (false, _) => "be allowed to fetch the server's public key, as with \
                           allowPublicKeyRetrieval=true or --get-server-public-key"
                .to_owned(),
        };
        Ok(Some(format!(
            "on MySQL, the job's driver must {need}. Otherwise a login with caching_sha2_password \
             works now, but fails once the server's authentication cache is empty, as after a \
             restart."
        )))
    }

    pub(super) async fn close(self) {
        connection::disconnect(self.0).await;
    }

    async fn is_mariadb(&mut self) -> Result<bool, Error> {
        Ok(self.text("select version()", 0).await?.contains("MariaDB"))
    }

    /// Returns a column of a query's first row, or an empty text.
    async fn text(&mut self, query: &str, column: usize) -> Result<String, Error> {
        let row: Option<Row> = self.0.query_first(query).await?;
        let text = row.and_then(|row| connection::field(&row, column).ok());
        Ok(text.unwrap_or_default())
    }
}

fn target(at: &Endpoint, mode: UpstreamTls, ca: Option<&Path>) -> Result<Target, Error> {
    let place = Location::Tcp(at.host.clone(), at.port);
    let target = Target::new("MariaDB", place, &at.host, mode, ca);
    Ok(target.map_err(Error::settings)?.at(at.address))
}

fn password(url: &JobUrl) -> Option<String> {
    let own = url.get(&["password"]).map(str::to_owned);
    own.or_else(client_password)
}

/// Returns the file against which the gateway is verified, if this mode verifies it.
fn authorities(url: &JobUrl, mode: UpstreamTls) -> Result<Option<PathBuf>, Error> {
    match url.get(&AUTHORITIES) {
        _ if mode < UpstreamTls::VerifyCa => Ok(None),
        Some(file) => Ok(Some(file.into())),
        None => system_authorities().map(Some).map_err(Error::settings),
    }
}

/// Returns the URL's TLS mode. Without one, the servers' own clients use TLS if it is offered.
fn tls_mode(url: &JobUrl) -> Result<UpstreamTls, Error> {
    let is_off = |name| url.get(&[name]) == Some("false");
    let Some(mode) = url.get(&MODES) else {
        let verifies = url.get(&AUTHORITIES).is_some() || url.get(&["require_ssl"]).is_some();
        return Ok(match url.get(&SWITCHES) {
            Some("false" | "0") => UpstreamTls::Disable,
            None if !verifies => UpstreamTls::Prefer,
            _ if !verifies || is_off("verify_ca") => UpstreamTls::Require,
            _ if is_off("verify_identity") => UpstreamTls::VerifyCa,
            _ => UpstreamTls::VerifyFull,
        });
    };
    match mode.to_ascii_lowercase().replace('_', "-").as_str() {
        "disabled" | "disable" | "false" => Ok(UpstreamTls::Disable),
        "preferred" | "prefer" => Ok(UpstreamTls::Prefer),
        "required" | "require" | "trust" | "skip-verify" => Ok(UpstreamTls::Require),
        "verify-ca" => Ok(UpstreamTls::VerifyCa),
        "verify-identity" | "verify-full" | "true" => Ok(UpstreamTls::VerifyFull),
        _ => Err(Error::settings(
            "the URL's TLS mode is unknown: write ssl-mode=DISABLED, PREFERRED, REQUIRED, \
             VERIFY_CA or VERIFY_IDENTITY",
        )),
    }
}

fn login_error(error: mysql_async::Error) -> Error {
    use mysql_async::Error::{Driver, Io, Server};
    match &error {
        // An error in place of the greeting has no SQLSTATE.
        Server(it) if it.message.contains("FN004") => Error::new(ErrorKind::NoFence, &it.message),
        Server(it) if it.message.contains(TLS_REQUIRED) || it.message.contains(CLIENT_UNSAFE) => {
            Error::settings(format!("{}. {HOW_TO_ENCRYPT}", it.message))
        }
        Driver(DriverError::NoClientSslFlagFromServer) => Error::settings(
            "the URL requires TLS, which is not offered there. Remove that from the URL, or give \
             the gateway a [tls] section",
        ),
        // MySQL asks an unknown user for a random method of authentication.
        Driver(DriverError::UnknownAuthPlugin { .. }) => Error::new(ErrorKind::Denied, &error),
        _ if tls::is_cause_of(&error) => Error::settings(format!(
            "{error}. Name the gateway's authority in ssl-ca. With ssl-mode=VERIFY_CA, its name is \
             not checked. For a gateway on loopback, write ssl-mode=REQUIRED"
        )),
        Io(cause) => Error::new(ErrorKind::Unreachable, cause),
        _ => error.into(),
    }
}

impl From<mysql_async::Error> for Error {
    fn from(error: mysql_async::Error) -> Error {
        use mysql_async::Error::{Driver, Io, Server};
        match &error {
            Server(reason) => {
                let kind = match reason.code {
                    // The connection was killed, in MariaDB and in MySQL.
                    1927 | 3169 => ErrorKind::Ended,
                    1203 | 1226 => ErrorKind::AtLimit,
                    // The account may not use the database, the user name is too long, or MySQL
                    // has chosen a disabled method of authentication for an unknown user.
                    1044 | 1470 | 1524 => ErrorKind::Denied,
                    _ => ErrorKind::of_state(&reason.state, &reason.message),
                };
                Error::new(kind, &reason.message)
            }
            Io(_) | Driver(DriverError::ConnectionClosed) => Error::new(ErrorKind::Ended, &error),
            _ => Error::new(ErrorKind::Other, &error),
        }
    }
}
