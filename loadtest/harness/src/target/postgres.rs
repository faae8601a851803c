//! Logs in to PostgreSQL.

use tokio_postgres::{Client, Config, Error, NoTls};

/// Logs in, with a start-up ticket if one is given.
///
/// # Errors
/// The driver's error.
pub async fn connect(connection: &str, ticket: Option<&str>) -> Result<Client, Error> {
    let mut config: Config = connection.parse()?;
    if let Some(ticket) = ticket {
        // A ticket needs no escaping: it is base64url, or names a lock whose name has no spaces.
        let given = config.get_options().unwrap_or_default();
        let options = format!("{given} -c fence.ticket={ticket}");
        config.options(options.trim_start());
    }
    let (client, connection) = config.connect(NoTls).await?;
    // Ignore the connection task's result: a connection error also fails the statements.
    tokio::spawn(async move { drop(connection.await) });
    Ok(client)
}
