//! The transaction fence as applications see it, directly and behind PgBouncer, which shares its
//! connections among all clients. `transaction_leaks.rs` covers possible leaks, and
//! `transaction_pooler.rs` the details of poolers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use gateway_core::config::UpstreamTls;
use gateway_core::telemetry::findings::Severity;
use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{bind, execute, msg, parse, queries, query, sync, unit, units};
use gateway_fixtures::tamper::Misspelling;
use gateway_fixtures::{Bed, attempt, granted, refused, start_server, ticket, under};
use gateway_postgres::check;
use gateway_postgres::config::{FenceMode, PoolerConfig, PostgresConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::postgres::routes::{holder, ways};
use crate::postgres::schema::run;

const WRITE: &str = "update orders set v = 'x' where id = 1";

#[tokio::test]
async fn a_stale_refusal_names_the_lock_and_both_tokens() {
    let bed = Bed::new().await;
    for (way, token) in ways(&bed).await.iter().zip([10, 20]) {
        let address = way.address;
        let a = bed.holder(address, &[("orders/42 ü", token)]).await;
        run(&a, WRITE).await;
        let b = bed.holder(address, &[("orders/42 ü", token + 1)]).await;
        run(&b, "update orders set v = 'b' where id = 1").await;
        let late = a.batch_execute(WRITE).await.unwrap_err();
        let error = late.as_db_error().unwrap();
        assert_eq!(error.code().code(), "FN001", "{}", way.name);
        assert_eq!(
            error.message(),
            format!(
                "stale ticket: lock \"orders/42 ü\" was shown with token {token}, the fence needs \
                 {} or higher (FN001)",
                token + 1
            )
        );
        assert!(error.hint().unwrap().contains("Acquire the lock again"));
        let again = bed.try_holder(address, &[("orders/42 ü", token)]).await;
        assert_eq!(refused(again).0, "FN001");
        assert_eq!(bed.value("orders").await, "b");
        // The refused session stays open, and no ticket lets it continue.
        let with_new_grant = under(&[("orders/42 ü", token + 1)], WRITE);
        for sql in ["select 1", &with_new_grant] {
            assert_eq!(attempt(&a, sql).await, "FN001", "{}: {sql}", way.name);
        }
    }
}

#[tokio::test]
async fn sharing_a_holders_connection_allows_no_writes() {
    let bed = Bed::new().await;
    for pooler in [None, Some(PrivatePooler::start(bed.server.port(), 1))] {
        let gateway = bed.transaction_gateway(pooler.as_ref()).await;
        let with = bed.holder(gateway.address, &[("orders/1", 5)]).await;
        let without = bed.app(&gateway).await;
        for _ in 0..5 {
            run(&with, WRITE).await;
            let (code, message) = refused(without.batch_execute(WRITE).await);
            assert_eq!(code, "FN002", "{message}");
            assert!(message.contains("orders/%"), "{message}");
        }
        let passes = "select not exists (select from pg_cursors)
            and not exists (select from pg_prepared_statements where statement ~ 'fence')";
        let rows = without.simple_query(passes).await.unwrap();
        let clean = rows.iter().any(|row| match row {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0) == Some("t"),
            _ => false,
        });
        assert!(clean, "{rows:?}");
        // Another table needs another lock.
        let (code, _) = refused(with.batch_execute("update stock set v = 'x'").await);
        assert_eq!(code, "FN002");
    }
}

