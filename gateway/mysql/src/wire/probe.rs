//! Asks on a client's idle connection which server it has reached, or about its account.
//! The client sees neither the query nor the answer.

use std::io;
use std::pin::pin;

use gateway_core::admission::lingering::{self, ServerTurn};
use gateway_core::limits::ADMIN_CALL_TIMEOUT;
use gateway_core::net::stream::Stream;
use tokio::io::AsyncWriteExt;

use super::authentication::read_packet;
use super::command;
use super::packet::{self, Fields};
use super::response::{Dialect, Response, Taken};

/// Queries the server's name, in the format of `fence.here()`, and the connection's ID on that
/// server. The limit overrides `sql_select_limit`, and the cast overrides `character_set_results`.
const PLACE: &str = "select cast(concat(@@hostname, ':', @@port, '/', @@global.server_id, ' ', \
    connection_id()) as binary) limit 1";

/// The error of MariaDB and MySQL for nearly any statement while the password is expired.
const MUST_CHANGE_PASSWORD: u16 = 1820;

/// The reason why the server has returned no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unanswered {
    PasswordExpired,
    Other,
}

/// Returns whether the connection has this number on the server with this name, or `None` if the
/// server refuses to say, as it does while the account's password is expired.
pub(crate) async fn is_at(
    server: &mut Stream,
    dialect: Dialect,
    name: &[u8],
    connection: u64,
) -> io::Result<Option<bool>> {
    let expected = [name, format!(" {connection}").as_bytes()].concat();
    let place = value(server, dialect, PLACE).await?;
    Ok(place.ok().map(|place| place == expected))
}

/// Returns the statement that would create the connection's account, or the server's refusal. An
/// account needs no privilege to see its own.
pub(super) async fn account(
    server: &mut Stream,
    dialect: Dialect,
) -> io::Result<Result<String, Unanswered>> {
    let account = value(server, dialect, "show create user current_user()").await?;
    Ok(account.map(|it| String::from_utf8_lossy(&it).into_owned()))
}

/// Returns the connection's account as `user@host`, or `None` if the server refuses to say.
pub(crate) async fn current_user(
    server: &mut Stream,
    dialect: Dialect,
) -> io::Result<Option<Vec<u8>>> {
    let sql = "select cast(current_user() as binary) limit 1";
    Ok(value(server, dialect, sql).await?.ok())
}

/// Returns the first value of a query's answer.
async fn value(
    server: &mut Stream,
    dialect: Dialect,
    sql: &str,
) -> io::Result<Result<Vec<u8>, Unanswered>> {
    let _turn = ServerTurn::begin();
    let row = lingering::timeout(ADMIN_CALL_TIMEOUT, pin!(ask(server, dialect, sql))).await??;
    let first = |row: Vec<u8>| Fields(&row).counted().map(<[u8]>::to_vec);
    Ok(row.and_then(|row| first(row).ok_or(Unanswered::Other)))
}

/// Returns the answer's row.
async fn ask(
    server: &mut Stream,
    dialect: Dialect,
    sql: &str,
) -> io::Result<Result<Vec<u8>, Unanswered>> {
    let query = packet::packet(0, &command::query(sql, dialect));
    server.write_all(&query).await?;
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
            Taken::More | Taken::Next(_) => {}
            Taken::Done(_) => return Ok(Ok(row)),
            Taken::Failed => {
                let code = Fields(payload.get(1..).unwrap_or_default()).u16();
                return Ok(Err(match code {
                    Some(MUST_CHANGE_PASSWORD) => Unanswered::PasswordExpired,
                    _ => Unanswered::Other,
                }));
            }
            Taken::File | Taken::Ask => {
                return Err(io::Error::other(
                    "the server answered the gateway's query with a request for a file or a \
                     password",
                ));
            }
        }
    }
}
