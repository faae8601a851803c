//! In transaction mode a session with tickets runs statements as the server itself does:
//! acknowledged writes are committed, `VACUUM` works, and no ticket stays on the connection.
//! Tested directly and behind PgBouncer.

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{Raw, bind, execute, msg, parse, pbe, queries, query, sync, unit};
use gateway_fixtures::{Bed, present};

use crate::postgres::routes::{holder, ways};

const WRITE: &str = "update orders set v = 'x' where id = 1";

/// Builds one unit that prepares a statement and one that runs it, as tokio-postgres and sqlx do.
fn prepared(sql: &str) -> Vec<u8> {
    let described = [parse("", sql), msg(b'D', b"S\0"), sync()].concat();
    [described, bind(""), execute(), sync()].concat()
}

#[tokio::test]
async fn acknowledged_writes_are_committed() {
    let bed = Bed::new().await;
    let admin = bed.admin().await;
    let mut token = 10;
    for way in ways(&bed).await {
        for table in ["orders", "free"] {
            token += 1;
            let mut raw = holder(&bed, way.address, token).await;
            let insert = format!("insert into {table} (id, v) values (50, 'x')");
            let update = format!("update {table} set v = 'y' where id = 50");
            let create = format!("create table made_{table} (a int)");
            let copy = format!("copy {table} (id, v) from stdin");
            let data = [msg(b'd', b"51\tx\n"), msg(b'c', b"")].concat();
            let gone = format!("delete from {table} where id = 51");
            let has = |row: &str| format!("select from {table} where {row}");
            let is_created = format!("select from made_{table} having true");
            let is_deleted = format!("select where not exists ({})", has("id = 51"));
            for (sent, ready, is_kept) in [
                (query(&insert), 1, has("id = 50")),
                (unit(&[&update]), 1, has("v = 'y'")),
                (query(&create), 1, is_created),
                ([query(&copy), data.clone()].concat(), 1, has("id = 51")),
                (query(&gone), 1, is_deleted.clone()),
                ([pbe(&copy), data, sync()].concat(), 1, has("id = 51")),
                (prepared(&gone), 2, is_deleted),
            ] {
                raw.send(&sent).await;
                let said = raw.until(ready).await;
                let context = format!("{}, {is_kept}: {said:?}", way.name);
                assert!(!said.iter().any(|word| word.contains("error")), "{context}");
                assert_eq!(said.last().unwrap(), "ready I", "{context}");
                let kept = admin.query(&is_kept, &[]).await.unwrap();
                assert_eq!(kept.len(), 1, "{context}");
            }
        }
        token += 1;
        let mut raw = holder(&bed, way.address, token).await;
        for table in ["orders", "free"] {
            let gone = format!("delete from {table} where id > 49; drop table made_{table}");
            assert_eq!(raw.say(&[&gone]).await.len(), 2);
        }
    }
}

#[tokio::test]
async fn non_transactional_statements_run_only_if_they_cannot_escape_the_pin() {
    let bed = Bed::new().await;
    let setup = "create table mine (id int); alter table mine owner to app;
        create index i on mine (id);
        create procedure in_steps() language plpgsql as $$ begin
          insert into mine values (1); commit; insert into mine values (2); end $$";
    bed.sql(setup).await;
    let mut token = 10;
    for way in ways(&bed).await {
        token += 1;
        let mut raw = holder(&bed, way.address, token).await;
        for (sql, expected) in [
            ("vacuum mine", "done"),
            ("/* nightly */ vacuum mine", "done"),
            // Each of these commits, and would continue without its pin.
            ("create index concurrently on mine (id)", "error 25001"),
            ("reindex table concurrently mine", "error 25001"),
            ("drop index concurrently i", "error 25001"),
            ("call in_steps()", "error 2D000"),
            (
                "do $$ begin insert into mine values (3); commit; end $$",
                "error 2D000",
            ),
        ] {
            for (sent, ready) in [(query(sql), 1), (unit(&[sql]), 1), (prepared(sql), 2)] {
                let said = raw.outcome(&sent, ready).await;
                let is_expected = said.len() == 1 && said[0].starts_with(expected);
                assert!(is_expected, "{}, {sql}: {said:?}", way.name);
            }
        }
        assert_eq!(raw.say(&[WRITE]).await, ["done UPDATE 1"]);
    }
}

