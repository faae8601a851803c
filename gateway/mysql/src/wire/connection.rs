//! One of the gateway's own connections to the server: login, one bounded query at a time, closing,
//! and error messages. Knows nothing of the fence's procedures.

use std::io::ErrorKind;
use std::time::Duration;

use gateway_core::config::{UpstreamTls, current_password, machine_role};
use gateway_core::limits::{ADMIN_CALL_TIMEOUT, ADMIN_REPLY_BYTES_MAX, KEEPALIVE_IDLE};
use gateway_core::net::tls::{self, TlsError};
use gateway_core::net::upstream::{CallError, Target};
use mysql_async::prelude::{FromValue, Queryable};
use mysql_async::{
    BinaryProtocol, Conn, DriverError, Error, IoError, Opts, OptsBuilder, Params, QueryResult, Row,
    Value,
};

use super::{authentication, tunnel};
use crate::config::MysqlConfig;
use crate::limits::{MARIADB_VERSION_MIN, MYSQL_VERSION_MIN};

/// Session settings of the gateway's own connections, which override the server's defaults.
const SETTINGS: [&str; 2] = [
    "set session autocommit = 1, lock_wait_timeout = 5, \
     /*M! max_statement_time = 0, sql_if_exists = 0, */ wait_timeout = 31536000, \
     completion_type = 0, sql_safe_updates = 0, sql_big_selects = 1, \
     group_concat_max_len = 1048576, sql_mode = \
     'STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION'",
    "set session transaction read write",
];

/// The errors that a missing account can get: access denied, no account for the host, a disabled
/// method of authentication, and access denied without a password.
const UNKNOWN_ACCOUNT: [u16; 4] = [ACCESS_DENIED, 1130, 1524, 1698];

/// The error code for a refused login, such as one with a wrong password.
pub(crate) const ACCESS_DENIED: u16 = 1045;

/// The error code for a login without TLS under `require_secure_transport`.
pub const INSECURE_TRANSPORT: u16 = 3159;

/// The settings of one login.
pub struct DriverConfig {
    opts: OptsBuilder,
    target: Result<Target, TlsError>,
}

/// Builds the login settings of the gateway's own account, with its current certificates.
pub fn driver_config(config: &MysqlConfig) -> DriverConfig {
    let tls = match config.host.starts_with('/') {
        true => UpstreamTls::Disable,
        false => config.tls,
    };
    let target = authentication::target(config, tls);
    let target = target.and_then(|it| it.with_identity(config.identity.as_ref()));
    let place = match config.host.starts_with('/') {
        true => OptsBuilder::default().socket(Some(config.host.clone())),
        false => OptsBuilder::default().ip_or_hostname(config.host.clone()),
    };
    let (file, at_start) = (config.password_file.as_deref(), config.password.as_deref());
    let opts = place
        .tcp_port(config.port)
        .resolved_ips(config.address.map(|address| vec![address]))
        .user(Some(config.user.clone()))
        .pass(current_password(file, at_start))
        .prefer_socket(false)
        // Send keepalives, because a connection may be idle for days, and firewalls drop idle
        // connections.
        .tcp_keepalive(Some(KEEPALIVE_IDLE))
        .secure_auth(true)
        // Set the packet size and the idle timeout here, or the driver would query the server for
        // them.
        .max_allowed_packet(Some(16 * 1024 * 1024))
        .wait_timeout(Some(28_800))
        .setup(SETTINGS.map(str::to_owned).to_vec());
    DriverConfig { opts, target }
}

