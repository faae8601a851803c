//! Relays a login, from the start-up packet to the server's first ReadyForQuery. Authentication is
//! between the client and the server: the gateway relays its messages, and reads them only to
//! explain a failure that it has caused, to repeat a login that has met a connection limit, or to
//! refuse a remote client that was asked for no proof.

use std::{fmt, io};

use gateway_core::admission::lingering::{self, ServerTurn};
use gateway_core::net::locality::UNPROVEN;
use gateway_core::net::stream::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::binding::is_bound_to_another;
use super::messages::{self, backend};
use super::statement::Quoting;
use crate::limits::AUTHENTICATION_MESSAGE_BYTES_MAX;

/// The start of the body of an AuthenticationMD5Password.
const ASKS_FOR_MD5: &[u8] = &[0, 0, 0, 5];

/// The start of the body of an AuthenticationSASLFinal, which needs no answer.
const ENDS_SASL: &[u8] = &[0, 0, 0, 12];

/// A whole AuthenticationOk.
const AUTHENTICATED: &[u8] = b"R\0\0\0\x08\0\0\0\0";

/// A whole AuthenticationCleartextPassword.
const ASKS_FOR_PASSWORD: &[u8] = b"R\0\0\0\x08\0\0\0\x03";

/// The SQLSTATE `too_many_connections`.
const TOO_MANY_CONNECTIONS: &[u8] = b"53300";

/// A login that has met a connection limit after the server had verified its password. The client
/// has received AuthenticationOk, but not the error.
#[derive(Debug)]
pub(crate) struct OverLimit {
    /// The fields of the server's ErrorResponse.
    pub(crate) fields: Vec<u8>,
    /// `None` if the client's answer is valid for only one connection, as with SCRAM.
    pub(crate) exchange: Option<Exchange>,
    /// Bytes that the client has already sent after its login.
    pub(crate) client_ahead: Vec<u8>,
}

/// The messages of both sides between the start-up packet and AuthenticationOk.
#[derive(Default)]
pub(crate) struct Exchange {
    from_server: Vec<u8>,
    from_client: Vec<u8>,
}

impl Exchange {
    /// Authenticates a new connection, of which `ahead` has been read. Returns `false` if the
    /// server's messages differ from those that the client has received.
    pub(crate) async fn repeat(
        &self,
        server: &mut Stream,
        ahead: &mut Vec<u8>,
    ) -> io::Result<bool> {
        if !skip(&self.from_server, server, ahead).await? {
            return Ok(false);
        }
        server.write_all(&self.from_client).await?;
        server.flush().await?;
        skip(AUTHENTICATED, server, ahead).await
    }
}

impl fmt::Debug for Exchange {
    /// Omits the messages, which may contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

/// A login that the server has accepted. Its ReadyForQuery has not been sent to the client yet.
pub(crate) struct Authenticated {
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
pub(crate) enum AuthenticationError {
    /// The server refused the login, and its error has been forwarded to the client.
    #[error("the server refused the login")]
    Refused,
    #[error("the server has no connection left for this login")]
    OverLimit(Box<OverLimit>),
    #[error("the server's connection broke during the login: {0}")]
    Server(io::Error),
    #[error("the client's connection broke during the login: {0}")]
    Client(io::Error),
    /// The gateway has stopped waiting for a stalled server, for this reason.
    #[error("{0}")]
    Interrupted(String),
    #[error("{0}")]
    Violation(String),
    /// An md5 password is salted with the user name. The client would use the name with the locks,
    /// and the server the name without them.
    #[error(
        "cannot log in under a lock: the server asks for an md5 password; set the password again \
         with password_encryption = scram-sha-256, or use a start-up ticket (FN005)"
    )]
    Md5,
    /// The server's own error does not tell the client what to do, so this one replaces it.
    #[error(
        "SCRAM channel binding check failed, because the gateway has another certificate than the \
         server; connect with channel_binding=disable"
    )]
    Binding,
    /// The server has accepted a remote client at once, as `trust`, `peer` and `ident` do.
    #[error("{UNPROVEN}")]
    Unproven,
}

