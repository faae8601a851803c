//! An installation warns of filtered replicas, and its remedy keeps them running.

use std::process::Command;

use gateway_fixtures::mysql::{connect, number, require_mariadb, run_all, start_server};
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{GatewayConfig, until};
use lockd_testbed::manual::blocks;
use lockd_testbed::mariadb::replication::{catch_up, follow};

const GUIDE: &str = include_str!("../../../../docs/gateway/mariadb.md");
const FILTER: &str = "replicate-wild-do-table";

#[tokio::test]
async fn the_announced_remedy_resumes_a_filtered_replica_mariadb_only() {
    require_mariadb("its statements for replication differ");
    let primary = start_server(&["--server-id=1"]);
    let replica = start_server(&["--server-id=2", &format!("--{FILTER}=shop.%")]);
    let (dir, url) = (tempfile::tempdir().unwrap(), primary.url("root", "mysql"));
    let file = GatewayConfig::new(&primary.url("fence_gateway", "shop")).write(&dir);
    let administer = |command| expect_gateway(&[command, "--admin", &url], &file, 0, "");
    assert!(!administer("install").contains(FILTER));
    follow(&replica, &primary).unwrap();
    until(async || replica.log().contains("Unknown database 'fence'")).await;
    let mut admin = connect(&replica.url("root", "mysql")).await;
    let appliers =
        "select count(*) from information_schema.processlist where command = 'Slave_SQL'";
    until(async || number(&mut admin, appliers).await == 0).await;

    let remedy = blocks(GUIDE, "### Filtered replicas", "sql")[0].trim();
    let said = administer("install");
    assert!(said.contains(FILTER) && said.contains(remedy), "{said}");
    let setting = "schema.history.internal.skip.unparseable.ddl=true";
    assert!(
        said.contains("Debezium") && said.contains(setting),
        "{said}"
    );
    run_all(&mut admin, &Vec::from_iter(remedy.split_terminator(';'))).await;
    let cells = ["call fence.record_cell('a')", "call fence.forget_cell('a')"];
    run_all(&mut connect(&url).await, &cells).await;
    administer("uninstall");
    catch_up(&replica, &primary).unwrap();

    // The missing table stops this command before its first change.
    let mut dev = Command::new(env!("CARGO_BIN_EXE_gateway"));
    dev.args(["dev", "--mysql", &url, "--guard", "shop.missing=job"]);
    let said = String::from_utf8(dev.output().unwrap().stderr).unwrap();
    assert!(
        said.contains(FILTER) && said.contains("Nothing was changed"),
        "{said}"
    );
}