#[tokio::test]
async fn every_kind_of_transaction_gets_the_tickets() {
    let bed = Bed::new().await;
    let long = format!("{WRITE}; select '{}'", "x".repeat(300_000));
    let copy = "copy orders (id, v) from stdin";
    let data = [msg(b'd', b"900\tx\n"), msg(b'c', b"")].concat();
    let delete = query("delete from orders where id = 900");
    let simple_copy = [query(copy), data.clone(), delete.clone()].concat();
    let early_copy = [unit(&[copy]), data, sync(), delete].concat();
    let flushed = [
        parse("s1", "select 1"),
        msg(b'D', b"Ss1\0"),
        msg(b'H', b""),
        query(WRITE),
    ];
    let once = ["begin", WRITE, "commit"];
    let twice = ["begin", WRITE, WRITE, "commit"];
    let serializable = ["begin isolation level serializable", WRITE, "commit"];
    let later = "set transaction isolation level repeatable read";
    let level_later = queries(&["begin", later, WRITE, "commit"]);
    let chain = queries(&["begin", WRITE, "commit and chain", WRITE, "commit"]);
    let closing = queries(&["begin", WRITE, "close all", WRITE, "commit"]);
    let alone = queries(&["vacuum orders", "discard temp", WRITE]);
    let retry = queries(&["rollback to s", WRITE, "commit"]);
    let retried = |first: &[&str]| [queries(first), retry.clone()].concat();
    let savepoint = retried(&["begin", "savepoint s", WRITE]);
    let early_savepoint = retried(&["begin; savepoint s", WRITE]);
    let failed = retried(&["begin", WRITE, "savepoint s", "select 1/0"]);
    let failed_unit = [unit(&["select 1/0", WRITE]), query(WRITE)].concat();
    // The two numbers count the ReadyForQuery messages and the reported writes.
    let cases: Vec<(&str, Vec<u8>, usize, usize)> = vec![
        ("query", query(WRITE), 1, 1),
        ("long query", query(&long), 1, 1),
        ("unit", units(&[WRITE]), 1, 1),
        ("pipelined queries", query(WRITE).repeat(50), 50, 50),
        ("pipelined units", units(&[WRITE]).repeat(50), 50, 50),
        ("block", queries(&twice), 4, 2),
        ("block of units", units(&twice), 4, 2),
        ("block in one", query(&once.join("; ")), 1, 1),
        ("block in one unit", unit(&once), 1, 1),
        ("isolation", queries(&serializable), 3, 1),
        ("isolation, unit", units(&serializable), 3, 1),
        ("isolation in one", query(&serializable.join("; ")), 1, 1),
        ("isolation set later", level_later, 4, 1),
        ("chain", chain, 5, 2),
        ("savepoint", savepoint, 6, 2),
        ("savepoint in the first message", early_savepoint, 5, 2),
        ("error and savepoint", failed, 7, 2),
        ("portals closed within", closing, 5, 2),
        ("a query after a flushed Parse", flushed.concat(), 1, 1),
        ("copy", simple_copy, 2, 2),
        ("copy with an early sync", early_copy, 2, 2),
        ("in a procedure", query("call write_once()"), 1, 0),
        ("what runs alone", alone, 3, 1),
        ("error in a unit", failed_unit, 2, 1),
    ];
    let setup = format!(
        "create procedure write_once() language plpgsql as $$ begin {WRITE}; end $$;
         alter table orders owner to app"
    );
    bed.sql(&setup).await;
    let mut token = 10;
    for way in ways(&bed).await {
        for (name, bytes, ready, writes) in &cases {
            token += 2;
            let mut raw = holder(&bed, way.address, token).await;
            let said = raw.outcome(bytes, *ready).await;
            let context = format!("{}, {name}: {said:?}", way.name);
            let done = said.iter().filter(|word| {
                ["done UPDATE 1", "done COPY 1", "done DELETE 1"].contains(&word.as_str())
            });
            assert_eq!(done.count(), *writes, "{context}");
            let refusals = said.iter().filter(|word| word.starts_with("FN"));
            assert_eq!(refusals.count(), 0, "{context}");
            let unexpected = said.iter().filter(|word| word.starts_with("error"));
            assert!(
                unexpected.count() <= usize::from(name.contains("error")),
                "{context}"
            );
            assert_eq!(raw.attempt(WRITE).await, "ok", "after {context}");
        }
    }
}

#[tokio::test]
async fn the_clients_own_unnamed_statement_and_portal_survive() {
    let bed = Bed::new().await;
    let [way, _pooled] = ways(&bed).await;
    let mut raw = holder(&bed, way.address, 5).await;
    raw.outcome(&[parse("", WRITE), sync()].concat(), 1).await;
    let again = [bind(""), execute(), sync()].concat();
    for _ in 0..3 {
        assert_eq!(raw.outcome(&again, 1).await, ["done UPDATE 1"]);
    }
    // A portal suspended after one row resumes after the gateway has injected the tickets again.
    let first = [
        parse("", "select generate_series(1, 3)"),
        bind(""),
        msg(b'E', b"\0\0\0\0\x01"),
        sync(),
    ];
    let named = |name: &str, sql: &str| {
        let bound = format!("{name}\0{name}\0\0\0\0\0\0\0");
        let executed = format!("{name}\0\0\0\0\0");
        let (bound, executed) = (msg(b'B', bound.as_bytes()), msg(b'E', executed.as_bytes()));
        [parse(name, sql), bound, executed, sync()].concat()
    };
    let back = [named("s", "savepoint s"), named("r", "rollback to s")].concat();
    let rest = [execute(), sync()].concat();
    raw.send(&[query("begin"), first.concat(), back, rest].concat())
        .await;
    let said = raw.until(5).await;
    let rows = said.iter().filter(|word| word.starts_with("row")).count();
    assert_eq!(rows, 3, "{said:?}");
}

