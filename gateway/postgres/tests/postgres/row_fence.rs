//! PostgreSQL's fence in row mode, as applications see it through the gateway.

use gateway_fixtures::scenarios::lost_marks::assert_only_granted_tokens_are_admitted;
use gateway_fixtures::{
    Bed, attempt, connect, present, refused, start_server_with, try_connect, under,
};

use crate::postgres::schema::run;

#[tokio::test]
async fn a_stale_refusal_names_the_lock_and_both_tokens() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let a = bed.holder(gateway.address, &[("orders/42", 5)]).await;
    assert_eq!(attempt(&a, "update orders set v = 'a'").await, "ok");
    let b = bed.holder(gateway.address, &[("orders/42", 7)]).await;
    assert_eq!(attempt(&b, "update orders set v = 'b'").await, "ok");
    assert_eq!(attempt(&a, "update orders set v = 'late'").await, "ended");
    let again = bed.try_holder(gateway.address, &[("orders/42", 5)]).await;
    let again = again.err().unwrap();
    let error = again.as_db_error().unwrap();
    assert_eq!(error.code().code(), "FN001");
    assert_eq!(
        error.message(),
        "stale ticket: lock \"orders/42\" was shown with token 5, the fence needs 7 or higher \
         (FN001)"
    );
    assert_eq!(
        error.detail(),
        Some("lock=orders/42 token_shown=5 token_needed=7")
    );
    assert!(error.hint().unwrap().contains("Acquire the lock again"));
    assert_eq!(bed.value("orders").await, "b");
}

#[tokio::test]
async fn writes_without_a_ticket_are_refused_and_reads_are_free() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    for sql in [
        "insert into orders values (9)",
        "update orders set v = 'x'",
        "delete from orders",
        "truncate orders",
        "with w as (update orders set v = 'x' returning 1) select * from w",
    ] {
        let (code, message) = refused(app.batch_execute(sql).await);
        assert_eq!(code, "FN002", "{sql}: {message}");
        assert!(message.contains("orders/%"), "{message}");
    }
    app.query("select * from orders", &[]).await.unwrap();
    run(&app, "update free set v = 'x'").await;
    let app = bed.holder(gateway.address, &[("stock/1", 3)]).await;
    run(&app, "update stock set v = 'x'").await;
    let (code, _) = refused(app.batch_execute("update orders set v = 'x'").await);
    assert_eq!(code, "FN002");
}

#[tokio::test]
async fn a_writer_that_goes_past_the_gateway_is_refused() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let _holder = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    let bypass = bed.bypass().await;
    assert_eq!(attempt(&bypass, "update orders set v = 'x'").await, "FN002");
    let presented = under(&[("orders/1", 3)], "update orders set v = 'x'");
    assert_eq!(attempt(&bypass, &presented).await, "FN002");
    for sql in [
        "select * from fence.session",
        "insert into fence.session select * from fence.session",
        "select fence.admit('{a}', '{1}', 1, now(), 1, 1, 1)",
        "select fence.seed(1, 'orders/1', 99)",
        "alter table orders disable trigger all",
        "drop trigger fence_guard on orders",
    ] {
        assert_eq!(refused(bypass.batch_execute(sql).await).0, "42501", "{sql}");
    }
    let replica = "set session_replication_role = replica";
    assert_eq!(attempt(&bypass, replica).await, "42501");
}

