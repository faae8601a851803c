//! Tests every known way to write to a guarded table, both with a stale ticket and with no ticket.

use gateway_fixtures::mysql::{MysqlBed, number, refused, run, run_all};
use gateway_fixtures::until;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

/// Returns the ways to write to a guarded table. In `forms.txt`, each has a name, and below it the
/// indented statements of one session.
fn forms() -> Vec<(&'static str, Vec<&'static str>)> {
    let mut forms: Vec<(_, Vec<_>)> = Vec::new();
    for line in include_str!("forms.txt").lines() {
        match line.strip_prefix("  ") {
            Some(statement) => forms.last_mut().unwrap().1.push(statement),
            None => forms.push((line, Vec::new())),
        }
    }
    assert!(forms.len() > 30 && forms.iter().all(|it| !it.1.is_empty()));
    forms
}

async fn contents(admin: &mut Conn) -> Vec<(i32, String)> {
    admin
        .query("select id, v from orders order by id")
        .await
        .unwrap()
}

#[tokio::test]
async fn no_form_of_writing_bypasses_the_fence() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let mut admin = bed.admin().await;
    let statements = [
        "create sql security invoker view orders_view as select * from orders",
        "create function write_function() returns int deterministic \
         begin update orders set v = 'W'; return 1; end",
        "create procedure write_procedure() begin update orders set v = 'W'; commit; \
         update orders set v = 'W'; commit; end",
        "set global event_scheduler = on",
    ];
    run_all(&mut admin, &statements).await;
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
    run_all(&mut stray, &["truncate orders"]).await;
    run_all(&mut stray, &["alter table stock drop column n"]).await;
    let notes = bed.checked().await;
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
    let grant = format!("grant all on {}.* to app@'%'", bed.database);
    run_all(&mut admin, &[&grant]).await;
}