#[tokio::test]
async fn a_failed_ticket_injection_returns_an_error() {
    let bed = Bed::new().await;
    let server = ([127, 0, 0, 1], bed.server.port()).into();
    // The server discards messages after an error, as it does after a cancelled statement.
    let (misspelling, spell) = Misspelling::start(server, "case when").await;
    let gateway = bed
        .gateway_where(|postgres| {
            postgres.mode = FenceMode::Transaction;
            postgres.pooler = Some(PoolerConfig {
                host: "127.0.0.1".into(),
                port: misspelling.address.port(),
                tls: UpstreamTls::Disable,
                tls_is_default: false,
                ca: None,
            });
        })
        .await;
    let mut raw = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let copy = [
        query("copy orders from stdin"),
        msg(b'd', b"x\n"),
        msg(b'c', b""),
    ]
    .concat();
    let long = query(&format!("{WRITE}; select '{}'", "x".repeat(300_000)));
    for bytes in [query(WRITE), unit(&[WRITE]), copy, long] {
        spell.store(false, Ordering::Relaxed);
        let said = raw.outcome(&bytes, 1).await;
        assert_eq!(said.len(), 1, "{said:?}");
        assert!(said[0].starts_with("error 42601"), "{said:?}");
        spell.store(true, Ordering::Relaxed);
        assert_eq!(raw.say(&[WRITE]).await, ["done UPDATE 1"]);
    }
}

#[tokio::test]
async fn forged_or_stale_passes_are_refused() {
    let bed = Bed::new().await;
    let gateway = bed.transaction_gateway(None).await;
    let (app, bypass) = (bed.app(&gateway).await, bed.bypass().await);
    let passes = "select set_config('fence.ticket', $1, true)";
    let passes = app.query_one(passes, &[&ticket("orders/1", 5)]).await;
    let passes: String = passes.unwrap().get(0);
    let write = format!("set local fence.ticket = '{passes}'; {WRITE}");
    run(&bypass, &write).await;
    bed.holder(gateway.address, &[("orders/1", 6)]).await;
    let unknown = "{00000000-0000-4000-8000-000000000000} 6:6f72646572732f31";
    for (passes, code) in [
        (passes.as_str(), "FN001"),
        (unknown, "FN002"),
        ("{}", "FN002"),
        ("{null}", "FN002"),
        ("{6}", "22P02"),
        ("6:6f72646572732f31", "FN002"),
    ] {
        let sql = format!("set local fence.ticket = '{passes}'; {WRITE}");
        assert_eq!(attempt(&bypass, &sql).await, code, "{passes}");
    }
    for sql in ["select * from fence.epoch", "delete from fence.epoch"] {
        assert_eq!(refused(bypass.batch_execute(sql).await).0, "42501");
    }
}

#[tokio::test]
async fn one_stale_ticket_of_several_stops_all_writes() {
    let bed = Bed::new().await;
    for (way, token) in ways(&bed).await.iter().zip([10, 20]) {
        let set = [("orders/1", token), ("stock/1", token + 1)];
        let a = bed.holder(way.address, &set).await;
        run(&a, "update stock set v = 'a'").await;
        let b = holder(&bed, way.address, token + 2).await;
        let (code, message) = refused(a.batch_execute("update stock set v = 'a'").await);
        assert!(
            code == "FN001" && message.contains("orders/1"),
            "{code} {message}"
        );
        let a = bed.holder(way.address, &set[1..]).await;
        run(&a, "update stock set v = 'a'").await;
        drop(b);
    }
}

#[tokio::test]
async fn the_server_never_sees_a_sessions_tickets() {
    let bed = Bed::new().await;
    for (way, token) in ways(&bed).await.iter().zip([10, 20]) {
        let ticket = ticket("orders/1", token);
        let options = format!("-c fence.ticket={ticket}");
        let further = [("options", options.as_str())];
        let mut raw = bed.raw_login(way.address, "app", &further).await.unwrap();
        assert_eq!(raw.say(&[WRITE]).await, ["done UPDATE 1"]);
        let said = raw
            .ask("select strpos(current_setting('fence.ticket', true), 'lk1.') = 0")
            .await;
        assert!(said.iter().any(|word| word.ends_with('t')), "{said:?}");
    }
}