/// A schema that shadows each of the server's plain functions and operators, and some types, with a
/// trap that fails when it is used.
const TRAPS: &str = "
    create schema traps;
    do $$ declare
      one record;
      body text := 'begin raise exception ''a trap was called as %'', current_user; end';
    begin
      for one in select p.oid, quote_ident(p.proname) as name, p.prorettype::regtype as result,
            pg_get_function_identity_arguments(p.oid) as arguments
          from pg_proc p join pg_type r on r.oid = p.prorettype and r.typtype = 'b'
         where p.pronamespace = 'pg_catalog'::regnamespace and p.prokind = 'f' and not p.proretset
           and p.provariadic = 0 and not exists (select from unnest(p.proargtypes) a (type)
             join pg_type t on t.oid = a.type where t.typtype <> 'b')
      loop
        execute format('create function traps.%s(%s) returns %s language plpgsql as %L',
          one.name, one.arguments, one.result, body);
      end loop;
      for one in select o.oprname as name, o.oprleft::regtype as l, o.oprright::regtype as r,
            p.proname
          from pg_operator o join pg_proc p on p.oid = o.oprcode
         where o.oprkind = 'b' and to_regprocedure(format('traps.%I(%s,%s)', p.proname,
           o.oprleft::regtype, o.oprright::regtype)) is not null
      loop
        execute format('create operator traps.%s (leftarg = %s, rightarg = %s,
          function = traps.%I)', one.name, one.l, one.r, one.proname);
      end loop;
    end $$;
    create domain traps.text as pg_catalog.text check (value is null);
    create domain traps.record as pg_catalog.text check (value is null);
    grant usage on schema traps to public";

/// The fence's triggers run with the rights of the fence's owner, and under the writer's search
/// path. The writer could therefore redefine any name that they leave unqualified.
#[tokio::test]
async fn guards_ignore_the_writers_search_path() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    bed.sql(TRAPS).await;
    let path = "set search_path = traps, pg_catalog, public";
    let write = "update public.orders set v = null";
    // The fence's functions are compiled at their first call. Test that call both under the
    // malicious search path and before it is set.
    for at_first in [path, write] {
        let (orders, stock) = (("orders/1", 1), ("stock/1", 1));
        for (app, expected) in [
            (bed.app(&gateway).await, "FN002"),
            (bed.holder(gateway.address, &[stock]).await, "FN002"),
            (bed.holder(gateway.address, &[orders]).await, "ok"),
            (bed.holder(gateway.address, &[orders, stock]).await, "ok"),
        ] {
            let _ = app.batch_execute(at_first).await;
            run(&app, path).await;
            assert_eq!(attempt(&app, "select 1 = 1").await, "P0001");
            assert_eq!(attempt(&app, write).await, expected);
        }
    }
}

#[tokio::test]
async fn open_transactions_do_not_outlive_their_ticket() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let mut token = 10;
    for isolation in ["read committed", "repeatable read", "serializable"] {
        for work in [
            "select * from orders",
            "update orders set v = 'open' where id = 1",
        ] {
            token += 2;
            let old = bed.holder(gateway.address, &[("orders/1", token)]).await;
            let begin = format!("begin isolation level {isolation}; {work}");
            assert_eq!(attempt(&old, &begin).await, "ok");
            let new = bed
                .holder(gateway.address, &[("orders/1", token + 1)])
                .await;
            assert_eq!(attempt(&new, "update orders set n = n + 1").await, "ok");
            let late = "update orders set v = 'late'; commit";
            assert_eq!(attempt(&old, late).await, "ended", "{begin}");
        }
    }
    assert_eq!(bed.value("orders").await, "start");
}

/// With `track_activities = off`, the server does not report which sessions are in a transaction.
#[tokio::test]
async fn untracked_activity_does_not_block_admission() {
    let bed = Bed::new().await;
    let hide = format!(
        "alter role app in database {} set track_activities = off",
        bed.database
    );
    bed.sql(&hide).await;
    let write = "update orders set v = 'x' where id = 1";
    let gateways = [bed.gateway().await, bed.transaction_gateway(None).await];
    for (gateway, token) in gateways.iter().zip([10, 20]) {
        let old = bed.holder(gateway.address, &[("orders/1", token)]).await;
        old.batch_execute(&format!("begin; {write}")).await.unwrap();
        let new = bed
            .holder(gateway.address, &[("orders/1", token + 1)])
            .await;
        run(&new, write).await;
        assert!(old.batch_execute("commit").await.is_err());
    }
}

