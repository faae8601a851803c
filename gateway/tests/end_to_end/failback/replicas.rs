//! The default of `failover` for a single server that logs its changes.

use gateway_fixtures::mysql::{self, is_mysql};
use gateway_fixtures::presenting::present_in_query;
use gateway_fixtures::released::captured;
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{
    Connection, Database, Fixture, GatewayConfig, LiveCell, Watched, run_gateway, tests, until,
};
use lockd_testbed::{Server, postgres};

use super::{WRITE, logical_postgres};

const OFF: &str = "`failover` is off, because no replica has been seen";
const ON: &str = "`failover` is on, because the server has had a replica";
const IN_DOUBT: &str = "`failover` is on, because the server logs its changes, and the gateway";
const TURNED_OFF: &str = "`failover` is now off by default";

tests!(Postgres, Mysql as in_mysql:
    the_first_replica_turns_failover_on_for_open_sessions_and_later_gateways,
    failover_is_on_until_an_upgrade_says_that_it_is_off,
    an_upgrade_after_a_downgrade_says_that_failover_is_off,
);

async fn the_first_replica_turns_failover_on_for_open_sessions_and_later_gateways(kind: Database) {
    let (mut fixture, cell) = (logging_server(kind).await, LiveCell::start().await);
    let gateway = Watched::start_verbose(cell.behind(defaults(&fixture))).await;
    gateway.until_logged(&[OFF]).await;
    let lost = cell.acquire(&fixture.lock("orders/1")).await;
    let kept = cell.acquire(&fixture.lock("orders/2")).await;
    let (url, stale_ticket) = (fixture.url("app", gateway.address), lost.tickets());
    let mut stale = Connection::open_under(&url, &stale_ticket).await.unwrap();
    let mut valid = Connection::open_under(&url, &kept.tickets()).await.unwrap();
    let mut pooled = fixture.app(gateway.address).await;
    let present = present_in_query(kind, &stale_ticket);
    // Without terms, only a successor on this server would stop the ticket.
    lost.release().await.unwrap();
    stale.run(WRITE).await;
    pooled.run_all(&["begin", &present, WRITE, "commit"]).await;

    let replica = replica_of(&fixture).await;
    gateway.until_logged(&[ON]).await;
    stale.refusal(WRITE).await;
    let again = async {
        pooled.try_run("begin").await?;
        pooled.try_run(&present).await
    };
    let refusal = again.await.unwrap_err();
    assert!(refusal.contains("FN001"), "{refusal}");
    valid.run(WRITE).await;
    assert_eq!(fixture.sql("select sum(n) from orders").await, ["3"]);

    until(async || is_recorded(&fixture).await).await;
    drop((gateway, replica));
    // The restart removes all traces of the replica but the record.
    let server = fixture.own_server();
    server.stop();
    server.run().unwrap();
    fixture.install_fence().await;
    let later = Watched::start_verbose(cell.behind(defaults(&fixture))).await;
    later.until_logged(&[ON]).await;
    drop(later);
    let said = check(&fixture);
    assert!(
        said.contains(ON) && said.contains("failover = false"),
        "{said}"
    );
    fixture.uninstall_fence().await;
    fixture.install_fence().await;
    assert!(!check(&fixture).contains("failover"));
}

async fn failover_is_on_until_an_upgrade_says_that_it_is_off(kind: Database) {
    let (fixture, cell) = (logging_server(kind).await, LiveCell::start().await);
    install_release_0_11_0(&fixture).await;
    let gateway = Watched::start_verbose(cell.behind(defaults(&fixture).without("guard"))).await;
    gateway.until_logged(&[IN_DOUBT]).await;
    let guard = cell.acquire(&fixture.lock("orders/1")).await;
    let url = fixture.url("app", gateway.address);
    let mut holder = Connection::open_under(&url, &guard.tickets())
        .await
        .unwrap();
    holder.run(WRITE).await;

    let said = install(&fixture, &defaults(&fixture));
    assert!(
        said.contains(TURNED_OFF) && said.contains("failover = true"),
        "{said}"
    );
    gateway.until_logged(&[OFF]).await;
    holder.run(WRITE).await;
    assert!(!install(&fixture, &defaults(&fixture)).contains("failover"));

    // MariaDB and MySQL then hide their replicas without an error.
    let blind = kind.choose(
        "revoke select on pg_stat_replication from public",
        "revoke process on *.* from fence_owner@localhost",
    );
    fixture.sql(blind).await;
    until(async || gateway.log().matches(IN_DOUBT).count() == 2).await;
    holder.run(WRITE).await;
}

async fn an_upgrade_after_a_downgrade_says_that_failover_is_off(kind: Database) {
    let fixture = logging_server(kind).await;
    downgrade_to_0_11_0(&fixture).await;
    let said = install(&fixture, &defaults(&fixture));
    assert!(said.contains(TURNED_OFF), "{said}");
}

