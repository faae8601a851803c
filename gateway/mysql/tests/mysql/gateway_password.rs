//! The gateway's password stays out of the binary log, whose readers could otherwise admit tokens
//! and end sessions.

use gateway_fixtures::mysql::{MysqlBed, number, require_mariadb, run, run_all};
use gateway_mysql::config::MysqlConfig;
use gateway_mysql::install;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder, Row};

/// Returns the configuration with another account, whose password contains `hunter`.
fn account(bed: &MysqlBed, user: &str, end: &str) -> MysqlConfig {
    let mut config = bed.mysql();
    user.clone_into(&mut config.user);
    config.password = Some(format!("hunter2 */ /* 'Ä\\ {{user}} {end}"));
    config
}

async fn assert_works_unlogged(bed: &MysqlBed, config: &MysqlConfig) {
    let login = OptsBuilder::default()
        .ip_or_hostname("127.0.0.1")
        .tcp_port(bed.server.port())
        .prefer_socket(false)
        .user(Some(&config.user))
        .pass(config.password.as_ref());
    Conn::new(login).await.unwrap();
    let events: Vec<Row> = bed.admin().await.query("show binlog events").await.unwrap();
    let text = |row: &Row| String::from_utf8_lossy(&row.get::<Vec<u8>, _>(5).unwrap()).into_owned();
    let events: Vec<String> = events.iter().map(text).collect();
    assert!(events.iter().any(|it| it.contains(&config.user)));
    assert_eq!(events.iter().find(|it| it.contains("hunter")), None);
}

/// Creates an account, changes its password, and creates another one with the printed script.
async fn assert_no_installation_logs_a_password(bed: &MysqlBed) {
    for end in ["First", "Next"] {
        let config = account(bed, "direct_gateway", end);
        bed.try_install(&config).await.unwrap();
        assert_works_unlogged(bed, &config).await;
    }
    let config = account(bed, "printed_gateway", "First");
    let script = install::sql(&config);
    let (_, script) = script.split_once("delimiter //\n").unwrap();
    let statements = script.split("\n//\n").filter(|it| !it.trim().is_empty());
    run_all(&mut bed.admin().await, &Vec::from_iter(statements)).await;
    assert_works_unlogged(bed, &config).await;
}

#[tokio::test]
async fn the_binary_log_lacks_the_gateways_password() {
    assert_no_installation_logs_a_password(&MysqlBed::alone().await).await;
}

#[tokio::test]
async fn mariadb_only_a_password_policy_applies_and_logs_no_password() {
    require_mariadb("the plugin is MariaDB's");
    let bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    let policy = "install soname 'simple_password_check'";
    run(&mut admin, policy).await.unwrap();
    assert_no_installation_logs_a_password(&bed).await;
    let mut weak = account(&bed, "weak_gateway", "");
    weak.password = Some("hunter".into());
    let error = bed.try_install(&weak).await.unwrap_err().to_string();
    assert!(error.contains("policy"), "{error}");
    let accounts = "select count(*) from mysql.user where user = 'weak_gateway'";
    assert_eq!(number(&mut admin, accounts).await, 0);
}
