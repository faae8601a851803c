//! Holders whose client leaves during a statement.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use gateway_core::config::UpstreamTls;
use gateway_fixtures::mysql::{MysqlBed, number, require_mariadb, run_all, start_server_with};
use gateway_fixtures::mysql_raw::{RawMysql, query, read_packet};
use gateway_fixtures::{certificate, until};
use tokio::io::AsyncWriteExt;

use super::{WRITE, job, serve, serve_with, until_gone, writes};

#[tokio::test]
async fn a_departed_holders_ddl_stops_waiting_for_its_table_mariadb_only() {
    require_mariadb("it keeps such a statement waiting, also without a gateway");
    let dir = tempfile::tempdir().unwrap();
    let tls = certificate(dir.path());
    let files = [("cert.pem", tls.certificate), ("key.pem", tls.key)];
    let files = files.map(|(name, path)| (name, fs::read(path).unwrap()));
    let flags = ["--ssl-cert={dir}/cert.pem", "--ssl-key={dir}/key.pem"];
    let bed = MysqlBed::on(Arc::new(start_server_with(&flags, &files))).await;
    let mut report = bed.admin().await;
    run_all(&mut report, &["begin", "select * from free"]).await;
    let waiting = "select count(*) from information_schema.processlist \
                   where state = 'Waiting for table metadata lock'";
    for (tls, linger) in [
        (UpstreamTls::Disable, None),
        (UpstreamTls::Require, None),
        (UpstreamTls::Require, Some(Duration::ZERO)),
    ] {
        let gateway = serve_with(&bed, |it| it.tls = tls).await;
        let mut old = RawMysql::connect(gateway.address, &bed.database, 0).await;
        assert_eq!(old.one(&query(&job(&bed, 5))).await[0], 0);
        let (connection, alter) = (old.connection_id(), query("alter table free drop column n"));
        old.stream.write_all(&alter).await.unwrap();
        until(async || number(&mut report, waiting).await == 1).await;
        rustix::net::sockopt::set_socket_linger(old.stream, linger).unwrap();
        until_gone(&bed, connection).await;
        assert_eq!(writes(&bed).await, 0);
    }
}

#[tokio::test]
async fn a_half_closed_holders_pipeline_runs_to_its_end() {
    let bed = MysqlBed::new().await;
    let gateway = serve(&bed).await;
    let mut holder = RawMysql::connect(gateway.address, &bed.database, 0).await;
    let pipeline = ["begin", &job(&bed, 5), WRITE, WRITE, "commit"].map(query);
    holder.stream.write_all(&pipeline.concat()).await.unwrap();
    holder.stream.shutdown().await.unwrap();
    for _ in pipeline {
        assert_eq!(read_packet(&mut holder.stream).await[0], 0);
    }
    assert_eq!(writes(&bed).await, 2);
}
