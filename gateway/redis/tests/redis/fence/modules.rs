//! Tests the fence with commands of Redis modules. Redis 8 has vector sets built in; on older
//! servers these tests have no module.

use gateway_fixtures::redis::{Client, RedisBed, assert_code, command};
use gateway_fixtures::until;
use tokio::io::AsyncWriteExt;

#[tokio::test(flavor = "multi_thread")]
async fn only_writes_of_modules_need_a_ticket() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let mut root = bed.root().await;
    let add = |key| ["VADD", key, "VALUES", "2", "1", "1", "e"];
    let mut app = bed.app(gateway.address).await;
    if root.ask(&["COMMAND", "INFO", "vadd"]).await == "[nil]" {
        // A Redis server without vector sets must report `VADD` as an unknown command.
        assert!(
            app.ask(&add("orders:v"))
                .await
                .starts_with("-ERR unknown command")
        );
        return;
    }
    assert_eq!(root.ask(&add("orders:v")).await, ":1");
    assert_eq!(app.ask(&["VSIM", "orders:v", "ELE", "e"]).await, "[$e]");
    assert_eq!(app.ask(&["VCARD", "orders:v"]).await, ":1");
    assert_code(&app.ask(&add("orders:w")).await, "FN002");
    assert_eq!(app.ask(&add("free:v")).await, ":1");
    app.show(&[("orders/1", 5)]).await;
    assert_eq!(app.ask(&add("orders:w")).await, ":1");
}

/// A write that the server accepted under the older ticket, and has not executed yet, must not take
/// effect after the admission. With vector sets the test uses `VADD .. CAS`, whose search runs in
/// another thread. Without them it uses a blocking command that moves a list element.
#[tokio::test(flavor = "multi_thread")]
async fn a_deferred_write_does_not_follow_a_newer_holder() {
    let bed = RedisBed::new().await;
    let mut root = bed.root().await;
    let (deferred, count) = match root.ask(&["COMMAND", "INFO", "vadd"]).await.as_str() {
        "[nil]" => {
            let words = ["BLMOVE", "free:source", "orders:v", "LEFT", "LEFT", "0"];
            (command(&words), ["LLEN", "orders:v"])
        }
        _ => (
            slow_vector_write(&bed, &mut root).await,
            ["VCARD", "orders:v"],
        ),
    };
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    let mut idle = bed.holder(one.address, &[("orders/1", 5)]).await;
    let mut old = bed.holder(one.address, &[("orders/1", 5)]).await;
    let mut new = bed.app(two.address).await;
    old.send(&deferred).await;
    until(async || {
        let clients = root.ask(&["CLIENT", "LIST"]).await.to_lowercase();
        clients.contains("cmd=vadd user=fence:app:") || clients.contains("cmd=blmove")
    })
    .await;
    assert_eq!(new.show(&[("orders/1", 6)]).await, "+OK");
    let seen = new.ask(&count).await;
    assert_eq!(new.ask(&["RPUSH", "free:source", "x"]).await, ":1");
    old.reply().await;
    assert_eq!(new.ask(&count).await, seen);
    // The older holder's other connections stay open.
    assert_eq!(idle.ask(&["SET", "free:1", "x"]).await, "+OK");
    assert_code(&idle.ask(&["SET", "orders:1", "x"]).await, "FN001");
}

/// Fills a vector set, and returns a write that has to compare its element with all others.
async fn slow_vector_write(bed: &RedisBed, root: &mut Client) -> Vec<u8> {
    const ELEMENTS: i64 = 20_000;
    let add = |number: i64, options: &str| {
        let [a, b, c, d] = [1009, 1013, 1019, 1021]
            .map(|prime| number * 7919 * (number + prime) % prime - prime / 2);
        let line = format!("VADD orders:v VALUES 4 {a} {b} {c} {d} e{number} M 8 EF {options}");
        command(&line.split(' ').collect::<Vec<_>>())
    };
    let all: Vec<u8> = (0..ELEMENTS).flat_map(|number| add(number, "8")).collect();
    let mut filling = bed.root().await;
    let full = format!(":{ELEMENTS}");
    let is_full = until(async || root.ask(&["VCARD", "orders:v"]).await == full);
    let (sent, ()) = tokio::join!(filling.stream.write_all(&all), is_full);
    sent.unwrap();
    add(ELEMENTS, "1000000 CAS")
}
