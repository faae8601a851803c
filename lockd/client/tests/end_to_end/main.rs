//! Tests the client library, including its examples, against real cells.

mod background;
mod bad_node;
mod blocking;
mod configuration;
mod contract;
mod examples;
mod failures;
mod kinds;
mod locks;
mod manual;
mod watching;

use std::path::PathBuf;
use std::time::Duration;

use lockd::dev::DevCell;
use lockd_client::Client;

/// A timeout that a test can wait out, and that a stall of the machine does not use up.
const SHORT_TIMEOUT: Duration = Duration::from_secs(4);

async fn connect(cell: &DevCell) -> Client {
    connect_with(cell.client_config()).await
}

/// Connects a client with an operator's certificate, which may break locks.
async fn operator(cell: &DevCell) -> Client {
    connect_with(cell.operator_config()).await
}

async fn connect_with(config: PathBuf) -> Client {
    Client::builder()
        .config_file(config)
        .expect("the cell's own configuration")
        .ttl(Duration::from_secs(20))
        .connect()
        .await
        .expect("the cell runs")
}

/// Waits for a leader, and returns its index, counted from 0.
async fn leader(client: &Client) -> usize {
    in_time(async {
        loop {
            if let Ok(status) = client.status().await
                && let Some(leader) = status.leader
            {
                return leader.0 as usize - 1;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

/// Polls until the condition holds. Fails after a minute, with the caller's location.
#[track_caller]
fn until(mut holds: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    in_time(async move {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
}

/// Awaits `work`. Fails after a minute, with the caller's location.
#[track_caller]
fn in_time<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    let work = Box::pin(work);
    async move {
        let done = tokio::time::timeout(Duration::from_secs(60), work).await;
        done.unwrap_or_else(|_| panic!("timed out after a minute of waiting at {caller}"))
    }
}
