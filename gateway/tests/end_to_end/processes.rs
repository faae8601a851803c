//! Gateways that are killed or paused, servers that crash, and the commands around them.

use std::process::Command;

use gateway_fixtures::raw::query;
use gateway_fixtures::{
    Bed, Connection, Database, Fixture, GatewayConfig, Watched, connect, gateway, granted, refused,
    start_server, ticket, try_connect, until,
};
use lockd_testbed::Server;
use rustix::process::Signal;
use tokio_postgres::NoTls;

const WRITE: &str = "update orders set v = 'old' where id = 1";

#[tokio::test]
async fn a_killed_gateways_writers_block_no_successor() {
    let bed = Bed::new().await;
    let (first, second) = (bed.gateway_process(), bed.gateway_process());
    let mut old = bed.raw_holder(first.address, &[("orders/1", 5)]).await;
    let said = old
        .outcome(&[query("begin"), query(WRITE)].concat(), 2)
        .await;
    assert_eq!(said, ["done BEGIN", "done UPDATE 1"]);
    first.signal(Signal::KILL);
    let mut new = bed.raw_holder(second.address, &[("orders/1", 6)]).await;
    let said = new
        .outcome(&query("update orders set v = 'new' where id = 1"), 1)
        .await;
    assert_eq!(said, ["done UPDATE 1"]);
    old.try_send(&query("commit")).await;
    assert_eq!(old.until(1).await, ["closed"]);
    assert_eq!(bed.value("orders").await, "new");
}

#[tokio::test]
async fn a_resumed_gateway_lets_no_stale_write_through() {
    let bed = Bed::new().await;
    let (first, second) = (bed.gateway_process(), bed.gateway_process());
    let mut idle = bed.raw_holder(first.address, &[("orders/1", 5)]).await;
    let mut busy = bed.raw_holder(first.address, &[("orders/1", 5)]).await;
    busy.outcome(&[query("begin"), query(WRITE)].concat(), 2)
        .await;
    first.signal(Signal::STOP);
    // Both sessions have a statement in flight when the lock passes to a new holder.
    idle.send(&query("update orders set v = 'late' where id = 2"))
        .await;
    busy.send(&query("commit")).await;
    let mut new = bed.raw_holder(second.address, &[("orders/1", 6)]).await;
    let said = new.outcome(&query("update orders set v = 'new'"), 1).await;
    assert_eq!(said, ["done UPDATE 2"]);
    first.signal(Signal::CONT);
    for mut ended in [idle, busy] {
        let said = ended.until(1).await;
        assert_eq!(said.last().unwrap(), "closed");
        assert!(
            !said.iter().any(|word| word.starts_with("done")),
            "{said:?}"
        );
    }
    assert_eq!(bed.value("orders").await, "new");
    assert_eq!(bed.sql("select v from orders where id = 2").await, ["new"]);
}

/// A rebuilt table has no trigger, so relayed writes to it would not be refused.
#[tokio::test]
async fn a_missing_trigger_stops_the_service() {
    let bed = Bed::new().await;
    let gateway = bed.gateway_process();
    let mut session = bed.raw(gateway.address).await;
    let said = session.outcome(&query(WRITE), 1).await;
    assert!(said[0].starts_with("FN002"), "{said:?}");
    let admin = bed.admin().await;
    admin
        .batch_execute(
            "drop event trigger fence_guard_new_tables;
             begin; create table orders_new (like orders including all);
             alter table orders rename to orders_old; alter table orders_new rename to orders;
             grant all on orders to public; commit",
        )
        .await
        .unwrap();
    gateway.signal(Signal::HUP);
    assert_eq!(session.until(1).await, ["closed"]);
    let url = bed.url("app", gateway.address);
    let (code, reason) = refused(tokio_postgres::connect(&url, NoTls).await);
    assert_eq!(code, "FN004");
    assert!(
        reason.contains("public.orders is not under guard"),
        "{reason}"
    );
    let guard = "select fence.guard_table('public.orders', 'prefix', 'orders/')";
    admin.batch_execute(guard).await.unwrap();
    gateway.signal(Signal::HUP);
    until(async || try_connect(&url).await.is_ok()).await;
    let app = connect(&url).await;
    assert_eq!(refused(app.batch_execute(WRITE).await).0, "FN002");
}

