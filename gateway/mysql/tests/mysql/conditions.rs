//! Tests each condition of the procedures for batches, sweeps and lookups. A case puts the fence's
//! tables into a known state, calls one procedure, and looks at the tables again.

use gateway_fixtures::mysql::{MysqlBed, is_mysql, number, run_all, start_server};
use mysql_async::prelude::Queryable;

/// The state before each case. Boot 1 is in era 2 with horizon 10. Lock `a` is of this era, and
/// connection 9001 is registered for it; `b` and `c` are of an earlier era.
const START: &str = "set time_zone = '+00:00';
    delete from boot; delete from era; delete from hw where lck <> '';
    delete from session; delete from held; delete from added; delete from listed;
    update floor set floor = 0;
    replace into hw values ('', 0, @table_id, 2), ('a', 5, 5, 2), ('b', 6, 6, 1), ('c', 6, 6, 1);
    insert into boot (one, nonce, server, era, horizon, marks) values (1, 1, here(), 0, 0, made());
    insert into era values (1, 1, 1, 0), (2, 1, 2, 10);
    insert into session (connection, boot, carried, number, server) values (9001, 1, '', 3, here());
    insert into held values (0, '', 0), (9001, 'a', 5);
    insert into listed values (9001, 1, 'a');
    insert into added values (9001, 3, 4, 1, '')";

const RESTART: &str = "insert into boot (one, nonce, server, era, horizon, marks)
    values (2, 2, here(), 0, 0, made())";
const IS_REGISTERED: &str = "(select count(*) from session join held using (connection)
    join added using (connection) where not stale) = 1";
const IS_RELEASED: &str = "not exists (select 1 from session) and not exists (select 1 from added)
    and not exists (select 1 from listed) and (select count(*) from held) = 1";
const LOCK_TIMEOUT: &str = "error 1205";

#[derive(Clone, Debug, Default)]
struct Case {
    call: String,
    /// The first column of the call's rows, separated by commas.
    answer: &'static str,
    given: &'static str,
    /// The rows that another transaction locks during the call.
    locked: Option<&'static str>,
    then: Option<&'static str>,
}

fn call(call: &str, answer: &'static str) -> Case {
    Case {
        call: format!("call {call}"),
        answer,
        ..Case::default()
    }
}

impl Case {
    fn given(self, given: &'static str) -> Case {
        Case { given, ..self }
    }

    fn locked(self, rows: &'static str) -> Case {
        Case {
            locked: Some(rows),
            ..self
        }
    }

    fn then(self, condition: &'static str) -> Case {
        Case {
            then: Some(condition),
            ..self
        }
    }
}

async fn check(bed: &MysqlBed, cases: Vec<Case>) {
    let (mut admin, mut locker) = (bed.admin().await, bed.admin().await);
    let table_id = "select drained into @table_id from hw where lck = ''";
    run_all(&mut admin, &["use fence", table_id]).await;
    for case in cases {
        let given = START.split(';').chain(case.given.split_terminator(';'));
        run_all(&mut admin, &given.collect::<Vec<_>>()).await;
        if let Some(rows) = case.locked {
            let lock = format!("select * from fence.{rows} for update");
            run_all(&mut locker, &["begin", &lock]).await;
        }
        let first = |row: mysql_async::Row| row.get::<String, _>(0).unwrap();
        let answer = match admin.query_map(&case.call, first).await {
            Ok(rows) => rows.join(","),
            Err(mysql_async::Error::Server(error)) => format!("error {}", error.code),
            Err(error) => panic!("{case:?}: {error}"),
        };
        run_all(&mut admin, &["rollback"]).await;
        run_all(&mut locker, &["rollback"]).await;
        assert_eq!(answer, case.answer, "{case:?}");
        if let Some(condition) = case.then {
            let holds = number(&mut admin, &format!("select ({condition}) is true")).await;
            assert_eq!(holds, 1, "{case:?}");
        }
    }
}

#[tokio::test]
async fn each_condition_of_a_batch_decides_a_case() {
    check(
        &MysqlBed::alone().await,
        [batch_preconditions(), batch_requests()].concat(),
    )
    .await;
}

#[tokio::test]
async fn each_condition_of_a_sweep_decides_a_case() {
    check(&MysqlBed::alone().await, [removals(), horizons()].concat()).await;
}