#[tokio::test]
async fn the_requested_isolation_level_is_kept() {
    let bed = Bed::new().await;
    let set = "set transaction isolation level serializable";
    let begin = "begin isolation level serializable";
    let asked = "show transaction_isolation";
    let mut token = 10;
    for way in ways(&bed).await {
        token += 1;
        let mut raw = holder(&bed, way.address, token).await;
        for (sent, ready) in [
            (query(begin), 1),
            (unit(&[begin]), 1),
            (prepared(begin), 2),
            (queries(&["begin", set]), 2),
            // `BEGIN` and the next statement share one Sync, as the JDBC driver sends them.
            (unit(&["begin", set]), 1),
            (query(&format!("begin; {set}")), 1),
        ] {
            raw.outcome(&sent, ready).await;
            let said = raw.ask(asked).await;
            let is_asked = said.iter().any(|word| word.ends_with("serializable"));
            assert!(is_asked, "{}: {said:?}", way.name);
            let said = raw.say(&[WRITE, "commit"]).await;
            assert_eq!(said, ["done UPDATE 1", "done COMMIT"], "{}", way.name);
        }
    }
}

#[tokio::test]
async fn no_ticket_stays_on_a_pooled_connection() {
    let bed = Bed::new().await;
    let pooler = PrivatePooler::start(bed.server.port(), 1);
    let gateway = bed.transaction_gateway(Some(&pooler)).await;
    let mut holder = bed.raw_holder(gateway.address, &[("orders/1", 5)]).await;
    let mut other = bed.raw(gateway.address).await;
    let misplaced = "set local fence.ticket = 'lk1.x'";
    for (sent, ready) in [
        (query(WRITE), 1),
        (unit(&[WRITE]), 1),
        (prepared(WRITE), 2),
        (query("select 1/0"), 1),
        (unit(&["select 1/0"]), 1),
        (unit(&["no statement"]), 1),
        (unit(&[misplaced]), 1),
        (queries(&["begin", WRITE, "rollback"]), 3),
    ] {
        holder.outcome(&sent, ready).await;
        // A current PgBouncer caches statements under its own names. These must contain neither
        // a ticket nor a list of passes.
        let left = "select name || ': ' || statement from pg_prepared_statements
             where statement ~ 'fence' and name !~ '^PGBOUNCER_'
               or statement ~ 'lk1[.][[:alnum:]_-]|[{].+[}]'
             union all select name from pg_cursors
             union all select current_setting('fence.ticket', true) where
               current_setting('fence.ticket', true) <> ''";
        let said = other.ask(left).await;
        assert!(!said.iter().any(|word| word.starts_with("row")), "{said:?}");
        let said = other.say(&[WRITE]).await;
        assert!(said[0].starts_with("FN002"), "{said:?}");
    }
}

/// Prepares a statement with a Flush and no Sync, as asyncpg does.
async fn prepare(raw: &mut Raw, name: &str) {
    let described = msg(b'D', format!("S{name}\0").as_bytes());
    let sent = [parse(name, "select 1"), described, msg(b'H', b"")].concat();
    raw.send(&sent).await;
    while raw.receive().await.unwrap().0 != b'T' {}
}

#[tokio::test]
async fn tickets_work_after_a_prepare_without_sync() {
    let bed = Bed::new().await;
    let rows = bed.gateway().await;
    let [direct, pooled] = ways(&bed).await;
    for (token, address) in [
        (10, rows.address),
        (20, direct.address),
        (30, pooled.address),
    ] {
        let mut raw = holder(&bed, address, token).await;
        for (name, sent) in [("s2", query(WRITE)), ("s3", unit(&[WRITE]))] {
            prepare(&mut raw, name).await;
            assert_eq!(raw.outcome(&sent, 1).await, ["done UPDATE 1"], "{token}");
            assert_eq!(raw.outcome(&sent, 1).await, ["done UPDATE 1"], "{token}");
        }
        prepare(&mut raw, "s4").await;
        let (further, restock) = (present(&[("stock/1", token)]), "update stock set v = 'x'");
        let written = ["done SET", "done UPDATE 1"];
        let presented = query(&format!("{further}; {restock}"));
        assert_eq!(raw.outcome(&presented, 1).await, written);
        // Close both statements ahead of the next one, as the JDBC driver does.
        let closes = [msg(b'C', b"Ss2\0"), msg(b'C', b"Ss3\0")].concat();
        let presented = [closes, pbe(&further), unit(&[restock])].concat();
        assert_eq!(raw.outcome(&presented, 1).await, written);
    }
}
