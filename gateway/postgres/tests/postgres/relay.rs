//! The PostgreSQL relay apart from the fence: COPY, notifications, cancel requests, prepared
//! statements, and malformed input.

use std::net::SocketAddr;
use std::sync::Arc;

use gateway_fixtures::raw::{
    Raw, bind, execute, msg, parse, pbe, queries, query, sync, unit, units,
};
use gateway_fixtures::{
    Bed, SHORT_TIMEOUT, in_time, present, refused, start_server, try_connect, under, until,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::postgres::schema::run;
use crate::postgres::without_rules::count;

fn copy_rows(rows: &[u32]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for row in rows {
        bytes.extend(msg(b'd', format!("{row}\tcopied\n").as_bytes()));
    }
    bytes.extend(msg(b'c', b""));
    bytes
}

const COPY_IN: &str = "copy orders (id, v) from stdin";

#[tokio::test]
async fn a_session_is_idle_after_every_kind_of_exchange() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let early_sync = [pbe(COPY_IN), sync(), copy_rows(&[121]), sync()].concat();
    let late_sync = [pbe(COPY_IN), copy_rows(&[122]), sync()].concat();
    let fails_first = [query("copy nosuch from stdin"), copy_rows(&[1])].concat();
    let several = query("select 1; select 1/0; select 2");
    let skipped = unit(&["select 1/0", "select 1"]);
    let flush = [pbe("select 1"), msg(b'H', b""), unit(&["select 2"])].concat();
    let simple_copy = [query(COPY_IN), copy_rows(&[120])].concat();
    let given_up = [query(COPY_IN), msg(b'f', b"no\0")].concat();
    let exchanges: Vec<(&str, Vec<u8>, usize)> = vec![
        ("query", query("select 1"), 1),
        ("empty query", query(""), 1),
        ("error in several statements", several, 1),
        ("error, skip to the sync", skipped, 1),
        ("two units", units(&["select 1/0", "select 1"]), 2),
        ("flush", flush, 1),
        ("function call", msg(b'F', b"\0\0\x05\x13\0\0\0\0\0\0"), 1),
        ("simple copy", simple_copy, 1),
        ("copy with an early sync", early_sync, 1),
        ("copy with a late sync", late_sync, 1),
        ("copy given up", given_up, 1),
        ("copy that fails first", fails_first, 1),
        ("copy out", query("copy orders to stdout"), 1),
        ("many units", unit(&["select 1"]).repeat(200), 200),
        ("discard", query("discard all"), 1),
    ];
    let mut holder = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let mut successor = bed.raw(gateway.address).await;
    let restock = |token| under(&[("stock/1", token)], "update stock set n = n + 1");
    let mut token = 10;
    for (name, bytes, ready) in exchanges {
        token += 10;
        assert_eq!(
            holder.attempt(&restock(token)).await,
            "ok",
            "before: {name}"
        );
        holder.outcome(&bytes, ready).await;
        // Check that the session counts as idle: its next ticket is accepted, and the admission of
        // that ticket's successor does not terminate it.
        assert_eq!(
            holder.attempt(&restock(token + 1)).await,
            "ok",
            "after: {name}"
        );
        assert_eq!(successor.attempt(&restock(token + 2)).await, "ok", "{name}");
        assert_eq!(holder.attempt(&restock(token + 1)).await, "FN001", "{name}");
    }
}

#[tokio::test]
async fn copy_in_is_fenced_and_large_copies_pass_both_ways() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    let copy = |rows: &[u32]| [query(COPY_IN), copy_rows(rows)].concat();
    let said = raw.outcome(&copy(&[5]), 1).await;
    assert!(said[0].starts_with("FN002"), "{said:?}");
    let mut raw = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let rows: Vec<u32> = (100..30_100).collect();
    assert_eq!(raw.outcome(&copy(&rows), 1).await, ["done COPY 30000"]);
    let app = bed.app(&gateway).await;
    let sql = "select repeat('x', 5000000) || string_agg(v, '') from orders";
    let text: String = app.query_one(sql, &[]).await.unwrap().get(0);
    assert!(text.len() > 5_100_000);
    let long = "y".repeat(3_000_000);
    let back = app.query_one("select length($1::text)", &[&long]).await;
    assert_eq!(back.unwrap().get::<_, i32>(0), 3_000_000);
    run(&app, &format!("select '{long}'")).await;
}

#[tokio::test]
async fn notifications_arrive_while_the_session_is_silent() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut listener = bed.raw(gateway.address).await;
    assert_eq!(listener.say(&["listen news"]).await, ["done LISTEN"]);
    let app = bed.app(&gateway).await;
    run(&app, "notify news, 'hello'").await;
    let (kind, body) = listener.receive().await.unwrap();
    assert_eq!(kind, b'A');
    assert!(body.ends_with(b"news\0hello\0"));
}

