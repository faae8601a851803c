//! Example of work that is cancelled at an `.await` when its lock is lost, here because an
//! operator breaks the lock.

use std::error::Error;
use std::path::PathBuf;

use lockd::dev::DevCell;
use lockd_client::{Client, LostReason};
use tokio::sync::oneshot;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Start a whole cell in this process; a real program would use the cell that its configuration
    // names.
    let cell = DevCell::start(None)?;
    run(cell.client_config(), cell.operator_config()).await
}

/// Runs the example with a client's `client.toml` and an operator's: only operators may break
/// locks.
pub async fn run(client_toml: PathBuf, operator_toml: PathBuf) -> Result<(), Box<dyn Error>> {
    let client = Client::builder()
        .config_file(client_toml)?
        .connect()
        .await?;
    let operator = Client::builder()
        .config_file(operator_toml)?
        .connect()
        .await?;

    let guard = client.lock("nightly").await?;
    let (begun, has_begun) = oneshot::channel();
    let work = async move {
        let _ = begun.send(());
        std::future::pending::<()>().await // a long night
    };
    let (worked, broken) = tokio::join!(guard.run(work), async {
        let _ = has_begun.await;
        operator.break_lock("nightly", "maintenance", false).await
    });
    broken?;
    let reason = worked.expect_err("the work never ends by itself");
    println!("stopped: {reason}");
    assert!(matches!(reason, LostReason::Broken { .. }));

    // Release the broken lock only after the work has stopped, because the release passes it to the
    // next holder.
    guard.release().await?;
    let moved = operator.lock("nightly").await?;
    println!("moved under token {}", moved.token());
    Ok(())
}
