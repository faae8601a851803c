//! Runs the manual's recipes that continue a dump with the binary log.

use std::process::Command;
use std::sync::Arc;

use gateway_fixtures::mysql::{MysqlBed, connect, number, require_mariadb, run_all, start_server};
use gateway_fixtures::scenarios::commands::succeed;
use lockd_testbed::Server;
use lockd_testbed::manual::block_with;
use lockd_testbed::mariadb::replication::{catch_up, promote};

const GUIDE: &str = include_str!("../../../../docs/gateway/mariadb.md");

/// Points the manual's programs at one private server.
const PRELUDE: &str = r#"
    set -e -o pipefail
    mariadb() { command mariadb --no-defaults --user=root --socket="$SOCKET" "$@"; }
    mariadb-dump() { command mariadb-dump --no-defaults --user=root --socket="$SOCKET" "$@"; }
    mariadb-binlog() { command mariadb-binlog --no-defaults "$@"; }
    gateway() { "$GATEWAY" "$@"; }
    position() { sed -n 's/^-- CHANGE MASTER.*MASTER_LOG_POS=\([0-9]*\);/\1/p' "$1"; }
    follow() {
      mariadb -e "change master to master_host = '127.0.0.1', master_port = $PRIMARY_PORT,
        master_user = 'root', master_ssl = 0, master_log_file = 'binlog.000001',
        master_log_pos = $(position "$1"); start replica"
    }
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_is_rolled_forward_in_the_format_row_mariadb_only() {
    roll_forward("--binlog-format=ROW").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_is_rolled_forward_in_the_format_mixed_mariadb_only() {
    roll_forward("--binlog-format=MIXED").await;
}

async fn roll_forward(format: &str) {
    require_mariadb("the tests have none of its tools");
    let bed = MysqlBed::on(Arc::new(start_server(&[format, "--server-id=1"]))).await;
    let recipe = |words| block_with(GUIDE, "sh", words);
    work(&bed, 1).await;
    shell(
        &bed,
        &bed.server,
        &[recipe(">shop.sql"), recipe(">all.sql")],
    );
    work(&bed, 2).await;
    bed.install().await;
    work(&bed, 3).await;

    let server = start_server(&["--server-id=2"]);
    shell(
        &bed,
        &server,
        &["POSITION=$(position shop.sql)", recipe("$POSITION")],
    );
    assert_complete(&bed, server).await;

    let filter = block_with(GUIDE, "ini", "replicate-")
        .trim()
        .replace(' ', "");
    let server = start_server(&["--server-id=3", &format!("--{filter}")]);
    shell(&bed, &server, &[recipe("sql_log_bin"), "follow shop.sql"]);
    catch_up(&server, &bed.server).unwrap();
    promote(&server).unwrap();
    let install = "gateway install --config gateway.toml --admin mysql://root@127.0.0.1";
    shell(&bed, &server, &[install]);
    assert_complete(&bed, server).await;

    let server = start_server(&["--server-id=4"]);
    shell(&bed, &server, &["mariadb <all.sql", "follow all.sql"]);
    catch_up(&server, &bed.server).unwrap();
    promote(&server).unwrap();
    assert_complete(&bed, server).await;
}

/// Writes a guarded and a free table as a job, and the free one from another default database.
async fn work(bed: &MysqlBed, token: u64) {
    let gateway = bed.gateway().await;
    let write = |table| format!("update {}.{table} set n = n + 1 where id = 1", bed.database);
    let (set, free) = (bed.present(&[("orders/1", token)]), write("free"));
    let job = ["begin", &set, &write("orders"), &free, "commit"];
    run_all(&mut bed.app(&gateway).await, &job).await;
    run_all(&mut bed.admin().await, &["use mysql", &free]).await;
}

/// Asserts that a server has each write exactly once, and a fence that holds.
async fn assert_complete(bed: &MysqlBed, server: Server) {
    let mut admin = connect(&server.url("root", &bed.database)).await;
    assert_eq!(number(&mut admin, "select max(n) from orders").await, 3);
    assert_eq!(number(&mut admin, "select max(n) from free").await, 6);
    let mut config = bed.mysql();
    config.port = server.port();
    let findings = gateway_mysql::check::check(&config).await.unwrap();
    assert!(findings.iter().all(|it| !it.opens), "{findings:#?}");
}

/// Runs the parts of a script against `server`, which `gateway.toml` then names.
fn shell(bed: &MysqlBed, server: &Server, parts: &[&str]) {
    bed.settings_at(server.address()).write(&bed.dir);
    let script = parts
        .join("\n")
        .replace("shop", &bed.database)
        .replace("127.0.0.1", &server.address());
    succeed(
        Command::new("bash")
            .args(["-c", &format!("{PRELUDE}{script}")])
            .current_dir(bed.dir.path())
            .env("GATEWAY", env!("CARGO_BIN_EXE_gateway"))
            .env("SOCKET", server.directory().join("socket"))
            .env("LOGS", bed.server.directory().join("binlog.000001"))
            .env("PRIMARY_PORT", bed.server.port().to_string()),
    );
}
