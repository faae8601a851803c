//! Logging in through the gateway, and the programs that come with PostgreSQL: passwords, TLS,
//! channel binding, psql and pgbench.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gateway_core::config::{TlsFiles, UpstreamTls};
use gateway_fixtures::{
    Bed, certificate, connect, present, run_gateway, start_gateway, start_with, tests, ticket,
    under,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::postgres::routes::section;
use crate::postgres::schema::run;

/// The advice for a login that fails in channel binding.
const REMEDY: &str = "channel_binding=disable";

tests!(Postgres => gateway_fixtures::scenarios::start_up_tickets:
    logins_are_relayed_and_may_carry_a_ticket);

fn psql(bed: &Bed, address: SocketAddr, extra: &str, sql: &[&str]) -> (bool, String) {
    let mut command = Command::new(lockd_testbed::postgres::programs().unwrap().join("psql"));
    command.arg(format!(
        "host=127.0.0.1 port={} dbname={} {extra}",
        address.port(),
        bed.database
    ));
    command.args(["-XAt", "-v", "ON_ERROR_STOP=1", "-v", "VERBOSITY=verbose"]);
    for sql in sql {
        command.args(["-c", sql]);
    }
    finish(&mut command)
}

/// Runs a program, and returns whether it has succeeded, and all its output.
fn finish(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&text).into(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn psql_presents_a_ticket_after_a_tls_login() {
    let bed = Bed::new().await;
    let files = certificate(bed.dir.path());
    let root = files.certificate.clone();
    let gateway = bed.gateway_with(|config| config.tls = Some(files)).await;
    let extra = format!(
        "user=scram_user password=pencil sslmode=verify-full sslrootcert={}",
        root.display()
    );
    let update = "update orders set v = 'by psql' where id = 1 returning v";
    let script = ["begin", &present(&[("orders/1", 5)]), update, "commit"];
    let (fine, text) = psql(&bed, gateway.address, &extra, &script);
    assert!(fine && text.contains("by psql"), "{text}");
    let (fine, text) = psql(&bed, gateway.address, &extra, &[update]);
    assert!(
        !fine && text.contains("ERROR:  FN002") && text.contains("HINT"),
        "{text}"
    );
    // The client's TLS connection ends at the gateway, so its channel binding refers to the gateway
    // and not to the server.
    let binding = format!("{extra} channel_binding=require");
    let (fine, text) = psql(&bed, gateway.address, &binding, &["select 1"]);
    assert!(!fine && text.contains("channel binding"), "{text}");
    let plain = "user=app sslmode=disable";
    let (fine, text) = psql(&bed, gateway.address, plain, &["select 'plain as well'"]);
    assert!(fine && text.contains("plain as well"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewed_certificate_is_used_without_a_signal() {
    let bed = Bed::new().await;
    let files = certificate(bed.dir.path());
    let tls = "tls = { certificate = 'cert.pem', key = 'key.pem' }";
    let gateway = start_gateway(&bed.settings().with(tls).write(&bed.dir));
    let address = gateway.address;
    let old = bed.dir.path().join("old.pem");
    fs::copy(&files.certificate, &old).unwrap();
    let trusts = |root: &Path| {
        let root = root.display();
        let extra = format!("user=app sslmode=verify-full sslrootcert={root}");
        psql(&bed, address, &extra, &["select 1"]).0
    };
    let session = connect(&bed.url("app", address)).await;
    assert!(trusts(&old));
    let renewed = certificate(bed.dir.path()).certificate;
    let begun = Instant::now();
    while !trusts(&renewed) {
        assert!(begun.elapsed() < Duration::from_secs(30), "it is not shown");
    }
    assert!(!trusts(&old));
    run(&session, "select 1").await;
}

/// Logs in by password through a gateway, and presents a ticket. `Err` has psql's output.
fn log_in(bed: &Bed, address: SocketAddr, extra: &str) -> Result<(), String> {
    let extra = format!("user=scram_user password=pencil {extra}");
    let write = under(&[("orders/1", 5)], "update orders set v = 'x'");
    let (fine, text) = psql(bed, address, &extra, &[&write]);
    if fine { Ok(()) } else { Err(text) }
}

/// Checks each row of the guide's table on channel binding.
#[tokio::test(flavor = "multi_thread")]
async fn channel_binding_needs_the_servers_certificate() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (same, own) = (certificate(dir.path()), certificate(other.path()));
    let server = gateway_fixtures::start_server_with(|options| {
        options
            .settings
            .push("ssl = on\nssl_cert_file = 'cert.pem'\nssl_key_file = 'key.pem'".into());
        for (name, file) in [("cert.pem", &same.certificate), ("key.pem", &same.key)] {
            options.files.push((name, std::fs::read(file).unwrap()));
        }
    });
    let bed = Bed::on(Arc::new(server)).await;
    let root = same.certificate.clone();
    let gateway = async |tls: Option<&TlsFiles>, upstream: UpstreamTls| {
        bed.gateway_with(|config| {
            config.tls = tls.cloned();
            let postgres = section(config);
            (postgres.tls, postgres.ca) = (upstream, Some(root.clone()));
        })
        .await
    };
    for (tls, upstream, disable, prefer, require) in [
        (Some(&own), UpstreamTls::Disable, true, true, false),
        (Some(&own), UpstreamTls::Require, true, false, false),
        (Some(&same), UpstreamTls::VerifyFull, true, true, true),
        (Some(&own), UpstreamTls::Prefer, true, true, false),
        (None, UpstreamTls::Prefer, true, true, false),
        (None, UpstreamTls::Disable, true, true, false),
        (None, UpstreamTls::Require, true, true, false),
    ] {
        let gateway = gateway(tls, upstream).await;
        let mode = if tls.is_some() { "require" } else { "disable" };
        for (binding, works) in [
            ("disable", disable),
            ("prefer", prefer),
            ("require", require),
        ] {
            let extra = format!("sslmode={mode} channel_binding={binding}");
            let outcome = log_in(&bed, gateway.address, &extra);
            assert_eq!(
                outcome.is_ok(),
                works,
                "{tls:?} {upstream:?} {binding}: {outcome:?}"
            );
            if let (Err(text), false) = (outcome, prefer) {
                assert!(text.contains(REMEDY), "{text}");
            }
        }
        let wrong = format!("user=scram_user password=wrong sslmode={mode}");
        let (_, text) = psql(&bed, gateway.address, &wrong, &["select 1"]);
        assert_eq!(text.contains(REMEDY), !prefer, "{text}");
    }
    for (files, warns) in [(&own, true), (&same, false)] {
        let settings = bed
            .settings()
            .with_server("tls = 'require'")
            .set("tls.certificate", files.certificate.to_str().unwrap())
            .set("tls.key", files.key.to_str().unwrap());
        let file = settings.write(&bed.dir);
        let (code, text) = run_gateway(&["check"], &file);
        assert_eq!((code, text.contains(REMEDY)), (Some(0), warns), "{text}");
        let mut serve = Command::new(env!("CARGO_BIN_EXE_gateway"));
        serve.args(["serve", "--config"]).arg(&file);
        let log = bed.dir.path().join("log");
        serve.stderr(fs::File::create(&log).unwrap());
        let mut gateway = start_with(serve);
        gateway.signal(rustix::process::Signal::TERM);
        gateway.wait();
        let text = fs::read_to_string(log).unwrap();
        assert_eq!(text.contains(REMEDY), warns, "{text}");
    }
}

/// libpq reports a failure if the connection ends without TLS's closing alert, as rustls does.
#[tokio::test]
async fn an_encrypted_cancel_request_ends_with_a_proper_close() {
    let bed = Bed::new().await;
    let files = certificate(bed.dir.path());
    let connector = gateway_core::net::tls::connector(Some(&files.certificate)).unwrap();
    let gateway = bed.gateway_with(|config| config.tls = Some(files)).await;
    let session = bed.raw(gateway.address).await;
    let mut stream = TcpStream::connect(gateway.address).await.unwrap();
    stream
        .write_all(&[0, 0, 0, 8, 4, 210, 22, 47])
        .await
        .unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'S');
    let connector = tokio_rustls::TlsConnector::from(connector);
    let tls = connector.connect("localhost".try_into().unwrap(), stream);
    let mut tls = tls.await.unwrap();
    tls.write_all(&session.cancel_request()).await.unwrap();
    assert_eq!(tls.read_to_end(&mut Vec::new()).await.unwrap(), 0);
}

#[tokio::test]
async fn the_options_have_room_for_64_tickets_of_the_longest_names() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let log_in = async |options: &str| {
        bed.raw_login(gateway.address, "app", &[("options", options)])
            .await
    };
    let digits = lockd_protocol::limits::LOCK_NAME_BYTES_MAX - "orders/".len();
    let tickets = (0..64).map(|n| ticket(&format!("orders/{n:0digits$}"), 5));
    let options: Vec<_> = tickets.map(|it| format!("-c fence.ticket={it}")).collect();
    log_in(&options.join(" ")).await.unwrap();
    assert_eq!(bed.sql("select count(*) from fence.hw").await, ["64"]);
    let refusal = log_in(&"-c work_mem=1MB ".repeat(700)).await.err().unwrap();
    assert!(refusal.contains("too long for PostgreSQL"), "{refusal}");
}

#[tokio::test]
async fn a_client_may_begin_with_tls_at_once() {
    let bed = Bed::new().await;
    let files = certificate(bed.dir.path());
    let connector = gateway_core::net::tls::connector(Some(&files.certificate)).unwrap();
    let gateway = bed.gateway_with(|config| config.tls = Some(files)).await;
    for (protocol, served) in [(&b"postgresql"[..], true), (b"", false)] {
        let mut config = (*connector).clone();
        if !protocol.is_empty() {
            config.alpn_protocols.push(protocol.to_vec());
        }
        let stream = TcpStream::connect(gateway.address).await.unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let mut tls = connector
            .connect("localhost".try_into().unwrap(), stream)
            .await
            .unwrap();
        let body = format!("\0\x03\0\0user\0app\0database\0{}\0\0", bed.database);
        let mut packet = (body.len() as u32 + 4).to_be_bytes().to_vec();
        packet.extend_from_slice(body.as_bytes());
        tls.write_all(&packet).await.unwrap();
        let first = tls.read_u8().await;
        assert_eq!(first.ok(), served.then_some(b'R'));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn psql_options_and_meta_commands_work_without_tls() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let ticket = ticket("orders/1", 5);
    let extra = format!("user=app options='-c fence.ticket={ticket} -c work_mem=4321kB'");
    let script = ["update orders set v = 'o'", "show work_mem", "\\dt"];
    let (fine, text) = psql(&bed, gateway.address, &extra, &script);
    assert!(
        fine && text.contains("UPDATE 2") && text.contains("4321kB"),
        "{text}"
    );
    assert!(text.contains("public|orders|table"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pgbench_runs_through_the_gateway_in_each_protocol() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let script = bed.dir.path().join("script.sql");
    let ticket = ticket("orders/1", 5);
    let text = "update orders set n = n + 1 where id = 1;\nselect * from orders where id = 2;\n";
    std::fs::write(&script, text).unwrap();
    for protocol in ["simple", "extended", "prepared"] {
        let port = gateway.address.port().to_string();
        let mut pgbench =
            Command::new(lockd_testbed::postgres::programs().unwrap().join("pgbench"));
        pgbench
            .args(["-h", "127.0.0.1", "-p", &port, "-U", "app"])
            .args(["-n", "-c", "4", "-j", "2", "-t", "50", "-M", protocol, "-f"])
            .arg(&script)
            .arg(&bed.database)
            .env("PGOPTIONS", format!("-c fence.ticket={ticket}"));
        let (fine, text) = finish(&mut pgbench);
        assert!(fine, "{protocol}: {text}");
        assert!(
            text.contains("200/200") && text.contains("failed transactions: 0"),
            "{text}"
        );
    }
    assert_eq!(bed.sql("select n from orders where id = 1").await, ["600"]);
}
