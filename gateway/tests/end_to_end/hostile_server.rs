//! Servers or proxies whose responses violate the protocol: the client gets an error, the gateway
//! stays within its memory limits, and other clients continue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use gateway_core::config::{Config, Policy};
use gateway_core::telemetry::Telemetry;
use gateway_fixtures::mysql::MysqlBed;
use gateway_fixtures::mysql_raw::packet;
use gateway_fixtures::raw::{msg, query};
use gateway_fixtures::tamper::{Answer, Tamper, once, without_end};
use gateway_fixtures::{Bed, Database, Fixture, ticket, until};
use gateway_mysql::admin::Admin;
use gateway_postgres::config::PostgresConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// A byte count above the most that the gateway's limits and the socket buffers can absorb, over
/// all of the gateway's attempts.
const ENOUGH: u64 = 128 << 20;

/// The body of a PostgreSQL error message that lacks a SQLSTATE code.
const NO_STATE: &[u8] = b"SERROR\0MNo\0\0";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_postgresql_admin_replies_do_no_harm() {
    let bed = Fixture::new(Database::Postgres).await;
    let server = bed.server_address();
    let notice = msg(b'N', &[b'M'; 60_000]);
    let short = [
        msg(b'2', b""),
        msg(b'D', &[0, 0]),
        msg(b'C', b"SELECT 1\0"),
        msg(b'Z', b"I"),
    ];
    for answer in [
        without_end(notice.clone(), notice),
        without_end(*b"2\0\0\0\x04D\x7f\xff\xff\xff", [0; 60_000]),
        once(*b"2\0\0\0\x04D\0\0\0\x01"),
        once([msg(b'E', NO_STATE), msg(b'Z', b"I")].concat()),
        once(short.concat()),
    ] {
        let tamper = Tamper::start(server, "tampered/1", answer).await;
        // In transaction mode, the gateway tolerates a proxy that changes its connection's source
        // port.
        let settings = bed
            .settings_at(tamper.address)
            .with_server("mode = 'transaction'");
        let gateway = bed.gateway_of(&settings, |_| {}).await;
        let mut app = bed.app(gateway.address).await;
        let mut other = bed.holder(gateway.address, &[("orders/1", 5)]).await;
        let refusal = app
            .transact(&ticket("tampered/1", 5), &[])
            .await
            .unwrap_err();
        assert_eq!(refusal.code, "FN004", "{refusal}");
        assert!(tamper.said() < ENOUGH, "{} bytes were taken", tamper.said());
        let write = "update orders set v = 'x' where id = 1";
        other.run(write).await;
        app.transact(&ticket("orders/1", 5), &[write])
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_postgresql_reply_ends_only_its_session() {
    let bed = Bed::new().await;
    let server = bed.server_address();
    for nonsense in [
        &b"Z\0\0\0\x04"[..],
        b"D\0\0\0\x03",
        b"T\xff\xff\xff\xff",
        b"\0",
    ] {
        let tamper = Tamper::start(server, "say it", once(nonsense)).await;
        let gateway = bed
            .gateway_of(&bed.settings_at(tamper.address), |_| {})
            .await;
        let (mut raw, mut other) = (
            bed.raw(gateway.address).await,
            bed.raw(gateway.address).await,
        );
        raw.send(&query("select 'say it'")).await;
        if nonsense.len() >= 5 {
            let said = raw.until(1).await;
            assert!(said.last().is_some_and(|word| word == "closed"), "{said:?}");
        }
        assert_eq!(
            other.outcome(&query("select 1"), 1).await,
            ["done SELECT 1"]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_scram_rounds_are_refused() {
    let bed = Bed::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = bed.url("fence_gateway:secret", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut bytes = vec![0; 4096];
            assert!(stream.read(&mut bytes).await.unwrap() > 0);
            let methods = [&10_u32.to_be_bytes()[..], b"SCRAM-SHA-256\0\0"].concat();
            stream.write_all(&msg(b'R', &methods)).await.unwrap();
            let count = stream.read(&mut bytes).await.unwrap();
            let text = String::from_utf8_lossy(&bytes[..count]).into_owned();
            let nonce = text.split("r=").nth(1).unwrap();
            let rounds = format!("r={nonce}x,s=c2FsdA==,i=2000000000");
            let first = [&11_u32.to_be_bytes()[..], rounds.as_bytes()].concat();
            stream.write_all(&msg(b'R', &first)).await.unwrap();
        }
    });
    let config = bed.parse(&bed.settings().with_url(&url));
    let postgres = config.upstream.get::<PostgresConfig>().unwrap();
    let cell = Arc::new(bed.cell.clone());
    let gateway =
        gateway_postgres::Gateway::new(&config, postgres, gateway_fixtures::verifier(), cell);
    let error = gateway.unwrap().admin().ping().await.unwrap_err();
    assert!(error.to_string().contains("rounds of SCRAM"), "{error}");
}

/// Builds the start of a result set with one text column and no EOF packet.
fn one_column() -> Vec<u8> {
    let names = b"\x03def\0\0\0\x01a\0\x0c\x21\0\xff\xff\0\0\xfd\0\0\0\0\0";
    [packet(1, &[1]), packet(2, names)].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_mariadb_admin_replies_do_no_harm() {
    let bed = MysqlBed::new().await;
    let server = bed.server_address();
    // Choose a row limit whose bytes spell "tamp", so that the tampering proxy recognises the
    // query.
    let most = i32::from_le_bytes(*b"tamp");
    let row = [&b"\0\0\xfc\x60\xea"[..], &[b'x'; 60_000]].concat();
    let rows: Answer = Arc::new(move |number| {
        let sequence = (number + 2) as u8;
        Some(if number == 0 {
            one_column()
        } else {
            packet(sequence, &row)
        })
    });
    for (answer, said) in [
        (rows, "is too long"),
        (without_end(*b"\xff\xff\xff\x01", [1; 60_000]), ""),
        (once(packet(1, b"\xff\x01\x02#HY000No")), "No"),
        // The forged reply is an error packet that lacks its SQLSTATE.
        (once(packet(1, b"\xff\x01\x02No")), ""),
        (once([one_column(), packet(3, b"\0")].concat()), ""),
        (once(packet(1, b"")), ""),
    ] {
        let tamper = Tamper::start(server, "tamp", answer).await;
        let mut config = bed.mysql();
        config.port = tamper.address.port();
        let admin = Admin::new(&config, Telemetry::new("mysql", Policy::Require, []));
        let error = admin.marks(most).await.unwrap_err().to_string();
        assert!(error.contains(said), "{error}");
        assert!(tamper.said() < ENOUGH, "{} bytes were taken", tamper.said());
        admin.ping().await.unwrap();
    }
}

/// Wraps a forged response, and counts the requests that receive it.
fn counted(answer: Answer) -> (Answer, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&requests);
    let answer = move |piece| {
        count.fetch_add(usize::from(piece == 0), Ordering::SeqCst);
        answer(piece)
    };
    (Arc::new(answer), requests)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_redis_admin_replies_do_no_harm() {
    let bed = Fixture::new(Database::Redis).await;
    for (answer, said) in [
        (
            without_end("*2000000000\r\n", "$5\r\nxxxxx\r\n".repeat(5000)),
            "",
        ),
        (without_end("$9000000\r\n", "x".repeat(60_000)), ""),
        (once("*1\r\n".repeat(1_000_000)), "understood"),
        (once("$999999999999\r\n"), "understood"),
        (once("HTTP/1.1 200 OK\r\n\r\n"), "understood"),
    ] {
        let (answer, requests) = counted(answer);
        let tamper = Tamper::start(bed.server_address(), "m:tampered/1", answer).await;
        // Raise the admission timeout, because a busy machine takes long to read the forged
        // response.
        let patient = |config: &mut Config| config.admission_timeout = Duration::from_secs(120);
        let gateway = bed
            .gateway_of(&bed.settings_at(tamper.address), patient)
            .await;
        let mut other = bed.app(gateway.address).await;
        other.run(&bed.present(&[("orders/1", 5)])).await;
        let mut app = bed.app(gateway.address).await;
        let refusal = app.refusal(&bed.present(&[("tampered/1", 5)])).await;
        assert!(
            refusal.code == "FN004" && refusal.contains(said),
            "{refusal}"
        );
        // Expect two requests to Redis: one admits the ticket, and one deletes the user that the
        // failed admission may have created.
        until(async || requests.load(Ordering::SeqCst) >= 2).await;
        assert!(tamper.said() < ENOUGH, "{} bytes were taken", tamper.said());
        other.run("SET orders:1 v").await;
        app.run(&bed.present(&[("orders/1", 5)])).await;
        assert_eq!(requests.load(Ordering::SeqCst), 2, "a request was repeated");
        assert!(tamper.said() < ENOUGH, "{} bytes were taken", tamper.said());
    }
}
