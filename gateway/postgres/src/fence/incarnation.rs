//! Identifies the server and the backend that a connection has reached.
//!
//! A name or a load balancer may lead a client's connection to another server than the gateway's
//! own connections. An admission there would not shut older holders out of the client's server.

use std::time::SystemTime;
use std::{fmt, io};

use gateway_core::admission::lingering::ServerTurn;
use gateway_core::net::stream::Stream;
use lockd_fence::refusal::Refusal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::limits::AUTHENTICATION_MESSAGE_BYTES_MAX;
use crate::wire::authentication::AuthenticationError;
use crate::wire::messages::{self, HEADER_BYTES};

/// The SQL expression that identifies the server's current run ([`Incarnation`]). No session
/// setting changes its meaning or its format.
pub(crate) const EXPRESSION: &str =
    "pg_catalog.encode(pg_catalog.timestamptz_send(pg_catalog.pg_postmaster_start_time()), 'hex')";

/// The reason for refusing a session whose server cannot be identified, because [`EXPRESSION`]
/// fails on its connection.
pub(crate) const UNKNOWN: &str = "the gateway cannot identify the server of this session: this \
                                  role must be allowed to call pg_postmaster_start_time(), \
                                  current_setting() and inet_client_port()";

/// Identifies one run of one server by the microsecond at which it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Incarnation(u64);

/// A client's connection as its server sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reached {
    pub(crate) server: Incarnation,
    pub(crate) pid: i32,
    /// The client's port; -1 for a Unix socket.
    pub(crate) port: i32,
    /// Whether `max_prepared_transactions` is above 0. Only a restart changes that setting.
    pub(crate) allows_two_phase: bool,
}

/// A backend that serves a client, as the server knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Backend {
    pub(crate) server: Incarnation,
    pub(crate) pid: i32,
    pub(crate) started: SystemTime,
    pub(crate) port: i32,
}

impl Incarnation {
    /// Parses a server's start time, as [`EXPRESSION`] returns it.
    pub(crate) fn parse(text: &str) -> Option<Incarnation> {
        u64::from_str_radix(text, 16).ok().map(Incarnation)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Asks which server a client's connection has reached, between its login and its first statement.
/// Returns `None` if the server refuses the query.
///
/// `ahead` contains the bytes that the server has sent since the login. On return it contains the
/// bytes that are still meant for the client. `setup` is a further query for the same round trip.
/// The caller must remove its answer with [`skip_answer`].
pub(crate) async fn ask(
    server: &mut Stream,
    ahead: &mut Vec<u8>,
    setup: Option<&str>,
) -> Result<Option<Reached>, AuthenticationError> {
    let sql = format!(
        "select pg_catalog.concat_ws(' ', {EXPRESSION}, pg_catalog.pg_backend_pid(), \
         pg_catalog.current_setting('max_prepared_transactions'), pg_catalog.inet_client_port())"
    );
    let mut query = messages::query(&sql);
    query.extend(setup.map(messages::query).unwrap_or_default());
    server
        .write_all(&query)
        .await
        .map_err(AuthenticationError::Server)?;
    server.flush().await.map_err(AuthenticationError::Server)?;
    read_answer(server, ahead).await
}

/// Removes the answer to one query from the server's output, whether or not that query has failed.
pub(crate) async fn skip_answer(server: &mut Stream, ahead: &mut Vec<u8>) -> Result<(), Refusal> {
    let _turn = ServerTurn::begin();
    let answer = read_answer(server, ahead).await;
    answer.map(drop).map_err(|error| {
        Refusal::Unavailable(format!(
            "the PostgreSQL server broke off the login: {error}"
        ))
    })
}

/// Removes the answer to one query from the server's output, and parses its row.
async fn read_answer(
    server: &mut Stream,
    ahead: &mut Vec<u8>,
) -> Result<Option<Reached>, AuthenticationError> {
    let (mut kept, mut reached) = (0, None);
    loop {
        let rest = ahead.get(kept..).unwrap_or_default();
        let header =
            messages::header(rest).map_err(|e| AuthenticationError::Violation(e.to_string()))?;
        let Some((header, message)) = header.and_then(|it| Some((it, rest.get(..it.total)?)))
        else {
            if ahead.len() > AUTHENTICATION_MESSAGE_BYTES_MAX {
                let text = "the server's answer to a query during the login is too long for the \
                            gateway; check that [postgres] names a PostgreSQL server";
                return Err(AuthenticationError::Violation(text.into()));
            }
            if server
                .read_buf(ahead)
                .await
                .map_err(AuthenticationError::Server)?
                == 0
            {
                return Err(AuthenticationError::Server(
                    io::ErrorKind::UnexpectedEof.into(),
                ));
            }
            continue;
        };
        match header.kind {
            // Keep ParameterStatus and notification messages, because they are meant for the
            // client.
            b'S' | b'A' => {
                kept += header.total;
                continue;
            }
            b'D' => reached = parse_row(message),
            _ => {}
        }
        ahead.drain(kept..kept + header.total);
        if header.kind == b'Z' {
            return Ok(reached);
        }
    }
}

/// Parses a DataRow with one column. `concat_ws` leaves out the null port of a Unix socket.
fn parse_row(message: &[u8]) -> Option<Reached> {
    const COUNT_AND_LENGTH_BYTES: usize = 6;
    let text = message.get(HEADER_BYTES + COUNT_AND_LENGTH_BYTES..)?;
    let mut words = std::str::from_utf8(text).ok()?.split(' ');
    Some(Reached {
        server: Incarnation::parse(words.next()?)?,
        pid: words.next()?.parse().ok()?,
        allows_two_phase: words.next()? != "0",
        port: words.next().map_or(Some(-1), |port| port.parse().ok())?,
    })
}
