//! Relays a login, from the start-up packet to the server's first ReadyForQuery. Authentication is
//! between the client and the server: the gateway relays its messages, and reads them only to
//! explain a failure that it has caused.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::binding::is_bound_to_another;
use super::messages::{self, backend};
use super::statement::Quoting;
use crate::limits::LOGIN_MESSAGE_BYTES_MAX;
use crate::net::stream::Stream;

/// The start of the body of an AuthenticationMD5Password.
const ASKS_FOR_MD5: &[u8] = &[0, 0, 0, 5];

/// A login that the server has accepted. Its ReadyForQuery has not been sent to the client yet.
pub(crate) struct LoggedIn {
    /// The process ID of the server's backend, if the server reported one.
    pub(crate) pid: Option<i32>,
    /// The process ID and the secret with which the client cancels a statement.
    pub(crate) cancel_key: Vec<u8>,
    pub(crate) quoting: Quoting,
    /// Whether the server reports the role as a superuser.
    pub(crate) superuser: bool,
    /// Bytes that the client has already sent after its login.
    pub(crate) client_ahead: Vec<u8>,
    /// Bytes that the server has already sent after its ReadyForQuery.
    pub(crate) server_ahead: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    /// The server refused the login, and its error has been forwarded to the client.
    #[error("the server refused the login")]
    Refused,
    #[error("the server's connection broke during the login: {0}")]
    Server(io::Error),
    #[error("the client's connection broke during the login: {0}")]
    Client(io::Error),
    #[error("{0}")]
    Violation(String),
    /// An md5 password is salted with the user name. The client would use the name with the locks,
    /// and the server the name without them.
    #[error("cannot log in under a lock: the server asks for an md5 password (FN005)")]
    Md5,
    /// The server's own error does not tell the client what to do, so this one replaces it.
    #[error(
        "SCRAM channel binding check failed, because the gateway has another certificate than the \
         server; connect with channel_binding=disable"
    )]
    Binding,
}

/// Relays the login messages until the server sends ReadyForQuery. `from_server` contains the
/// bytes that were already read from the server. `is_renamed` says that the gateway has changed the
/// user name.
pub(crate) async fn relay(
    client: &mut Stream,
    server: &mut Stream,
    mut from_server: Vec<u8>,
    is_renamed: bool,
) -> Result<LoggedIn, LoginError> {
    let mut from_client = Vec::new();
    let mut login = Login {
        is_renamed,
        ..Login::default()
    };
    loop {
        if login.take_from_server(&mut from_server, client).await? {
            return Ok(LoggedIn {
                pid: login
                    .cancel_key
                    .first_chunk()
                    .copied()
                    .map(i32::from_be_bytes),
                cancel_key: login.cancel_key,
                quoting: login.quoting,
                superuser: login.superuser,
                client_ahead: from_client,
                server_ahead: from_server,
            });
        }
        let may_read_client = from_client.len() < LOGIN_MESSAGE_BYTES_MAX;
        tokio::select! {
            read = server.read_buf(&mut from_server) => match read {
                Ok(0) if login.said_error => return Err(LoginError::Refused),
                Ok(0) => return Err(LoginError::Server(io::ErrorKind::UnexpectedEof.into())),
                Ok(_) => {}
                Err(error) => return Err(LoginError::Server(error)),
            },
            read = client.read_buf(&mut from_client), if may_read_client => match read {
                Ok(0) => return Err(LoginError::Client(io::ErrorKind::UnexpectedEof.into())),
                Ok(_) => login.take_from_client(&mut from_client, server).await?,
                Err(error) => return Err(LoginError::Client(error)),
            },
        }
    }
}

#[derive(Default)]
struct Login {
    cancel_key: Vec<u8>,
    quoting: Quoting,
    superuser: bool,
    said_error: bool,
    is_renamed: bool,
    /// Whether the server has yet to answer a proof that is bound to the gateway's certificate.
    is_misbound: bool,
}

