//! The data fence at its limits: a full server, long pipelines, and long commands before a login.

use gateway_fixtures::redis::{Client, RedisBed, command, show};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{granted, in_time};

use super::{WATCH_KEY, check};

/// Lets the gateway's user run scripts, and leaves the server without memory.
async fn fill(root: &mut Client) {
    let commands = "ACL SETUSER lockd-gateway +eval; CONFIG SET maxmemory 1; SET free:1 a";
    check(root, commands, "+OK +OK -OOM").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_makes_room_on_a_full_server() {
    let mut bed = RedisBed::in_data(&[]).await;
    bed.cell = granted(&[("orders/1", 7)], 7);
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    let mut holder = bed.holder(gateway.address, &[("orders/1", 7)]).await;
    let data = "RPUSH orders:q a b c d e f; ZADD orders:z 1 x 2 y; XADD orders:s 1-1 k v; \
                XGROUP CREATE orders:s g 0; SELECT 2; SET orders:far a; SELECT 0";
    check(&mut holder, data, ":6 :2 $1-1 +OK +OK +OK +OK").await;
    fill(&mut root).await;
    for (commands, replies) in [
        (
            "LPOP orders:q; RPUSH orders:q g; RPOP orders:q 2",
            "$a -OOM [$f $e]",
        ),
        ("LPOP orders:none; LPOP orders:z", "nil -WRONGTYPE"),
        ("BLPOP orders:none orders:q 0", "[$orders:q $b]"),
        ("BRPOP orders:none 0.01", "nil"),
        ("BZPOPMIN orders:z 0", "[$orders:z $x $1]"),
        (
            "XREADGROUP GROUP g c BLOCK 0 STREAMS orders:s >",
            "[[$orders:s [[$1-1 [$k $v]]]]]",
        ),
        ("SELECT 2; DEL orders:far; SELECT 0", "+OK :1 +OK"),
    ] {
        check(&mut holder, commands, replies).await;
    }
    // The watch key expires each minute, and a sweep or a flush makes the fence begin an era.
    for (lost, popped) in [(WATCH_KEY, "$c"), ("lockd:fence", "$d")] {
        root.ask(&["DEL", lost, WATCH_KEY]).await;
        check(&mut holder, "LPOP orders:q", popped).await;
    }
    holder.ask(&["HELLO", "3"]).await;
    let commands = "ZPOPMIN orders:z 1; LPOP orders:q";
    check(&mut holder, commands, "[[$y ,2]] nil").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_server_admits_the_next_holder_and_refuses_a_stalled_pop() {
    let bed = RedisBed::in_data(&[]).await;
    let stall = Stall::start(bed.direct()).await;
    let (slow, other) = (bed.gateway_at(stall.address).await, bed.gateway().await);
    let mut old = bed.holder(slow.address, &[("orders/1", 7)]).await;
    check(&mut old, "RPUSH orders:q a b c", ":3").await;
    let mut root = bed.root().await;
    fill(&mut root).await;
    check(&mut old, "LPOP orders:q", "$a").await;
    // Only servers that refuse to queue the pop get it as a script.
    let queued = super::pipeline(&mut root, "MULTI; LPOP none; DISCARD").await;
    stall.hold(match queued.contains("OOM") {
        true => "master_replid:(",
        false => "LPOP",
    });
    let overtaking = async {
        stall.holds_one().await;
        let new = bed.holder(other.address, &[("orders/1", 8)]).await;
        stall.release().await;
        new
    };
    let ((), mut new) = tokio::join!(check(&mut old, "LPOP orders:q", "FN001"), overtaking);
    check(&mut new, "LPOP orders:q", "$b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_may_exceed_the_socket_buffers_under_both_fences() {
    const WRITES: usize = 200;
    let value = "v".repeat(100_000);
    for bed in [RedisBed::hosted(&[]).await, RedisBed::new().await] {
        let gateway = bed.gateway().await;
        let mut holder = bed.holder(gateway.address, &[("orders/1", 7)]).await;
        assert_eq!(holder.ask(&["SET", "orders:1", &value]).await, "+OK");
        let write = command(&["SET", "orders:1", &value, "GET"]);
        let step = [write, show(&[("orders/1", 7)])].concat();
        in_time(holder.send(&step.repeat(WRITES))).await;
        for _ in 0..WRITES {
            assert_eq!(holder.reply().await.len(), 1 + value.len());
            assert_eq!(holder.reply().await, "+OK");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_command_needs_a_login_before_it_is_read() {
    let bed = RedisBed::in_data(&[]).await;
    let gateway = bed.gateway().await;
    for (before, header) in [
        ("PING", "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$30000000\r\n"),
        ("RESET", "*100000\r\n"),
        ("AUTH app wrong", "*1\r\n$20000\r\n"),
        ("MULTI", "*1\r\n$20000\r\n"),
    ] {
        let mut client = Client::connect(gateway.address).await;
        client
            .send(format!("{before}\r\n{header}").as_bytes())
            .await;
        client.reply().await;
        let said = client.reply().await;
        assert!(said.contains("not logged in"), "{before}: {said}");
        assert_eq!(client.reply().await, "closed");
    }
    let long = format!("SET free:1 {}", "v".repeat(100_000));
    let mut client = Client::connect(gateway.address).await;
    let commands = format!("AUTH app app; MULTI; {long}; EXEC");
    check(&mut client, &commands, "+OK +OK +QUEUED [+OK]").await;
    let open = "ACL SETUSER default on nopass ~* +@all";
    check(&mut bed.root().await, open, "+OK").await;
    check(&mut Client::connect(gateway.address).await, &long, "+OK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_above_the_limit_gets_its_error_and_fails_its_transaction() {
    let bed = RedisBed::in_data(&[]).await;
    let gateway = bed.gateway().await;
    let mut client = bed.app(gateway.address).await;
    check(&mut client, "MULTI; SET free:1 a", "+OK +QUEUED").await;
    // The value consists of commands, none of which may run.
    let value = "SET free:2 b\r\n".repeat(2_500_000);
    let said = client.ask(&["SET", "free:1", &value, "EX", "60"]).await;
    assert!(said.contains("32 MiB"), "{said}");
    check(&mut client, "EXEC; EXISTS free:1 free:2", "-EXECABORT :0").await;
}