pub async fn connect(config: DriverConfig) -> Result<Conn, CallError> {
    let (opts, target) = (Opts::from(config.opts.clone()), config.target?);
    let address = format!("{}:{}", opts.ip_or_hostname(), opts.tcp_port());
    let hint = opts.user().and_then(machine_role::refusal_hint);
    gateway_core::net::authentications::record();
    let connecting = Box::pin(tunnel::connect(config.opts, &target));
    match tokio::time::timeout(ADMIN_CALL_TIMEOUT, connecting).await {
        Ok(Ok(conn)) => Ok(conn),
        Ok(Err(Error::Server(it))) if UNKNOWN_ACCOUNT.contains(&it.code) => {
            Err(CallError::coded(&it.message, it.code).with_hint(hint))
        }
        Ok(Err(error @ Error::Server(_))) => Err(server_error(&error)),
        // MySQL hides that an account is missing by asking for a random method of authentication.
        Ok(Err(Error::Driver(DriverError::UnknownAuthPlugin { name }))) => {
            let reason =
                format!("the account does not exist, or uses the unsupported method {name}");
            Err(CallError::Failed(reason).with_hint(hint))
        }
        Ok(Err(error))
            if tls::is_cause_of(&error)
                || matches!(error, Error::Driver(DriverError::NoClientSslFlagFromServer)) =>
        {
            let reason = reason_of(&error);
            Err(CallError::Handshake { address, reason })
        }
        Ok(Err(error)) => Err(CallError::Unreachable {
            address,
            reason: reason_of(&error),
            is_closed: matches!(&error, Error::Io(IoError::Io(error))
                if error.kind() == ErrorKind::ConnectionRefused),
        }),
        Err(_) => Err(CallError::Timeout),
    }
}

/// Formats the driver's error without "Input/output error", which it would put in front twice.
fn reason_of(error: &Error) -> String {
    match error {
        Error::Io(IoError::Io(error)) => error.to_string(),
        error => error.to_string(),
    }
}

/// Closes a connection at once. A dropped connection would be read to the end of its answer, which
/// may never come.
pub(crate) async fn cut(conn: Conn) {
    let _ = tokio::time::timeout(Duration::ZERO, conn.disconnect()).await;
}

/// Closes a connection gracefully.
pub async fn disconnect(conn: Conn) {
    if let Err(error) = tunnel::disconnect(conn).await {
        tracing::debug!(
            %error,
            "one of the gateway's own connections did not close cleanly; no action is needed"
        );
    }
}

/// Refuses servers on which the fence is untested. Returns whether the server is MariaDB.
pub(crate) async fn known_server(conn: &mut Conn) -> Result<bool, CallError> {
    let version: Option<String> = conn
        .query_first("select version()")
        .await
        .map_err(|error| server_error(&error))?;
    let version = version.unwrap_or_default();
    let mut numbers = version
        .split(['.', '-'])
        .map(|part| part.parse::<u32>().unwrap_or(0));
    let number = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    let is_mariadb = version.contains("MariaDB");
    let lowest = match is_mariadb {
        true => MARIADB_VERSION_MIN,
        false => MYSQL_VERSION_MIN,
    };
    if number >= lowest {
        return Ok(is_mariadb);
    }
    Err(CallError::Unsupported(format!(
        "the server is {version}; the fence needs MariaDB {} or MySQL {}, or a newer one",
        dotted(MARIADB_VERSION_MIN),
        dotted(MYSQL_VERSION_MIN)
    )))
}

fn dotted((major, minor): (u32, u32)) -> String {
    format!("{major}.{minor}")
}

/// Whether this error means that the connection cannot be used any more.
pub(crate) fn ends_connection(error: &Error) -> bool {
    match error {
        // These error codes mean: server shutdown, query interrupted by a kill, connection killed
        // (MariaDB, MySQL), idle timeout.
        Error::Server(error) => matches!(error.code, 1053 | 1317 | 1927 | 3169 | 4031),
        _ => true,
    }
}

pub(crate) fn server_error(error: &Error) -> CallError {
    match error {
        // The database, table, routine or definer is missing, or access to it is denied.
        Error::Server(reason)
            if matches!(reason.code, 1044 | 1049 | 1142 | 1146 | 1305 | 1370 | 1449) =>
        {
            CallError::NotInstalled {
                what: "the fence is not installed in this server, or not for this account",
                reason: reason.message.clone(),
            }
        }
        Error::Server(reason) => CallError::coded(&reason.message, reason.code),
        other => CallError::Failed(other.to_string()),
    }
}

/// Runs a statement and returns its rows. Fails if the answer exceeds the size limit.
pub(crate) async fn ask(conn: &mut Conn, sql: &str, parameters: Params) -> Result<Vec<Row>, Error> {
    let mut answer = conn.exec_iter(sql, parameters).await?;
    let rows = result_set(&mut answer, &mut 0).await?;
    answer.drop_result().await?;
    Ok(rows)
}

