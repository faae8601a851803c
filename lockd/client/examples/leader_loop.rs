//! A candidate that campaigns again after a loss, and resigns at Ctrl-C or SIGTERM.
//!
//! Start `lockd dev --dir cell` first, and set `LOCKD_CONFIG` to the path that it prints.

use lockd_client::{Client, ErrorKind, LockGuard};
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> ExitCode {
    if let Err(error) = run().await {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn run() -> Result<(), Error> {
    let name = std::env::args().nth(1).ok_or("name this candidate")?;
    let client = Client::builder().config_from_env()?.connect().await?;
    let mut ctrl_c = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let result = tokio::select! {
        result = keep_campaigning(&client, &name) => result,
        _ = ctrl_c.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    client.close().await; // resigns, so that the successor need not wait for the TTL
    result
}

async fn keep_campaigning(client: &Client, name: &str) -> Result<(), Error> {
    loop {
        match client.election("scheduler").campaign(name).await {
            Ok(term) => match term.guard().run(lead(term.guard())).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => eprintln!("stepping down: {error}"),
                Err(reason) => eprintln!("no longer the leader: {reason}"),
            }, // dropping `term` lets the next candidate lead
            Err(error) if error.kind() == ErrorKind::Retry => eprintln!("retrying: {error}"),
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Does the leader's work.
async fn lead(guard: &LockGuard) -> Result<(), Error> {
    println!("leading with token {}", guard.token());
    std::future::pending().await
}