#[tokio::test]
async fn prepared_statements_keep_their_names_and_their_state() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    let statement = app.prepare("select $1::int + 1").await.unwrap();
    for number in 0..5_i32 {
        let sum: i32 = app.query_one(&statement, &[&number]).await.unwrap().get(0);
        assert_eq!(sum, number + 1);
    }
    let mut raw = bed.raw(gateway.address).await;
    let unnamed = [parse("", "select 7"), sync()].concat();
    raw.outcome(&unnamed, 1).await;
    // The gateway's own statements for a ticket keep the unnamed statement.
    let presented = [
        parse("t", &present(&[("orders/1", 5)])),
        bind("t"),
        execute(),
    ]
    .concat();
    let said = raw
        .outcome(&[presented, bind(""), execute(), sync()].concat(), 1)
        .await;
    assert_eq!(said, ["done SET", "done SELECT 1"]);
}

#[tokio::test]
async fn cancel_request_works_through_any_gateway() {
    let bed = Bed::new().await;
    let (gateway, other) = (bed.gateway().await, bed.gateway().await);
    let mut raw = bed.raw(gateway.address).await;
    fall_asleep(&bed, &mut raw).await;
    cancel(other.address, &raw).await;
    let said = raw.until(1).await;
    assert!(
        said.iter().any(|word| word.starts_with("error 57014")),
        "{said:?}"
    );
    assert_eq!(raw.say(&["select 1"]).await, ["done SELECT 1"]);
}

/// A client that cancels continues once the connection of its cancel request is closed.
#[tokio::test]
async fn a_finished_cancel_spares_the_next_statement() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    for _ in 0..100 {
        cancel(gateway.address, &raw).await;
        let said = raw.say(&["select pg_sleep(0.005)"]).await;
        assert_eq!(said, ["done SELECT 1"]);
    }
}

/// Sends a statement that takes a minute, and waits until it runs.
async fn fall_asleep(bed: &Bed, raw: &mut Raw) {
    raw.send(&query("select pg_sleep(60)")).await;
    let (admin, pid) = (bed.admin().await, raw.pid);
    let sleeping = format!("pg_stat_activity where pid = {pid} and wait_event = 'PgSleep'");
    until(async || count(&admin, &sleeping).await == 1).await;
}

/// Cancels a client's statement, and asserts that the request gets no answer.
async fn cancel(address: SocketAddr, raw: &Raw) {
    assert!(answer_to(address, &raw.cancel_request()).await.is_empty());
}

/// Sends these bytes, and returns all output until the other side closes.
async fn answer_to(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let _ = stream.write_all(bytes).await;
    let mut answer = Vec::new();
    let reading = stream.read_to_end(&mut answer);
    // Ignore read errors: a connection reset counts as a close.
    let _ = in_time(reading).await;
    answer
}

#[tokio::test]
async fn hostile_bytes_end_their_own_session_only() {
    let bed = Bed::new().await;
    let gateway = bed
        .gateway_with(|config| config.handshake_timeout = SHORT_TIMEOUT)
        .await;
    let mut witness = bed.raw(gateway.address).await;
    let mut sessions = tokio::task::JoinSet::new();
    for (bytes, said) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], "08P01"),
        (b"\xff\xff\xff\xff\0\x03\0\0", "08P01"),
        (b"\0\0\0\x04", "08P01"),
        (b"\0\0\0\x09\0\x02\0\0\0", "08P01"),
        (b"\0\0\0\x0c\0\x03\0\0user", "08P01"),
        (b"\0\0\0\x09\0\x03\0\0\0", "3D000"),
        // Test inputs: no bytes, half a packet, a cancel request for an unknown session, and a TLS
        // handshake although TLS is off.
        (b"", ""),
        (b"\0\0\0\x20\0\x03", ""),
        (b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\0\x01\0\0\0\x02", ""),
        (b"\x16\x03\x01\x02\0\x01", ""),
    ] {
        let address = gateway.address;
        sessions.spawn(async move { (answer_to(address, bytes).await, said) });
    }
    for (answer, said) in sessions.join_all().await {
        let text = String::from_utf8_lossy(&answer);
        assert!(
            text.contains(said) && (!said.is_empty() || answer.is_empty()),
            "{text:?}"
        );
    }
    for hostile in [&b"Q\0\0\0\x03"[..], b"Q\xff\xff\xff\xff", b"\0\0\0\0\0"] {
        let mut raw = bed.raw(gateway.address).await;
        let said = raw.outcome(hostile, 1).await;
        assert!(
            said[0].starts_with("error 08P01") && said[1] == "closed",
            "{said:?}"
        );
    }
    // A message of the maximum length is streamed, never buffered.
    let mut raw = bed.raw(gateway.address).await;
    raw.send(b"Q\x7f\xff\xff\xff").await;
    for _ in 0..200 {
        if !raw.try_send(&[b'x'; 65536]).await {
            break;
        }
    }
    drop(raw);
    assert_eq!(witness.say(&["select 1"]).await, ["done SELECT 1"]);
}

