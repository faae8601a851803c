//! The budget for large messages. Each test has a gateway process, because the budget belongs to
//! the process.

use std::sync::Arc;
use std::time::Duration;

use gateway_fixtures::raw::{Raw, msg, query};
use gateway_fixtures::redis::{RedisBed, assert_code, command};
use gateway_fixtures::{
    Bed, GatewayConfig, LiveCell, SHORT_TIMEOUT, Watched, http, in_time, present, store_settings,
    ticket, until,
};
use lockd_testbed::forwarder::Forwarder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

const MIB: usize = 1 << 20;

/// The part of the budget that any message may use.
const SHARED_MIB: usize = 96;

/// The part of the budget that is reserved for small messages.
const SMALL_MIB: usize = 16;

/// Starts a gateway that waits for memory only briefly.
async fn start(settings: GatewayConfig) -> Watched {
    let timeout = format!("{}s", SHORT_TIMEOUT.as_secs());
    Watched::start(settings.set("admission_timeout", timeout)).await
}

/// Builds a Query of the largest size that is read whole. Its text is empty, and so cheap to scan.
fn largest_query() -> Vec<u8> {
    msg(b'Q', &vec![0; 16 * MIB - 5])
}

/// Sends these bytes on as many sessions as [`largest_query`] has room for, with the one that may
/// exceed the budget. The sockets' buffers cannot take them, so each session then has its memory.
async fn occupy(bed: &Bed, gateway: &Watched, bytes: &[u8]) -> Vec<Raw> {
    let mut sessions = Vec::new();
    for _ in 0..=SHARED_MIB / 16 {
        let mut session = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
        in_time(session.send(bytes)).await;
        sessions.push(session);
    }
    sessions
}

/// Pads a statement, so that it is too long for the lanes of small messages.
fn long(sql: &str) -> String {
    format!("{sql} /*{}*/", " ".repeat(MIB))
}

#[tokio::test]
async fn a_postgres_statement_without_room_is_refused_and_not_run() {
    let bed = Bed::new().await;
    let (gateway, admin) = (start(bed.settings()).await, bed.admin().await);
    let lock = "select pg_advisory_lock(1)";
    admin.batch_execute(lock).await.unwrap();
    let blocked = occupy(&bed, &gateway, &[query(lock), largest_query()].concat()).await;

    let mut holder = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    // Neither a small message nor an open transaction waits for those sessions.
    let small = format!("select 1 /*{}*/", " ".repeat(100_000));
    let statements = [&small, "begin", &long("select 1"), "commit"];
    assert_eq!(holder.run(&statements).await, "ok ok ok ok");

    let mut pooled = bed.raw(gateway.address).await;
    let write = |value| format!("update orders set v = '{value}' where id = 1");
    let messages = [write("small"), long(&write("large")), "select 1".into()].map(|it| query(&it));
    let opening = long(&format!("begin; {}", present(&[("stock/1", 5)])));
    let (messages, opening) = (messages.concat(), query(&opening));
    let (said, ended) = tokio::join!(holder.outcome(&messages, 3), pooled.outcome(&opening, 1));
    assert_eq!([&said[0], &said[2]], ["done UPDATE 1", "done SELECT 1"]);
    for word in ["FN004", "96 MiB", "was not run"] {
        assert!(said[1].contains(word), "{said:?}");
    }
    assert_eq!(bed.value("orders").await, "small");
    // The client's next statements would run outside its transaction, and without its ticket.
    assert_eq!(ended.last().unwrap(), "closed");

    // The first answer shows that the gateway has seen the long message behind it.
    let mut cancelled = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let messages = [query("select 1"), query(&long(&write("cancelled")))];
    cancelled.outcome(&messages.concat(), 1).await;
    let mut canceller = TcpStream::connect(gateway.address).await.unwrap();
    let request = cancelled.cancel_request();
    canceller.write_all(&request).await.unwrap();
    let said = cancelled.until(1).await;
    assert!(said[0].contains("57014"), "{said:?}");

    drop((admin, blocked));
    let is_served = async || holder.attempt(&long(&write("large"))).await == "ok";
    until(is_served).await;
}

#[tokio::test]
async fn a_postgres_statement_waits_for_slow_senders() {
    const STEP_BYTES: usize = 64 * 1024;
    const STEPS: usize = 14;
    let bed = Bed::new().await;
    let (gateway, query) = (start(bed.settings()).await, largest_query());
    let (head, rest) = query.split_at(query.len() - STEPS * STEP_BYTES);
    let mut senders = occupy(&bed, &gateway, head).await;
    let mut holder = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let uploads = async {
        for step in rest.chunks(STEP_BYTES) {
            for sender in &mut senders {
                sender.send(step).await;
            }
            sleep(SHORT_TIMEOUT / 8).await;
        }
    };
    let statement = long("select 1");
    assert_eq!(tokio::join!(holder.attempt(&statement), uploads).0, "ok");
}

