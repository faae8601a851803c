//! Tests of the Redis fence that uses watch keys, on servers that block the same commands as hosted
//! Redis.

use gateway_fixtures::granted;
use gateway_fixtures::redis::{Client, RedisBed, assert_code, command, show};
use gateway_fixtures::stall::Stall;

mod commands;
mod limits;
mod losses;
mod setup;

const WATCH_KEY: &str = "{lockd:fence}:orders/1";

/// Sends commands, separated by semicolons, as one pipeline. Returns their replies, with a fence
/// error shortened to its code and any other error to its first word.
async fn pipeline(client: &mut Client, commands: &str) -> String {
    let encode = |line: &str| command(&line.split_whitespace().collect::<Vec<_>>());
    let commands: Vec<_> = commands.split(';').map(encode).collect();
    client.send(&commands.concat()).await;
    let mut replies = Vec::new();
    for _ in &commands {
        let reply = client.reply().await;
        let words = reply.trim_start_matches("-FENCED ");
        replies.push(match reply.starts_with('-') {
            true => words.split(' ').next().unwrap().to_owned(),
            false => reply,
        });
    }
    replies.join(" ")
}

#[track_caller]
fn check<'a>(
    client: &'a mut Client,
    commands: &'a str,
    replies: &'a str,
) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move { assert_eq!(pipeline(client, commands).await, replies, "at {caller}") }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_newest_holder_writes_through_either_gateway() {
    let bed = RedisBed::hosted(&[]).await;
    let (one, other) = (bed.gateway().await, bed.gateway().await);
    let mut old = bed.app(one.address).await;
    check(&mut old, "SET orders:1 a; SET free:1 a", "FN002 +OK").await;
    assert_eq!(old.show(&[("orders/1", 7), ("items/4", 3)]).await, "+OK");
    let writes = "SET orders:1 a; SET item:4:x a; SET item:5 a; SET stock:1 a; SET other a";
    check(&mut old, writes, "+OK +OK FN002 FN002 FN002").await;
    let mut twin = bed.holder(other.address, &[("orders/1", 7)]).await;
    check(&mut twin, "APPEND orders:1 b", ":2").await;
    check(&mut old, "APPEND orders:1 c", ":3").await;

    let mut new = bed.holder(other.address, &[("orders/1", 8)]).await;
    let late = "SET orders:1 late; SET item:4 late; GET orders:1; SET free:1 b";
    check(&mut old, late, "FN001 FN001 $abc +OK").await;
    check(&mut twin, "DEL orders:1", "FN001").await;
    assert_code(&old.show(&[("orders/1", 7)]).await, "FN001");
    check(&mut old, "SET item:4 a", "FN002").await;
    let releasing = "SET orders:1 new; FENCE TICKET; SET orders:1 late; GET orders:1";
    check(&mut new, releasing, "+OK +OK FN002 $new").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_aborts_a_write_stalled_past_the_gateway() {
    let bed = RedisBed::hosted(&[]).await;
    let stall = Stall::start(bed.direct()).await;
    let (slow, other) = (bed.gateway_at(stall.address).await, bed.gateway().await);
    for (token, first, late, replies) in [
        (10, "PING", "SET orders:1 late", "FN001"),
        (20, "SET orders:2 a", "SET orders:1 late", "FN001"),
        (
            30,
            "UNWATCH",
            "INCR orders:n; SET orders:1 late",
            "FN001 FN001",
        ),
        (40, "SELECT 3", "SET orders:1 late", "FN001"),
        (
            50,
            "PING",
            "EVAL redis.call('set','orders:1','late') 0",
            "FN001",
        ),
        (
            60,
            "PING",
            "MULTI; SET orders:1 late; EXEC",
            "+OK +QUEUED FN001",
        ),
        (
            70,
            "WATCH x",
            "MULTI; SET orders:1 late; EXEC",
            "+OK +QUEUED FN001",
        ),
        (80, "HELLO 3", "SET orders:1 late", "FN001"),
    ] {
        let mut old = bed.holder(slow.address, &[("orders/1", token)]).await;
        pipeline(&mut old, first).await;
        stall.hold("late");
        let overtaking = async {
            stall.holds_one().await;
            bed.holder(other.address, &[("orders/1", token + 1)]).await;
            stall.release().await;
        };
        tokio::join!(check(&mut old, late, replies), overtaking);
        check(&mut old, "GET orders:1", "nil").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_gets_the_replies_that_the_server_would_give() {
    let bed = RedisBed::hosted(&[]).await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 7)]).await;
    let script = "INCR orders:n; GET orders:n; INCR orders:n; LPUSH orders:n x; SET orders:n; \
                  RPUSH orders:l a b; LRANGE orders:l 0 -1; INCR free:n; LPOP orders:none; \
                  LPOP orders:none 2; INCRBY orders:n 9007199254740993; LPOP orders:l 2; \
                  MULTI; INCR orders:n; GET free:n; LPOP orders:n; EXEC; MULTI; EXEC; EXEC; \
                  MULTI; SET orders:n; EXEC; MULTI; INCR orders:n; DISCARD; HSET orders:h a b; \
                  SELECT 2; SELECT 99; INCR orders:n; GET orders:n; SELECT 0; GET orders:n";
    let encode = |line: &str| command(&line.split_whitespace().collect::<Vec<_>>());
    let mut bytes: Vec<u8> = script.split(';').flat_map(encode).collect();
    bytes.extend(command(&["SET", "orders:big", &"x".repeat(300_000)]));
    bytes.extend(command(&["GETDEL", "orders:big"]));
    bytes.extend(command(&["INCR", "orders:many"]).repeat(3000));
    bytes.extend(b"SET orders:inline \"a b\"\r\nGET orders:inline\r\nECHO end\r\n");
    let mut root = bed.root().await;
    for protocol in ["2", "3"] {
        let mut said = Vec::new();
        for client in [&mut holder, &mut root] {
            bed.root().await.ask(&["FLUSHALL"]).await;
            client.ask(&["HELLO", protocol]).await;
            client.send(&bytes).await;
            said.push(String::from_utf8(client.until("end").await).unwrap());
        }
        assert!(said[0] == said[1], "{:.900}\n{:.900}", said[0], said[1]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_closed_client_gets_all_its_replies() {
    let bed = RedisBed::hosted(&[]).await;
    let gateway = bed.gateway().await;
    let mut client = bed.app(gateway.address).await;
    let write = command(&["INCR", "orders:n"]);
    let bytes = [show(&[("orders/1", 7)]), write.clone(), write].concat();
    client.send(&bytes).await;
    let closing = tokio::io::AsyncWriteExt::shutdown(&mut client.stream);
    closing.await.unwrap();
    for reply in ["+OK", ":1", ":2", "closed"] {
        assert_eq!(client.reply().await, reply);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clients_own_watch_works_beside_the_fence() {
    let mut bed = RedisBed::hosted(&[]).await;
    bed.cell = granted(&[("orders/1", 7)], 7);
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    let mut holder = bed.holder(gateway.address, &[("orders/1", 7)]).await;
    let increment = "MULTI; INCR orders:n; EXEC";
    check(&mut holder, "WATCH orders:n", "+OK").await;
    check(&mut holder, increment, "+OK +QUEUED [:1]").await;
    check(&mut holder, "WATCH orders:n; INCR orders:x", "+OK -NOPERM").await;
    root.ask(&["INCR", "orders:n"]).await;
    check(&mut holder, increment, "+OK +QUEUED nil").await;
    root.ask(&["DEL", WATCH_KEY]).await;
    check(&mut holder, "WATCH orders:n", "+OK").await;
    check(&mut holder, increment, "+OK +QUEUED [:3]").await;

    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    check(&mut holder, "MULTI; INCR free:n; EXEC", "+OK +QUEUED [:1]").await;
    check(&mut holder, increment, "+OK FN001 -EXECABORT").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_takes_a_stale_holder_out_of_the_fence() {
    let bed = RedisBed::in_data(&[]).await;
    let gateway = bed.gateway().await;
    let mut token = 0;
    for (before, after) in [
        ("UNWATCH", "PING"),
        ("PING", "UNWATCH"),
        ("PING", "EXEC"),
        ("PING", "WATCH x; UNWATCH"),
        ("MULTI", "DISCARD"),
        ("MULTI", "EXEC"),
        ("MULTI", "EXEC now"),
        ("MULTI", "UNWATCH"),
        ("MULTI", "MULTI; WATCH x"),
        ("MULTI", "RESET; AUTH app app"),
        ("MULTI", "FENCE TICKET"),
        ("MULTI; SELECT 1; EXEC", "PING"),
        ("SUBSCRIBE a", "UNSUBSCRIBE a"),
        ("SUBSCRIBE a", "PING"),
        ("CLIENT REPLY SKIP", "AUTH app app"),
    ] {
        token += 2;
        let mut old = bed.holder(gateway.address, &[("orders/1", token)]).await;
        check(&mut old, "SET orders:1 valid", "+OK").await;
        pipeline(&mut old, before).await;
        let newer = [("orders/1", token + 1)];
        let mut new = bed.holder(gateway.address, &newer).await;
        let said = pipeline(&mut old, &format!("{after}; SET orders:1 late; EXEC")).await;
        let value = new.ask(&["GET", "orders:1"]).await;
        assert_eq!(value, "$valid", "{before}; {after}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_writes_under_its_ticket_in_resp3() {
    let bed = RedisBed::hosted(&[]).await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 7)]).await;
    holder.ask(&["HELLO", "3"]).await;
    check(&mut holder, "SUBSCRIBE a", "[$subscribe $a :1]").await;
    bed.root().await.ask(&["PUBLISH", "a", "news"]).await;
    assert_eq!(holder.reply().await, "[$message $a $news]");
    let writes = "INCR orders:n; GET orders:n; MULTI; INCR orders:n; EXEC; INCR stock:n";
    check(&mut holder, writes, ":1 $1 +OK +QUEUED [:2] FN002").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_pop_ends_on_data_timeout_or_new_holder() {
    let bed = RedisBed::hosted(&[]).await;
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    let mut holder = bed.holder(gateway.address, &[("orders/1", 7)]).await;
    check(&mut holder, "BLPOP orders:q 0.1; PING", "nil +PONG").await;
    let pops = async |root: &mut Client| {
        let statistics = root.ask(&["INFO", "commandstats"]).await;
        let line = statistics.lines().find(|it| it.contains("_blpop:"));
        line.unwrap().to_owned()
    };
    let begin_waiting = async |holder: &mut Client, root: &mut Client| {
        let before = pops(root).await;
        holder.send(&command(&["BLPOP", "orders:q", "0"])).await;
        gateway_fixtures::until(async || pops(root).await != before).await;
    };
    begin_waiting(&mut holder, &mut root).await;
    root.ask(&["RPUSH", "orders:q", "a"]).await;
    assert_eq!(holder.reply().await, "[$orders:q $a]");
    begin_waiting(&mut holder, &mut root).await;
    let mut new = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    check(&mut new, "RPUSH orders:q b", ":1").await;
    assert_code(&holder.reply().await, "FN001");
    check(&mut new, "LLEN orders:q", ":1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_without_transactions_or_a_login_writes_nothing() {
    let users = [
        "--user",
        "plain",
        "on",
        ">plain",
        "~*",
        "+@all",
        "-multi",
        "--user",
        "blind",
        "on",
        ">blind",
        "~orders:*",
        "+@all",
    ];
    let bed = RedisBed::hosted(&users).await;
    let gateway = bed.gateway().await;
    let mut client = Client::connect(gateway.address).await;
    assert!(client.show(&[("orders/1", 9)]).await.starts_with("-NOAUTH"));
    check(&mut client, "AUTH blind blind", "+OK").await;
    assert_code(&client.show(&[("orders/1", 7)]).await, "FN004");
    check(&mut client, "SET orders:1 a; AUTH app app", "FN002 +OK").await;
    assert_eq!(client.show(&[("orders/1", 7)]).await, "+OK");
    let commands = "SET orders:1 a; AUTH plain plain; SET orders:1 b; GET orders:1";
    check(&mut client, commands, "+OK +OK -NOPERM $a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_behind_a_refused_ticket_takes_effect() {
    let bed = RedisBed::hosted(&[]).await;
    let gateway = bed.gateway().await;
    let mut new = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    check(&mut new, "SET orders:1 new", "+OK").await;
    let script = "EVAL redis.call('set','orders:'..1,'late') 0";
    let stale = gateway_fixtures::ticket("orders/1", 7);
    for (ticket, code) in [(stale.as_str(), "FN001"), ("nonsense", "FN003")] {
        let mut old = bed.app(gateway.address).await;
        let commands = format!(
            "FENCE TICKET {ticket}; {script}; SET free:1 a; PUBLISH done 1; GET orders:1; \
             MULTI; {script}; EXEC"
        );
        let replies = format!("{code} {code} {code} {code} $new +OK {code} -EXECABORT");
        check(&mut old, &commands, &replies).await;
        // The rest of a pipeline may arrive at any time, so scripts stay refused.
        check(&mut old, script, code).await;
        check(&mut old, "INCR free:n; DEL free:n free:1", ":1 :1").await;
        check(&mut old, "FENCE TICKET; EVAL return(1) 0", "+OK :1").await;
    }
    let mut early = Client::connect(gateway.address).await;
    let commands = format!("FENCE TICKET {stale}; AUTH app app; {script}");
    check(&mut early, &commands, "-NOAUTH +OK FN005").await;
    check(&mut new, "GET orders:1", "$new").await;
}
