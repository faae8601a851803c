//! Guard rules with a column in the name of the lock, so that each row needs its own lock.

use gateway_core::rules::{TableLock, TableRule};
use gateway_core::telemetry::findings::{Finding, Severity};
use gateway_fixtures::flood::{Tickets, expect_none_stale, flooded_bed};
use gateway_fixtures::mysql::{MysqlBed, is_mysql};
use gateway_fixtures::raw::{Raw, msg, query};
use gateway_fixtures::scenarios::outcomes::outcome;
use gateway_fixtures::unbound::{Unbound, registered};
use gateway_fixtures::{Bed, Connection, Running, refused};
use gateway_postgres::check::check;
use gateway_postgres::install::install;
use gateway_postgres::sql::guard_sql;

use crate::postgres::flood::gateways;
use crate::postgres::schema::run;
use crate::postgres::without_rules::count;

const TABLES: &str = "
    create table notes (id bigint primary key, v text);
    create table lines (
      note_id bigint references notes on update cascade on delete cascade, v text);
    create table parts (region text, id uuid, v text, primary key (region, id))
      partition by list (region);
    create table parts_eu partition of parts for values in ('eu');
    create table parts_us partition of parts for values in ('us');
    create table owners (id int primary key);
    create table pets (id int, owner int references owners on delete cascade);
    insert into notes values (1, 'a'), (2, 'b'), (3, 'c');
    insert into lines values (1, 'a'), (2, 'b'), (3, 'c');
    insert into owners values (1), (2), (3);
    insert into pets values (1, 1), (2, 2);
    create function shifted() returns trigger language plpgsql as $$ begin
      if new.v = 'shift' then new.id := new.id + 10; end if; return new; end $$;
    create trigger zz before insert on notes for each row execute function shifted();
    grant all on notes, lines, parts, parts_eu, parts_us, owners, pets to public";

const EU: &str = "parts/eu/00000000-0000-0000-0000-00000000000a";
const US: &str = "parts/us/00000000-0000-0000-0000-00000000000a";

/// Writes, in order, of a session with tickets for `notes/1`, `notes/2`, `pets/1` and both locks of
/// `parts`. Each has a part of its expected refusal, or an empty text if it succeeds.
const WRITES: [(&str, &str); 34] = [
    ("update notes set v = 'x' where id = 1", ""),
    ("update notes set v = 'x' where id in (1, 2)", ""),
    ("update notes set v = 'x' where id = 3", "\"notes/3\""),
    ("update notes set v = 'x'", "\"notes/3\""),
    ("update notes set v = 'x' where id = 99", ""),
    ("delete from notes where id = 3", "\"notes/3\""),
    ("insert into notes values (4, 'x')", "\"notes/4\""),
    (
        "insert into notes values (3, 'x') on conflict do nothing",
        "",
    ),
    (
        "insert into notes values (3, 'x') on conflict (id) do update set v = 'y'",
        "\"notes/3\"",
    ),
    (
        "insert into notes values (2, 'x') on conflict (id) do update set v = 'y'",
        "",
    ),
    // Changing the key needs the locks of the old and the new value.
    ("update notes set id = 5 where id = 2", "\"notes/5\""),
    // The fence checks the row after another trigger has changed it.
    ("insert into notes values (2, 'shift')", "\"notes/12\""),
    (
        "merge into notes n using (values (1), (6)) w (id) on n.id = w.id
           when matched then update set v = 'm' when not matched then insert values (w.id, 'm')",
        "\"notes/6\"",
    ),
    (
        "merge into notes n using (values (1)) w (id) on n.id = w.id
           when matched then update set v = 'm'",
        "",
    ),
    (
        "with w as (update notes set v = 'w' where id = 3 returning 1) select * from w",
        "\"notes/3\"",
    ),
    ("truncate lines", "DELETE in place of TRUNCATE"),
    ("truncate notes cascade", "DELETE in place of TRUNCATE"),
    // Writes through foreign keys, from tables with and without a guard.
    ("delete from notes where id = 2", ""),
    ("update notes set id = 2 where id = 3", "\"notes/3\""),
    ("delete from owners where id = 1", ""),
    ("delete from owners where id = 2", "\"pets/2\""),
    ("delete from owners where id = 3", ""),
    ("insert into lines values (null, 'x')", "null"),
    // Writes to a partitioned table: through the parent, directly to a partition, and moving a row
    // between partitions.
    (
        "insert into parts values ('eu', '00000000-0000-0000-0000-00000000000A')",
        "",
    ),
    ("update parts set region = 'us'", ""),
    (
        "update parts_us set id = '00000000-0000-0000-0000-00000000000b'",
        "parts/us/00000000-0000-0000-0000-00000000000b",
    ),
    ("update parts set region = 'eu' where region = 'us'", ""),
    (MOVING_MERGE, ""),
    (
        "merge into parts p using (values ('us')) w (r) on p.region = w.r when matched then
           update set region = 'eu', id = '00000000-0000-0000-0000-00000000000b'",
        "parts/eu/00000000-0000-0000-0000-00000000000b",
    ),
    // A MERGE that inserts a row before it changes the key of another.
    ("set enable_hashjoin = off; set enable_mergejoin = off", ""),
    (
        "merge into parts p using (values ('eu'), ('us')) w (r) on p.region = w.r
           when matched then update set id = '00000000-0000-0000-0000-00000000000b'
           when not matched then insert values (w.r, '00000000-0000-0000-0000-00000000000a')",
        "parts/us/00000000-0000-0000-0000-00000000000b",
    ),
    (
        "insert into parts_us values ('us', '00000000-0000-0000-0000-00000000000c')",
        "parts/us/00000000-0000-0000-0000-00000000000c",
    ),
    ("delete from parts_eu", ""),
    ("delete from parts", ""),
];

