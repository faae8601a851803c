//! Changing the gateway's own password in MariaDB and Redis while it serves, and the passwords that
//! remote clients need. `postgres::administration` covers the change in PostgreSQL.

mod remote_clients;
mod remote_redis_clients;

use std::fs;
use std::sync::Arc;

use gateway::config::{Config, Upstream};

use crate::common::mysql::{MysqlBed, run, start_server};
use crate::common::presenting::transact_in_mysql;
use crate::common::redis::RedisBed;

#[tokio::test]
async fn a_mariadb_gateway_survives_a_password_change() {
    let bed = MysqlBed::on(Arc::new(start_server(&[]))).await;
    let section = "[mysql]\npassword_file = \"password\"\n";
    let text = bed.config_text().replacen("[mysql]\n", section, 1);
    let root = bed.server.url("root", "mysql");
    let change = async |password: &str| {
        fs::write(bed.dir.path().join("password"), password).unwrap();
        let config = Config::parse(&bed.dir.path().join("gateway.toml"), &text).unwrap();
        let Upstream::Mysql(mysql) = &config.upstream else {
            panic!("not MariaDB")
        };
        let installed = gateway::backend::mysql::install::install(mysql, Some(&root)).await;
        installed.unwrap();
        config.upstream
    };
    let upstream = change("first\n").await;
    let gateway = bed.gateway_with(|config| config.upstream = upstream).await;
    let mut app = bed.app(&gateway).await;
    let [first, next] = [5, 6].map(|token| bed.tickets(&[("orders/1", token)]));
    transact_in_mysql(&mut app, &first, &[]).await.unwrap();
    change("next\n").await;
    let mut admin = bed.admin().await;
    run(&mut admin, "kill user fence_gateway").await.unwrap();
    assert!(admin.affected_rows() > 0);
    transact_in_mysql(&mut app, &next, &["update orders set v = 'x'"])
        .await
        .unwrap();
}

#[tokio::test]
async fn a_redis_gateway_survives_a_password_change() {
    let bed = RedisBed::new().await;
    let file = "password_file = \"password\"";
    let text = bed
        .config_text()
        .replacen("password = \"gateway's\"", file, 1);
    let change = async |password: &str| {
        fs::write(bed.dir.path().join("password"), password).unwrap();
        let root = Some("redis://root:root@127.0.0.1");
        let installed = gateway::backend::redis::install::install(&bed.redis_of(&text), root).await;
        installed.unwrap();
    };
    change("first\n").await;
    let gateway = bed.gateway_of(&text, |_| {}).await;
    let mut app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    change("next\n").await;
    let killed = ["CLIENT", "KILL", "USER", "lockd-gateway"];
    assert_ne!(bed.root().await.ask(&killed).await, ":0");
    assert_eq!(app.show(&[("orders/1", 6)]).await, "+OK");
    assert_eq!(app.ask(&["SET", "orders:1", "x"]).await, "+OK");
}