impl Login {
    /// Forwards the server's complete login messages to the client. Returns `true` at
    /// ReadyForQuery, which is withheld.
    async fn take_from_server(
        &mut self,
        bytes: &mut Vec<u8>,
        client: &mut Stream,
    ) -> Result<bool, LoginError> {
        let mut whole = 0;
        let mut ready = None;
        while let Some(rest) = bytes.get(whole..) {
            let Some(header) = header(rest)? else { break };
            let Some(message) = rest.get(..header.total) else {
                break;
            };
            if header.kind == backend::READY_FOR_QUERY {
                ready = Some(header.total);
                break;
            }
            if !matches!(client, Stream::Client(_))
                && let Some(possible) = without_channel_binding(message)
            {
                drop(bytes.splice(whole..whole + header.total, possible));
                continue;
            }
            let body = message.get(messages::HEADER_BYTES..).unwrap_or_default();
            match header.kind {
                b'R' if self.is_renamed && body.starts_with(ASKS_FOR_MD5) => {
                    return Err(LoginError::Md5);
                }
                b'R' => self.is_misbound = false,
                backend::ERROR if self.is_misbound => return Err(LoginError::Binding),
                backend::BACKEND_KEY => self.cancel_key = body.to_vec(),
                backend::PARAMETER_STATUS => {
                    self.superuser |= body == b"is_superuser\0on\0";
                    self.quoting.reported(body);
                }
                _ => {}
            }
            self.said_error = header.kind == backend::ERROR;
            whole += header.total;
        }
        if let Some(message) = bytes.get(..whole).filter(|message| !message.is_empty()) {
            client
                .write_all(message)
                .await
                .map_err(LoginError::Client)?;
            client.flush().await.map_err(LoginError::Client)?;
        }
        bytes.drain(..whole + ready.unwrap_or(0));
        Ok(ready.is_some())
    }

    /// Forwards complete authentication responses. Other messages wait until the session starts.
    async fn take_from_client(
        &mut self,
        bytes: &mut Vec<u8>,
        server: &mut Stream,
    ) -> Result<(), LoginError> {
        let mut whole = 0;
        while let Some(rest) = bytes.get(whole..) {
            if rest.first() != Some(&b'p') {
                break;
            }
            let Some(message) = header(rest)?.and_then(|header| rest.get(..header.total)) else {
                break;
            };
            let body = message.get(messages::HEADER_BYTES..).unwrap_or_default();
            let certificate = server.server_certificate();
            self.is_misbound = certificate.is_some_and(|it| is_bound_to_another(body, it));
            whole += message.len();
        }
        if let Some(messages) = bytes.get(..whole).filter(|messages| !messages.is_empty()) {
            server
                .write_all(messages)
                .await
                .map_err(LoginError::Server)?;
            server.flush().await.map_err(LoginError::Server)?;
        }
        bytes.drain(..whole);
        Ok(())
    }
}

/// Removes `SCRAM-SHA-256-PLUS` from the server's list of SASL mechanisms, if present. A client
/// without TLS cannot use channel binding, and libpq aborts if it is offered.
fn without_channel_binding(message: &[u8]) -> Option<Vec<u8>> {
    const LIST: &[u8] = &[0, 0, 0, 10];
    const BINDING: &[u8] = b"SCRAM-SHA-256-PLUS\0";
    let body = message.strip_prefix(b"R")?.get(4..)?;
    let names = body.strip_prefix(LIST)?;
    let at = names
        .windows(BINDING.len())
        .position(|part| part == BINDING)?;
    let (before, after) = names.split_at(at);
    let others = [LIST, before, after.get(BINDING.len()..)?].concat();
    Some(messages::message(b'R', &others))
}

fn header(bytes: &[u8]) -> Result<Option<messages::Header>, LoginError> {
    match messages::header(bytes) {
        Ok(Some(header)) if header.total > LOGIN_MESSAGE_BYTES_MAX => Err(LoginError::Violation(
            "a PostgreSQL login message is too long for the gateway, so the connection is closed"
                .into(),
        )),
        Ok(header) => Ok(header),
        Err(error) => Err(LoginError::Violation(error.to_string())),
    }
}
