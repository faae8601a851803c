//! An old holder cannot write after the servers have changed roles, whether or not its gateway saw
//! that happen.

use gateway_fixtures::redis::{REPLICATING, RedisBed, assert_code, command, show};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{granted, start_gateway, until};
use lockd_testbed::forwarder::Forwarder;
use rustix::process::Signal;

/// A primary and its replica, each with the fence.
async fn pair() -> (RedisBed, RedisBed) {
    let one = RedisBed::with(REPLICATING).await;
    let two = RedisBed::with(REPLICATING).await;
    two.follow(&one).await;
    (one, two)
}

async fn switch_over(primary: &RedisBed) {
    primary.await_replication("state=online").await;
    assert_eq!(primary.root().await.ask(&["FAILOVER"]).await, "+OK");
    primary.await_replication("master_link_status:up").await;
}

async fn promote(replica: &RedisBed) {
    let said = replica.root().await.ask(&["REPLICAOF", "NO", "ONE"]).await;
    assert_eq!(said, "+OK");
}

/// Admits token 6 and writes under it.
async fn write_as_successor(primary: &RedisBed) {
    let gateway = primary.gateway().await;
    let mut new = primary.holder(gateway.address, &[("orders/1", 6)]).await;
    assert_eq!(new.ask(&["SET", "orders:1", "new"]).await, "+OK");
}

async fn has_registrations(bed: &RedisBed) -> bool {
    let users = bed.root().await.ask(&["ACL", "USERS"]).await;
    users.contains("fence:app:")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_revokes_holders_on_the_former_primary() {
    let (one, two) = pair().await;
    // Make the first admission through an in-process gateway: it needs a fresh token, and the
    // gateway process has no lock service to get one from.
    let other = one.gateway().await;
    one.holder(other.address, &[("stock/1", 1)]).await;
    drop(other);
    let paused = start_gateway(&one.config_file());
    let mut old = one.holder(paused.address, &[("orders/1", 5)]).await;
    assert_eq!(old.ask(&["SET", "orders:1", "old"]).await, "+OK");
    paused.signal(Signal::STOP);
    old.send(&command(&["SET", "orders:1", "stale"])).await;

    switch_over(&one).await;
    write_as_successor(&two).await;
    // The server itself would refuse the write, without any help from the paused gateway.
    assert!(!has_registrations(&one).await);
    switch_over(&two).await;
    paused.signal(Signal::CONT);
    assert_eq!(old.reply().await, "closed");
    assert_eq!(one.root().await.ask(&["GET", "orders:1"]).await, "$new");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_gateway_forwards_nothing_to_another_history() {
    let (one, two) = pair().await;
    let other = one.gateway().await;
    one.holder(other.address, &[("stock/1", 1)]).await;
    drop(other);
    let paused = start_gateway(&one.config_file());
    let mut old = one.holder(paused.address, &[("orders/1", 5)]).await;
    paused.signal(Signal::STOP);
    old.send(&command(&["SET", "orders:1", "stale"])).await;

    // The former primary is not a replica yet when the next holder is admitted, so the gateway does
    // not revoke the old holder's user there.
    promote(&two).await;
    write_as_successor(&two).await;
    one.follow(&two).await;
    promote(&one).await;
    assert!(has_registrations(&one).await);
    paused.signal(Signal::CONT);
    assert_eq!(old.reply().await, "closed");
    assert_eq!(one.root().await.ask(&["GET", "orders:1"]).await, "$new");
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_write_is_refused_after_an_unseen_failback() {
    let (one, two) = pair().await;
    let other = one.gateway().await;
    one.holder(other.address, &[("stock/1", 1)]).await;
    drop(other);
    let network = Stall::start(one.direct()).await;
    let file = one.settings_at(network.address).write(&one.dir);
    let paused = start_gateway(&file);
    let mut old = one.holder(paused.address, &[("orders/1", 5)]).await;
    network.hold("stale");
    old.send(&command(&["SET", "orders:1", "stale"])).await;
    network.holds_one().await;
    paused.signal(Signal::STOP);

    // The former primary has not connected to its successor when the next holder is admitted, so
    // only the configuration names it.
    let link = Stall::start(two.direct()).await;
    link.hold("PING");
    let follow = ["REPLICAOF", "127.0.0.1", &link.address.port().to_string()];
    assert_eq!(one.root().await.ask(&follow).await, "+OK");
    promote(&two).await;
    let both = format!("host = '{},{}'", two.direct(), one.direct());
    let settings = two.settings_for_servers(&both);
    let gateway = two.gateway_of(&settings, |_| {}).await;
    let mut new = two.holder(gateway.address, &[("orders/1", 6)]).await;
    assert_eq!(new.ask(&["SET", "orders:1", "new"]).await, "+OK");
    link.release().await;
    let mut root = one.root().await;
    until(async || root.ask(&["GET", "orders:1"]).await == "$new").await;
    promote(&one).await;

    network.release().await;
    assert_eq!(one.root().await.ask(&["GET", "orders:1"]).await, "$new");
    assert!(!has_registrations(&one).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_begins_an_era_even_with_unchanged_marks() {
    let (mut one, two) = pair().await;
    let gateway = one.gateway().await;
    let mut old = one.holder(gateway.address, &[("orders/1", 5)]).await;
    switch_over(&one).await;
    // The gateway closes an idle holder's connection as soon as it sees that its server has become
    // a replica.
    assert_eq!(old.reply().await, "closed");
    drop(gateway);
    switch_over(&two).await;

    one.cell = granted(&[("orders/1", 6)], 100);
    let gateway = one.gateway().await;
    let mut app = one.app(gateway.address).await;
    assert_code(&app.show(&[("orders/1", 5)]).await, "FN001");
    assert_eq!(app.show(&[("orders/1", 6)]).await, "+OK");
    // The first replica of a promoted primary must not begin yet another era.
    let three = RedisBed::with(REPLICATING).await;
    three.follow(&one).await;
    one.holder(gateway.address, &[("stock/1", 101)]).await;
    assert_eq!(app.ask(&["SET", "orders:1", "new"]).await, "+OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_never_admitted_on_another_server() {
    let (one, two) = (RedisBed::new().await, RedisBed::new().await);
    let forwarder = Forwarder::to(one.direct()).await.unwrap();
    let gateway = one.gateway_at(forwarder.address).await;
    let mut before = one.holder(gateway.address, &[("orders/1", 5)]).await;
    forwarder.redirect(two.direct());

    // Once a client's session reaches the other server, the gateway's admin connections switch to
    // that server too.
    let mut after = two.holder(gateway.address, &[("orders/1", 6)]).await;
    assert_eq!(after.ask(&["SET", "orders:1", "new"]).await, "+OK");
    // The first session's tickets can be neither admitted nor released any more, so the gateway
    // closes the session.
    before.send(&show(&[("orders/1", 7)])).await;
    assert_code(&before.reply().await, "FN004");
    assert_eq!(before.reply().await, "closed");
    let mut root = two.root().await;
    let mark = ["HGET", "lockd:fence", "m:orders/1"];
    assert!(root.ask(&mark).await.starts_with("$6 "));
    assert_eq!(after.ask(&["SET", "orders:1", "newer"]).await, "+OK");
}
