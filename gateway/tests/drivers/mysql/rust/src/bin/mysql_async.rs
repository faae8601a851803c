//! Tests the gateway with mysql_async: its pool, which resets connections, a prepared statement,
//! and a transaction.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, OptsBuilder, Pool, PoolConstraints, PoolOpts, TxOpts};

const UPDATE: &str = "UPDATE orders SET v = ? WHERE id = 1";

fn login(ticket: &str) -> OptsBuilder {
    let env = |name: &str| std::env::var(name).expect("the test sets it");
    OptsBuilder::default()
        .ip_or_hostname(env("MYSQL_HOST"))
        .tcp_port(env("MYSQL_PORT").parse().expect("a port"))
        .user(Some(env("MYSQL_USER")))
        .pass(Some(env("MYSQL_PASSWORD")))
        .db_name(Some(env("MYSQL_DATABASE")))
        .prefer_socket(false)
        // A start-up ticket survives the pool's resets.
        .connect_attribute("fence_ticket", env(ticket))
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let one = PoolConstraints::new(0, 1).expect("0 is below 1");
    let pool = Pool::new(login("TICKET").pool_opts(PoolOpts::default().with_constraints(one)));
    for number in 0..3_i64 {
        let mut conn = pool.get_conn().await?;
        let next: Option<i64> = conn.exec_first("SELECT ? + 1", (number,)).await?;
        assert_eq!(next, Some(number + 1));
        let mut transaction = conn.start_transaction(TxOpts::default()).await?;
        transaction.exec_drop(UPDATE, ("by mysql_async",)).await?;
        transaction.commit().await?;
    }
    let mut holder = pool.get_conn().await?;
    let newer = Conn::new(login("NEWER_TICKET")).await?;
    let Err(Error::Server(error)) = holder.exec_drop(UPDATE, ("late",)).await else {
        panic!("a stale write");
    };
    assert_eq!(error.state, "FN001");
    println!("mysql_async 0.37: Error::Server, {}: {}", error.state, error.message);
    newer.disconnect().await
}
