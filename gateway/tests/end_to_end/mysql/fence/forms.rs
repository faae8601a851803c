//! Tests every known way to write to a guarded table, both with a stale ticket and with no ticket.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use crate::common::mysql::{MysqlBed, number, refused, run};
use crate::common::until;

/// Returns the ways to write to a guarded table, each as a name and the SQL statements of one
/// session.
fn forms() -> Vec<(&'static str, Vec<String>)> {
    let all: Vec<(&'static str, Vec<&str>)> = vec![
        ("update", vec!["update orders set v = 'W'"]),
        (
            "insert",
            vec!["insert into orders (id, v) values (50, 'W')"],
        ),
        ("delete", vec!["delete from orders where id = 2"]),
        (
            "replace",
            vec!["replace into orders (id, v) values (1, 'W')"],
        ),
        (
            "insert or update",
            vec!["insert into orders (id, v) values (1, 'y') on duplicate key update v = 'W'"],
        ),
        (
            "insert ignore",
            vec!["insert ignore into orders (id, v) values (51, 'W')"],
        ),
        ("update ignore", vec!["update ignore orders set v = 'W'"]),
        (
            "insert select",
            vec!["insert into orders select id + 60, v, 0, 0, 0 from free"],
        ),
        (
            "multi-table update",
            vec!["update orders o join free f on f.id = o.id set o.v = 'W'"],
        ),
        (
            "multi-table delete",
            vec!["delete o from orders o join free f on f.id = o.id"],
        ),
        (
            "cte",
            vec!["insert into orders with x as (select 70) select *, 'W', 0, 0, 0 from x"],
        ),
        (
            "prepared in SQL",
            vec!["prepare p from 'update orders set v = ''W'''", "execute p"],
        ),
        (
            "immediate",
            vec!["execute immediate 'update orders set v = ''W'''"],
        ),
        ("view", vec!["update orders_view set v = 'W'"]),
        ("function", vec!["select write_function()"]),
        ("procedure with commits", vec!["call write_procedure()"]),
        (
            "block",
            vec!["begin not atomic update orders set v = 'W'; commit; end"],
        ),
        (
            "event",
            vec!["create event ev on schedule at now() do update orders set v = 'W'"],
        ),
        (
            "savepoint",
            vec![
                "begin",
                "savepoint s",
                "update orders set v = 'W'",
                "rollback to s",
                "update orders set v = 'W'",
                "commit",
            ],
        ),
        (
            "no foreign keys",
            vec!["set foreign_key_checks = 0", "update orders set v = 'W'"],
        ),
        (
            "no unique checks",
            vec!["set unique_checks = 0", "update orders set v = 'W'"],
        ),
        (
            "lax sql mode",
            vec!["set sql_mode = ''", "update orders set v = 'W'"],
        ),
        (
            "no binary log",
            vec!["set sql_log_bin = 0", "update orders set v = 'W'"],
        ),
        (
            "as a replica",
            vec!["set pseudo_slave_mode = 1", "update orders set v = 'W'"],
        ),
        (
            "under another number",
            vec!["set pseudo_thread_id = 1", "update orders set v = 'W'"],
        ),
        (
            "lock tables",
            vec![
                "lock tables orders write",
                "update orders set v = 'W'",
                "unlock tables",
            ],
        ),
        (
            "lock tables, no autocommit",
            vec![
                "set autocommit = 0",
                "lock tables orders write",
                "update orders set v = 'W'",
                "commit",
                "unlock tables",
            ],
        ),
        (
            "xa",
            vec![
                "call xa_start()",
                "update orders set v = 'W'",
                "call xa_end()",
                "call xa_prepare()",
                "call xa_commit()",
            ],
        ),
        (
            "set statement",
            vec!["set statement foreign_key_checks = 0 for update orders set v = 'W'"],
        ),
        ("row events", vec!["binlog 'AAAA'"]),
        (
            "the fence's own tables",
            vec![
                "update fence.session set stale = 0",
                "delete from fence.hw",
                "insert into fence.boot values (1, 1, '', 1, 1, now())",
            ],
        ),
        (
            "the fence's procedures",
            vec![
                "call fence.admit('orders/1', '900', 1, connection_id(), 1, 1, 0)",
                "call fence.begin_era()",
            ],
        ),
        (
            "as the fence's owner",
            vec![
                "create definer = fence_owner@localhost procedure theft() \
                 sql security definer delete from fence.hw",
                "call theft()",
            ],
        ),
        (
            "another schema's name",
            vec!["rename table orders to mysql.orders"],
        ),
        (
            "a table that hides it",
            vec![
                "create temporary table orders (id int, v text)",
                "insert into orders values (1, 'W')",
            ],
        ),
        ("for update", vec!["select * from orders for update"]),
        (
            "handler",
            vec![
                "handler orders open",
                "handler orders read first",
                "handler orders close",
            ],
        ),
        (
            "without a WHERE that finds any",
            vec!["update orders set v = 'W' where id = 999"],
        ),
    ];
    all.into_iter()
        .map(|(name, form)| (name, form.into_iter().map(str::to_owned).collect()))
        .collect()
}

