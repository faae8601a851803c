//! After Redis has lost the fence's watch keys or marks, stale tickets stay refused, and holders
//! keep writing.

use gateway_fixtures::redis::{REPLICATING, RedisBed, assert_code};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::tamper::Misspelling;
use gateway_fixtures::{granted, until};

use super::{WATCH_KEY, check};

#[tokio::test(flavor = "multi_thread")]
async fn after_a_flush_only_stale_tickets_are_refused() {
    for loss in [
        &["FLUSHALL"][..],
        &["DEL", "lockd:fence"],
        &["DEL", WATCH_KEY],
        &["PEXPIRE", WATCH_KEY, "1"],
    ] {
        let mut bed = RedisBed::hosted(&[]).await;
        let before = bed.gateway().await;
        bed.cell = granted(&[("orders/1", 8)], 8);
        let (gateway, mut root) = (bed.gateway().await, bed.root().await);
        let mut old = bed.holder(before.address, &[("orders/1", 7)]).await;
        let mut new = bed.holder(gateway.address, &[("orders/1", 8)]).await;
        root.ask(loss).await;
        let mut late = bed.app(gateway.address).await;
        assert_code(&late.show(&[("orders/1", 7)]).await, "FN001");
        check(&mut new, "INCR orders:n; INCR orders:n", ":1 :2").await;
        check(&mut old, "INCR orders:n", "FN001").await;
        check(&mut new, "MULTI; INCR orders:m", "+OK +QUEUED").await;
        root.ask(loss).await;
        check(&mut new, "INCR orders:m; EXEC", "+QUEUED [:1 :2]").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_from_an_older_dump_admits_no_stale_ticket() {
    let mut bed = RedisBed::in_data(&[]).await;
    let before = bed.gateway().await;
    bed.cell = granted(&[("orders/1", 8)], 8);
    let gateway = bed.gateway().await;
    bed.holder(before.address, &[("orders/1", 7)]).await;
    assert_eq!(bed.root().await.ask(&["SAVE"]).await, "+OK");
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    bed.crash_and_run();
    let mut client = bed.app(gateway.address).await;
    assert_code(&client.show(&[("orders/1", 7)]).await, "FN001");
    assert_eq!(client.show(&[("orders/1", 8)]).await, "+OK");
    check(&mut client, "SET orders:1 new", "+OK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_watch_key_does_not_revive_its_holder() {
    let mut bed = RedisBed::in_data(REPLICATING).await;
    let replica = RedisBed::in_data(REPLICATING).await;
    replica.follow(&bed).await;
    let before = bed.gateway().await;
    bed.holder(before.address, &[("orders/1", 7)]).await;
    bed.cell = granted(&[("orders/1", 8)], 8);
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 7)]).await;
    let (mut root, mut other) = (bed.root().await, replica.root().await);
    until(async || other.ask(&["GET", WATCH_KEY]).await.starts_with("$7 ")).await;
    other.ask(&["REPLICAOF", "NO", "ONE"]).await;
    let mut new = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    bed.follow(&replica).await;
    root.ask(&["REPLICAOF", "NO", "ONE"]).await;
    assert!(root.ask(&["GET", WATCH_KEY]).await.starts_with("$7 "));
    check(&mut old, "SET orders:1 late", "FN001").await;
    check(&mut new, "SET orders:1 new", "+OK").await;
}

/// No gateway observes the failover in this test. A fence based on Redis's access list would let
/// the stalled write through.
#[tokio::test(flavor = "multi_thread")]
async fn write_stalled_through_a_failback_is_aborted() {
    let bed = RedisBed::in_data(REPLICATING).await;
    let second = RedisBed::in_data(REPLICATING).await;
    let stall = Stall::start(bed.direct()).await;
    let (slow, other) = (bed.gateway_at(stall.address).await, second.gateway().await);
    let mut old = bed.holder(slow.address, &[("orders/1", 7)]).await;
    check(&mut old, "SET orders:1 old", "+OK").await;
    stall.hold("late");
    let failovers = async {
        stall.holds_one().await;
        let mut new = second.holder(other.address, &[("orders/1", 8)]).await;
        check(&mut new, "SET orders:1 new", "+OK").await;
        bed.follow(&second).await;
        bed.root().await.ask(&["REPLICAOF", "NO", "ONE"]).await;
        stall.release().await;
    };
    tokio::join!(check(&mut old, "SET orders:1 late", "FN001"), failovers);
    check(&mut old, "GET orders:1", "$new").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tickets_are_revalidated_without_a_replication_id() {
    let mut bed = RedisBed::hosted(&[]).await;
    bed.cell = granted(&[("orders/1", 8)], 0);
    let proxy = Misspelling::in_replies(bed.direct(), "master_replid:").await;
    let gateway = bed.gateway_at(proxy.address).await;
    let mut client = bed.app(gateway.address).await;
    assert_code(&client.show(&[("orders/1", 7)]).await, "FN001");
    assert_eq!(client.show(&[("orders/1", 8)]).await, "+OK");
    check(&mut client, "SET orders:1 new", "+OK").await;
}
