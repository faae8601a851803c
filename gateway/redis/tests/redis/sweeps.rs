//! Tests of the sweep in Redis: old marks and users are removed, stale tickets stay refused, and
//! holders are not disturbed.

use std::time::Duration;

use gateway_fixtures::redis::{Client, RedisBed, assert_code};
use gateway_fixtures::{Running, granted, until};

/// The number of lock names in the test, chosen so that the sweep has to read more than one page of
/// marks.
const NAMES: u64 = 1200;

/// The number of fields in the fence's Redis hash that are not marks.
const OTHER_FIELDS: u64 = 6;

/// Uses each of `count` locks `items/<token>` once, from token 10 on.
async fn use_names(bed: &RedisBed, gateway: &Running, count: u64) {
    let mut client = bed.app(gateway.address).await;
    for token in 10..10 + count {
        let lock = format!("items/{token}");
        assert_eq!(client.show(&[(&lock, token)]).await, "+OK");
    }
}

async fn sweeper(bed: &RedisBed) -> Running {
    let interval = Some(Duration::from_millis(20));
    bed.gateway_with(|it| it.sweep_interval = interval).await
}

async fn has_mark(root: &mut Client, lock: &str) -> bool {
    let field = format!("m:{lock}");
    root.ask(&["HEXISTS", "lockd:fence", &field]).await == ":1"
}

#[tokio::test(flavor = "multi_thread")]
async fn marks_go_away_and_only_stale_tickets_are_refused() {
    for mut bed in [RedisBed::new().await, RedisBed::hosted(&[]).await] {
        bed.cell = granted(&[("orders/1", 2)], 0);
        let (gateway, mut root) = (bed.gateway().await, bed.root().await);
        let mut holder = bed.holder(gateway.address, &[("orders/1", 2)]).await;
        // Simulate a paused holder: its grant has ended, but its connection still has the admitted
        // ticket.
        let mut paused = bed.holder(gateway.address, &[("stock/1", 3)]).await;
        use_names(&bed, &gateway, NAMES).await;
        let _sweeper = sweeper(&bed).await;
        until(async || {
            assert!(holder.ask(&["INCR", "orders:n"]).await.starts_with(':'));
            let fields = root.ask(&["HLEN", "lockd:fence"]).await;
            fields[1..].parse::<u64>().unwrap() <= OTHER_FIELDS + 3
        })
        .await;
        let mut client = bed.app(gateway.address).await;
        for stale in [("items/10", 9), ("items/11", 11), ("orders/1", 1)] {
            assert_code(&client.show(&[stale]).await, "FN001");
        }
        assert_eq!(client.show(&[("orders/1", 2)]).await, "+OK");
        assert_eq!(holder.ask(&["SET", "orders:1", "held"]).await, "+OK");
        let newer = [("orders/1", 5000), ("stock/1", 5001), ("items/10", 5002)];
        assert_eq!(client.show(&newer).await, "+OK");
        assert_code(&holder.ask(&["SET", "orders:1", "late"]).await, "FN001");
        assert_code(&paused.ask(&["SET", "stock:1", "late"]).await, "FN001");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_survives_a_sweep_and_new_rules() {
    let mut bed = RedisBed::new().await;
    bed.cell = granted(&[("orders/1", 2)], 0);
    let (gateway, mut root) = (sweeper(&bed).await, bed.root().await);
    let mut holder = bed.holder(gateway.address, &[("orders/1", 2)]).await;
    use_names(&bed, &gateway, 2).await;
    until(async || !has_mark(&mut root, "items/10").await).await;
    bed.install(&bed.settings_with_invoices()).await;
    assert_eq!(holder.ask(&["SET", "orders:1", "held"]).await, "+OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_users_and_marks_of_a_crashed_gateway_go_away() {
    let bed = RedisBed::new().await;
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    use_names(&bed, &gateway, 2).await;
    let era = root.ask(&["HGET", "lockd:fence", "era"]).await;
    let (user, era) = ("fence:app:999999:v2-0", &era[1..]);
    root.ask(&["ACL", "SETUSER", user, "on"]).await;
    let mark = format!("3 {era} 3={user}");
    root.ask(&["HSET", "lockd:fence", "m:stock/1", &mark]).await;
    let _sweeper = sweeper(&bed).await;
    until(async || !has_mark(&mut root, "stock/1").await).await;
    assert!(!root.ask(&["ACL", "USERS"]).await.contains(user));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute or more"]
async fn a_million_marks_shrink_to_less_than_ten_megabytes() {
    let bed = RedisBed::new().await;
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    bed.holder(gateway.address, &[("stock/1", 2_000_000)]).await;
    let fill = "local era = redis.call('hget', KEYS[1], 'era') \
        for n = ARGV[1] + 1, ARGV[1] + 50000 do \
        redis.call('hset', KEYS[1], 'm:items/' .. n, n .. ' ' .. era) end";
    for from in (0..1_000_000).step_by(50_000).map(|it| it.to_string()) {
        root.ask(&["EVAL", fill, "1", "lockd:fence", &from]).await;
    }
    let mut number = async |words: &[&str]| root.ask(words).await[1..].parse::<u64>().unwrap();
    let size = ["MEMORY", "USAGE", "lockd:fence", "SAMPLES", "0"];
    let (before, mut fields) = (number(&size).await, u64::MAX);
    let _sweeper = sweeper(&bed).await;
    while fields > OTHER_FIELDS + 1 {
        let last = fields;
        until(async || {
            fields = number(&["HLEN", "lockd:fence"]).await;
            fields < last
        })
        .await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let after = number(&size).await;
    println!("{before} bytes before the sweep, {after} after it");
    assert!(after < 10_000_000);
}