#[tokio::test]
async fn each_way_to_find_registered_tickets_decides_a_case() {
    check(&MysqlBed::alone().await, lookups()).await;
}

#[tokio::test]
async fn a_sweep_stops_when_a_timeout_rolls_it_back() {
    let bed = MysqlBed::on(start_server(&["--innodb-rollback-on-timeout"]).into()).await;
    let case = remove(&[("b", 6), ("c", 6)], "0").locked("hw where lck = 'b'");
    check(&bed, vec![case.then("(select count(*) from hw) = 4")]).await;
}

#[tokio::test]
async fn a_sweep_spares_a_connection_that_opened_after_it_listed_the_orphans() {
    let bed = MysqlBed::alone().await;
    bed.mutate(&[("where s.connection not in", "where true or s.connection in")])
        .await;
    let case =
        call("remove_orphans()", "1").given("update session set connection = connection_id()");
    check(&bed, vec![case.then("exists (select 1 from session)")]).await;
}

fn request(connection: u64, number: u64, lock: &str, token: u64) -> String {
    format!("{connection:020}{number:020}{token:020}{lock}\n")
}

fn batch(requests: &str, answer: &'static str) -> Case {
    call(&format!("admit_many('{requests}', 1)"), answer)
}

fn batch_preconditions() -> Vec<Case> {
    let line = request(9002, 1, "new", 20);
    let refused = || batch(&line, "").then("(select count(*) from session) = 1");
    let after_hard_link = if is_mysql() { "" } else { "o" };
    vec![
        batch(&line, "o"),
        batch(line.trim_end(), ""),
        call(&format!("admit_many('{line}', 2)"), "").given(RESTART),
        refused().given(RESTART),
        refused().given("update boot set server = 'another'"),
        refused().given("update hw set seen_era = 1 where lck = ''"),
        refused().given("delete from held where connection = 0"),
        refused().given("update boot set marks = '2001-01-01'; update hw set drained = 1"),
        batch(&line, after_hard_link).given("update boot set marks = '2001-01-01'"),
        refused().given("insert into held values (9002, 'new', 1)"),
        refused().locked("floor"),
    ]
}

fn batch_requests() -> Vec<Case> {
    let admit = |lock, token, answer| batch(&request(9002, 1, lock, token), answer);
    let release = |number| batch(&request(9001, number, "", 0), "o");
    vec![
        release(3).then(IS_RELEASED),
        release(2).then(IS_REGISTERED),
        release(3)
            .given("update session set boot = 7")
            .then(IS_REGISTERED),
        batch(&(request(9002, 3, "a", 5) + &request(9002, 3, "", 0)), "oo").then(IS_REGISTERED),
        batch(&request(9002, 3, "a", 5).repeat(2), "oo").then(IS_REGISTERED),
        batch(&request(9001, 5, "new", 20), "o").then(
            "not exists (select 1 from held where lck = 'a') and not exists (select 1 from added)",
        ),
        admit("a", 4, "-"),
        admit("a", 5, "-").given("update floor set floor = 6"),
        admit("a", 5, "").locked("hw where lck = 'a'"),
        admit("b", 10, "-"),
        admit("b", 11, "a").then("(select token from hw where lck = 'c') = 6"),
        admit("b", 11, "o").given("update hw set token = 0, drained = 0 where lck = 'b'"),
        admit("b", 11, "o")
            .given("update hw set token = 11, drained = 11 where lck = 'b'")
            .then("(select seen_era from hw where lck = 'b') = 2"),
        admit("a", 7, "a").then("(select drained from hw where lck = 'a') = 7"),
        admit("a", 7, "a").then("(select sum(connection) from session where stale) = 9001"),
        admit("a", 7, "a")
            .given("update session set stale = true, at_needed = 6")
            .then("(select max(at_needed) from session) = 6"),
        admit("new", 20, "o")
            .given("insert into held values (9003, 'new', 1)")
            .then(IS_REGISTERED),
    ]
}

/// The sequence number of a binding registration that retains the connection's earlier tickets.
const RETAINING: i64 = (3 << 61) + 6;

