//! Code shared by all upstream servers: dialling, and the errors of calls and of installing the
//! fence.

use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use lockd_fence::refusal::Refusal;
use lockd_runtime::dates::in_tls_error;
use rustls::pki_types::ServerName;

use crate::config::{Endpoint, Sources, TlsFiles, UpstreamTls};
use crate::limits::{ADMIN_CALL_TIMEOUT, UPSTREAM_CONNECT_TIMEOUT};
use crate::net::stream::Stream;
use crate::net::tls::{self, Connector, Outgoing, TlsError};
use crate::net::wire::{Location, Wire};

const CALL_FAILED: &str = "a call to the server failed";

/// A server's address and TLS settings.
#[derive(Clone)]
pub struct Target {
    /// The kind of server, for messages.
    server: &'static str,
    place: Location,
    mode: UpstreamTls,
    tls: Option<(Connector, ServerName<'static>)>,
}

/// A server that cannot be reached, or not in the way that was configured.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("cannot connect to the {server} server at {address}: {}", in_tls_error(.source))]
    Connect {
        server: &'static str,
        address: String,
        source: io::Error,
    },
    /// The connection attempt timed out.
    #[error("the {server} server at {address} did not answer in time")]
    Timeout {
        server: &'static str,
        address: String,
    },
    /// TLS is required, and the server does not offer it.
    #[error("the {server} server at {address} does not offer TLS{advice}")]
    NoTls {
        server: &'static str,
        address: String,
        /// The end of the message, which depends on who requires TLS.
        advice: &'static str,
    },
}

/// The error of an admin call that failed, or whose outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The certificates of the configuration cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The gateway could not connect to the server.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The fence is not there, or the gateway's user may not use it.
    #[error("{what} ({reason}); run `gateway install`")]
    NotInstalled {
        /// A description of the missing fence or privilege, worded for this kind of server.
        what: &'static str,
        /// The server's error message.
        reason: String,
    },
    /// The server is unsupported, or its fence does not match this gateway.
    #[error("{0}")]
    Unsupported(String),
    /// The configured servers have no single primary.
    #[error("{reason}")]
    NoPrimary {
        reason: String,
        /// The errors of the servers whose probes failed.
        causes: Vec<CallError>,
    },
    /// The server refused the login or the call.
    #[error("{CALL_FAILED}: {0}")]
    Server(ErrorReply),
    /// The gateway or its driver has given up the call, usually because of an unusable result.
    #[error("{CALL_FAILED}: {0}")]
    Failed(String),
    /// The call was not sent, because an unanswered call on an earlier connection could still take
    /// effect.
    #[error(
        "{CALL_FAILED}: the gateway's earlier connection {connection} is still running on the \
         server, and could not be terminated; if this persists, run {statement} as an administrator"
    )]
    StillRunning {
        /// The server's name for the earlier connection.
        connection: String,
        /// The SQL that ends the earlier connection.
        statement: String,
    },
    /// TLS failed during the login. In TLS 1.3, a server refuses a client certificate that late.
    #[error("cannot complete TLS with the server at {address}: {}", in_tls_error(.reason))]
    Handshake { address: String, reason: String },
    /// The connection broke. The call may succeed on a new one.
    #[error("the connection to the server broke: {}", in_tls_error(.0))]
    Broken(String),
    /// The response violated the protocol or a size limit. The call is not retried, because it
    /// would get the same response.
    #[error("the connection to the server was dropped: {0}")]
    Malformed(String),
    /// A driver that opens its own connections could not connect, or lost the connection.
    #[error("cannot talk to the server at {address}: {}", in_tls_error(.reason))]
    Unreachable {
        address: String,
        reason: String,
        /// Whether the host answered that nothing listens on the port.
        is_closed: bool,
    },
    /// The server did not answer the admin call before the timeout.
    #[error("the server did not answer within {} s", ADMIN_CALL_TIMEOUT.as_secs())]
    Timeout,
}

/// An error that a server has sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}{suffix}")]
pub struct ErrorReply {
    /// PostgreSQL's SQLSTATE, MySQL's error number, or the first word of Redis's message.
    pub code: String,
    /// The server's own words.
    pub message: String,
    /// The text that is printed after the message: a SQL server's code, and advice.
    suffix: String,
}

/// A failure to install or remove a fence. The operation may be retried.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The server cannot be reached, or refused the login or a call.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The administrator's login failed.
    #[error("{error}{sources}")]
    Authentication {
        /// The reason for the failure.
        error: Box<CallError>,
        /// The end of the message, which names the variables and files that the login used.
        sources: String,
    },
    /// A table or privilege is missing, or a different administrator is needed.
    #[error("{0}")]
    Missing(String),
    /// The server refused a statement for lack of a privilege.
    #[error(
        "this account lacks the rights to change the fence ({message}); name an administrator in \
         --admin, as {scheme}://user@host (docs/operate/database.md lists all rights that an \
         administrator needs)"
    )]
    Denied {
        code: u16,
        message: String,
        /// The scheme of this server's URLs.
        scheme: &'static str,
    },
    /// The administrator's URL names another database than the configuration.
    #[error("--admin: {reason}{alternative}")]
    OtherDatabase {
        reason: String,
        /// Further advice, for the commands whose URL needs no database.
        alternative: &'static str,
    },
    /// The administrator's URL cannot be used.
    #[error("--admin: {0}")]
    Url(String),
    /// The gateway's own user cannot remove itself.
    #[error("name an administrator in --admin, as {scheme}://user@host")]
    NoAdministrator { scheme: &'static str },
}