#[tokio::test]
async fn a_guard_covers_partitions_and_whatever_writes_to_them() {
    let bed = Bed::new().await;
    let partitioned = "drop table orders;
        create table orders (id int, v text) partition by range (id);
        create table orders_1 partition of orders for values from (0) to (10);
        create table orders_2 partition of orders for values from (10) to (20);
        create view orders_view as select * from orders_1;
        create function hidden() returns int language sql as
          'insert into orders_1 values (3, ''h'') returning 1';
        grant all on orders, orders_1, orders_2, orders_view to public";
    bed.sql(partitioned).await;
    bed.install().await;
    let gateway = bed.gateway().await;
    let app = bed.app(&gateway).await;
    let writes = [
        "insert into orders values (1, 'x')",
        "insert into orders_1 values (2, 'x')",
        "insert into orders_2 values (12, 'x')",
        "insert into orders_view values (4, 'x')",
        "select hidden()",
        "do $$ begin delete from orders_2; end $$",
        "truncate orders_1",
    ];
    for sql in writes {
        assert_eq!(refused(app.batch_execute(sql).await).0, "FN002", "{sql}");
    }
    let app = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    for sql in writes {
        run(&app, sql).await;
    }
}

#[tokio::test]
async fn two_gateways_in_front_of_one_server_are_one_fence() {
    let bed = Bed::new().await;
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    for token in (10..20).step_by(2) {
        let a = bed.holder(one.address, &[("orders/1", token)]).await;
        run(&a, "update orders set v = 'a'").await;
        let b = bed.holder(two.address, &[("orders/1", token + 1)]).await;
        run(&b, "update orders set v = 'b'").await;
        assert_eq!(attempt(&a, "update orders set v = 'late'").await, "ended");
    }
    assert_eq!(bed.value("orders").await, "b");
    // Several sessions of one holder can write under the same ticket, through different gateways.
    let c = bed.holder(one.address, &[("orders/1", 50)]).await;
    let d = bed.holder(two.address, &[("orders/1", 50)]).await;
    for app in [&c, &d] {
        assert_eq!(attempt(app, "update orders set v = 'both'").await, "ok");
    }
}

#[tokio::test]
async fn unsupported_logins_and_statements_are_refused() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let error = try_connect(&bed.url("postgres", gateway.address)).await;
    let (code, message) = refused(error);
    assert!(
        code == "28000" && message.contains("superuser"),
        "{code} {message}"
    );
    let other = format!("postgres://app@{}/postgres", gateway.address);
    assert_eq!(refused(try_connect(&other).await).0, "3D000");
    let further = [("replication", "database")];
    let said = bed.raw_login(gateway.address, "app", &further).await;
    let said = said.err().unwrap();
    assert!(said.starts_with("error 0A000"), "{said}");
    let app = bed.app(&gateway).await;
    run(&app, "begin").await;
    let (code, message) = refused(app.batch_execute("prepare transaction 'x'").await);
    assert!(
        code == "0A000" && message.contains("prepared"),
        "{code} {message}"
    );
    run(&app, "rollback").await;
    assert_eq!(
        refused(app.execute("commit prepared 'x'", &[]).await).0,
        "0A000"
    );
    let allowed = bed.gateway_where(|it| it.allow_superusers = true).await;
    connect(&bed.url("postgres", allowed.address)).await;
}

#[tokio::test]
async fn a_backend_number_that_is_used_again_inherits_nothing() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let _holder = bed.holder(gateway.address, &[("orders/1", 3)]).await;
    let admin = bed.admin().await;
    // Forge a row in the fence that admits an earlier backend with the same process ID.
    let bypass = bed.bypass().await;
    let pid = bypass.query_one("select pg_backend_pid()", &[]).await;
    let pid: i32 = pid.unwrap().get(0);
    let forge = format!(
        "insert into fence.session
           select {pid}, lock, stale, token, started, addr, port, number, home from fence.session"
    );
    run(&admin, &forge).await;
    assert_eq!(attempt(&bypass, "update orders set v = 'x'").await, "FN002");
    // Even a leftover admission with the same client port is removed once a gateway identifies the
    // new backend.
    let mut raw = bed.raw(gateway.address).await;
    let forge = format!(
        "insert into fence.session select {pid}, lock, stale, token, started, addr, a.client_port,
           number, home from fence.session, pg_stat_activity a where a.pid = {pid} limit 1",
        pid = raw.pid
    );
    run(&admin, &forge).await;
    let identify = format!("select fence.identify({})", raw.pid);
    run(&admin, &identify).await;
    let said = raw.say(&["update orders set v = 'x'"]).await;
    assert!(said[0].starts_with("FN002"), "{said:?}");
}

