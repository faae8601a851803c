//! Example of an exclusive lock, with a timeout on the wait and a token that fences off late
//! writes.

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
    let rival = client.session().description("rival").open().await?;

    let guard = client.lock("orders/42").await?;
    println!("held under token {}", guard.token());

    let tried = rival.lock("orders/42").wait(Wait::Try).await;
    assert!(tried.is_err_and(|error| error.is_busy()));

    let token = guard.token();
    guard.release().await?;
    let next = rival.lock("orders/42").await?;
    assert!(
        next.token() > token,
        "tokens rise: compare them where the data is"
    );
    Ok(())
}
