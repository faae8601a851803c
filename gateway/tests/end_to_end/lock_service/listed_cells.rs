//! A SQL fence lists the cells that have used it, and the commands name another cell.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use crate::common::mysql::{self, MysqlBed};
use crate::common::{Bed, run_gateway, start_gateway, start_server, start_with, until};

const NOTE: &str = "another cell has used this fence";

#[tokio::test]
async fn another_cell_is_named_and_can_be_forgotten_in_postgres() {
    let bed = Bed::on(Arc::new(start_server())).await;
    let admit = async |gateway| drop(bed.holder(gateway, &[("orders/1", 5)]).await);
    let administer = async |sql: &str| bed.admin().await.batch_execute(sql).await.unwrap();
    let url = bed.server.url("postgres", &bed.database);
    name_and_forget(bed.dir.path(), &bed.config_text(), &url, admit, administer).await;
}

#[tokio::test]
async fn another_cell_is_named_and_can_be_forgotten_in_mysql() {
    let bed = MysqlBed::alone().await;
    let admit = async |gateway| drop(bed.holder(gateway, &[("orders/1", 5)]).await);
    let administer = async |sql: &str| mysql::run_all(&mut bed.admin().await, &[sql]).await;
    let url = bed.server.url("root", "mysql");
    name_and_forget(bed.dir.path(), &bed.config_text(), &url, admit, administer).await;
}

async fn name_and_forget(
    dir: &Path,
    config: &str,
    admin_url: &str,
    admit: impl AsyncFn(SocketAddr),
    administer: impl AsyncFn(&str),
) {
    let configure = |name: &str, client: String| {
        let (file, client_file) = (dir.join(name), format!("{name}.toml"));
        fs::write(dir.join(&client_file), client).unwrap();
        fs::write(&file, config.replace("client.toml", &client_file)).unwrap();
        file
    };
    let client = fs::read_to_string(dir.join("client.toml")).unwrap();
    let (home_id, billing_id) = (client.split('"').nth(1).unwrap(), "b".repeat(32));
    let prefix = "[[prefix]]\nnames = 'billing/'\nclient_config = 'billing.toml'\n";
    configure("billing", client.replace(home_id, &billing_id));
    let both = configure("both", format!("{client}{prefix}"));
    let home = configure("home", client.clone());
    let staging = configure("staging", client.replace(home_id, &"c".repeat(32)));
    let output = |arguments: &[&str], file: &Path| {
        let (code, said) = run_gateway(arguments, file);
        assert_eq!(code, Some(0), "{said}");
        said
    };

    // A gateway that admits nobody records nothing.
    let (_idle, gateway) = (start_gateway(&staging), start_gateway(&both));
    assert!(!output(&["check"], &home).contains(NOTE));
    admit(gateway.address).await;
    until(async || output(&["check"], &home).contains(&billing_id)).await;
    assert!(!output(&["check"], &both).contains(NOTE));
    drop(gateway);
    let said = output(&["install", "--admin", admin_url], &staging);
    assert!(
        said.contains(&format!("{NOTE}: {home_id}, {billing_id}.")),
        "{said}"
    );

    let (mut serve, log) = (Command::new(env!("CARGO_BIN_EXE_gateway")), dir.join("log"));
    serve.args(["serve", "--config"]).arg(&home);
    serve.stderr(File::create(&log).unwrap());
    let gateway = start_with(serve);
    until(async || fs::read_to_string(&log).unwrap().contains(NOTE)).await;
    admit(gateway.address).await;

    let said = output(&["check"], &home);
    administer(said.lines().find(|it| it.contains("forget_cell")).unwrap()).await;
    assert!(!output(&["check"], &home).contains(NOTE));
    assert!(output(&["check"], &staging).contains(&format!("{NOTE}: {home_id}.")));

    fs::remove_file(dir.join("home.toml")).unwrap();
    assert!(!output(&["install", "--admin", admin_url], &home).contains(NOTE));
}