#[tokio::test]
async fn endless_pipelining_meets_backpressure() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    let many = 100_000;
    let bytes = sync().repeat(many);
    let stream = raw.into_stream();
    let (mut read, mut write) = stream.into_split();
    let writer = tokio::spawn(async move { write.write_all(&bytes).await.map(|()| write) });
    let mut answers = vec![0; many * 6];
    in_time(read.read_exact(&mut answers)).await.unwrap();
    assert!(answers.chunks(6).all(|answer| answer == b"Z\0\0\0\x05I"));
    raw = bed.raw(gateway.address).await;
    assert_eq!(raw.say(&["select 1"]).await, ["done SELECT 1"]);
    drop(writer.await.unwrap());
}

#[tokio::test]
async fn a_client_that_ends_its_session_is_told_nothing_more() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw(gateway.address).await;
    let last = [query("select 1"), msg(b'X', b"")].concat();
    assert_eq!(raw.outcome(&last, 2).await, ["done SELECT 1", "closed"]);
}

#[tokio::test]
async fn a_half_closed_client_gets_all_responses() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let raw = bed.raw(gateway.address).await;
    let mut stream = raw.into_stream();
    let last = queries(&["select pg_sleep(0.2)", "insert into free values (77)"]);
    stream.write_all(&last).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut answers = Vec::new();
    in_time(stream.read_to_end(&mut answers)).await.unwrap();
    assert!(String::from_utf8_lossy(&answers).contains("INSERT 0 1"));
}

#[tokio::test]
async fn at_the_limit_logins_wait_and_cancel_requests_pass() {
    let bed = Bed::new().await;
    let gateway = bed.gateway_with(|config| config.connections = 1).await;
    let mut first = bed.raw(gateway.address).await;
    let mut second = Box::pin(bed.raw(gateway.address));
    let is_cancelled = async {
        fall_asleep(&bed, &mut first).await;
        cancel(gateway.address, &first).await;
        let said = first.outcome(b"", 1).await;
        assert!(said[0].starts_with("error 57014"), "{said:?}");
    };
    tokio::select! {
        _ = &mut second => panic!("served beyond the limit"),
        () = is_cancelled => {}
    }
    drop(first);
    assert_eq!(second.await.say(&["select 1"]).await, ["done SELECT 1"]);
}

#[tokio::test]
async fn a_login_that_gets_no_place_is_told_the_setting() {
    let bed = Bed::new().await;
    let gateway = bed
        .gateway_with(|config| (config.connections, config.handshake_timeout) = (1, SHORT_TIMEOUT))
        .await;
    let _first = bed.raw(gateway.address).await;
    let (code, text) = refused(try_connect(&bed.url("app", gateway.address)).await);
    assert!(code == "53300" && text.contains("`connections`"), "{text}");
}

#[tokio::test]
async fn connection_failures_become_postgresql_errors() {
    let bed = Bed::new().await;
    // A bound socket that does not listen refuses connections, and keeps other tests off its port.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let nobody = closed.local_addr().unwrap();
    let gateway = bed.gateway_where(|it| it.port = nobody.port()).await;
    let (code, message) = refused(try_connect(&bed.url("app", gateway.address)).await);
    assert!(
        code == "57P03" && message.contains(&nobody.to_string()),
        "{code} {message}"
    );
    assert_eq!(readiness(gateway.address).await, "57P03");
    let gateway = bed.gateway().await;
    let (code, _) = refused(try_connect(&bed.url("nosuch", gateway.address)).await);
    assert_eq!(code, "28000");
    assert_eq!(readiness(gateway.address).await, "28000");
}

/// Returns the SQLSTATE for a login like `pg_isready`'s, which names no database. That program
/// takes 57P03 for a server that rejects connections, and any other code for a ready one.
async fn readiness(gateway: SocketAddr) -> String {
    let asks = [("user", "nosuch"), ("application_name", "pg_isready")];
    let refusal = Raw::try_connect(gateway, &asks).await.err().unwrap();
    refusal.split(' ').nth(1).unwrap().to_owned()
}

#[tokio::test]
async fn a_crash_mid_statement_gives_a_clear_error() {
    let mut bed = Bed::on(Arc::new(start_server())).await;
    let gateway = bed.gateway().await;
    let mut raw = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let admin = bed.admin().await;
    // One backend is terminated: the server's own error reaches the client.
    raw.send(&query("select pg_sleep(60)")).await;
    let end = format!("select pg_terminate_backend({})", raw.pid);
    run(&admin, &end).await;
    let said = raw.until(1).await;
    assert!(
        said.iter().any(|word| word.starts_with("error 57P01")),
        "{said:?}"
    );
    // The whole server crashes, and restarts.
    let mut raw = bed.raw(gateway.address).await;
    raw.send(&query("select pg_sleep(60)")).await;
    bed.own_server().crash();
    let said = raw.until(1).await;
    assert!(
        said.iter()
            .any(|word| word.starts_with("error 57P0") || word.starts_with("error 08006")),
        "{said:?}"
    );
    let (code, _) = refused(try_connect(&bed.url("app", gateway.address)).await);
    assert_eq!(code, "57P03");
    bed.own_server().run().unwrap();
    let app = bed.app(&gateway).await;
    run(&app, "select 1").await;
}
