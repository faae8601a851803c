//! Tests the gateway with sqlx: a ticket on each connection of its pool, automatically prepared
//! statements, and a transaction.

use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Connection, PgConnection, Row};

const UPDATE: &str = "UPDATE orders SET v = $1 WHERE id = 1";

#[tokio::main]
async fn main() -> Result<(), sqlx::Error> {
    let ticket = |name: &str| std::env::var(name).expect("the test sets it");
    // `PgConnectOptions::new` reads PGHOST and the related environment variables.
    let holder = PgConnectOptions::new().options([("fence.ticket", ticket("TICKET"))]);
    let pool = PgPoolOptions::new().max_connections(1).connect_with(holder).await?;
    for number in 0..5_i32 {
        let row = sqlx::query("SELECT $1 + 1").bind(number).fetch_one(&pool).await?;
        assert_eq!(row.get::<i32, _>(0), number + 1);
    }
    let mut transaction = pool.begin().await?;
    sqlx::query(UPDATE).bind("by sqlx").execute(&mut *transaction).await?;
    transaction.commit().await?;

    // The successor ends the holder's connection, and the pool's next one is refused.
    let newer = PgConnectOptions::new().options([("fence.ticket", ticket("NEWER_TICKET"))]);
    let newer = PgConnection::connect_with(&newer).await?;
    let refused = sqlx::query(UPDATE).bind("late").execute(&pool).await;
    let Err(sqlx::Error::Database(error)) = refused else {
        panic!("a stale write: {refused:?}");
    };
    assert_eq!(error.code().as_deref(), Some("FN001"));
    println!("sqlx 0.8: sqlx::Error::Database, FN001: {error}");
    newer.close().await
}
