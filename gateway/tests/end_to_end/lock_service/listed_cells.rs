//! A SQL fence lists the cells that have used it, and the commands name another cell.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{Database, Fixture, start_gateway, start_with, until};

const NOTE: &str = "another cell has used this fence";

#[tokio::test]
async fn another_cell_is_named_and_can_be_forgotten_in_postgres() {
    name_and_forget(Database::Postgres).await;
}

#[tokio::test]
async fn another_cell_is_named_and_can_be_forgotten_in_mysql() {
    name_and_forget(Database::Mysql).await;
}

async fn name_and_forget(kind: Database) {
    let bed = Fixture::alone(kind).await;
    let (dir, admin_url) = (bed.dir.path(), &bed.admin_url());
    let admit = async |gateway| drop(bed.holder(gateway, &[("orders/1", 5)]).await);
    let configure = |name: &str, client: String| {
        let (file, client_file) = (dir.join(name), format!("{name}.toml"));
        fs::write(dir.join(&client_file), client).unwrap();
        let settings = bed.settings().with_cell(client_file.as_ref());
        fs::write(&file, settings.to_string()).unwrap();
        file
    };
    let client = fs::read_to_string(dir.join("client.toml")).unwrap();
    let (home_id, billing_id) = (client.split('"').nth(1).unwrap(), "b".repeat(32));
    let prefix = "[[prefix]]\nnames = 'billing/'\nclient_config = 'billing.toml'\n";
    configure("billing", client.replace(home_id, &billing_id));
    let both = configure("both", format!("{client}{prefix}"));
    let home = configure("home", client.clone());
    let staging = configure("staging", client.replace(home_id, &"c".repeat(32)));
    let output = |arguments: &[&str], file: &Path| expect_gateway(arguments, file, 0, "");

    // A gateway that admits nobody records nothing.
    let (_idle, gateway) = (start_gateway(&staging), start_gateway(&both));
    assert!(!output(&["check"], &home).contains(NOTE));
    admit(gateway.address).await;
    until(async || output(&["check"], &home).contains(&billing_id)).await;
    assert!(!output(&["check"], &both).contains(NOTE));
    drop(gateway);
    let both_cells = format!("{NOTE}: {home_id}, {billing_id}.");
    expect_gateway(&["install", "--admin", admin_url], &staging, 0, &both_cells);

    let (mut serve, log) = (Command::new(env!("CARGO_BIN_EXE_gateway")), dir.join("log"));
    serve.args(["serve", "--config"]).arg(&home);
    serve.stderr(File::create(&log).unwrap());
    let gateway = start_with(serve);
    until(async || fs::read_to_string(&log).unwrap().contains(NOTE)).await;
    admit(gateway.address).await;

    let said = output(&["check"], &home);
    bed.sql(said.lines().find(|it| it.contains("forget_cell")).unwrap())
        .await;
    assert!(!output(&["check"], &home).contains(NOTE));
    assert!(output(&["check"], &staging).contains(&format!("{NOTE}: {home_id}.")));

    fs::remove_file(dir.join("home.toml")).unwrap();
    assert!(!output(&["install", "--admin", admin_url], &home).contains(NOTE));
}
