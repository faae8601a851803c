//! Presents tickets that are given as text, such as those of a real lock service.

use mysql_async::Conn;
use tokio_postgres::{Client, Config, NoTls};

use super::mysql::run;

/// Connects to PostgreSQL with a start-up ticket.
pub async fn connect_to_postgres(url: &str, ticket: &str) -> Result<Client, tokio_postgres::Error> {
    let mut config: Config = url.parse()?;
    config.options(format!("-c fence.ticket={ticket}"));
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Runs statements in a transaction under a ticket. Rolls back after the first error.
pub async fn transact_in_postgres(
    client: &Client,
    ticket: &str,
    statements: &[&str],
) -> Result<(), tokio_postgres::Error> {
    let present = format!("set local fence.ticket = '{ticket}'");
    for sql in [&["begin", &present], statements, &["commit"]].concat() {
        if let Err(error) = client.batch_execute(sql).await {
            // A connection that has ended needs no rollback.
            let _ = client.batch_execute("rollback").await;
            return Err(error);
        }
    }
    Ok(())
}

/// Runs statements in a transaction under a ticket. Rolls back after the first error.
pub async fn transact_in_mysql(
    conn: &mut Conn,
    ticket: &str,
    statements: &[&str],
) -> Result<(), mysql_async::Error> {
    let present = format!("set @fence_transaction_ticket = '{ticket}'");
    for sql in [&["begin", &present], statements, &["commit"]].concat() {
        if let Err(error) = run(conn, sql).await {
            // A connection that has ended needs no rollback.
            let _ = run(conn, "rollback").await;
            return Err(error);
        }
    }
    Ok(())
}