const MOVING_MERGE: &str = "merge into parts p using (values ('eu')) w (r) on p.region = w.r
    when matched then update set region = 'us', v = 'late'";

async fn guarded_bed() -> Bed {
    let bed = Bed::new().await;
    bed.sql(TABLES).await;
    for (table, lock) in [
        ("notes", "notes/{id}"),
        ("lines", "notes/{note_id}"),
        ("parts", "parts/{region}/{id}"),
        ("pets", "pets/{id}"),
    ] {
        bed.guard(table, lock).await;
    }
    bed
}

/// Asserts that a write succeeds if `named` is empty. Otherwise it must be refused for a missing
/// ticket, with a message that contains `named`.
async fn assert_write(app: &mut Connection, sql: &str, named: &str) {
    match app.try_run(sql).await {
        Ok(_) => assert_eq!(named, "", "{sql} was not refused"),
        Err(it) => assert!(
            !named.is_empty() && it.code == "FN002" && it.message.contains(named),
            "{sql}: {it}"
        ),
    }
}

/// `late` is the result of a stale holder's write.
async fn each_row_needs_its_own_lock(bed: &Bed, gateway: &Running, late: &str) {
    let mut plain = bed.0.app(gateway.address).await;
    assert_write(&mut plain, WRITES[0].0, "\"notes/1\"").await;
    let carried = [
        ("notes/1", 5),
        ("notes/2", 5),
        ("pets/1", 5),
        (EU, 5),
        (US, 5),
    ];
    let mut app = bed.0.holder(gateway.address, &carried).await;
    for (sql, named) in WRITES {
        assert_write(&mut app, sql, named).await;
    }
    // A newer holder of one lock makes all tickets of the session stale.
    let next = bed.holder(gateway.address, &[("notes/1", 6)]).await;
    run(&next, "update notes set v = 'next' where id = 1").await;
    for id in [1, 3] {
        let sql = format!("update notes set v = 'late' where id = {id}");
        assert_eq!(outcome(&mut app, &sql).await, late);
    }
    let mut raw = bed.raw_holder(gateway.address, &[("notes/7", 7)]).await;
    assert_eq!(copy(&mut raw, "7\tx\n").await, ["done COPY 1"]);
    let said = copy(&mut raw, "7\tx\n8\tx\n").await;
    assert!(said[0].starts_with("error 23505"), "{said:?}");
    let said = copy(&mut raw, "8\tx\n").await;
    assert!(
        said[0].starts_with("FN002") && said[0].contains("notes/8"),
        "{said:?}"
    );
}

fn problems_among(mut findings: Vec<Finding>) -> String {
    findings.retain(|it| it.severity == Severity::Problem);
    Vec::from_iter(findings.into_iter().map(|it| it.what)).join("; ")
}

async fn copy(raw: &mut Raw, rows: &str) -> Vec<String> {
    let data = [msg(b'd', rows.as_bytes()), msg(b'c', b"")].concat();
    raw.outcome(&[query("copy notes from stdin"), data].concat(), 1)
        .await
}

#[tokio::test]
async fn a_write_to_a_row_needs_the_lock_that_its_columns_name() {
    let bed = guarded_bed().await;
    each_row_needs_its_own_lock(&bed, &bed.gateway().await, "ended").await;
}

#[tokio::test]
async fn row_lock_is_required_in_transaction_mode() {
    let bed = guarded_bed().await;
    each_row_needs_its_own_lock(&bed, &bed.transaction_gateway(None).await, "FN001").await;
}

