//! Compares the application's data with and without the fence, after a restart, a crash and a
//! failover of each SQL server. Both runs must keep exactly the acknowledged commits.

use gateway::kinds::AnySection;
use gateway_fixtures::mysql::{self, is_mysql, run_all};
use gateway_fixtures::{Connection, Database, Fixture, Running, start_server, tests, until};
use lockd_testbed::Server;
use lockd_testbed::mariadb::replication;
use mysql_async::Row;
use mysql_async::prelude::Queryable;

#[derive(Clone, Copy, Debug)]
enum Event {
    Restart,
    Crash,
    Failover,
}

/// The last restart shows that the promoted server keeps its own commits too.
const EVENTS: [Event; 4] = [
    Event::Restart,
    Event::Crash,
    Event::Failover,
    Event::Restart,
];

/// The table `orders` has a guard rule, `free` has none, and the rows of `stock` predate `install`.
const DATA: &str = "select concat(t, ' ', id, ' ', v) from (
    select 'orders' as t, id, v from orders union all select 'free', id, v from free
    union all select 'stock', id, v from stock) d order by 1";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Connection,
    Transaction,
}

tests!(Postgres, Mysql: the_same_data_is_kept_with_and_without_the_fence);

async fn the_same_data_is_kept_with_and_without_the_fence(kind: Database) {
    let start = async || match kind {
        Database::Postgres => Fixture::on(kind, start_server()).await,
        _ => Fixture::on(kind, mysql::start_server(&["--server-id=1"])).await,
    };
    let unfenced = start().await;
    let url = unfenced.admin_url();
    let left = match AnySection::of(&unfenced.config().upstream) {
        AnySection::Postgres(it) => gateway_postgres::uninstall::uninstall(it, Some(&url)).await,
        AnySection::Mysql(it) => gateway_mysql::uninstall::uninstall(it, Some(&url)).await,
        _ => panic!("not an SQL server"),
    };
    assert_eq!(left.unwrap(), []);
    let without = history(unfenced, false).await;
    assert_eq!(history(start().await, true).await, without);
}

/// Writes before each event, and returns the data after each.
async fn history(mut fixture: Fixture, is_fenced: bool) -> Vec<Vec<String>> {
    let (mut acknowledged, mut history) = (fixture.sql(DATA).await, Vec::new());
    for (stage, event) in (1..).zip(EVENTS) {
        let gateway = match is_fenced {
            true => Some(fixture.gateway().await),
            false => None,
        };
        let open = work(&fixture, gateway.as_ref(), stage, &mut acknowledged).await;
        match event {
            Event::Restart => fixture.own_server().stop(),
            Event::Crash => fixture.own_server().crash(),
            Event::Failover => *fixture.own_server() = promote_replica(&mut fixture).await,
        }
        drop((open, gateway));
        if !matches!(event, Event::Failover) {
            fixture.own_server().run().unwrap();
        }
        let mut data = fixture.sql(DATA).await;
        data.sort();
        acknowledged.sort();
        assert_eq!(data, acknowledged, "{event:?}, fenced: {is_fenced}");
        history.push(data);
    }
    history
}

/// Writes with each kind of ticket and without one, and adds the committed rows to `acknowledged`.
/// Returns the connections, of which one is within a transaction.
async fn work(
    fixture: &Fixture,
    gateway: Option<&Running>,
    stage: u64,
    acknowledged: &mut Vec<String>,
) -> Vec<Connection> {
    let address = gateway.map_or(fixture.server_address(), |it| it.address);
    // The ticket's scope, the tables, and the transaction's end. The last write is a commit under a
    // ticket, so that the event would show if that commit were less durable than others.
    let jobs: [(Option<Scope>, &[&str], &str); 5] = [
        (
            Some(Scope::Transaction),
            &["orders", "free"],
            "select 'still open'",
        ),
        (Some(Scope::Transaction), &["orders", "free"], "rollback"),
        (None, &["free"], "commit"),
        (Some(Scope::Connection), &["orders", "free"], "commit"),
        (Some(Scope::Transaction), &["orders", "free"], "commit"),
    ];
    let mut connections = Vec::new();
    for (job, (scope, tables, end)) in (0..).zip(jobs) {
        let (id, mut statements) = (10 * stage + job, vec!["begin".to_owned()]);
        let lock = format!("orders/{job}");
        if gateway.is_some() && scope == Some(Scope::Transaction) {
            statements.push(fixture.present(&[(&lock, id)]));
        }
        for table in tables {
            statements.push(format!("insert into {table} (id, v) values ({id}, 'new')"));
            statements.push(format!("update {table} set v = 'changed' where id = {id}"));
            acknowledged.extend((end == "commit").then(|| format!("{table} {id} changed")));
        }
        let mut connection = match (gateway, scope) {
            (Some(_), Some(Scope::Connection)) => fixture.holder(address, &[(&lock, id)]).await,
            _ => fixture.app(address).await,
        };
        for sql in statements.iter().map(String::as_str).chain([end]) {
            connection.run(sql).await;
        }
        connections.push(connection);
    }
    connections
}

/// Crashes the server, and returns a replica that has received all commits and was then promoted.
async fn promote_replica(fixture: &mut Fixture) -> Server {
    if fixture.kind == Database::Postgres {
        let replica = lockd_testbed::postgres::replica(&fixture.server).unwrap();
        let end = fixture
            .sql("select pg_current_wal_flush_lsn()")
            .await
            .concat();
        let mut there = fixture.log_in("postgres", replica.address()).await.unwrap();
        let has_all = format!("select pg_last_wal_replay_lsn() >= '{end}'");
        until(async || there.run(&has_all).await == ["t"]).await;
        fixture.own_server().crash();
        there.run("select pg_promote()").await;
        return replica;
    }
    // The replica applies the whole binary log, from before the installation.
    let replica = mysql::start_server(&["--server-id=2"]);
    if is_mysql() {
        replicate_mysql(&replica, &fixture.server).await;
    } else {
        replication::follow(&replica, &fixture.server).unwrap();
        replication::catch_up(&replica, &fixture.server).unwrap();
        replication::promote(&replica).unwrap();
    }
    fixture.own_server().crash();
    replica
}

/// Lets a MySQL server apply the binary log of another one, and ends the replication.
async fn replicate_mysql(replica: &Server, primary: &Server) {
    let mut here = mysql::connect(&primary.url("root", "mysql")).await;
    let mut there = mysql::connect(&replica.url("root", "mysql")).await;
    let status = here.query_first("show binary log status").await;
    let status: Row = status.unwrap().unwrap();
    let (file, offset): (String, u64) = (status.get(0).unwrap(), status.get(1).unwrap());
    let follow = format!(
        "change replication source to source_host = '127.0.0.1', source_port = {}, \
         source_user = 'root'",
        primary.port()
    );
    run_all(&mut there, &[&follow, "start replica"]).await;
    let wait = format!("select coalesce(source_pos_wait('{file}', {offset}, 120), -2)");
    let events = mysql::number(&mut there, &wait).await;
    assert!(events >= 0, "{}", replica.log());
    run_all(&mut there, &["stop replica", "reset replica all"]).await;
}
