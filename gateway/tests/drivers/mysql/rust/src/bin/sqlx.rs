//! Tests the gateway with sqlx: a fenced login for its pool, automatically prepared
//! statements, and a transaction.

use sqlx::Row;
use sqlx::mysql::{MySqlConnectOptions, MySqlPool, MySqlPoolOptions};

const UPDATE: &str = "UPDATE orders SET v = ? WHERE id = 1";

async fn pool(user: &str) -> Result<MySqlPool, sqlx::Error> {
    let env = |name: &str| std::env::var(name).expect("the test sets it");
    let login = MySqlConnectOptions::new()
        .host(&env("MYSQL_HOST"))
        .port(env("MYSQL_PORT").parse().expect("a port"))
        .username(&env(user))
        .password(&env("MYSQL_PASSWORD"))
        .database(&env("MYSQL_DATABASE"));
    MySqlPoolOptions::new().max_connections(1).connect_with(login).await
}

#[tokio::main]
async fn main() -> Result<(), sqlx::Error> {
    let holder = pool("MYSQL_LOGIN").await?;
    for number in 0..5_i64 {
        let row = sqlx::query("SELECT ? + 1").bind(number).fetch_one(&holder).await?;
        assert_eq!(row.get::<i64, _>(0), number + 1);
    }
    let mut transaction = holder.begin().await?;
    sqlx::query(UPDATE).bind("by sqlx").execute(&mut *transaction).await?;
    transaction.commit().await?;

    let newer = pool("MYSQL_NEWER_LOGIN").await?;
    let refused = sqlx::query(UPDATE).bind("late").execute(&holder).await;
    let Err(sqlx::Error::Database(error)) = refused else {
        panic!("a stale write: {refused:?}");
    };
    assert_eq!(error.code().as_deref(), Some("FN001"));
    println!("sqlx 0.8: sqlx::Error::Database, FN001: {error}");
    newer.close().await;
    Ok(())
}