/// PostgreSQL hides the rows that a MERGE moves between partitions from statement triggers.
#[tokio::test]
async fn a_merge_across_partitions_needs_both_locks() {
    let bed = guarded_bed().await;
    let gateway = bed.gateway().await;
    let bare = bed.app(&gateway).await;
    // No successor ends this session, so only the triggers refuse its writes.
    let old = registered(&bed, &[(EU, 5), (US, 5)]).await;
    let row = "insert into parts values ('eu', '00000000-0000-0000-0000-00000000000a', 'a')";
    run(&old, row).await;
    let (code, message) = refused(bare.batch_execute(MOVING_MERGE).await);
    assert!(code == "FN002" && message.contains(EU), "{message}");
    let new = bed.holder(gateway.address, &[(EU, 6)]).await;
    let (code, message) = refused(old.batch_execute(MOVING_MERGE).await);
    assert!(code == "FN001" && message.contains(EU), "{message}");
    // Moving a row between partitions needs the locks of its old and new values, even if the target
    // partition was created later.
    let admin = bed.admin().await;
    let partition = "create table parts_asia partition of parts for values in ('asia')";
    run(&admin, partition).await;
    for region in ["us", "asia"] {
        let merge = MOVING_MERGE.replace("'us'", &format!("'{region}'"));
        let (code, message) = refused(new.batch_execute(&merge).await);
        let lock = EU.replace("eu", region);
        assert!(code == "FN002" && message.contains(&lock), "{message}");
    }

    let is_guarded = "select fence.is_guarded('parts'::regclass, 'rows', 'parts/{region}/{id}')";
    for (change, expected) in [
        ("", true),
        ("drop trigger fence_guard_row_begin on parts", false),
    ] {
        run(&admin, change).await;
        let row = admin.query_one(is_guarded, &[]).await.unwrap();
        assert_eq!(row.get::<_, bool>(0), expected, "{change}");
    }
    // Replacing the guard rule with one for the whole table also removes the triggers on its
    // partitions.
    bed.guard("parts", "parts/%").await;
    let left = "pg_trigger where tgname like 'fence_guard_%'
        and tgrelid in (select relid from pg_partition_tree('parts'))";
    assert_eq!(count(&admin, left).await, 0);
}

