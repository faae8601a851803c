//! Tests of admissions that are batched in one Redis transaction, and of gateways that stop in the
//! middle of a batch.

use gateway_fixtures::redis::{Client, RedisBed, assert_code, show};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{SHORT_TIMEOUT, outlast_short_timeout, start_gateway, until};
use rustix::process::Signal;

const CLIENTS: u64 = 12;

pub(super) async fn beds() -> [RedisBed; 2] {
    [RedisBed::new().await, RedisBed::in_data(&[]).await]
}

pub(super) async fn calls(root: &mut Client, command: &str) -> u64 {
    let statistics = root.ask(&["INFO", "commandstats"]).await;
    let count = statistics.split_once(&format!("cmdstat_{command}:calls="));
    count.map_or(0, |it| it.1.split(',').next().unwrap().parse().unwrap())
}

/// Connects clients that have each written under `items/<index>` with token 1.
async fn holders(bed: &RedisBed, gateway: std::net::SocketAddr) -> Vec<Client> {
    let mut clients = Vec::new();
    for at in 0..CLIENTS {
        let mut client = bed.holder(gateway, &[(&format!("items/{at}"), 1)]).await;
        assert_eq!(write(&mut client, at, "first").await, "+OK");
        clients.push(client);
    }
    clients
}

async fn present_all(clients: &mut [Client], token: u64) {
    for (at, client) in clients.iter_mut().enumerate() {
        client.send(&show(&[(&format!("items/{at}"), token)])).await;
    }
}