#[tokio::test]
async fn after_a_crash_of_the_server_tickets_are_presented_again() {
    let mut bed = Bed::on(Arc::new(start_server())).await;
    bed.cell = granted(&[("orders/1", 8)], 20);
    let pooler = PrivatePooler::start(bed.server.port(), 3);
    let gateway = bed.transaction_gateway(Some(&pooler)).await;
    let mut raw = bed.raw_holder(gateway.address, &[("orders/1", 8)]).await;
    assert_eq!(raw.say(&[WRITE]).await, ["done UPDATE 1"]);
    let server = bed.own_server();
    server.crash();
    server.run().unwrap();
    // The client is connected through the pooler, so its session may have survived the server's
    // crash.
    let said = raw.say(&[WRITE]).await;
    assert!(
        said[0].starts_with("FN004") || said[0].starts_with("error") || said[0] == "closed",
        "{said:?}"
    );
    let stale = bed.try_holder(gateway.address, &[("orders/1", 7)]).await;
    assert_eq!(refused(stale).0, "FN001");
    let app = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    run(&app, WRITE).await;
}

#[tokio::test]
async fn tokens_below_a_stored_floor_are_stale() {
    let bed = Bed::new().await;
    let gateway = bed.transaction_gateway(None).await;
    let old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    run(&old, WRITE).await;
    let floor = "update fence.floor set floor = 8; delete from fence.hw; delete from fence.epoch";
    bed.sql(floor).await;
    for (code, message) in [
        refused(old.batch_execute(WRITE).await),
        refused(bed.try_holder(gateway.address, &[("orders/1", 7)]).await),
    ] {
        assert!(
            code == "FN001" && message.contains("needs 8"),
            "{code} {message}"
        );
    }
    let new = bed.holder(gateway.address, &[("orders/1", 8)]).await;
    run(&new, WRITE).await;
}

#[tokio::test]
async fn check_and_install_work_while_a_gateway_serves() {
    let bed = Bed::new().await;
    let pooler = PrivatePooler::start(bed.server.port(), 3);
    let mut config = bed.postgres();
    config.mode = FenceMode::Transaction;
    config.pooler = Some(pooler.config());
    let problems = async |config: &PostgresConfig| {
        let mut findings = check::check(config).await.unwrap();
        findings.retain(|finding| finding.severity == Severity::Problem);
        findings
    };
    assert_eq!(problems(&config).await, []);
    let gateway = bed.transaction_gateway(Some(&pooler)).await;
    let app = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    bed.install().await;
    run(&app, WRITE).await;
    let app = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    run(&app, WRITE).await;
    drop(pooler);
    let [unreachable] = &problems(&config).await[..] else {
        panic!("a pooler that is not there is no problem")
    };
    assert!(unreachable.what.contains("pooler"), "{unreachable:?}");
    let admin = bed.admin().await;
    let nosy = "create role nosy login in role pg_write_all_data";
    run(&admin, nosy).await;
    let findings = check::check(&config).await.unwrap();
    // The note on backups names the role too, because all roles can read the test's tables.
    let is_bypass = |what: &str| what.contains("nosy") && !what.starts_with("pg_dump");
    let noted = findings.iter().find(|finding| is_bypass(&finding.what));
    let remedy = noted.and_then(|finding| finding.remedy.as_deref());
    assert_eq!(remedy, Some("revoke pg_write_all_data from nosy;"));
    run(&admin, remedy.unwrap()).await;
    let findings = check::check(&config).await.unwrap();
    assert!(
        !findings.iter().any(|finding| is_bypass(&finding.what)),
        "{findings:#?}"
    );
    // An earlier version's fence is not mistaken for the current one.
    let older = "comment on schema fence is 'lockd fence, version 1'";
    run(&admin, older).await;
    config.pooler = None;
    let [older] = &problems(&config).await[..] else {
        panic!("an older fence is no problem")
    };
    assert!(older.remedy.as_ref().unwrap().contains("install"));
}

#[tokio::test]
async fn a_half_closed_pipeline_gets_all_responses() {
    let bed = Bed::new().await;
    for (way, token) in ways(&bed).await.iter().zip([10, 20]) {
        let mut stream = holder(&bed, way.address, token).await.into_stream();
        let last = [query("select pg_sleep(0.2)"), query(WRITE).repeat(20)].concat();
        stream.write_all(&last).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answers = Vec::new();
        stream.read_to_end(&mut answers).await.unwrap();
        let text = String::from_utf8_lossy(&answers);
        assert_eq!(text.matches("UPDATE 1").count(), 20, "{}", way.name);
    }
}
