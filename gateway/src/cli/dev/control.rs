//! The requests of `gateway drill` to the background gateway, which has the database's password.
//! A request is one text on a connection of its own, and so is its answer.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::{mysql, postgres};
use crate::config::{MysqlConfig, PostgresConfig};
use crate::net::logins;

pub(super) const SOCKET: &str = ".lockd-dev/admit.sock";

/// The request for the number of direct logins. Any other request is a ticket to present.
const LOGINS: &str = "logins";
const ADMITTED: &str = "admitted";

/// The pause between two counts of the logins. PostgreSQL 14 may report a login 0.5 s late.
const COUNT_PAUSE: Duration = Duration::from_millis(600);
/// The most counts that are taken while they keep changing.
const COUNTS_MAX: usize = 5;

/// The database behind a background gateway, with the login of its administrator.
#[derive(Clone)]
pub(super) enum Database {
    Postgres(Box<PostgresConfig>),
    Mysql(Box<MysqlConfig>),
}

/// Has the gateway present a ticket to the database.
#[cfg(target_os = "linux")]
pub(in crate::cli) async fn admit(ticket: &str) -> Result<(), String> {
    match ask(ticket).await? {
        answer if answer == ADMITTED => Ok(()),
        error => Err(error),
    }
}

/// Returns the number of the database's logins that did not come from the gateway. Only the
/// difference of two such numbers has a meaning.
#[cfg(target_os = "linux")]
pub(in crate::cli) async fn direct_logins() -> Result<i64, String> {
    let answer = ask(LOGINS).await?;
    answer.parse().map_err(|_| answer)
}

#[cfg(target_os = "linux")]
async fn ask(request: &str) -> Result<String, String> {
    let ask = async {
        let (mut gateway, mut answer) = (UnixStream::connect(SOCKET).await?, String::new());
        gateway.write_all(request.as_bytes()).await?;
        gateway.shutdown().await?;
        gateway.read_to_string(&mut answer).await.map(|_| answer)
    };
    let answer = ask.await;
    answer.map_err(|error| format!("cannot reach the gateway at {SOCKET}: {error}"))
}

/// Answers one request. `gateway` is the gateway's own address.
pub(super) async fn serve(
    mut drill: UnixStream,
    gateway: SocketAddr,
    database: Database,
) -> io::Result<()> {
    let mut request = String::new();
    drill.read_to_string(&mut request).await?;
    let answer = match &database {
        _ if request == LOGINS => Box::pin(count_direct_logins(&database)).await,
        Database::Postgres(server) => {
            let admitted = Box::pin(postgres::present(server, gateway, &request)).await;
            admitted.map(|()| ADMITTED.to_owned())
        }
        Database::Mysql(server) => {
            let admitted = Box::pin(mysql::present(server, gateway, &request)).await;
            admitted.map(|()| ADMITTED.to_owned())
        }
    };
    let (Ok(answer) | Err(answer)) = answer;
    drill.write_all(answer.as_bytes()).await
}

/// Counts the logins that bypassed the gateway. Repeats the count until two results agree, because
/// the server and the gateway count a login at different moments.
async fn count_direct_logins(database: &Database) -> Result<String, String> {
    let mut direct = None;
    for _ in 0..COUNTS_MAX {
        if direct.is_some() {
            tokio::time::sleep(COUNT_PAUSE).await;
        }
        let all = match database {
            Database::Postgres(server) => postgres::logins(server).await?,
            Database::Mysql(server) => mysql::logins(server).await?,
        };
        let count = Some(all - logins::count().cast_signed());
        if std::mem::replace(&mut direct, count) == count {
            break;
        }
    }
    Ok(direct.unwrap_or_default().to_string())
}
