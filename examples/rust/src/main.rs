//! A mail queue with sqlx. Requests enqueue without a lock, and one job at a time drains the queue.
//!
//! Rust has no wrapped pool: the job calls `guard.begin(pool)` in place of `pool.begin()`.

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use lockd_client::{Client, LockGuard};
use sqlx::PgPool;

const USAGE: &str = "usage: mail-queue init | enqueue RECIPIENT | send [--confirm]";

const CREATE: &str = "CREATE TABLE IF NOT EXISTS mails \
                      (id bigserial PRIMARY KEY, recipient text NOT NULL, sent_under bigint)";

const MARK_NEXT: &str = "UPDATE mails SET sent_under = $1 \
                         WHERE id = (SELECT min(id) FROM mails WHERE sent_under IS NULL) \
                         RETURNING recipient";

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run().await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("mail-queue: {error}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let url = std::env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to the gateway's URL")?;
    let pool = PgPool::connect(&url).await?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let query = match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["init"] => sqlx::query(CREATE),
        ["enqueue", to] => sqlx::query("INSERT INTO mails (recipient) VALUES ($1)").bind(to),
        ["send"] => return send(&pool, false).await,
        ["send", "--confirm"] => return send(&pool, true).await,
        _ => return Err(USAGE.into()),
    };
    query.execute(&pool).await?;
    Ok(())
}

async fn send(pool: &PgPool, confirms: bool) -> Result<(), Box<dyn Error>> {
    let builder = Client::builder().config_from_env()?;
    let client = builder.ttl(Duration::from_secs(5)).connect().await?;
    let guard = client.lock("send-mail").await?;
    // No `?` before the release: a program that exits first may keep the lock until its TTL ends.
    let drained = drain(pool, &guard, confirms).await;
    if let Err(error) = &drained
        && guard.is_lost_after(error.as_ref())
    {
        eprintln!("the lock was lost; its next holder sends the remaining mails");
    }
    if let Err(error) = guard.release().await {
        // A fenced commit stands. Returning this error would make the caller repeat the work.
        eprintln!("the release failed: {error}");
    }
    drained
}

/// Handles each mail in a transaction of its own, which commits while the guard is borrowed.
async fn drain(pool: &PgPool, guard: &LockGuard, confirms: bool) -> Result<(), Box<dyn Error>> {
    loop {
        let mut transaction = guard.begin(pool).await?;
        let next = sqlx::query_scalar::<_, String>(MARK_NEXT).bind(i64::try_from(guard.token().0)?);
        let Some(recipient) = next.fetch_optional(&mut *transaction).await? else {
            return Ok(transaction.rollback().await?);
        };
        if confirms {
            println!("press Enter to send to {recipient}");
            tokio::task::block_in_place(|| std::io::stdin().read_line(&mut String::new()))?;
        }
        transaction.commit().await?;
        println!("sent to {recipient}");
    }
}
