//! Runs the Rust blocks of the manual and of the crate's front page, which `build.rs` extracts.

use std::process::Command;
use std::time::Duration;

use lockd_client::Wait;
use lockd_testkit::TestCell;
use sqlx::{Executor as _, PgPool, Postgres, Transaction};

use crate::bed::Bed;

#[tokio::test]
async fn the_begin_example_writes_only_through_the_gateway_and_always_releases() {
    let bed = Bed::postgres().await;
    let client = bed.client().await;
    let pool = PgPool::connect(&bed.direct).await.expect("a login");
    let insert = sqlx::query("INSERT INTO orders (id) VALUES (42)");
    insert.execute(&pool).await.expect("inserted");
    for (url, is_fenced) in [(&bed.direct, false), (&bed.fenced, true)] {
        let mut example = Command::new(env!("CARGO_BIN_EXE_begin-example"));
        example.env("LOCKD_CONFIG", bed.cell.client_config());
        let output = example.env("DATABASE_URL", url).output().expect("it runs");
        assert_eq!(output.status.success(), is_fenced, "{output:?}");
        let has_remedy = String::from_utf8_lossy(&output.stderr).contains("the gateway's port");
        assert_eq!(has_remedy, !is_fenced, "{output:?}");
        let shipped = sqlx::query_scalar::<_, bool>("SELECT shipped FROM orders");
        assert_eq!(shipped.fetch_one(&pool).await.expect("a row"), is_fenced);
        let guard = client.lock("orders/42").wait(Wait::Try).await;
        guard.expect("released").release().await.expect("held");
    }
}

#[tokio::test]
async fn the_begin_example_succeeds_if_only_its_release_fails() -> anyhow::Result<()> {
    let bed = Bed::postgres().await;
    let direct = PgPool::connect(&bed.direct).await?;
    let blocker = insert_blocked_order(&direct).await?;
    let mut example = Command::new(env!("CARGO_BIN_EXE_begin-example"));
    example.env("LOCKD_CONFIG", bed.cell.client_config());
    example.env("DATABASE_URL", &bed.fenced);
    let mut running = tokio::task::spawn_blocking(move || example.output());
    tokio::select! {
        output = &mut running => panic!("the update did not wait: {output:?}"),
        blocked = until_update_is_blocked(&direct) => blocked?,
    }
    drop(bed.cell);
    blocker.rollback().await?;

    let output = running.await??;
    assert!(is_shipped(&direct).await?, "{output:?}");
    assert!(output.status.success(), "{output:?}");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("the release failed"), "{output:?}");
    Ok(())
}

#[allow(dead_code, reason = "the handler needs `ship`, but not its `main`")]
mod handler {
    use super::{Bed, Wait, insert_blocked_order, is_shipped, until_update_is_blocked};

    include!(concat!(env!("OUT_DIR"), "/begin.rs"));
    include!(concat!(env!("OUT_DIR"), "/handler.rs"));

    #[tokio::test]
    async fn a_cancelled_handler_keeps_its_lock_until_the_commit() -> anyhow::Result<()> {
        let bed = Bed::postgres().await;
        let client = bed.client().await;
        let direct = PgPool::connect(&bed.direct).await?;
        let pool = PgPool::connect(&bed.fenced).await?;
        let blocker = insert_blocked_order(&direct).await?;
        tokio::select! {
            result = handle(&client, pool) => panic!("the update did not wait: {result:?}"),
            blocked = until_update_is_blocked(&direct) => blocked?,
        }
        let retry = client.lock("orders/42").wait(Wait::Try).await;
        assert!(retry.is_err_and(|error| error.is_busy()));

        blocker.rollback().await?;
        let _successor = client.lock("orders/42").await?;
        assert!(is_shipped(&direct).await?);
        Ok(())
    }
}

mod hold_a_lock {
    include!(concat!(env!("OUT_DIR"), "/wait.rs"));

    #[tokio::test]
    async fn only_a_busy_lock_is_skipped() {
        let cell = super::TestCell::start().await.expect("a cell");
        let client = cell.client().await.expect("connected");
        let attempt = async || cell.until(lock_unless_busy(&client)).await.expect("done");
        let held = attempt().await;
        assert!(matches!(held, Ok(Some(_))), "{held:?}");
        assert!(matches!(attempt().await, Ok(None)));
        cell.cut(&client);
        assert!(attempt().await.is_err());
    }
}

