//! Example of a reader-writer lock, and of a writer that downgrades to a reader.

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
    let report = client.rw_lock("report");

    let (one, two) = (report.read().await?, report.read().await?);
    assert!(report.write().wait(Wait::Try).await.is_err());
    one.release().await?;
    two.release().await?;

    let writer = report.write().await?;
    println!("written under token {}", writer.token());
    let reader = writer.downgrade().await?; // no other client writes in between
    let beside = report.read().await?;
    assert_ne!(reader.token(), beside.token());
    Ok(())
}
