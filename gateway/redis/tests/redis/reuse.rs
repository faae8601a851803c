//! Tests of connections that clear their tickets and present them again, as `fenced` does under a
//! lock that is kept.

use std::net::SocketAddr;

use gateway_fixtures::redis::{Client, RedisBed, assert_code, command, show};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{granted, in_time, until};
use lockd_testbed::forwarder::Forwarder;

use super::batches::{beds, calls};

mod random;

const KEPT: &[(&str, u64)] = &[("orders/1", 5)];
const WRITE: &[&str] = &["SET", "orders:1", "x"];

async fn block(client: &mut Client) {
    assert_eq!(client.show(KEPT).await, "+OK");
    assert_eq!(client.ask(WRITE).await, "+OK");
    assert_eq!(client.show(&[]).await, "+OK");
}

/// Returns a connection that has reused its admission once, and keeps it.
async fn keeper(bed: &RedisBed, gateway: SocketAddr) -> Client {
    let mut client = bed.app(gateway).await;
    block(&mut client).await;
    block(&mut client).await;
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_block_adds_one_read_and_no_write() {
    const BLOCKS: usize = 20;
    for bed in beds().await {
        let (gateway, mut root) = (bed.gateway().await, bed.root().await);
        let mut client = keeper(&bed, gateway.address).await;
        root.ask(&["CONFIG", "RESETSTAT"]).await;
        let mut monitor = bed.root().await;
        assert_eq!(monitor.ask(&["MONITOR"]).await, "+OK");
        for _ in 0..BLOCKS / 2 {
            block(&mut client).await;
        }
        for _ in 0..BLOCKS / 2 {
            client
                .send(&[show(&[]), show(KEPT), command(WRITE)].concat())
                .await;
            for _ in 0..3 {
                assert_eq!(client.reply().await, "+OK");
            }
        }
        for name in ["hset", "acl|setuser", "echo"] {
            assert_eq!(calls(&mut root, name).await, 0, "{name}");
        }
        root.ask(&["ECHO", "the end"]).await;
        // Leave out the checks of the server's history, which depend on time and name no lock.
        let mut names = Vec::new();
        while let line = monitor.reply().await
            && !line.contains("the end")
        {
            assert_ne!(line, "closed");
            if line.contains("orders") {
                names.extend(line.split('"').nth(1).map(str::to_owned));
            }
        }
        let each: &[&str] = match bed.is_in_data() {
            true => &["HMGET", "SET", "WATCH", "MGET"],
            false => &["HMGET", "SET"],
        };
        assert_eq!(names, each.repeat(BLOCKS));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_is_sent_while_others_are_unanswered() {
    for bed in beds().await {
        let gate = Forwarder::to(bed.direct()).await.unwrap();
        let (gateway, mut root) = (bed.gateway_at(gate.address).await, bed.root().await);
        let mut clients = Vec::new();
        for _ in 0..16 {
            clients.push(bed.holder(gateway.address, KEPT).await);
        }
        for client in &mut clients {
            block(client).await;
        }
        assert_eq!(root.ask(&["MONITOR"]).await, "+OK");
        gate.line.step();
        for client in &mut clients {
            client.send(&show(KEPT)).await;
            in_time(async { while !root.reply().await.contains("m:orders/1") {} }).await;
        }
        gate.line.open();
        for client in &mut clients {
            assert_eq!(client.reply().await, "+OK");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_ticket_is_refused_after_a_loss_a_sweep_or_new_rules() {
    for event in ["flush", "restore", "promotion", "sweep", "rules"] {
        for mut bed in beds().await {
            // The lock service no longer grants the kept ticket, but is asked only in a new era.
            bed.holder(bed.gateway().await.address, KEPT).await;
            bed.cell = granted(&[], 9);
            let (gateway, mut root) = (bed.gateway().await, bed.root().await);
            let mut client = keeper(&bed, gateway.address).await;
            let era = root.ask(&["HGET", "lockd:fence", "era"]).await;
            let commands = match event {
                "flush" => "DEL lockd:fence".into(),
                "restore" if bed.is_in_data() => continue,
                "restore" => "HSET lockd:fence seal older".into(),
                "promotion" => {
                    format!("REPLICAOF 127.0.0.1 {};REPLICAOF NO ONE", bed.server.port())
                }
                "sweep" => format!("HSET lockd:fence era {}+1 horizon 9", &era[1..]),
                _ => {
                    bed.install(&bed.settings_with_invoices()).await;
                    assert_code(&client.show(KEPT).await, "FN004");
                    continue;
                }
            };
            for line in commands.split(';') {
                root.ask(&line.split(' ').collect::<Vec<_>>()).await;
            }
            let said = client.show(KEPT).await;
            // The periodic check of the history may have deleted the connection's user first.
            let is_closed = said == "closed" && !bed.is_in_data() && event != "sweep";
            assert!(is_closed || said.contains("FN001"), "{event}: {said}");
            assert_ne!(client.ask(WRITE).await, "+OK", "{event}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kept_admission_does_not_stand_in_for_another_lock() {
    for bed in beds().await {
        let gateway = bed.gateway().await;
        bed.holder(gateway.address, &[("stock/1", 5)]).await;
        let mut client = keeper(&bed, gateway.address).await;
        assert_eq!(client.show(&[("stock/1", 5)]).await, "+OK");
        assert_code(&client.ask(WRITE).await, "FN002");
        bed.holder(gateway.address, &[("stock/1", 6)]).await;
        assert_code(&client.ask(&["SET", "stock:1", "late"]).await, "FN001");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_does_not_disturb_the_next_borrower() {
    // On a server with modules, the successor's admission has a step that lists connections.
    for step in ["UNBLOCK", "LIST"] {
        let bed = RedisBed::new().await;
        let (stall, mut root) = (Stall::start(bed.direct()).await, bed.root().await);
        if step == "LIST" && root.ask(&["COMMAND", "INFO", "vadd"]).await == "[nil]" {
            continue;
        }
        let (one, slow) = (bed.gateway().await, bed.gateway_at(stall.address).await);
        let mut successor = bed.holder(slow.address, &[("stock/1", 1)]).await;
        let mut idle = keeper(&bed, one.address).await;
        let mut borrowed = keeper(&bed, one.address).await;
        stall.hold(step);
        successor.send(&show(&[("orders/1", 6)])).await;
        stall.holds_one().await;
        borrowed.send(&command(&["BLPOP", "free:q", "0"])).await;
        until(async || root.ask(&["CLIENT", "LIST"]).await.contains("cmd=blpop")).await;
        stall.release().await;
        assert_eq!(successor.reply().await, "+OK");
        assert_eq!(idle.ask(&["RPUSH", "free:q", "x"]).await, ":1");
        assert_eq!(borrowed.reply().await, "[$free:q $x]");
        assert_code(&idle.ask(WRITE).await, "FN002");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_run_while_the_server_accepts_no_new_connection() {
    for bed in beds().await {
        let (gateway, mut root) = (bed.gateway().await, bed.root().await);
        let mut client = bed.holder(gateway.address, KEPT).await;
        assert_eq!(root.ask(&["CONFIG", "SET", "maxclients", "1"]).await, "+OK");
        block(&mut client).await;
        block(&mut client).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_is_forwarded_if_the_release_fails() {
    let bed = RedisBed::new().await;
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    let mut client = bed.holder(gateway.address, KEPT).await;
    assert_eq!(client.ask(WRITE).await, "+OK");
    root.ask(&["CONFIG", "SET", "maxmemory", "1"]).await;
    client
        .send(&[show(&[]), command(&["DEL", "orders:1"])].concat())
        .await;
    assert_eq!(client.reply().await, "+OK");
    assert_eq!(client.reply().await, "closed");
    assert_eq!(root.ask(&["GET", "orders:1"]).await, "$x");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_gives_up_its_kept_registration() {
    let bed = RedisBed::new().await;
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    let mut client = keeper(&bed, gateway.address).await;
    let mark = ["HGET", "lockd:fence", "m:orders/1"];
    until(async || !root.ask(&mark).await.contains('=')).await;
    block(&mut client).await;
}
