//! Tenants of a pattern are restored and created while the gateway serves the others.

use gateway_fixtures::mysql::{MysqlBed, code, connect, number, run_all};
use gateway_fixtures::until;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};

const TABLE: &str = "create table bills (id int primary key)";

/// Returns the triggers of `tenant_a.bills`, as its dump has them.
async fn dumped_triggers(admin: &mut Conn) -> Vec<String> {
    let mut triggers = Vec::new();
    for event in ["i", "u", "d"] {
        let show = format!("show create trigger tenant_a.fence_{event}_bills");
        let row: Row = admin.query_first(show).await.unwrap().unwrap();
        triggers.push(row.get(2).unwrap());
    }
    triggers
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_without_its_guard_stops_no_other_tenant() {
    let mut bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    let grant = "grant all on `tenant\\_%`.* to app";
    let first = [grant, "create database tenant_a", "use tenant_a", TABLE];
    run_all(&mut admin, &first).await;
    bed.add_rule("tenant_*.bills", "bills/{id}");
    bed.install().await;
    // A dump has its triggers after its rows, so the gateway starts in the middle of a restore.
    let rows = "insert into bills values (1), (2)";
    let restore = ["create database tenant_b", "use tenant_b", TABLE, rows];
    run_all(&mut admin, &restore).await;
    let gateway = bed.gateway_process();
    let url = |schema: &str| format!("mysql://app@{}/{schema}", gateway.address);
    let mut other = connect(&url("tenant_a")).await;
    let mut restored = connect(&url("tenant_b")).await;
    let (ticket, write) = (
        bed.present(&[("bills/3", 5)]),
        "insert into bills values (3)",
    );
    run_all(&mut other, &[&ticket, "begin", write]).await;
    assert_eq!(
        code(&mut other, "delete from tenant_b.bills").await,
        "FN004"
    );
    assert_eq!(code(&mut restored, write).await, "FN004");

    for trigger in dumped_triggers(&mut admin).await {
        run_all(&mut admin, &[&trigger]).await;
    }
    until(async || code(&mut restored, write).await == "FN002").await;
    run_all(&mut restored, &[&ticket, write]).await;
    run_all(&mut other, &["commit"]).await;
    assert_eq!(number(&mut admin, "select count(*) from bills").await, 3);
}

#[tokio::test]
async fn each_tenant_adds_the_same_work_to_a_check() {
    let mut bed = MysqlBed::alone().await;
    bed.add_rule("tenant_*.bills", "bills/%");
    let (mut admin, mut costs) = (bed.admin().await, Vec::new());
    // The server answers a query of its catalog by filling a temporary table.
    let rows_written = async |admin: &mut mysql_async::Conn| -> i64 {
        let rows = admin.query::<(String, i64), _>("show global status like 'Handler%write'");
        rows.await.unwrap().iter().map(|row| row.1).sum()
    };
    for tenant in 0..4 {
        let schema: [&str; 3] = [
            &format!("create database tenant_{tenant}"),
            &format!(
                "create table tenant_{tenant}.bills (id int primary key, parent int,
                   foreign key (parent) references tenant_{tenant}.bills (id) on delete cascade)"
            ),
            &format!("grant all on tenant_{tenant}.* to app@'%'"),
        ];
        run_all(&mut admin, &schema).await;
        bed.install().await;
        // The counter is global, and a closing connection adds a row to the process list.
        let mut least = i64::MAX;
        for _ in 0..5 {
            let before = rows_written(&mut admin).await;
            let findings = bed.checked().await;
            assert!(findings.iter().all(|it| !it.opens), "{findings:#?}");
            least = least.min(rows_written(&mut admin).await - before);
        }
        costs.push(least);
    }
    assert!(costs[3] - costs[2] <= costs[1] - costs[0], "{costs:?}");
}
