//! A semaphore: a limited number of holders, each with a numbered slot that is fenced separately.

use std::error::Error;
use std::path::PathBuf;

use lockd::dev::DevCell;
use lockd_client::{Client, Wait};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Start a whole cell in this process; a real program would use the cell that its configuration
    // names.
    let cell = DevCell::start(None)?;
    run(cell.client_config()).await
}

/// Runs the example against the cell that `client_toml` describes.
pub async fn run(client_toml: PathBuf) -> Result<(), Box<dyn Error>> {
    let client = Client::builder()
        .config_file(client_toml)?
        .connect()
        .await?;
    let workers = client.semaphore("workers", 2);

    let first = workers.acquire().await?;
    let second = workers.acquire().await?;
    println!("slots {} and {}", first.slot(), second.slot());
    assert!(workers.acquire().wait(Wait::Try).await.is_err());

    first.release().await?;
    let third = workers.acquire().await?;
    assert_eq!(third.slot(), 0, "the lowest free one");
    Ok(())
}