async fn write(client: &mut Client, at: u64, value: &str) -> String {
    client.ask(&["SET", &format!("item:{at}"), value]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn batched_admissions_get_their_own_answers() {
    for bed in beds().await {
        let stall = Stall::start(bed.direct()).await;
        let (gateway, mut root) = (bed.gateway_at(stall.address).await, bed.root().await);
        let mut clients = holders(&bed, gateway.address).await;
        let mut newer = bed.holder(gateway.address, &[("items/3", 9)]).await;
        let mut older = bed.holder(gateway.address, &[("items/4", 2)]).await;
        let mut bystander = bed.app(gateway.address).await;
        let before = calls(&mut root, "exec").await;
        stall.hold("HMGET");
        present_all(&mut clients, 5).await;
        stall.holds_one().await;
        for _ in 0..10 * CLIENTS {
            // These round trips give the gateway time to read all tickets.
            bystander.ask(&["PING"]).await;
        }
        stall.release().await;
        let mut replies = Vec::new();
        for client in &mut clients {
            replies.push(client.reply().await);
        }
        let transactions = calls(&mut root, "exec").await - before;
        assert!(transactions < CLIENTS - 1, "{transactions}");
        assert_code(&replies.remove(3), "FN001");
        assert!(replies.iter().all(|it| it == "+OK"), "{replies:?}");
        assert_code(&write(&mut clients[3], 3, "late").await, "FN002");
        assert_code(&write(&mut older, 4, "late").await, "FN001");
        assert_code(&write(&mut clients[5], 4, "other").await, "FN002");
        assert_eq!(write(&mut clients[4], 4, "new").await, "+OK");
        assert_eq!(write(&mut newer, 3, "new").await, "+OK");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tickets_of_one_lock_share_a_batch_and_are_all_revoked() {
    for bed in beds().await {
        let stall = Stall::start(bed.direct()).await;
        let (gateway, mut root) = (bed.gateway_at(stall.address).await, bed.root().await);
        let mut clients = holders(&bed, gateway.address).await;
        // In the second round, the batch has rising and falling tokens.
        for (at, tokens) in [(100, [5, 5, 5]), (101, [3, 5, 4])] {
            let mut other = bed.app(gateway.address).await;
            let (lock, before) = (format!("items/{at}"), calls(&mut root, "exec").await);
            stall.hold("HMGET");
            for (client, token) in clients.iter_mut().zip(tokens.into_iter().cycle()) {
                client.send(&show(&[(&lock, token)])).await;
            }
            stall.holds_one().await;
            for _ in 0..10 * CLIENTS {
                other.ask(&["PING"]).await;
            }
            stall.release().await;
            for client in &mut clients {
                client.reply().await;
            }
            let transactions = calls(&mut root, "exec").await - before;
            assert!(
                tokens != [5; 3] || transactions < CLIENTS - 1,
                "{transactions}"
            );
            for (client, token) in clients.iter_mut().zip(tokens.into_iter().cycle()) {
                assert_eq!(write(client, at, "new").await == "+OK", token == 5);
            }
            assert_eq!(other.show(&[(&lock, 6)]).await, "+OK");
            for client in &mut clients {
                assert!(write(client, at, "late").await.starts_with("-FENCED"));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_gateways_batch_undoes_no_newer_admission() {
    for signal in [Signal::STOP, Signal::KILL] {
        for bed in beds().await {
            let stall = Stall::start(bed.direct()).await;
            let file = bed.settings_at(stall.address).write(&bed.dir);
            let other = bed.gateway().await;
            // The gateway in the child process has no lock service, so the other gateway must begin
            // the fence's era.
            bed.holder(other.address, &[("stock/1", 1)]).await;
            let process = start_gateway(&file);
            let mut clients = holders(&bed, process.address).await;
            stall.hold("EXEC");
            present_all(&mut clients, 5).await;
            stall.holds_one().await;
            process.signal(signal);
            let mut newer = Vec::new();
            for at in 0..CLIENTS {
                let lock = format!("items/{at}");
                newer.push(bed.holder(other.address, &[(&lock, 9)]).await);
            }
            stall.release().await;
            process.signal(Signal::CONT);
            for (at, (old, new)) in (0..).zip(clients.iter_mut().zip(&mut newer)) {
                assert_eq!(write(new, at, "new").await, "+OK");
                let said = old.reply().await;
                assert!(said == "closed" || said.contains("FN001"), "{said}");
                assert_ne!(write(old, at, "late").await, "+OK");
                assert_code(&new.show(&[(&format!("items/{at}"), 5)]).await, "FN001");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_keeps_its_user_but_not_its_earlier_tickets() {
    let bed = RedisBed::new().await;
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    let mut client = bed.holder(gateway.address, &[("items/1", 1)]).await;
    let user = client.ask(&["ACL", "WHOAMI"]).await;
    assert_eq!(client.show(&[]).await, "+OK");
    for at in [2, 3] {
        assert_eq!(client.show(&[(&format!("items/{at}"), 1)]).await, "+OK");
        assert_code(&write(&mut client, at - 1, "late").await, "FN002");
        // Admitting a new holder of the lock that this connection used before must not revoke the
        // connection's current rights.
        let earlier = format!("items/{}", at - 1);
        bed.holder(gateway.address, &[(&earlier, 2)]).await;
        assert_eq!(write(&mut client, at, "valid").await, "+OK");
    }
    assert_eq!(client.ask(&["ACL", "WHOAMI"]).await, user);
    assert_eq!(calls(&mut root, "echo").await, 3, "one for each connection");

    assert_eq!(client.ask(&["AUTH", "app", "app"]).await, "+OK");
    assert_eq!(client.show(&[("items/4", 1)]).await, "+OK");
    assert_eq!(write(&mut client, 4, "valid").await, "+OK");
    until(async || !root.ask(&["ACL", "USERS"]).await.contains(&user)).await;
}

#[tokio::test]
async fn admission_after_its_timeout_leaves_no_rights() {
    let bed = RedisBed::new().await;
    let stall = Stall::start(bed.direct()).await;
    let settings = bed.settings_at(stall.address);
    let gateway = bed.gateway_of(&settings, |it| it.admission_timeout = SHORT_TIMEOUT);
    let gateway = gateway.await;
    let mut client = bed.holder(gateway.address, &[("items/1", 1)]).await;
    stall.hold("EXEC");
    client.send(&show(&[("items/2", 1)])).await;
    stall.holds_one().await;
    outlast_short_timeout().await;
    stall.release().await;
    assert_code(&client.reply().await, "FN004");
    for at in [1, 2] {
        assert_code(&write(&mut client, at, "refused").await, "FN002");
    }
    assert_eq!(client.show(&[("items/3", 1)]).await, "+OK");
    bed.holder(gateway.address, &[("items/2", 2)]).await;
    assert_eq!(write(&mut client, 3, "valid").await, "+OK");
}