#[tokio::test]
async fn after_a_crash_only_granted_tokens_are_admitted() {
    let mut fixture = Fixture::alone(Database::Postgres).await;
    fixture.cell = granted(&[("orders/1", 8)], 20);
    let gateway = fixture.gateway().await;
    let url = fixture.url("app", gateway.address);
    let holder = async |lock, token| Connection::open_under(&url, &ticket(lock, token)).await;
    let mut before = holder("orders/1", 8).await.unwrap();
    before
        .run("update orders set v = 'before' where id = 1")
        .await;
    for end in [Server::crash, Server::stop] {
        end(fixture.own_server());
        fixture.own_server().run().unwrap();
        let mut app = fixture.app(gateway.address).await;
        assert_eq!(app.refusal("update orders set v = 'x'").await.code, "FN002");
        // The server has no mark for this token, and the cell no longer grants it.
        assert_eq!(holder("orders/2", 9).await.err().unwrap().code, "FN001");
        let mut app = holder("orders/1", 8).await.unwrap();
        app.run("update orders set v = 'after' where id = 1").await;
        holder("orders/3", 21).await.unwrap();
    }
}

#[tokio::test]
async fn blocking_prepared_transaction_is_awaited_and_named() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    let present = "select set_config('fence.ticket', $1, true)";
    let old = ticket("orders/1", 5);
    let passes: String = app.query_one(present, &[&old]).await.unwrap().get(0);
    // The gateway would refuse to prepare the transaction, so its pass is used directly.
    let sql =
        format!("begin; set local fence.ticket = '{passes}'; {WRITE}; prepare transaction 'p'");
    bed.bypass().await.batch_execute(&sql).await.unwrap();
    let (url, new) = (bed.url("app", gateway.address), ticket("orders/1", 6));
    let waiting = tokio::spawn(async move { Connection::open_under(&url, &new).await });
    bed.until_admission_is_blocked(6).await;
    assert!(
        !waiting.is_finished(),
        "admitted while an older write was pending"
    );
    bed.sql("rollback prepared 'p'").await;
    let mut other = waiting.await.unwrap().unwrap();
    other.run("update orders set v = 'new' where id = 1").await;
    assert_eq!(bed.value("orders").await, "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_say_what_is_missing_and_mend_it() {
    // A private server, because this test damages a role that all databases share.
    let bed = Bed::on(start_server().into()).await;
    let write = |settings: GatewayConfig| settings.write(&bed.dir);
    write(bed.settings());
    let (code, text) = gateway(&bed, &["check"]);
    assert!(
        code == Some(0) && text.contains("holds for 2 guard rules"),
        "{text}"
    );
    assert!(
        text.contains("note: prepared transactions are possible"),
        "{text}"
    );

    let app = bed.gateway().await;
    bed.holder(app.address, &[("orders/1", 5)]).await;
    let (code, text) = gateway(&bed, &["fences", "--json"]);
    assert!(
        code == Some(0) && text.contains(r#""lock":"orders/1","#),
        "{text}"
    );
    assert!(text.contains(r#""token":"5""#), "{text}");
    assert_eq!(
        gateway(&bed, &["fences", "--highest"]),
        (Some(0), "5\n".into())
    );
    let (_, text) = gateway(&bed, &["fences"]);
    assert!(
        text.contains("TOKEN") && text.contains("orders/1"),
        "{text}"
    );

    let admin = bed.admin().await;
    let spoil = "drop event trigger fence_guard_new_tables;
        drop trigger fence_guard on orders; create table stock_7 () inherits (stock);
        grant execute on function fence.seed to public; alter role fence_owner login";
    let mend_roles = "alter role fence_owner nologin";
    admin.batch_execute(spoil).await.unwrap();
    let (code, text) = gateway(&bed, &["check"]);
    admin.batch_execute(mend_roles).await.unwrap();
    assert_eq!(code, Some(1), "{text}");
    for part in [
        "public.orders is not under guard",
        "public.stock_7 is not under guard",
        "revoke all on function fence.seed",
        "alter role fence_owner nologin;",
        "the fence does not hold: 4 problems",
    ] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
    let (code, text) = gateway(&bed, &["serve"]);
    assert!(code == Some(1) && text.contains("gateway check"), "{text}");
    let (code, printed) = gateway(&bed, &["install", "--print"]);
    assert_eq!(code, Some(0));
    admin.batch_execute(&printed).await.unwrap();
    assert_eq!(gateway(&bed, &["check"]).0, Some(0));

    write(
        bed.settings()
            .with_url(&bed.url("app", bed.server.address())),
    );
    let (code, text) = gateway(&bed, &["check"]);
    assert!(
        code == Some(1) && text.contains("grant execute on function fence.admit"),
        "{text}"
    );
    write(bed.settings().with("guard = [{ table = 'a', lok = 'a' }]"));
    let (code, text) = gateway(&bed, &["serve"]);
    assert!(code == Some(2) && text.contains("lok"), "{text}");
    write(bed.settings_at("127.0.0.1:1"));
    let (code, text) = gateway(&bed, &["serve"]);
    assert!(code == Some(3) && text.contains("cannot connect"), "{text}");
    assert_eq!(gateway(&bed, &["nonsense"]).0, Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrators_url_installs_for_a_role_that_may_not() {
    let bed = Bed::new().await;
    bed.sql("drop schema fence cascade").await;
    bed.settings().write(&bed.dir);
    let (code, text) = gateway(&bed, &["check"]);
    assert!(
        code == Some(1) && text.contains("gateway install"),
        "{text}"
    );
    let (code, _) = gateway(&bed, &["install", "--backups-prepared"]);
    assert_ne!(code, Some(0));
    let url = bed.admin_url();
    let (code, text) = gateway(&bed, &["install", "--backups-prepared", "--admin", &url]);
    assert!(code == Some(0) && text.contains("2 tables"), "{text}");
    assert_eq!(gateway(&bed, &["check"]).0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_ends_cleanly_on_a_signal() {
    let bed = Bed::new().await;
    for signal in [Signal::TERM, Signal::INT] {
        let mut gateway = bed.gateway_process();
        gateway.signal(signal);
        assert_eq!(gateway.wait(), Some(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_refuses_new_clients_and_keeps_sessions() {
    let bed = Bed::new().await;
    let gateway = Watched::start(bed.settings()).await;
    let drain = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
        command.args(["drain", "--config"]).arg(gateway.file());
        command
    };
    let mut session = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;

    let left = drain().args(["--timeout", "0s"]).output().unwrap();
    let said = String::from_utf8_lossy(&left.stderr);
    assert!(
        left.status.code() == Some(1) && said.contains("continue: 1"),
        "{said}"
    );
    let ready = gateway.page("/readyz").await;
    assert!(
        ready.contains(" 503 ") && ready.ends_with("draining\n"),
        "{ready}"
    );

    let mut draining = drain().spawn().unwrap();
    let url = bed.url("app", gateway.address);
    until(async || try_connect(&url).await.is_err()).await;
    let said = session.outcome(&query(WRITE), 1).await;
    assert_eq!(said, ["done UPDATE 1"]);
    assert!(draining.try_wait().unwrap().is_none(), "a client is left");
    drop(session);
    assert!(draining.wait().unwrap().success());
}