#[tokio::test]
async fn a_postgres_statement_without_room_outwaits_a_stall() {
    let bed = Bed::new().await;
    let network = Forwarder::to(bed.server_address()).await.unwrap();
    // The gateway needs up to five seconds to notice a stall.
    let settings = bed
        .settings_at(network.address)
        .set("admission_timeout", "8s");
    let gateway = Watched::start(settings.set("stall_timeout", "10m")).await;
    let (admin, lock) = (bed.admin().await, "select pg_advisory_lock(1)");
    admin.batch_execute(lock).await.unwrap();
    let mut holder = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let lock = query("select pg_advisory_xact_lock(1)");
    let _blocked = occupy(&bed, &gateway, &[lock, largest_query()].concat()).await;
    network.line.cut();
    let stall = async {
        sleep(Duration::from_secs(11)).await;
        network.line.heal();
        drop(admin);
    };
    let statement = long("select 1");
    assert_eq!(tokio::join!(holder.attempt(&statement), stall).0, "ok");
}

#[tokio::test]
async fn a_stalled_postgres_sender_makes_room_for_a_waiting_one() {
    let bed = Bed::new().await;
    let gateway = start(bed.settings()).await;
    let mut stalled = occupy(&bed, &gateway, &largest_query()[..16 * MIB - 1]).await;
    let mut holder = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    assert_eq!(holder.attempt(&long("select 1")).await, "ok");
    let mut said = Vec::new();
    for session in &mut stalled {
        session.try_send(b"\0").await;
        said.extend(session.until(1).await);
    }
    let is_reason = |it: &String| it.contains("FN004") && it.contains("has stalled");
    assert!(said.iter().any(is_reason), "{said:?}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn parallel_redis_commands_of_unannounced_length_all_run_in_bounded_memory() {
    let bed = RedisBed::in_data(&[]).await;
    let gateway = Watched::start(bed.settings()).await;
    let peak_mib = || {
        let file = format!("/proc/{}/status", gateway.pid().as_raw_nonzero());
        let status = std::fs::read_to_string(file).unwrap();
        let mut words = status.split_once("VmHWM:").unwrap().1.split_whitespace();
        words.next().unwrap().parse::<usize>().unwrap() / 1024
    };
    let (before, key) = (peak_mib(), "k".repeat(MIB / 4));
    let exists = command(&[&["EXISTS"][..], &[key.as_str(); 16]].concat());
    let exists = Arc::new(exists);
    let mut asking = JoinSet::new();
    let mut clients = Vec::new();
    for _ in 0..80 {
        clients.push((bed.app(gateway.address).await, exists.clone()));
    }
    for (mut client, exists) in clients {
        asking.spawn(async move {
            for piece in exists.chunks(MIB / 8) {
                client.send(piece).await;
                tokio::task::yield_now().await;
            }
            client.reply().await
        });
    }
    assert_eq!(asking.join_all().await, [":0"; 80]);
    let used = peak_mib() - before;
    assert!(used < 2 * SHARED_MIB, "{used} MiB");
}

#[tokio::test]
async fn a_stalled_redis_sender_makes_room_for_a_waiting_one() {
    let bed = RedisBed::in_data(&[]).await;
    let gateway = start(bed.settings()).await;
    let set = command(&["SET", "free:1", &"v".repeat(31 * MIB)]);
    let mut stalled = Vec::new();
    for _ in 0..=SHARED_MIB / 31 {
        let mut client = bed.app(gateway.address).await;
        in_time(client.send(&set[..set.len() - 2])).await;
        stalled.push(client);
    }
    let (mut waiter, value) = (bed.app(gateway.address).await, "v".repeat(4 * MIB));
    assert_eq!(waiter.ask(&["SET", "free:2", &value]).await, "+OK");
    assert!(waiter.ask(&["GET", "free:2"]).await[1..] == value);
    let mut said = Vec::new();
    for client in &mut stalled {
        client.send(b"\r\n").await;
        said.push(client.reply().await);
    }
    let reason = said.iter().find(|it| it.contains("has stalled"));
    assert_code(reason.unwrap_or_else(|| panic!("{said:?}")), "FN004");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_command_without_room_is_refused_and_fails_its_transaction() {
    let (bed, cell) = (RedisBed::in_data(&[]).await, LiveCell::start().await);
    let guard = cell.acquire("orders/1").await;
    let (gateway, ticket) = (start(cell.behind(bed.settings())).await, guard.tickets());
    let holder = async || {
        let mut client = bed.app(gateway.address).await;
        assert_eq!(client.ask(&["FENCE", "TICKET", &ticket]).await, "+OK");
        client
    };
    // The gateway keeps a guarded write until the earlier commands have been answered.
    let set = command(&["SET", "orders:1", &"v".repeat(31 * MIB)]);
    let mut blocked = Vec::new();
    for _ in 0..=SHARED_MIB / 31 {
        let mut client = holder().await;
        client.send(&command(&["BLPOP", "free:none", "0"])).await;
        in_time(client.send(&set)).await;
        blocked.push(client);
    }
    let mut holder = holder().await;
    // The gateway needs more than 1 MiB for the second command and the list of its words.
    let (value, keys) = ("v".repeat(MIB - 100), vec!["k"; 80_000]);
    assert_eq!(
        holder.ask(&["SET", "orders:4", &value, "EX", "60"]).await,
        "+OK"
    );
    assert_eq!(holder.ask(&[&["EXISTS"][..], &keys].concat()).await, ":0");

    assert_eq!(holder.ask(&["MULTI"]).await, "+OK");
    assert_eq!(holder.ask(&["SET", "orders:2", "a"]).await, "+QUEUED");
    let said = holder.ask(&["SET", "orders:3", &"v".repeat(4 * MIB)]).await;
    assert_code(&said, "FN004");
    assert!(said.contains("96 MiB"), "{said}");
    assert!(holder.ask(&["EXEC"]).await.starts_with("-EXECABORT"));
    assert_eq!(holder.ask(&["EXISTS", "orders:2", "orders:3"]).await, ":0");

    drop(blocked);
    let value = "v".repeat(4 * MIB);
    assert_eq!(holder.ask(&["SET", "orders:3", &value]).await, "+OK");
    assert!(holder.ask(&["GET", "orders:3"]).await[1..] == value);
}

#[tokio::test]
async fn redis_pipelines_beyond_the_budget_all_finish_and_delay_no_small_command() {
    let bed = RedisBed::in_data(&[]).await;
    let gateway = Watched::start(bed.settings()).await;
    let (mut bystander, value) = (bed.app(gateway.address).await, "v".repeat(MIB / 2));
    let set = ["SET", "free:1", &value];
    assert_eq!(bystander.ask(&set).await, "+OK");
    // The gateway answers the forbidden write itself, once the client has read the earlier replies.
    let gets = command(&["GET", "free:1"]).repeat(32);
    let writes = [command(&["SET", "orders:1", "v"]), command(&set).repeat(80)];
    let pipeline = Arc::new([gets, writes.concat(), command(&["ECHO", "end"])].concat());
    let (sent, may_read) = (watch::Sender::new(false), watch::Sender::new(false));
    let mut pipelines = JoinSet::new();
    for _ in 0..4 {
        let (mut client, pipeline) = (bed.app(gateway.address).await, pipeline.clone());
        let (sent, mut may_read) = (sent.clone(), may_read.subscribe());
        pipelines.spawn(async move {
            client.send(&pipeline).await;
            sent.send_replace(true);
            may_read.wait_for(|it| *it).await.unwrap();
            let mut written = 0;
            loop {
                match client.reply().await.as_str() {
                    "$end" | "closed" => return written,
                    reply => written += usize::from(reply == "+OK"),
                }
            }
        });
    }
    in_time(sent.subscribe().wait_for(|it| *it)).await.unwrap();
    assert_eq!(bystander.ask(&set).await, "+OK");
    may_read.send_replace(true);
    assert_eq!(pipelines.join_all().await, [80; 4]);
}

#[tokio::test]
async fn a_stalled_upload_to_the_store_makes_room_for_a_waiting_one() {
    let settings = store_settings().with("guard = [{ key = 'k', lock = 'job' }]");
    let (gateway, ticket) = (start(settings).await, ticket("job", 5));
    let head = format!(
        "PUT /kv/k HTTP/1.1\r\nHost: s\r\nFencing-Token: {ticket}\r\nContent-Length: {MIB}\r\n\
         Expect: 100-continue\r\n\r\n"
    );
    let mut stalled = Vec::new();
    for _ in 0..=SHARED_MIB + SMALL_MIB {
        let mut stream = TcpStream::connect(gateway.address).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        // The gateway asks for the body once it has the memory.
        in_time(stream.read_u8()).await.unwrap();
        stalled.push(stream);
    }
    let value = "v".repeat(MIB);
    let put = http::try_call(gateway.address, "PUT", "/kv/k", Some(&ticket), &value);
    assert_eq!(put.await.unwrap().status, 204);
    let get = http::try_call(gateway.address, "GET", "/kv/k", None, "");
    assert!(get.await.unwrap().body == value);
    let mut said = String::new();
    for stream in &mut stalled {
        stream.shutdown().await.ok();
        in_time(stream.read_to_string(&mut said)).await.ok();
    }
    assert!(said.contains("has stalled"), "{said}");
}
