//! Leader election: two candidates, one leader at a time, and an observer that follows the leader.
//!
//! `cargo run -p lockd-client --example leader_election` runs it against a cell of its own, three
//! nodes in this process. `leader_loop.rs` is a complete candidate for a cell of yours.

use std::error::Error;
use std::time::Duration;

use lockd::dev::DevCell;
use lockd_client::{AcquireError, Client, ErrorKind, Leadership};

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let cell = DevCell::start(None)?;
    let connect = || Client::builder().config_file(cell.client_config());
    let (one, two) = (connect()?.connect().await?, connect()?.connect().await?);
    let watcher = connect()?.without_session().connect().await?;

    let mut observer = watcher.election("jobs/leader").observe();
    assert_eq!(observer.next().await?, None, "nobody leads yet");

    let first = campaign(&one, "10.0.0.1:80").await?;
    let leader = observer.next().await?.ok_or("nobody leads")?;
    println!(
        "term {}: {}",
        leader.token,
        String::from_utf8_lossy(&leader.value)
    );

    // The second candidate waits until the first one stops leading.
    let second = tokio::spawn(async move { campaign(&two, "10.0.0.2:80").await });

    // The leader publishes its status. The systems that it leads should check its ticket or token;
    // otherwise a leader that was paused for long could still act after its term.
    lead(&first).await?;
    first.resign().await?;

    let second = second.await??;
    // An observer that polls rarely may miss a leader's term, but never sees an earlier term after
    // a later one.
    let seen = loop {
        match observer.next().await? {
            Some(leader) if leader.token == second.token() => break leader,
            other => println!("meanwhile: {other:?}"),
        }
    };
    println!(
        "term {}: {}",
        seen.token,
        String::from_utf8_lossy(&seen.value)
    );
    let asked = watcher.election("jobs/leader").leader().await?;
    assert_eq!(asked, Some(seen), "the cell says the same");
    Ok(())
}

/// Waits until this client leads. A campaign fails if the cell is unreachable for a while, so a
/// candidate that gave up then could leave the service without a leader.
async fn campaign(client: &Client, address: &str) -> Result<Leadership, AcquireError> {
    loop {
        match client.election("jobs/leader").campaign(address).await {
            Err(error) if error.kind() == ErrorKind::Retry => {
                eprintln!("campaigning again: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

async fn lead(leadership: &Leadership) -> Result<(), Box<dyn Error>> {
    tokio::select! {
        reason = leadership.lost() => Err(format!("not the leader any more: {reason}").into()),
        proclaimed = leadership.proclaim("10.0.0.1:80, draining") => {
            proclaimed?;
            Ok(())
        }
    }
}