/// Relays the login messages until the server sends ReadyForQuery. `from_client` and `from_server`
/// contain the bytes that were already read.
pub(crate) async fn relay(
    client: &mut Stream,
    server: &mut Stream,
    mut from_client: Vec<u8>,
    mut from_server: Vec<u8>,
    mut authentication: Authentication,
) -> Result<Authenticated, AuthenticationError> {
    authentication
        .take_from_client(&mut from_client, server)
        .await?;
    loop {
        if authentication
            .take_from_server(&mut from_server, client)
            .await?
        {
            return Ok(Authenticated {
                pid: authentication
                    .cancel_key
                    .first_chunk()
                    .copied()
                    .map(i32::from_be_bytes),
                cancel_key: authentication.cancel_key,
                quoting: authentication.quoting,
                superuser: authentication.superuser,
                client_ahead: from_client,
                server_ahead: from_server,
            });
        }
        if let Some(fields) = authentication.over_limit {
            // The refused backend counts towards the limit until it closes its connection.
            let _ = server.read_u8().await;
            return Err(AuthenticationError::OverLimit(Box::new(OverLimit {
                fields,
                exchange: authentication.exchange,
                client_ahead: from_client,
            })));
        }
        let may_read_client = from_client.len() < AUTHENTICATION_MESSAGE_BYTES_MAX;
        let _turn = (!authentication.is_asked).then(ServerTurn::begin);
        let interruption = lingering::interruption(client.wire_mut().phases());
        tokio::select! {
            why = interruption => return Err(AuthenticationError::Interrupted(why)),
            read = server.read_buf(&mut from_server) => match read {
                Ok(0) if authentication.said_error => return Err(AuthenticationError::Refused),
                Ok(0) => return Err(AuthenticationError::Server(io::ErrorKind::UnexpectedEof.into())),
                Ok(_) => {}
                Err(error) => return Err(AuthenticationError::Server(error)),
            },
            read = client.read_buf(&mut from_client), if may_read_client => match read {
                Ok(0) => return Err(AuthenticationError::Client(io::ErrorKind::UnexpectedEof.into())),
                Ok(_) => authentication.take_from_client(&mut from_client, server).await?,
                Err(error) => return Err(AuthenticationError::Client(error)),
            },
        }
    }
}

/// The state of a login in progress.
#[derive(Default)]
pub(crate) struct Authentication {
    cancel_key: Vec<u8>,
    quoting: Quoting,
    superuser: bool,
    said_error: bool,
    is_renamed: bool,
    /// Whether the server has yet to answer a proof that is bound to the gateway's certificate.
    is_misbound: bool,
    is_authenticated: bool,
    /// Whether the client is remote, and the server has not asked it for a proof yet.
    needs_proof: bool,
    /// Whether the server waits for the client's answer.
    is_asked: bool,
    /// The authentication so far, while it can be repeated.
    exchange: Option<Exchange>,
    /// The fields of a withheld error about a connection limit.
    over_limit: Option<Vec<u8>>,
}

impl Authentication {
    /// Begins a login. `is_renamed` says that the gateway has changed the user name.
    pub(crate) fn new(is_renamed: bool) -> Authentication {
        Authentication {
            is_renamed,
            exchange: Some(Exchange::default()),
            ..Authentication::default()
        }
    }

    /// Makes the login fail if `needs_proof` is set and the server asks the client for none.
    pub(crate) fn needing_proof(self, needs_proof: bool) -> Authentication {
        Authentication {
            needs_proof,
            ..self
        }
    }

    /// Continues a login after [`Exchange::repeat`].
    pub(crate) fn authenticated() -> Authentication {
        Authentication {
            is_authenticated: true,
            ..Authentication::default()
        }
    }