/// The line above the effects for which a first installation stops.
pub const UNPREPARED: &str = "the fence could harm other programs. Nothing was changed.";

impl InstallError {
    /// Lists the effects for which an installation stops, each with its remedy.
    pub fn unprepared(effects: impl IntoIterator<Item = (String, String)>) -> InstallError {
        let mut text = UNPREPARED.to_owned();
        for (what, remedy) in effects {
            text += &format!("\n- {what}\n  {}", remedy.replace('\n', "\n  "));
        }
        InstallError::Missing(text)
    }

    pub fn authentication(error: CallError, sources: &Sources) -> InstallError {
        InstallError::Authentication {
            error: Box::new(error),
            sources: sources.to_string(),
        }
    }

    /// Returns the failed calls behind this error, one for each server.
    pub fn causes(&self) -> &[CallError] {
        match self {
            InstallError::Call(error) => error.causes(),
            InstallError::Authentication { error, .. } => error.causes(),
            _ => &[],
        }
    }
}

impl ErrorReply {
    pub fn has_code(&self, code: impl Display) -> bool {
        self.code == code.to_string()
    }
}

impl CallError {
    /// Builds the error for a SQL server's refusal, with its SQLSTATE or error number.
    pub fn coded(message: &str, code: impl Display) -> CallError {
        CallError::Server(ErrorReply {
            code: code.to_string(),
            message: message.to_owned(),
            suffix: format!(" [{code}]"),
        })
    }

    /// Builds the error for a reply whose first word is its code.
    pub fn of_reply(message: &str) -> CallError {
        let code = message.split_ascii_whitespace().next().unwrap_or_default();
        CallError::Server(ErrorReply {
            code: code.to_owned(),
            message: message.to_owned(),
            suffix: String::new(),
        })
    }

    /// Appends a hint in parentheses: see [`CallError::with_suffix`].
    pub fn with_hint(self, hint: Option<&str>) -> CallError {
        match hint {
            Some(hint) => self.with_suffix(&format!(" ({hint})")),
            None => self,
        }
    }

    /// Appends a text to the message of a refused login or call. Other errors stay as they are.
    pub fn with_suffix(mut self, suffix: &str) -> CallError {
        match &mut self {
            CallError::Server(reply) => reply.suffix.push_str(suffix),
            CallError::Failed(reason) => reason.push_str(suffix),
            _ => {}
        }
        self
    }

    /// Returns the failed calls behind this error, one for each server.
    pub fn causes(&self) -> &[CallError] {
        match self {
            CallError::NoPrimary { causes, .. } => causes,
            _ => std::slice::from_ref(self),
        }
    }

    /// Returns the error that the server has sent, if there is one.
    pub fn reply(&self) -> Option<&ErrorReply> {
        match self {
            CallError::Server(reply) => Some(reply),
            _ => None,
        }
    }

    /// Returns whether the server has sent an error with this code.
    pub fn has_code(&self, code: impl Display) -> bool {
        self.reply().is_some_and(|reply| reply.has_code(code))
    }

    /// Adds the address to the error of a login that timed out or broke. That happens if the port
    /// belongs to another kind of server.
    pub fn of_login_at(self, servers: &[Endpoint]) -> CallError {
        match (&self, servers) {
            (CallError::Timeout | CallError::Broken(_), [server]) => CallError::Unreachable {
                address: server.to_string(),
                reason: format!("{self}; check the host and the port"),
                is_closed: false,
            },
            _ => self,
        }
    }

    /// Returns whether the host refused the connection, which shows that no server runs there.
    pub fn is_port_closed(&self) -> bool {
        match self {
            CallError::Dial(DialError::Connect { source, .. }) => {
                source.kind() == io::ErrorKind::ConnectionRefused
            }
            CallError::Unreachable { is_closed, .. } => *is_closed,
            _ => false,
        }
    }

    /// Returns whether the failure is a refusal of the login or the call, and not a sign that the
    /// server is down.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(
            self,
            CallError::Server(_)
                | CallError::Failed(_)
                | CallError::StillRunning { .. }
                | CallError::NotInstalled { .. }
                | CallError::Unsupported(_)
                | CallError::NoPrimary { .. }
                | CallError::Tls(_)
        )
    }

    /// Returns whether the server was reached, and TLS with it could not be completed.
    pub fn is_tls_failure(&self) -> bool {
        match self {
            CallError::Dial(DialError::Connect { source, .. }) => tls::is_cause_of(source),
            CallError::Dial(DialError::NoTls { .. }) | CallError::Handshake { .. } => true,
            _ => false,
        }
    }

    /// Returns whether the server has not finished this call, or the one before it, in time.
    pub(crate) fn is_late(&self) -> bool {
        self.is_timeout() || matches!(self, CallError::StillRunning { .. })
    }

    /// Returns whether MariaDB or MySQL has stopped waiting for a lock, such as a backup's.
    pub(crate) fn is_lock_timeout(&self) -> bool {
        self.has_code(1205)
    }

    /// Returns whether the server has left the call or the connection attempt unanswered.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(
            self,
            CallError::Timeout | CallError::Dial(DialError::Timeout { .. })
        )
    }
}