#[tokio::test]
async fn registrations_of_ended_sessions_go() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let admin = bed.admin().await;
    for token in 1..6 {
        bed.holder(gateway.address, &[("orders/1", token)]).await;
    }
    wait_until(&admin, "not exists (select from fence.session)").await;
}

#[tokio::test]
async fn a_registration_that_is_locked_when_its_session_ends_goes_later() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let (admin, admission) = (bed.admin().await, bed.admin().await);
    let app = bed.holder(gateway.address, &[("orders/1", 1)]).await;
    let revoke = "begin; update fence.session set stale = true";
    run(&admission, revoke).await;
    drop(app);
    let has_tried = "exists (select from pg_stat_activity where datname = current_database()
        and state = 'idle' and query like '%fence.forget%')";
    wait_until(&admin, has_tried).await;
    run(&admission, "commit").await;
    wait_until(&admin, "not exists (select from fence.session)").await;
}

async fn wait_until(admin: &tokio_postgres::Client, condition: &str) {
    let query = format!("select {condition}");
    for _ in 0..1000 {
        if admin.query_one(&query, &[]).await.unwrap().get(0) {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("this did not become true: {condition}");
}

#[tokio::test]
async fn tokens_below_a_stored_floor_stay_stale_without_marks() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let floor = "update fence.floor set floor = 8";
    bed.sql(floor).await;
    let (code, message) = refused(bed.try_holder(gateway.address, &[("orders/1", 7)]).await);
    assert!(code == "FN001" && message.contains("needs 8"), "{message}");
    let app = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    assert_eq!(attempt(&app, "update orders set v = 'x'").await, "ok");
}

#[tokio::test]
async fn after_a_crash_only_granted_tokens_are_admitted() {
    let mut bed = Bed::new().await;
    {
        let gateway = bed.gateway().await;
        bed.holder(gateway.address, &[("orders/1", 5), ("orders/2", 6)])
            .await;
    }
    // Simulate a crash: unlogged tables are empty, and the last marks may be lost.
    let crash = "truncate fence.boot, fence.session; delete from fence.hw where lock = 'orders/2'";
    bed.sql(crash).await;
    assert_only_granted_tokens_are_admitted(&mut bed).await;
}

/// Admissions must reuse their query plans, because planning would take most of their time.
#[tokio::test]
async fn admissions_do_not_plan_their_statements_again() {
    let settings = [
        "shared_preload_libraries = pg_stat_statements",
        "pg_stat_statements.track = all",
        "pg_stat_statements.track_planning = on",
        "autovacuum = off",
    ];
    let server = start_server_with(|options| options.settings.extend(settings.map(String::from)));
    let bed = Bed::on(server.into()).await;
    let (gateway, admin) = (bed.gateway().await, bed.admin().await);
    let holders = [bed.app(&gateway).await, bed.app(&gateway).await];
    for (token, holder) in (1..=100).zip(holders.iter().cycle()) {
        assert_eq!(
            attempt(holder, &present(&[("orders/1", token)])).await,
            "ok"
        );
    }
    run(&admin, "create extension pg_stat_statements").await;
    let most = "select plans, query from pg_stat_statements
                 where not toplevel and calls >= 99 order by plans desc limit 1";
    let most = admin.query_one(most, &[]).await.unwrap();
    assert!(most.get::<_, i64>(0) < 20, "{}", most.get::<_, &str>(1));
}
