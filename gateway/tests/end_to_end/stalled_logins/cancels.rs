//! A cancel request outwaits a stalled PostgreSQL, and never cancels a later statement.

use std::net::SocketAddr;

use gateway_core::limits::UPSTREAM_CONNECT_TIMEOUT;
use gateway_fixtures::raw::{Raw, query};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{
    Bed, Database, GatewayProcess, certificate, start_gateway, start_tls_server, until,
};
use lockd_testbed::Frozen;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_postgres::Client;

const BLOCKED: &str = "select pg_advisory_xact_lock(1)";

async fn bed_with_tls() -> Bed {
    let dir = tempfile::tempdir().unwrap();
    let server = start_tls_server(Database::Postgres, &certificate(dir.path()), &[], &[]);
    Bed::on(server.into()).await
}

fn serve(bed: &Bed, server: SocketAddr, tls: &str) -> GatewayProcess {
    let settings = bed.settings_at(server).set("postgres.tls", tls);
    start_gateway(&settings.write(&bed.dir))
}

/// Opens a session whose statement waits for the administrator's advisory lock.
async fn blocked(bed: &Bed, admin: &Client, gateway: &GatewayProcess) -> Raw {
    admin
        .batch_execute("select pg_advisory_lock(1)")
        .await
        .unwrap();
    let mut session = bed.raw(gateway.address).await;
    session.send(&query(BLOCKED)).await;
    let (waits, pid) = (
        "select from pg_locks where pid = $1 and not granted",
        session.pid,
    );
    until(async || !admin.query(waits, &[&pid]).await.unwrap().is_empty()).await;
    session
}

/// Sends a cancel request, and leaves at once.
async fn cancel(session: &Raw, gateway: SocketAddr) {
    let mut stream = TcpStream::connect(gateway).await.unwrap();
    stream.write_all(&session.cancel_request()).await.unwrap();
}

#[tokio::test]
async fn a_cancel_request_outlasts_its_client_and_a_stalled_tls_handshake() {
    let bed = bed_with_tls().await;
    let gateway = serve(&bed, bed.server_address(), "require");
    let admin = bed.admin().await;
    let mut own = blocked(&bed, &admin, &gateway).await;
    // A direct session stands for that of another gateway.
    let mut foreign = bed.raw(bed.server.address()).await;
    foreign.send(&query(BLOCKED)).await;

    let frozen = Frozen::new(&bed.server).unwrap();
    for session in [&own, &own, &foreign] {
        cancel(session, gateway.address).await;
    }
    tokio::time::sleep(UPSTREAM_CONNECT_TIMEOUT.mul_f64(1.2)).await;
    drop(frozen);
    for session in [&mut own, &mut foreign] {
        let said = session.outcome(b"", 1).await;
        assert!(said[0].starts_with("error 57014"), "{said:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_cancel_request_spares_the_next_statement() {
    let bed = bed_with_tls().await;
    let (admin, server) = (bed.admin().await, bed.server_address());
    // Delay the request for TLS, and without TLS the cancel request itself.
    for (tls, first_bytes) in [("require", "\0\0\0\x08\x04"), ("disable", "\0\0\0\x10\x04")] {
        let stall = Stall::start(server).await;
        let gateway = serve(&bed, stall.address, tls);
        let mut session = blocked(&bed, &admin, &gateway).await;
        stall.hold(first_bytes);
        cancel(&session, gateway.address).await;
        stall.holds_one().await;
        admin
            .batch_execute("select pg_advisory_unlock(1)")
            .await
            .unwrap();
        assert_eq!(session.outcome(b"", 1).await, ["done SELECT 1"]);

        session.send(&query("select pg_sleep(1)")).await;
        stall.release().await;
        assert_eq!(session.outcome(b"", 1).await, ["done SELECT 1"], "{tls}");
    }
}
