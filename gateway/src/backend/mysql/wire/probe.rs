//! The gateway's own queries on a client's connection to the server, sent while that connection is
//! idle. The client sees neither the query nor the answer.

use std::io;

use tokio::io::AsyncWriteExt;

use super::command;
use super::login::read_packet;
use super::packet::{self, Fields};
use super::response::{Dialect, Response, Taken};
use crate::limits::ADMIN_CALL_TIMEOUT;
use crate::net::stream::Stream;

const PING: u8 = 0x0e;

/// Sets a savepoint, which disappears with its transaction.
pub(crate) const SET_MARKER: &str = "savepoint fence_marker";

/// Removes an error of the gateway's own from `SHOW WARNINGS`. MariaDB empties that list only for a
/// statement that has a table.
const CLEAR_WARNINGS: &str = "do (select 1 from (select 1) as one)";

/// Queries the session's isolation level. The limit overrides `sql_select_limit`, and the cast
/// overrides `character_set_results`.
const ISOLATION: &str =
    "select cast(/*M! @@tx_isolation */ /*!80000 @@transaction_isolation */ as binary) limit 1";

/// Queries the server's name, in the format of `fence.here()`, and the connection's ID on that
/// server.
const PLACE: &str = "select cast(concat(@@hostname, ':', @@port, '/', @@global.server_id, ' ', \
    connection_id()) as binary) limit 1";

/// Returns whether the connection has this number on the server with this name, or `None` if the
/// server refuses to say, as it does while the account's password is expired.
pub(crate) async fn is_at(
    server: &mut Stream,
    dialect: Dialect,
    name: &[u8],
    connection: u64,
) -> io::Result<Option<bool>> {
    let expected = [name, format!(" {connection}").as_bytes()].concat();
    Ok(value(server, PLACE, dialect)
        .await?
        .map(|place| place == expected))
}

/// Returns the session's status flags. A ping leaves the warnings of the last statement in place.
pub(crate) async fn status(server: &mut Stream, dialect: Dialect) -> io::Result<u16> {
    let answer = ask(server, &[PING], dialect).await?;
    answer
        .status
        .ok_or_else(|| io::Error::other("the server answered the gateway's ping with an error"))
}

/// Returns whether each statement sees the latest commits at the session's isolation level.
pub(crate) async fn reads_committed(server: &mut Stream, dialect: Dialect) -> io::Result<bool> {
    let level = value(server, ISOLATION, dialect).await?;
    Ok(level.is_some_and(|level| level.starts_with(b"READ-")))
}

/// Runs a statement that must succeed, and returns the session's status flags.
pub(crate) async fn execute(server: &mut Stream, sql: &str, dialect: Dialect) -> io::Result<u16> {
    let answer = query(server, sql, dialect).await?;
    answer
        .status
        .ok_or_else(|| io::Error::other(format!("the server refused `{sql}`")))
}

/// Removes the savepoint of [`SET_MARKER`], and returns whether it still existed.
pub(crate) async fn take_marker(server: &mut Stream, dialect: Dialect) -> io::Result<bool> {
    let answer = query(server, "release savepoint fence_marker", dialect).await?;
    if answer.status.is_none() {
        query(server, CLEAR_WARNINGS, dialect).await?;
    }
    Ok(answer.status.is_some())
}

/// Returns the first value of a query's last row, or `None` if the server refuses the query.
async fn value(server: &mut Stream, sql: &str, dialect: Dialect) -> io::Result<Option<Vec<u8>>> {
    let answer = query(server, sql, dialect).await?;
    Ok(Fields(&answer.row).counted().map(<[u8]>::to_vec))
}

async fn query(server: &mut Stream, sql: &str, dialect: Dialect) -> io::Result<Answer> {
    ask(server, &command::query(sql, dialect), dialect).await
}

#[derive(Default)]
struct Answer {
    /// The session's status flags, or `None` if the server answered with an error.
    status: Option<u16>,
    row: Vec<u8>,
}

async fn ask(server: &mut Stream, command: &[u8], dialect: Dialect) -> io::Result<Answer> {
    let asking = async {
        server.write_all(&packet::packet(0, command)).await?;
        server.flush().await?;
        let (mut response, mut row) = (Response::Result, Vec::new());
        loop {
            let (header, payload) = read_packet(server).await?;
            let is_row = response == Response::Rows;
            match response
                .take(header, &payload, dialect)
                .map_err(io::Error::other)?
            {
                Taken::More if is_row => row = payload,
                Taken::More => {}
                Taken::Done(status) => return Ok(Answer { status, row }),
                Taken::Failed => return Ok(Answer::default()),
                Taken::File | Taken::Ask => {
                    return Err(io::Error::other(
                        "the server answered the gateway's query with a request for a file or a \
                         password",
                    ));
                }
            }
        }
    };
    tokio::time::timeout(ADMIN_CALL_TIMEOUT, asking).await?
}
