//! A refusal of the fence in MariaDB and MySQL cannot be caught: an application's functions,
//! triggers and procedures with handlers for every error change no guarded row.

use std::sync::Arc;

use gateway_fixtures::mysql::{MysqlBed, is_mysql, refused, run, run_all, start_server};

/// Stored routines that swallow errors, and their callers. The table `notes` has a lock for each
/// row, and `orders` one lock for all rows.
const ROUTINES: [&str; 10] = [
    "create table notes (id int auto_increment primary key, v varchar(99)) engine = InnoDB",
    "insert into notes values (1, 'start')",
    "create table log (id int auto_increment primary key, v varchar(99)) engine = InnoDB",
    "create function update_both(i int) returns int modifies sql data begin
       declare continue handler for sqlexception begin end;
       update notes set v = 'late' where id = i; update orders set v = 'late' where id = i;
       return 1; end",
    "create function insert_both(i int) returns int modifies sql data begin
       declare continue handler for sqlstate 'FN001' begin end;
       declare continue handler for sqlstate 'FN002' begin end;
       declare continue handler for 1317 begin end;
       declare continue handler for 1644 begin end;
       insert into notes (v) values ('late'); insert into orders (id, v) values (i, 'late');
       return 1; end",
    "create function delete_both(i int) returns int modifies sql data begin
       declare exit handler for sqlexception return 0;
       delete from notes where id = i; delete from orders where id = i; return 1; end",
    "create procedure call_it(i int) begin
       declare continue handler for sqlexception begin end;
       update notes set v = 'late' where id = i; update orders set v = 'late' where id = i; end",
    "create function by_procedure(i int) returns int modifies sql data begin
       declare continue handler for sqlexception begin end; call call_it(i); return 1; end",
    "create function by_do(i int) returns int modifies sql data begin
       declare continue handler for sqlexception begin end; do update_both(i); return 1; end",
    "create trigger after_log after insert on log for each row begin
       declare continue handler for sqlexception begin end;
       update notes set v = 'late' where id = 1; update orders set v = 'late' where id = 1; end",
];

/// Statements that call the stored routines under test. Each writes to the table `notes` before
/// `orders`.
const CALLS: [&str; 6] = [
    "select update_both(1)",
    "set @done = insert_both(7)",
    "set @done = delete_both(1)",
    "select by_procedure(1)",
    "insert into log (v) values ('x')",
    "insert ignore into free (id, v) values (update_both(1) + 70, 'x')",
];

async fn bed() -> MysqlBed {
    let server = start_server(&["--log-bin-trust-function-creators=1"]);
    let mut bed = MysqlBed::on(Arc::new(server)).await;
    let mut admin = bed.admin().await;
    run_all(&mut admin, &ROUTINES).await;
    bed.add_rule("notes", "notes/{id}");
    bed.install().await;
    bed
}

async fn contents(bed: &MysqlBed) -> Vec<(i32, String)> {
    use mysql_async::prelude::Queryable;
    let all = "select id, v from notes union all select id, v from orders order by id, v";
    bed.admin().await.query(all).await.unwrap()
}

#[tokio::test]
async fn no_handler_lets_a_refused_write_stay() {
    let bed = bed().await;
    let gateway = bed.gateway().await;
    let before = contents(&bed).await;
    let mut app = bed.app(&gateway).await;
    for code in ["FN002", "FN001"] {
        if code == "FN001" {
            // One stale ticket makes the whole session stale.
            let tickets = [("notes/1", 5), ("orders/1", 5)];
            app = bed.unbound_holder(&tickets).await;
            bed.holder(gateway.address, &[("notes/1", 6)]).await;
        }
        for call in CALLS {
            let (state, message) = refused(run(&mut app, call).await);
            assert_eq!(state, code, "{call}: {message}");
            assert_eq!(contents(&bed).await, before, "{call}");
        }
        // A refusal by the fence fails only that statement, and the transaction can still commit.
        run_all(&mut app, &["begin", "update free set v = 'kept'"]).await;
        assert_eq!(refused(run(&mut app, CALLS[0]).await).0, code);
        run_all(&mut app, &["commit"]).await;
        assert_eq!(bed.value("free").await, "kept");
        // MariaDB's `DO` statement discards errors, and so does a function that uses it.
        let _ = run(&mut app, "do delete_both(1)").await;
        assert!(run(&mut app, "select by_do(1)").await.is_err());
        assert_eq!(contents(&bed).await, before);
        // A procedure's statements fail one by one. In MySQL the refusal ends the call.
        let called = run(&mut app, "call call_it(1)").await;
        assert_eq!(called.is_err(), is_mysql());
        assert_eq!(contents(&bed).await, before);
    }
}

#[tokio::test]
async fn no_handler_lets_a_write_past_a_missing_fence() {
    let bed = bed().await;
    let before = contents(&bed).await;
    let mut admin = bed.admin().await;
    let mut app = bed.bypass().await;
    for gone in [
        "rename table fence.session to fence.gone",
        "drop database fence",
    ] {
        run_all(&mut admin, &[gone]).await;
        for call in CALLS {
            assert!(run(&mut app, call).await.is_err(), "{gone}: {call}");
        }
        assert_eq!(contents(&bed).await, before, "{gone}");
    }
}