/// Calls a procedure and returns all of its result sets. The size limit applies to their sum.
pub(crate) async fn ask_all(
    conn: &mut Conn,
    sql: &str,
    parameters: Params,
) -> Result<Vec<Vec<Row>>, Error> {
    let mut answer = conn.exec_iter(sql, parameters).await?;
    let (mut sets, mut bytes) = (Vec::new(), 0);
    // The call's final status has no columns, unlike an empty result set.
    while !answer.columns_ref().is_empty() {
        count(&mut bytes, size_of::<Vec<Row>>())?;
        sets.push(result_set(&mut answer, &mut bytes).await?);
    }
    // An error that has ended the procedure is reported by the next read.
    answer.next().await?;
    answer.drop_result().await?;
    Ok(sets)
}

/// Reads the next result set, and adds its size to `bytes`.
async fn result_set(
    answer: &mut QueryResult<'_, 'static, BinaryProtocol>,
    bytes: &mut usize,
) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    while let Some(row) = answer.next().await? {
        let sizes = (0..row.len()).map(|at| match row.as_ref(at) {
            Some(Value::Bytes(text)) => text.len(),
            _ => size_of::<Value>(),
        });
        count(bytes, size_of::<Row>() + sizes.sum::<usize>())?;
        rows.push(row);
    }
    Ok(rows)
}

/// Adds to the size of an answer, and fails beyond the limit.
fn count(bytes: &mut usize, more: usize) -> Result<(), Error> {
    *bytes += more;
    if *bytes > ADMIN_REPLY_BYTES_MAX {
        return Err(Error::Other(
            "the server's reply to the gateway is too long; check that [mysql] names a MariaDB or \
             MySQL server"
                .into(),
        ));
    }
    Ok(())
}

/// Reads one column of a row.
pub fn field<T: FromValue>(row: &Row, at: usize) -> Result<T, CallError> {
    match row.get_opt::<T, usize>(at) {
        Some(Ok(value)) => Ok(value),
        _ => {
            let value: Option<&Value> = row.as_ref(at);
            let reason = format!(
                "a procedure of the fence returned the unexpected value {value:?} in column {at}; \
                 run `gateway check`"
            );
            Err(CallError::Failed(reason))
        }
    }
}

/// Reads the first column of the first row.
pub(crate) fn first<T: FromValue>(rows: &[Row]) -> Result<T, CallError> {
    field(rows.first().ok_or_else(no_row)?, 0)
}

/// Builds the error for a procedure that returned no row.
pub(crate) fn no_row() -> CallError {
    CallError::Failed("a procedure of the fence returned no row; run `gateway check`".into())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use gateway_core::config::{Config, Kinds};

    use super::*;
    use crate::KIND;

    static KINDS: Kinds = &[&KIND];

    fn parse(url: &str) -> MysqlConfig {
        let text = format!(
            "listen = '127.0.0.1:0'\nmysql.url = '{url}'\ncell.client_config = 'client.toml'"
        );
        let config = Config::parse(Path::new("gateway.toml"), &text, KINDS).unwrap();
        config.upstream.get::<MysqlConfig>().unwrap().clone()
    }

    #[test]
    fn an_idle_connection_is_kept_alive() {
        let config = parse("mysql://gw:secret@localhost/shop");
        let opts = Opts::from(driver_config(&config).opts);
        assert_eq!(opts.tcp_keepalive(), Some(KEEPALIVE_IDLE));
    }

    #[tokio::test]
    async fn a_refused_connection_is_reported_as_a_closed_port() {
        // A socket that is bound but does not listen keeps other programs off the port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = socket.local_addr().unwrap().port();
        for tls in ["", "?require_ssl=true&verify_ca=false"] {
            let config = parse(&format!("mysql://gw:secret@127.0.0.1:{port}/shop{tls}"));
            let error = connect(driver_config(&config)).await.unwrap_err();
            assert!(error.is_port_closed(), "{error}");
        }
    }
}