async fn contents(admin: &mut Conn) -> Vec<(i32, String)> {
    admin
        .query("select id, v from orders order by id")
        .await
        .unwrap()
}

#[tokio::test]
async fn no_form_of_writing_bypasses_the_fence() {
    let bed = MysqlBed::on(std::sync::Arc::new(crate::common::mysql::start_server(&[]))).await;
    let gateway = bed.gateway().await;
    let mut admin = bed.admin().await;
    for sql in [
        "create sql security invoker view orders_view as select * from orders",
        "create function write_function() returns int deterministic \
         begin update orders set v = 'W'; return 1; end",
        "create procedure write_procedure() begin update orders set v = 'W'; commit; \
         update orders set v = 'W'; commit; end",
        "set global event_scheduler = on",
    ] {
        run(&mut admin, sql).await.unwrap();
    }
    let before = contents(&mut admin).await;
    for (token, (name, form)) in (10..).step_by(2).zip(forms()) {
        let tickets = [("orders/7", token)];
        let writers = [
            ("superseded", bed.holder(gateway.address, &tickets).await),
            ("stale and not bound", bed.unbound_holder(&tickets).await),
            ("without a ticket", bed.app(&gateway).await),
            ("beside the gateway", bed.bypass().await),
        ];
        bed.holder(gateway.address, &[("orders/7", token + 1)])
            .await;
        for (who, mut conn) in writers {
            for sql in &form {
                // The statement may fail: the test checks only the table's contents afterwards.
                if run(&mut conn, sql).await.is_err() && conn.is_disconnected() {
                    break;
                }
            }
            // MariaDB drops a scheduled event once it has run, so the event's absence shows that it
            // is done.
            let events = "select count(*) from information_schema.events";
            until(async || number(&mut admin, events).await == 0).await;
            let after = contents(&mut admin).await;
            assert_eq!(after, before, "{name}, {who}");
            drop(conn);
        }
    }
}

#[tokio::test]
async fn the_check_names_rights_that_bypass_triggers() {
    let bed = MysqlBed::new().await;
    let mut stray = bed.bypass().await;
    // With GRANT ALL, TRUNCATE and ALTER TABLE bypass the fence. This is documented, and operators
    // should revoke those privileges.
    run(&mut stray, "truncate orders").await.unwrap();
    run(&mut stray, "alter table stock drop column n")
        .await
        .unwrap();
    let notes = gateway::backend::mysql::check::check(&bed.mysql())
        .await
        .unwrap();
    let note = notes
        .iter()
        .find(|finding| finding.what.contains("'app'") && finding.what.contains(".orders"))
        .unwrap();
    let remedy = note.remedy.as_deref().unwrap();
    let mut admin = bed.admin().await;
    run(&mut admin, remedy.trim_end_matches(';')).await.unwrap();
    let mut again = bed.bypass().await;
    for sql in [
        "truncate orders",
        "drop trigger fence_u_orders",
        "alter table orders add x int",
    ] {
        let (code, message) = refused(run(&mut again, sql).await);
        assert!(
            code == "42000" || message.contains("SUPER"),
            "{sql}: {message}"
        );
    }
    run(
        &mut admin,
        &format!("grant all on {}.* to app@'%'", bed.database),
    )
    .await
    .unwrap();
}
