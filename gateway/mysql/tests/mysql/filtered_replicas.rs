//! A first installation stops for replicas, and its remedy keeps a filtered one running.

use std::process::Command;

use gateway_fixtures::mysql::{connect, is_mysql, number, require_mariadb, run_all, start_server};
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{GatewayConfig, until};
use gateway_mysql::replicas::TRIAL_ACCOUNT;
use lockd_testbed::manual::blocks;
use lockd_testbed::mariadb::replication::{catch_up, follow};
use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;

const GUIDE: &str = include_str!("../../../../docs/gateway/mariadb.md");
const FILTER: &str = "replicate-wild-do-table";
const FLAG: &str = "--replicas-prepared";

#[tokio::test]
async fn only_a_first_install_stops_for_a_replica() {
    let (primary, replica) = (
        start_server(&["--server-id=1"]),
        start_server(&["--server-id=2"]),
    );
    let (dir, url) = (tempfile::tempdir().unwrap(), primary.url("root", "mysql"));
    let (mut admin, mut at_replica) = (
        connect(&url).await,
        connect(&replica.url("root", "mysql")).await,
    );
    let port = primary.port();
    let source = match is_mysql() {
        true => {
            "replication source to source_host = '127.0.0.1', source_user = 'root', source_port"
        }
        false => {
            "master to master_host = '127.0.0.1', master_user = 'root', master_ssl = 0, master_port"
        }
    };
    run_all(
        &mut at_replica,
        &[&format!("change {source} = {port}"), "start replica"],
    )
    .await;
    let readers =
        "select count(*) from information_schema.processlist where command = 'Binlog Dump'";
    until(async || number(&mut admin, readers).await == 1).await;
    let file_of = |user| GatewayConfig::new(&primary.url(user, "shop")).write(&dir);
    let install = |user, flags: &[&str], code, words| {
        let arguments = [&["install", "--admin", &url], flags].concat();
        expect_gateway(&arguments, &file_of(user), code, words)
    };
    let stops = async |admin: &mut Conn| {
        let said = install("fence_gateway", &[], 1, "Nothing was changed");
        assert!(said.contains(FILTER) && said.contains(FLAG), "{said}");
        let script = expect_gateway(&["install", "--print"], &file_of("fence_gateway"), 0, "");
        let (first_step, _) = script.split_once("execute fence_step;").unwrap();
        let error = admin
            .query_drop(format!("{first_step} execute fence_step"))
            .await;
        assert!(error.unwrap_err().to_string().contains(FLAG));
    };
    stops(&mut admin).await;

    // A replica that is away counts too.
    run_all(&mut at_replica, &["stop replica"]).await;
    let reader = number(
        &mut admin,
        &readers.replace("count(*)", "coalesce(max(id), 0)"),
    )
    .await;
    admin.query_drop(format!("kill {reader}")).await.ok();
    until(async || number(&mut admin, readers).await == 0).await;
    stops(&mut admin).await;
    let schemas = "select count(*) from information_schema.schemata where schema_name = 'fence'";
    assert_eq!(number(&mut admin, schemas).await, 0);

    install(TRIAL_ACCOUNT, &[FLAG], 0, FILTER);
    stops(&mut admin).await;
    install("fence_gateway", &[FLAG], 0, FILTER);
    install("fence_gateway", &[], 0, FILTER);
}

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