    /// Adds the messages of either side to the exchange, unless that would become too long.
    fn record(&mut self, from_server: &[u8], from_client: &[u8]) {
        if let Some(exchange) = self.exchange.as_mut().filter(|_| !self.is_authenticated) {
            exchange.from_server.extend(from_server);
            exchange.from_client.extend(from_client);
            if exchange.from_server.len() + exchange.from_client.len()
                > AUTHENTICATION_MESSAGE_BYTES_MAX
            {
                self.exchange = None;
            }
        }
    }

    /// Forwards the server's complete login messages to the client. Returns `true` at
    /// ReadyForQuery, which is withheld.
    async fn take_from_server(
        &mut self,
        bytes: &mut Vec<u8>,
        client: &mut Stream,
    ) -> Result<bool, AuthenticationError> {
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
                    return Err(AuthenticationError::Md5);
                }
                b'R' if self.needs_proof && message == AUTHENTICATED => {
                    return Err(AuthenticationError::Unproven);
                }
                b'R' => {
                    (self.is_misbound, self.needs_proof) = (false, false);
                    self.is_authenticated = message == AUTHENTICATED;
                    self.is_asked = !self.is_authenticated && !body.starts_with(ENDS_SASL);
                    if !self.is_authenticated && message != ASKS_FOR_PASSWORD {
                        self.exchange = None;
                    }
                }
                // A server without any free slot sends the same code before it asks for a password.
                backend::ERROR
                    if self.is_authenticated
                        && messages::error_field(body, b'C') == TOO_MANY_CONNECTIONS =>
                {
                    self.over_limit = Some(body.to_vec());
                    break;
                }
                backend::ERROR if self.is_misbound => return Err(AuthenticationError::Binding),
                backend::BACKEND_KEY => self.cancel_key = body.to_vec(),
                backend::PARAMETER_STATUS => {
                    self.superuser |= body == b"is_superuser\0on\0";
                    self.quoting.reported(body);
                }
                _ => {}
            }
            self.record(message, &[]);
            self.said_error = header.kind == backend::ERROR;
            whole += header.total;
        }
        if let Some(message) = bytes.get(..whole).filter(|message| !message.is_empty()) {
            client
                .write_all(message)
                .await
                .map_err(AuthenticationError::Client)?;
            client.flush().await.map_err(AuthenticationError::Client)?;
        }
        bytes.drain(..whole + ready.unwrap_or(0));
        Ok(ready.is_some())
    }

    /// Forwards complete authentication responses. Other messages wait until the session starts.
    async fn take_from_client(
        &mut self,
        bytes: &mut Vec<u8>,
        server: &mut Stream,
    ) -> Result<(), AuthenticationError> {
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
            self.record(&[], message);
            self.is_asked = false;
            whole += message.len();
        }
        if let Some(messages) = bytes.get(..whole).filter(|messages| !messages.is_empty()) {
            server
                .write_all(messages)
                .await
                .map_err(AuthenticationError::Server)?;
            server.flush().await.map_err(AuthenticationError::Server)?;
        }
        bytes.drain(..whole);
        Ok(())
    }
}

/// Consumes the server's next bytes, and returns `true`, if they are the expected ones.
async fn skip(expected: &[u8], server: &mut Stream, ahead: &mut Vec<u8>) -> io::Result<bool> {
    while !ahead.starts_with(expected) {
        if !expected.starts_with(ahead) || server.read_buf(ahead).await? == 0 {
            return Ok(false);
        }
    }
    ahead.drain(..expected.len());
    Ok(true)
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

fn header(bytes: &[u8]) -> Result<Option<messages::Header>, AuthenticationError> {
    match messages::header(bytes) {
        Ok(Some(header)) if header.total > AUTHENTICATION_MESSAGE_BYTES_MAX => {
            let text = "a PostgreSQL login message is too long for the gateway, so the connection \
                        is closed";
            Err(AuthenticationError::Violation(text.into()))
        }
        Ok(header) => Ok(header),
        Err(error) => Err(AuthenticationError::Violation(error.to_string())),
    }
}
