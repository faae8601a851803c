//! Example of acquiring whichever of several locks is free first, and of a lock that is split into
//! interchangeable segments.

use std::error::Error;
use std::path::PathBuf;

use lockd::dev::DevCell;
use lockd_client::Client;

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

    let first = client.any_of(["gpu/0", "gpu/1"]).await?;
    let second = client.any_of(["gpu/0", "gpu/1"]).await?;
    println!("{} and {}", first.name(), second.name());
    assert_ne!(first.name(), second.name());

    // Split the lock of an import into sixteen segments. A client takes any free segment, or the
    // one that belongs to a key.
    let import = client.segments("import", 16);
    let mine = import.any().await?;
    assert!(mine.name().as_str().starts_with("import/"));
    mine.release().await?;
    let once = import.of(b"customer 7").await?.name().clone();
    let again = import.of(b"customer 7").await?.name().clone();
    assert_eq!(once, again);
    Ok(())
}
