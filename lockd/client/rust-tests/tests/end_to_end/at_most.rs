//! A holder that hangs inside a fenced transaction is replaced at the limit of `at_most`.

use std::time::Duration;

use lockd_client::{BeginError, Client, LockGuard, LostReason, ReleaseError, ReleaseOutcome, Wait};
use sqlx::{Executor as _, PgPool, Postgres, Transaction};

use crate::bed::Bed;

const PATIENCE: Duration = Duration::from_secs(60);

/// Returns a guard with a limit, and its open transaction, which has locked the row 42. Doubles
/// the limit for as long as a slow machine uses it up before the transaction has begun.
async fn hang(
    client: &Client,
    pool: &PgPool,
) -> anyhow::Result<(LockGuard, Transaction<'static, Postgres>)> {
    let mut limit = Duration::from_millis(500);
    loop {
        let guard = client.lock("job").at_most(limit).await?;
        match guard.begin(pool).await {
            Ok(mut transaction) => {
                transaction.execute("INSERT INTO orders VALUES (1)").await?;
                let update = "UPDATE orders SET shipped = false WHERE id = 42";
                transaction.execute(update).await?;
                return Ok((guard, transaction));
            }
            Err(BeginError::Lost(LostReason::HeldTooLong)) => limit *= 2,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits for the lock, and updates the row that the hung transaction has locked.
async fn take_over(successor: &Client, pool: &PgPool) -> anyhow::Result<()> {
    let guard = successor.lock("job").wait(Wait::For(PATIENCE)).await?;
    let mut transaction = guard.begin(pool).await?;
    let update = "UPDATE orders SET shipped = true WHERE id = 42";
    transaction.execute(update).await?;
    transaction.commit().await?;
    guard.release().await?;
    Ok(())
}

#[tokio::test]
async fn a_hung_transaction_cannot_commit_after_its_successor() -> anyhow::Result<()> {
    let bed = Bed::postgres().await;
    let (client, successor) = (bed.client().await, bed.client().await);
    let pool = PgPool::connect(&bed.fenced).await?;
    pool.execute("INSERT INTO orders VALUES (42)").await?;
    let other = client.lock("other").await?;

    let (guard, transaction) = hang(&client, &pool).await?;
    take_over(&successor, &pool).await?;
    assert_eq!(guard.check(), Err(LostReason::HeldTooLong));
    let error = transaction.commit().await.expect_err("fenced");
    assert!(guard.is_lost_after(&error));
    let late = ReleaseError::HeldTooLong;
    assert_eq!(guard.release().await, Err(late));

    // A transaction can also hang after the program has given up its guard.
    let (guard, transaction) = hang(&client, &pool).await?;
    drop(guard);
    take_over(&successor, &pool).await?;
    transaction.commit().await.expect_err("fenced");

    let direct = PgPool::connect(&bed.direct).await?;
    let orders = sqlx::query_as::<_, (i32, bool)>("SELECT id, shipped FROM orders");
    assert_eq!(orders.fetch_all(&direct).await?, [(42, true)]);
    assert_eq!(other.release().await, Ok(ReleaseOutcome::Released));
    Ok(())
}
