//! The requests of `gateway drill` to the background gateway, which has the database's password.
//! A request is one text on a connection of its own, and so is its answer.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::database::Database;
use super::{mysql, postgres, survey};

pub(super) const SOCKET: &str = ".lockd-dev/admit.sock";

/// The request for a survey, as JSON. A request that has no constant here is a ticket to present.
const SURVEY: &str = "survey";
const ADMITTED: &str = "admitted";

/// Has the gateway present a ticket to the database.
#[cfg(target_os = "linux")]
pub(in crate::cli) async fn admit(ticket: &str) -> Result<(), String> {
    match ask(ticket).await? {
        answer if answer == ADMITTED => Ok(()),
        error => Err(error),
    }
}

/// Has the gateway survey its server.
#[cfg(target_os = "linux")]
pub(in crate::cli) async fn survey() -> Result<survey::Survey, String> {
    let answer = ask(SURVEY).await?;
    serde_json::from_str(&answer).map_err(|_| answer)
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
        _ if request == SURVEY => {
            let survey = survey::take(&database).await;
            survey.and_then(|it| serde_json::to_string(&it).map_err(|error| error.to_string()))
        }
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