fn lookups() -> Vec<Case> {
    let admit = |how: &str, lock: &str, connection: u64, answer| {
        let arguments = format!("'{lock}', '20', 1, {connection}, 1, {RETAINING}, 0");
        call(&format!("{how}({arguments})"), answer)
    };
    let lists_both = "(select group_concat(lck order by place) from listed) = 'a,new'";
    // The procedures of version 6 list nothing, and leave an existing list as it is.
    let mut cases = Vec::new();
    for list in ["", "delete from listed", "update listed set lck = 'other'"] {
        let both = [
            batch(&request(9001, 3, "", 0), "o").then(IS_RELEASED),
            call("give_back(9001, 1, 3, false)", "1").then(IS_RELEASED),
            call("admit('a', '4', 1, 9001, 1, 5, 0)", "stale").then(IS_RELEASED),
            admit("admit", "new", 9001, "ok").then(lists_both),
            admit("admit_more", "new", 9001, "ok").then(lists_both),
            admit("admit", "a", 9001, "advanced").then(
                "(select group_concat(token) from listed join held using (connection, lck)) = '20'",
            ),
        ];
        cases.extend(both.map(|case| case.given(list)));
    }
    for bound in [
        "update held set binding = true",
        "update held set binding = true; update floor set floor = 10;
         delete from hw where lck > ''",
    ] {
        cases.push(batch(&request(9002, 1, "a", 20), "-").given(bound));
        cases.push(admit("admit", "a", 9002, "busy").given(bound));
    }
    // A connection whose ticket is stale registers under the token that has overtaken it.
    let overtaken = admit("admit", "a", 9001, "ok");
    let overtaken = overtaken.given("update hw set token = 20, drained = 20 where lck = 'a'");
    cases.push(overtaken.then("(select token from held where binding) = 20"));
    cases
}

fn remove(marks: &[(&str, u64)], answer: &'static str) -> Case {
    let line = |(lock, token): &(&str, u64)| format!("{token:020}{lock}\n");
    let lines: String = marks.iter().map(line).collect();
    call(&format!("remove_marks('{lines}')"), answer)
}

fn removals() -> Vec<Case> {
    let stays = || remove(&[("b", 6)], "0");
    let orphans = || call("remove_orphans()", "1");
    vec![
        call("marks_after('a', 1)", "b"),
        remove(&[("b", 6)], "1"),
        remove(&[("b", 5), ("", 0)], "0"),
        call(&format!("remove_marks('{:020}b')", 6), "0"),
        stays().given("update hw set seen_era = 2"),
        stays().given("update era set horizon = 5"),
        stays().given("insert into held values (9001, 'b', 6)"),
        stays().given("insert into era values (3, 2, 3, 10)"),
        remove(&[("b", 6), ("c", 6)], "1").locked("hw where lck = 'b'"),
        remove(&[("b", 6)], LOCK_TIMEOUT).locked("hw where lck = ''"),
        orphans().then(IS_RELEASED),
        orphans().locked("session").then(IS_REGISTERED),
        orphans()
            .given(
                "insert into session (connection, boot, carried, number)
                   values (connection_id(), 1, '', 1);
                 insert into held values (connection_id(), 'a', 5);
                 insert into added values (connection_id(), 1, 2, 1, '')",
            )
            .then(IS_REGISTERED),
    ]
}

fn horizons() -> Vec<Case> {
    let raise = || call("raise_horizon(20)", "1");
    let ignored = || raise().then("(select count(*) from era) = 2");
    let is_raised = "(select group_concat(horizon order by one) from era) = '0,10,20'";
    vec![
        raise().then(is_raised),
        raise().given("call raise_horizon(15)").then(is_raised),
        call("raise_horizon(5)", "1")
            .given("call raise_horizon(20)")
            .then(is_raised),
        raise().then("(select seen_era from hw where lck = 'a') = 2 and whole()"),
        raise()
            .given("insert into era values (-1, 7, 7, 0)")
            .then("(select count(*) from era) = 4"),
        call("raise_horizon(20)", LOCK_TIMEOUT).locked("floor"),
        ignored().given(RESTART),
        ignored().given("delete from held where connection = 0"),
        // These cases change the tables' definitions, so they come last.
        raise()
            .given(
                "create table copy like floor; create database app; create table app.era like era",
            )
            .then(is_raised),
        ignored().given("alter table era engine = MEMORY"),
        ignored().given("alter table era engine = InnoDB; alter table floor comment = 'older'"),
    ]
}
