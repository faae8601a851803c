//! Example of acquiring several locks in one step: a transfer between accounts that cannot deadlock
//! with another transfer.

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
    let other = client.session().open().await?;

    // These two transfers name their locks in opposite orders, and would deadlock if the locks were
    // acquired one at a time.
    let (here, there) = tokio::join!(
        transfer(&client, ["account/1", "account/2"]),
        transfer(&other, ["account/2", "account/1"]),
    );
    here?;
    there
}

async fn transfer(client: &Client, accounts: [&str; 2]) -> Result<(), Box<dyn Error>> {
    let both = client.all_of(accounts).await?;
    println!("{} and {} under {}", accounts[0], accounts[1], both.token());
    // `tickets` returns the tickets of both locks, in the format that a gateway accepts.
    assert_eq!(both.tickets().split(' ').count(), 2);
    both.release().await?;
    Ok(())
}
