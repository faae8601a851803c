//! Takes a lock and releases it.
//!
//! Start `lockd dev --dir cell` first, and set `LOCKD_CONFIG` to the path that it prints.

use lockd_client::Client;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder().config_from_env()?.connect().await?;

    let guard = client.lock("orders/42").await?; // waits until the lock is free
    println!("holding orders/42 with token {}", guard.token());
    guard.release().await?;
    Ok(())
}
