//! A PostgreSQL transaction under a lock. The ticket ends with the transaction, so the connection
//! may come from a pool.
//!
//! Needs a gateway and the table `orders`: pass its URL as the argument, and set
//! `LOCKD_CONFIG` or `LOCKD_IDENTITY` to a client of its cell.

use std::error::Error;

use lockd_client::{Client, LockGuard};
use tokio_postgres::NoTls;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let url = std::env::args().nth(1).ok_or("pass the gateway's URL")?;
    let client = Client::builder().config_from_env()?.connect().await?;
    let (mut database, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);

    let guard = client.lock("orders/42").await?;
    let shipped = ship(&mut database, &guard).await;
    if let Err(error) = &shipped
        && guard.is_lost_after(error.as_ref())
    {
        eprintln!("the lock was lost: acquire it again, and read the order before you retry");
    }
    if let Err(error) = guard.release().await {
        // A fenced commit stands. Returning this error would make the caller repeat the work.
        eprintln!("the release failed: {error}");
    }
    shipped?;
    println!("shipped");
    Ok(())
}

/// Commits the transaction while the lock guard is still borrowed, and so before the lock is
/// released.
async fn ship(
    database: &mut tokio_postgres::Client,
    guard: &LockGuard,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let transaction = guard.begin(database).await?;
    let update = "UPDATE orders SET shipped = true WHERE id = 42";
    transaction.execute(update, &[]).await?;
    Ok(transaction.commit().await?)
}