/// If the fence cannot be reached, the ticket is refused.
impl From<CallError> for Refusal {
    fn from(error: CallError) -> Refusal {
        Refusal::Unavailable(error.to_string())
    }
}

impl From<io::Error> for CallError {
    fn from(error: io::Error) -> CallError {
        CallError::Broken(error.to_string())
    }
}

impl From<TlsError> for InstallError {
    fn from(error: TlsError) -> InstallError {
        InstallError::Call(error.into())
    }
}

impl Target {
    /// Builds the address and TLS settings for a server of this kind. `ca` is used by the TLS modes
    /// that verify the server.
    pub fn new(
        server: &'static str,
        place: Location,
        host: &str,
        tls: UpstreamTls,
        ca: Option<&Path>,
    ) -> Result<Target, TlsError> {
        Ok(Target {
            server,
            place,
            mode: tls,
            tls: tls::outgoing(tls, host, ca)?,
        })
    }

    /// Dials this address instead of resolving the host. TLS still verifies the host's name.
    pub fn at(mut self, address: Option<IpAddr>) -> Target {
        if let (Location::Tcp(host, _), Some(address)) = (&mut self.place, address) {
            *host = address.to_string();
        }
        self
    }

    /// Presents this client certificate to the server. Only for the gateway's own logins: on a
    /// client's session it would authenticate the client as the gateway.
    pub fn with_identity(mut self, files: Option<&TlsFiles>) -> Result<Target, TlsError> {
        if let (Some((connector, _)), Some(files)) = (&mut self.tls, files) {
            *connector = Connector::new(Outgoing {
                identity: Some(files.clone()),
                ..connector.settings().clone()
            })?;
        }
        Ok(self)
    }

    /// Names this application protocol in the TLS handshake (ALPN).
    pub fn with_alpn(mut self, alpn: Option<&'static [u8]>) -> Result<Target, TlsError> {
        if let (Some((connector, _)), Some(_)) = (&mut self.tls, alpn) {
            let settings = connector.settings().clone();
            *connector = Connector::new(Outgoing { alpn, ..settings })?;
        }
        Ok(self)
    }

    pub fn has_alpn(&self) -> bool {
        let tls = self.tls.as_ref();
        tls.is_some_and(|(connector, _)| connector.settings().alpn.is_some())
    }

    /// Returns the server's address, for messages.
    pub fn address(&self) -> String {
        self.place.to_string()
    }

    pub fn tls_mode(&self) -> UpstreamTls {
        self.mode
    }

    /// Whether connections are encrypted.
    pub fn wants_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Connects, and starts TLS if configured.
    pub async fn dial(&self) -> Result<Stream, DialError> {
        self.in_time(async { self.encrypt(self.place.connect().await?).await })
            .await?
            .map_err(|source| self.failed(source))
    }

    /// Connects without TLS. Also returns the local port, by which the server identifies the
    /// connection; a Unix socket has none.
    pub async fn connect(&self) -> io::Result<(Wire, Option<u16>)> {
        let wire = self.place.connect().await?;
        let port = wire.own_port()?;
        Ok((wire, port))
    }

    /// Starts TLS, if configured.
    pub async fn encrypt(&self, wire: Wire) -> io::Result<Stream> {
        match &self.tls {
            None => Ok(Stream::Plain(wire)),
            Some((connector, name)) => connector.connect(name, wire).await,
        }
    }

    /// Applies the connect timeout to a future.
    pub async fn in_time<T>(&self, dialled: impl Future<Output = T>) -> Result<T, DialError> {
        let dialled = tokio::time::timeout(UPSTREAM_CONNECT_TIMEOUT, dialled).await;
        dialled.map_err(|_| self.timed_out())
    }

    pub fn timed_out(&self) -> DialError {
        DialError::Timeout {
            server: self.server,
            address: self.address(),
        }
    }

    pub fn failed(&self, source: io::Error) -> DialError {
        DialError::Connect {
            server: self.server,
            address: self.address(),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_or_a_phrase_within_a_message_decides_nothing() {
        let error = CallError::coded("no table `a [1205] is still running on the server`", 1146);
        assert!(error.has_code(1146));
        assert!(!error.is_lock_timeout());
        assert!(!error.is_late());
    }

    #[test]
    fn advice_is_printed_after_the_code_and_does_not_hide_it() {
        let error = CallError::coded("denied", 1045).with_hint(Some("a hint"));
        let error = error.with_suffix("; advice");
        let text = "a call to the server failed: denied [1045] (a hint); advice";
        assert_eq!(error.to_string(), text);
        assert!(error.has_code(1045));
    }
}