#[tokio::test]
async fn an_upgrade_says_nothing_if_failover_stays_as_it_was() {
    let fixture = logical_postgres().await;
    install_release_0_11_0(&fixture).await;
    let explicit = fixture.settings().with("failover = true");
    assert!(!install(&fixture, &explicit).contains("failover"));

    let port = fixture.server.port();
    let subscribe = format!(
        "create subscription s connection 'host=127.0.0.1 port={port}' publication p \
         with (connect = false, slot_name = none)"
    );
    let slot = "select pg_create_physical_replication_slot('s')";
    for (create, remove) in [
        (slot, "select pg_drop_replication_slot('s')"),
        (&subscribe, "drop subscription s"),
    ] {
        install_release_0_11_0(&fixture).await;
        fixture.sql(create).await;
        assert!(!install(&fixture, &fixture.settings()).contains("failover"));
        fixture.sql(remove).await;
        assert!(check(&fixture).contains(ON), "{create}");
    }
}

#[tokio::test]
async fn a_past_replica_counts_and_gets_no_transaction_of_its_own_in_mysql_and_mariadb() {
    let fixture = logging_server(Database::Mysql).await;
    let replica = replica_of(&fixture).await;
    let mut at_replica = Connection::open(&replica.url("root", "mysql"))
        .await
        .unwrap();
    let installed = "select count(*) from mysql.procs_priv \
                     where routine_name = 'identify' and user = 'fence_gateway'";
    until(async || at_replica.number(installed).await > 0).await;
    let record = "call fence.record_replica(true)";
    at_replica.run_all(&[record, "stop replica", record]).await;
    assert_eq!(
        at_replica.run("call fence.look_at_replicas()").await,
        ["recorded"]
    );
    assert_eq!(at_replica.number(RECORDS).await, 0);

    let mut admin = fixture.admin().await;
    let readers = "select id from information_schema.processlist where command like 'Binlog Dump%'";
    for id in admin.run(readers).await {
        // The reader may have ended by itself.
        drop(admin.try_run(&format!("kill {id}")).await);
    }
    until(async || admin.run(readers).await.is_empty()).await;
    assert!(check(&fixture).contains(ON));
    admin.run_all(&["set global read_only = on", record]).await;
    assert!(!is_recorded(&fixture).await);
    admin.run("set global read_only = off").await;
    fixture.install_fence().await;
    assert!(is_recorded(&fixture).await);
}

const RECORDS: &str = "select count(*) from fence.replicated";

async fn is_recorded(fixture: &Fixture) -> bool {
    let comments = "select count(obj_description('fence.rows_record_replica'::regproc, 'pg_proc'))";
    fixture.sql(fixture.kind.choose(comments, RECORDS)).await == ["1"]
}

async fn logging_server(kind: Database) -> Fixture {
    match kind {
        Database::Postgres => logical_postgres().await,
        _ => Fixture::on(kind, mysql::start_server(&["--server-id=1"])).await,
    }
}

/// Starts a replica. That of MariaDB or MySQL is not read-only.
async fn replica_of(primary: &Fixture) -> Server {
    if primary.kind == Database::Postgres {
        return postgres::replica(&primary.server).unwrap();
    }
    let replica = mysql::start_server(&["--server-id=2"]);
    let change = match is_mysql() {
        true => {
            "change replication source to source_host = '127.0.0.1', source_user = 'root', \
             source_port"
        }
        false => {
            "change master to master_host = '127.0.0.1', master_user = 'root', master_ssl = 0, \
             master_port"
        }
    };
    let change = format!("{change} = {}", primary.server.port());
    let mut admin = Connection::open(&replica.url("root", "mysql"))
        .await
        .unwrap();
    admin.run_all(&[&change, "start replica"]).await;
    replica
}

/// Replaces the fence by the last one that does not record replicas.
async fn install_release_0_11_0(fixture: &Fixture) {
    fixture.uninstall_fence().await;
    downgrade_to_0_11_0(fixture).await;
}

async fn downgrade_to_0_11_0(fixture: &Fixture) {
    if fixture.kind == Database::Postgres {
        let script = captured("postgres_0.11.0");
        fixture
            .sql(&script.replace("{database}", &fixture.database))
            .await;
        return;
    }
    let hex = |text: &str| data_encoding::HEXLOWER.encode(text.as_bytes());
    let script = captured("mysql_0.11.0")
        .replace("shop", &fixture.database)
        .replace(&hex("shop"), &hex(&fixture.database));
    let (_, body) = script.split_once("delimiter //\n").unwrap();
    let statements = Vec::from_iter(body.split_terminator("\n//\n"));
    fixture.admin().await.run_all(&statements).await;
}

fn defaults(fixture: &Fixture) -> GatewayConfig {
    match fixture.kind {
        Database::Mysql => fixture.settings().without("failover"),
        _ => fixture.settings(),
    }
}

fn install(fixture: &Fixture, settings: &GatewayConfig) -> String {
    let arguments = ["install", "--admin", &fixture.admin_url()];
    expect_gateway(&arguments, &settings.write(&fixture.dir), 0, "")
}

fn check(fixture: &Fixture) -> String {
    let (code, said) = run_gateway(&["check"], &defaults(fixture).write(&fixture.dir));
    assert_eq!(code, Some(0), "{said}");
    said
}