mod replace_a_holder_that_hangs {
    include!(concat!(env!("OUT_DIR"), "/at_most.rs"));

    #[tokio::test]
    async fn only_an_import_that_hangs_loses_its_lock() -> anyhow::Result<()> {
        let cell = super::TestCell::start().await?;
        let client = cell.client().await?.client();
        import(&client, async {}).await?;
        let hung = tokio::spawn(async move { import(&client, std::future::pending()).await });
        cell.wait_for_holder("import").await?;
        cell.advance(Duration::from_secs(600)).await;
        let error = hung.await?.expect_err("it never finishes");
        let reason = error.downcast_ref::<lockd_client::LostReason>();
        assert_eq!(reason, Some(&lockd_client::LostReason::HeldTooLong));
        Ok(())
    }
}

mod front_page {
    use sqlx::{Executor as _, PgPool};

    include!(concat!(env!("OUT_DIR"), "/front_page.rs"));

    #[tokio::test]
    async fn the_fenced_write_commits_only_through_the_gateway() -> anyhow::Result<()> {
        let bed = super::Bed::postgres().await;
        let client = bed.client().await;
        let direct = PgPool::connect(&bed.direct).await?;
        direct
            .execute("INSERT INTO orders (id) VALUES (42)")
            .await?;
        for (url, is_fenced) in [(&bed.direct, false), (&bed.fenced, true)] {
            let (mut database, connection) =
                tokio_postgres::connect(url, tokio_postgres::NoTls).await?;
            tokio::spawn(connection);
            assert_eq!(ship(&client, &mut database).await.is_ok(), is_fenced);
            assert_eq!(super::is_shipped(&direct).await?, is_fenced);
        }
        Ok(())
    }
}

mod log_in_under_the_lock {
    use std::time::Duration;

    use lockd_client::LockGuard;
    use sqlx::{Executor as _, PgPool};

    type Error = Box<dyn std::error::Error + Send + Sync>;

    include!(concat!(env!("OUT_DIR"), "/login.rs"));

    #[tokio::test]
    async fn the_leader_writes_until_its_successor_logs_in() -> Result<(), Error> {
        let bed = super::Bed::postgres().await;
        let client = bed.client().await;
        let direct = PgPool::connect(&bed.direct).await?;
        direct
            .execute("INSERT INTO orders (id) VALUES (42)")
            .await?;
        let guard = client.lock("scheduler").await?;
        let take_over = async {
            let shipped = || sqlx::query_scalar::<_, bool>("SELECT shipped FROM orders");
            while !shipped().fetch_one(&direct).await? {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            client.break_lock("scheduler", "a test", true).await?;
            let successor = client.lock("scheduler").await?;
            let pool = PgPool::connect(&successor.login(&bed.fenced)?).await?;
            pool.execute("UPDATE orders SET shipped = false").await?;
            Ok::<_, Error>(())
        };
        let both = async { tokio::join!(ship_orders(&guard, &bed.fenced), take_over) };
        let (led, taken_over) = tokio::time::timeout(Duration::from_secs(120), both).await?;
        taken_over?;
        assert!(led.is_err());
        let shipped = direct.fetch_all("SELECT id FROM orders WHERE shipped");
        assert!(shipped.await?.is_empty());
        Ok(())
    }
}

mod testing {
    include!(concat!(env!("OUT_DIR"), "/testing.rs"));
}

/// Inserts the order 42, and returns a transaction that holds its row lock.
async fn insert_blocked_order(pool: &PgPool) -> sqlx::Result<Transaction<'static, Postgres>> {
    pool.execute("INSERT INTO orders (id) VALUES (42)").await?;
    let mut blocker = pool.begin().await?;
    blocker.execute("SELECT id FROM orders FOR UPDATE").await?;
    Ok(blocker)
}

async fn until_update_is_blocked(pool: &PgPool) -> sqlx::Result<()> {
    let waiters = "SELECT pid FROM pg_locks \
                   WHERE locktype = 'tuple' AND relation = 'orders'::regclass";
    while pool.fetch_all(waiters).await?.is_empty() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn is_shipped(pool: &PgPool) -> sqlx::Result<bool> {
    let shipped = sqlx::query_scalar("SELECT shipped FROM orders");
    shipped.fetch_one(pool).await
}