#[tokio::test]
async fn columns_without_one_text_form_are_refused() {
    let bed = Bed::new().await;
    let admin = bed.admin().await;
    let table = "create domain amount as numeric(8, 2);
        create table odd (f float8, t timestamptz, n numeric, c char(3), j jsonb, s numeric(8, 2),
          \"Or d\"\"er\" varchar(9), d amount)";
    run(&admin, table).await;
    let sql = |lock: &str| {
        let lock = TableLock::parse(lock).unwrap();
        guard_sql(&TableRule::parse("odd", lock).unwrap())
    };
    for column in ["f", "t", "n", "c", "j", "none"] {
        let done = admin
            .batch_execute(&sql(&format!("odd/{{{column}}}")))
            .await;
        let (code, message) = refused(done);
        assert!(
            code == "42P16" && message.contains(column),
            "{code} {message}"
        );
    }
    run(&admin, &sql("it's/{s}/{Or d\"er}\\{d}")).await;
    let gateway = bed.gateway().await;
    run(&admin, "grant all on odd to public").await;
    let app = bed
        .holder(gateway.address, &[("it's/1.50/x\\2.00", 3)])
        .await;
    let insert = "insert into odd (s, \"Or d\"\"er\", d) values (1.5, 'x', 2)";
    run(&app, insert).await;

    // A configuration with a lock for each row can be installed and checked, and the check notices
    // changes.
    let mut config = bed.postgres();
    config.guards[0].lock = TableLock::parse("orders/{id}").unwrap();
    let url = bed.server.url("postgres", &bed.database);
    install(&config, Some(&url)).await.unwrap();
    let problems = async |config| problems_among(check(config).await.unwrap());
    assert_eq!(problems(&config).await, "");
    let by_table = bed.postgres();
    let whole_table = problems(&by_table).await;
    assert!(
        whole_table.contains("public.orders is not under guard"),
        "{whole_table}"
    );
    let change = "drop trigger fence_guard_update on orders";
    run(&admin, change).await;
    let without_update = problems(&config).await;
    assert!(
        without_update.contains("public.orders is not under guard"),
        "{without_update}"
    );
    let change = "alter table orders alter id type float8";
    run(&admin, change).await;
    let changed = problems(&config).await;
    assert!(changed.contains("double precision"), "{changed}");
    bed.install().await;
    assert_eq!(problems(&by_table).await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stale_write_takes_effect_under_row_rules() {
    for way in [Tickets::Startup, Tickets::Unbound(Unbound::Registration)] {
        let bed = flooded_bed().await;
        bed.guard("orders", "orders/{id}").await;
        expect_none_stale(&bed, gateways(&bed).await, way).await;
    }
}

/// Writes in MariaDB of a session with tickets for `notes/1` and `notes/2`. Each has a part of its
/// expected refusal, or an empty text if it succeeds.
const MARIADB_WRITES: [(&str, &str); 20] = [
    ("update notes set v = 'x' where id = 1", ""),
    ("update notes set v = 'x' where id = 3", "notes/3"),
    ("update notes set v = 'x'", "notes/3"),
    ("update ignore notes set v = 'x' where id = 3", "notes/3"),
    ("update notes set v = 'x' where id = 99", ""),
    ("delete from notes where id = 3", "notes/3"),
    ("delete ignore from notes where id = 3", "notes/3"),
    ("insert into notes values (4, 'x')", "notes/4"),
    ("insert ignore into notes values (4, 'x')", "notes/4"),
    ("insert ignore into notes values (3, 'x')", ""),
    (
        "insert into notes values (3, 'x') on duplicate key update v = 'y'",
        "notes/3",
    ),
    (
        "insert into notes values (2, 'x') on duplicate key update v = 'y'",
        "",
    ),
    ("replace into notes values (3, 'x')", "notes/3"),
    ("replace into notes values (2, 'x')", ""),
    // This insert leaves the key column to auto-increment.
    ("insert into notes (v) values ('x')", "notes/1"),
    ("update notes set id = 5 where id = 2", "notes/5"),
    ("delete from notes where id = 2", ""),
    ("update notes set id = 2 where id = 3", "notes/3"),
    (
        "insert into names values ('notes/1\\n{db}/notes/2')",
        "needs the ticket",
    ),
    ("insert into names values (null)", "null"),
];

#[tokio::test]
async fn row_lock_is_required_in_mariadb() {
    let mut bed = MysqlBed::new().await;
    let mut admin = bed.0.admin().await;
    // MySQL does not return a trigger's text verbatim if it contains a name with a backtick.
    let odd = if is_mysql() { "b c" } else { "b`c" };
    let odd_table = format!(
        "create table `it's` (a decimal(8, 2), `{}` char(9), primary key (a)) engine = InnoDB",
        odd.replace('`', "``")
    );
    for sql in [
        odd_table.as_str(),
        "create table notes (id bigint auto_increment primary key, v varchar(9)) engine = InnoDB",
        "create table names (name varchar(99)) engine = InnoDB",
        "create table remarks (note bigint, foreign key (note) references notes (id)
           on delete cascade) engine = InnoDB",
        "create table times (t timestamp primary key) engine = InnoDB",
        "insert into notes values (1, 'a'), (2, 'b'), (3, 'c'), (10, 'j')",
        "insert into remarks values (10)",
    ] {
        admin.run(sql).await;
    }
    bed.add_rule("notes", "notes/{id}");
    bed.add_rule("names", "{name}");
    bed.add_rule("it_s", &format!("odd/{{a}}/{{{odd}}}"));
    admin.run("rename table `it's` to it_s").await;
    bed.install().await;
    let gateway = bed.gateway().await;
    let mut app = bed.0.app(gateway.address).await;
    let delete = "delete from notes where id = 1";
    assert_eq!(outcome(&mut app, delete).await, "FN002");
    let carried = [("notes/1", 5), ("notes/2", 5), ("odd/1.50/x y", 5)];
    let mut app = bed.0.holder(gateway.address, &carried).await;
    for (sql, named) in MARIADB_WRITES {
        assert_write(&mut app, &sql.replace("{db}", &bed.database), named).await;
    }
    app.run("insert into it_s values (1.5, 'x y')").await;
    bed.holder(gateway.address, &[("notes/1", 6)]).await;
    let late = "update notes set v = 'late' where id = 1";
    assert_eq!(outcome(&mut app, late).await, "FN001");
    assert_eq!(bed.value("notes").await, "x");

    // A row that a foreign key's cascade changes must need the same lock as the row that it
    // references.
    let problems = async |bed: &MysqlBed| problems_among(bed.checked().await);
    let rules = bed.rules.clone();
    bed.add_rule("remarks", "notes/{note}");
    bed.install().await;
    assert_eq!(problems(&bed).await, "");
    bed.rules.clone_from(&rules);
    bed.add_rule("remarks", "remarks/{note}");
    bed.install().await;
    assert!(problems(&bed).await.contains("foreign key"));
    bed.rules = rules;
    bed.add_rule("times", "times/{t}");
    let refused = bed.try_install(&bed.mysql()).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("times.t (timestamp)"), "{refused}");
    assert!(problems(&bed).await.contains("times.t (timestamp)"));
}
