//! The gateway with a real lockd cell: tickets of real grants, and the queries that are needed
//! after a server has lost its marks.

use gateway_fixtures::cell::{Dev, acquire, bind, start_cell};
use gateway_fixtures::http::call;
use gateway_fixtures::{Connection, Database, Failure, Fixture, login};
use lockd_client::LockGuard;

use crate::lock_service::logins::with_fenced_user;

#[track_caller]
fn code_of(login: Result<Connection, Failure>) -> String {
    login.err().expect("it was not refused").code
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cell_confirms_tickets_after_marks_are_lost() {
    let (cell, client) = start_cell().await;
    let bed = Fixture::new(Database::Postgres).await;
    let settings = bed.settings().with_cell(&cell.gateway_config());
    let gateway = bind(&settings.write(&bed.dir)).await;
    let url = bed.url("app", gateway.address);
    let holder = async |ticket: &str| Connection::open_under(&url, ticket).await;

    let first = acquire(&client, "orders/1").await;
    let old = first.tickets();
    let mut app = holder(&old).await.unwrap();
    app.run("update orders set v = 'first'").await;
    drop(app);
    first.release().await.unwrap();
    let second = acquire(&client, "orders/1").await;
    let mut app = holder(&second.tickets()).await.unwrap();
    assert_eq!(code_of(holder(&old).await), "FN001");

    // Delete all state that a crash could lose, and the marks as well.
    let forget = "truncate fence.boot, fence.session; delete from fence.hw";
    bed.sql(forget).await;
    assert_eq!(app.refusal("update orders set v = 'x'").await.code, "FN002");
    assert_eq!(code_of(holder(&old).await), "FN001");
    let mut app = holder(&second.tickets()).await.unwrap();
    app.run("update orders set v = 'second'").await;
    let third = acquire(&client, "orders/2").await;
    let mut app = holder(&third.tickets()).await.unwrap();

    // While the cell is down, every admission that needs its confirmation is refused.
    let current = second.tickets();
    drop(cell);
    bed.sql(forget).await;
    let write = "update orders set v = 'y'";
    assert_eq!(app.refusal(write).await.code, "FN002");
    assert_eq!(code_of(holder(&current).await), "FN004");
    // That admission took seconds, in which the gateway may have ended the lost connection.
    app.refusal(write).await;
    assert_eq!(bed.value("orders").await, "second");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cell_confirms_only_the_logins_whose_tickets_it_would_sign() {
    let (cell, client) = start_cell().await;
    let bed = Fixture::new(Database::Postgres).await;
    let settings = with_fenced_user(&bed).with_cell(&cell.gateway_config());
    let gateway = bind(&settings.write(&bed.dir)).await;
    let log_in = async |lock: &str, guard: &LockGuard| {
        let user = login(&[(lock, guard.token().0)], "app");
        bed.log_in(&user, gateway.address).await
    };

    let workers = client.semaphore("orders/w", 2);
    let first = workers.acquire().acquire().await.unwrap();
    let second = workers.acquire().acquire().await.unwrap();
    let mut holder = log_in("orders/w#0", &first).await.unwrap();
    // The second permit's token is higher, and would shut the first one out under its name.
    for guess in ["orders/w#0", "orders/w#01", "orders/w#2", "orders/w"] {
        assert_eq!(code_of(log_in(guess, &second).await), "FN001", "{guess}");
    }
    log_in("orders/w#1", &second).await.unwrap();
    let write = "update orders set v = 'valid'";
    holder.run(write).await;

    let shared = client.lock("orders/s").shared().acquire().await.unwrap();
    let refusal = log_in("orders/s", &shared).await.err().unwrap();
    let is_explained = refusal.code == "FN003" && refusal.message.contains("exclusively");
    assert!(is_explained, "{refusal}");

    let held = acquire(&client, "orders/1").await;
    assert_eq!(code_of(log_in("orders/1#0", &held).await), "FN001");
    let ended = login(&[("orders/1", held.token().0)], "app");
    log_in("orders/1", &held).await.unwrap();
    held.release().await.unwrap();
    let too_late = bed.log_in(&ended, gateway.address).await;
    assert_eq!(code_of(too_late), "FN001");

    drop(cell);
    assert_eq!(code_of(log_in("orders/w#0", &first).await), "FN004");
    holder.run(write).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_serves_without_external_services() {
    let (dev, client) = Dev::start(&[]).await;
    let guard = acquire(&client, "notes").await;
    let reply = call(
        dev.address,
        "PUT",
        "/kv/notes/1",
        Some(&guard.tickets()),
        "hi",
    )
    .await;
    assert_eq!(reply.status, 204, "{reply:?}");
    assert_eq!(dev.stop(), Some(0));
}
