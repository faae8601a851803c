//! A ticket fences its work to the end and no longer, also where the server's answers or the SQL
//! text suggest otherwise. No table here has a guard rule.

use gateway_fixtures::mysql::{CLEAR, MysqlBed, number, run_all, start_server};
use gateway_fixtures::{Running, in_time, until};
use mysql_async::Conn;
use rustix::process::Signal;

use super::conversations::client::{Client, Command, Outcome, Sql};
use super::conversations::statements::{FALSE_ENDS, Syntax};
use super::without_rules::serve;

const WRITE: &str = "update free set n = n + 1 where id = 1";
const MANUAL: &str = "set autocommit = 0";

/// Reads through a cursor, returns two results, and writes once the test releases its named lock.
/// The pause lets a gateway mistake the second result for the answer to a command of its own.
const PROCEDURE: &str = "create procedure fetches() begin
    declare one int; declare c cursor for select id from free; open c; fetch c into one; close c;
    select one; do sleep(0.5); select 2; do get_lock(database(), 60), release_lock(database());
    update free set n = n + 1 where id = one; commit; end";

#[tokio::test]
async fn a_procedure_with_a_cursor_stays_fenced_with_autocommit() {
    let scene = Scene::new().await;
    let opening = [&*scene.ticket(1)];
    scene
        .overtake_procedure(scene.client().await, &opening)
        .await;
}

#[tokio::test]
async fn a_procedure_with_a_cursor_stays_fenced_by_a_start_up_ticket() {
    let scene = Scene::new().await;
    scene.overtake_procedure(scene.holder(1).await, &[]).await;
}

#[tokio::test]
async fn a_procedure_with_a_cursor_stays_fenced_inside_a_transaction() {
    let scene = Scene::new().await;
    let opening = ["begin", &scene.ticket(1)];
    scene
        .overtake_procedure(scene.client().await, &opening)
        .await;
}

#[tokio::test]
async fn a_stopping_gateway_lets_a_procedure_with_a_cursor_finish() {
    let scene = Scene::new().await;
    let mut gateway = scene.bed.gateway_process();
    let connect = || Client::connect(gateway.address, &scene.bed.database, true);
    let (mut caller, mut idle) = (connect().await, connect().await);
    let mut keeper = scene.call_procedure(&mut caller).await;
    scene.until_state(&caller, "User lock").await;
    gateway.signal(Signal::TERM);
    in_time(async { while idle.ask(&Command::Ping).await == Outcome::Done {} }).await;
    run_all(&mut keeper, &["do release_all_locks()"]).await;
    assert_eq!(caller.answer(&call()).await.outcome(), Outcome::Done);
    assert_eq!(gateway.wait(), Some(0));
    assert_eq!(scene.writes().await, 1);
}

#[tokio::test]
async fn no_value_ends_a_ticket_in_any_sql_mode_or_encoding() {
    let scene = Scene::new().await;
    let mut holders = Vec::new();
    for mode in Syntax::modes() {
        for encoding in Syntax::ENCODINGS {
            let (syntax, mut old) = (Syntax { mode, encoding }, scene.client().await);
            let insert = format!("insert into free (id, n) values ({}, 1)", holders.len() + 2);
            let opening = [&syntax.statement(), "start transaction", &scene.ticket(1)];
            succeed(&mut old, &[&opening[..], &[&insert]].concat()).await;
            for value in FALSE_ENDS.iter().flat_map(|text| syntax.disguises(text)) {
                let select = Command::Query(Sql(syntax.encode(&format!("select {value}"))));
                let outcome = old.ask(&select).await;
                assert_eq!(outcome, Outcome::Done, "{syntax:?}: {select:?}");
            }
            holders.push((syntax, old));
        }
    }
    scene.overtake(2).await;
    for (syntax, mut old) in holders {
        assert_ne!(old.query("commit").await, Outcome::Done, "{syntax:?}");
    }
    assert_eq!(scene.writes().await, 0);
}

#[tokio::test]
async fn both_of_two_tickets_before_begin_fence_the_transaction() {
    let scene = Scene::new().await;
    let other = scene.bed.present(&[("other", 1)]);
    for (token, is_first) in [(10, true), (20, false)] {
        let (mut old, job) = (scene.client().await, scene.ticket(token));
        let [first, second] = if is_first {
            [&job, &other]
        } else {
            [&other, &job]
        };
        succeed(&mut old, &[first, second, "begin", WRITE]).await;
        scene.overtake(token + 1).await;
        assert_ne!(old.query("commit").await, Outcome::Done, "{is_first}");
        assert_eq!(scene.writes().await, 0);
    }
}

#[tokio::test]
async fn clearing_the_variable_leaves_a_start_up_ticket_in_force() {
    let scene = Scene::new().await;
    // Flyway clears all user variables in one statement, in any order.
    for (token, clear) in [
        (10, "SET @fence_ticket = NULL"),
        (20, "SET @fence_scope=NULL,@fence_ticket=NULL,@n=NULL"),
        (30, "SET @fence_ticket=NULL,@fence_scope=NULL"),
        (40, CLEAR),
    ] {
        let (mut old, before) = (scene.holder(token).await, scene.writes().await);
        succeed(&mut old, &[clear, WRITE, clear]).await;
        scene.overtake(token + 1).await;
        assert_ne!(old.query(WRITE).await, Outcome::Done, "{clear}");
        // Nor does the statement free a connection whose ticket is stale.
        old.query(clear).await;
        assert_ne!(old.query(WRITE).await, Outcome::Done, "{clear}");
        assert_eq!(scene.writes().await, before + 1);
    }
}

#[tokio::test]
async fn a_yielding_connection_keeps_its_named_locks_or_gets_an_error() {
    let scene = Scene::new().await;
    let mut admin = scene.bed.admin().await;
    let other = scene.bed.present(&[("other", 1)]);
    for (token, next) in [(10, CLEAR), (20, &other), (30, "do 1")] {
        let mut worker = scene.holder(token).await;
        let name = format!("concat(database(), {token})");
        succeed(&mut worker, &[&format!("do get_lock({name}, 0)"), WRITE]).await;
        scene.overtake(token + 1).await;
        let outcome = worker.query(next).await;
        let is_free = number(&mut admin, &format!("select is_free_lock({name})")).await == 1;
        assert!(!is_free || outcome != Outcome::Done, "{next}");
    }
}

#[tokio::test]
async fn without_autocommit_a_temporary_table_does_not_end_a_ticket() {
    // If the binary log records that statement, the server reports an open transaction.
    let scene = Scene::on(MysqlBed::on(start_server(&["--skip-log-bin"]).into()).await).await;
    let create = "CREATE /*!32302 TEMPORARY */ TABLE scratch (id int)";
    scene.overtake_after(create, false).await;
}

#[tokio::test]
async fn without_autocommit_no_procedure_ends_a_ticket() {
    let scene = Scene::new().await;
    let procedures = [
        "create procedure commits() commit",
        "create procedure rolls_back() rollback",
        "create procedure drops() drop table if exists missing",
        "create procedure switches() begin commit; set autocommit = 1; end",
    ];
    run_all(&mut scene.bed.admin().await, &procedures).await;
    let mut holders = Vec::new();
    for call in [
        "call commits()",
        "call rolls_back()",
        "call drops()",
        "call switches()",
        "execute hidden",
    ] {
        let (mut old, prepare) = (scene.client().await, "prepare hidden from 'call commits()'");
        succeed(&mut old, &[MANUAL, prepare, &scene.ticket(1), call]).await;
        holders.push((call, old));
    }
    scene.overtake(2).await;
    for (call, mut old) in holders {
        for sql in [WRITE, WRITE, "commit"] {
            assert_ne!(old.query(sql).await, Outcome::Done, "{call}: {sql}");
        }
    }
    assert_eq!(scene.writes().await, 0);
}

#[tokio::test]
async fn without_autocommit_failing_ddl_does_not_end_a_ticket() {
    for ddl in ["create table broken (", "alter table missing add a int"] {
        Scene::new().await.overtake_after(ddl, true).await;
    }
}

#[tokio::test]
async fn without_autocommit_a_commit_behind_a_failing_insert_does_not_end_a_ticket() {
    let batch = "insert into missing values (1); commit";
    Scene::new().await.overtake_after(batch, true).await;
}

#[tokio::test]
async fn a_successor_spares_a_borrower_whose_prepare_waits_for_an_alter() {
    let scene = Scene::new().await;
    let (mut reader, mut borrower) = (scene.bed.admin().await, scene.client().await);
    let server = ([127, 0, 0, 1], scene.bed.server.port()).into();
    let mut migrator = Client::connect(server, &scene.bed.database, true).await;
    let waiting = "Waiting for table metadata lock";
    let read = ["create table wide (a int)", "begin", "select * from wide"];
    run_all(&mut reader, &read).await;
    let alter = Command::query("alter table wide add column b int");
    migrator.send([&alter]).await;
    scene.until_state(&migrator, waiting).await;

    succeed(&mut borrower, &["begin", &scene.ticket(1), WRITE, "commit"]).await;
    let prepare = Command::Prepare(Sql("select * from wide".into()));
    borrower.send([&prepare]).await;
    scene.until_state(&borrower, waiting).await;
    let other = serve(&scene.bed).await;
    run_all(&mut scene.bed.app(&other).await, &[&scene.ticket(2)]).await;
    run_all(&mut reader, &["commit"]).await;
    assert_eq!(borrower.answer(&prepare).await.outcome(), Outcome::Done);
    succeed(&mut borrower, &[WRITE]).await;
    assert_eq!(scene.writes().await, 2);
}

/// A database with a gateway that has no guard rules.
struct Scene {
    bed: MysqlBed,
    gateway: Running,
}

impl Scene {
    async fn new() -> Scene {
        Scene::on(MysqlBed::new().await).await
    }

    async fn on(bed: MysqlBed) -> Scene {
        let gateway = serve(&bed).await;
        Scene { bed, gateway }
    }

    /// Connects a client that expects an EOF packet behind each list of columns.
    async fn client(&self) -> Client {
        Client::connect(self.gateway.address, &self.bed.database, true).await
    }

    /// Connects such a client with a start-up ticket.
    async fn holder(&self, token: u64) -> Client {
        let (address, ticket) = (self.gateway.address, self.bed.tickets(&[("job", token)]));
        Client::connect_with(address, &self.bed.database, true, Some(&ticket)).await
    }

    fn ticket(&self, token: u64) -> String {
        self.bed.present(&[("job", token)])
    }

    async fn overtake(&self, token: u64) {
        let mut successor = self.bed.app(&self.gateway).await;
        run_all(&mut successor, &[&self.ticket(token)]).await;
    }

    /// Checks that [`PROCEDURE`] has no effect if a successor is admitted while it runs.
    async fn overtake_procedure(&self, mut old: Client, opening: &[&str]) {
        succeed(&mut old, opening).await;
        let mut keeper = self.call_procedure(&mut old).await;
        self.until_state(&old, "User (sleep|lock)").await;
        self.overtake(2).await;
        run_all(&mut keeper, &["do release_all_locks()"]).await;
        let running = format!(
            "select count(*) from information_schema.processlist
             where id = {} and command != 'Sleep'",
            old.id
        );
        until(async || number(&mut keeper, &running).await == 0).await;
        assert_eq!(self.writes().await, 0);
        let outcome = old.answer(&call()).await.outcome();
        let is_told = matches!(outcome, Outcome::Closed | Outcome::Refused(_));
        assert!(is_told, "{outcome:?}");
    }

    /// Checks that a ticket still counts after the first statement of a transaction.
    async fn overtake_after(&self, statement: &str, fails: bool) {
        let mut old = self.client().await;
        succeed(&mut old, &[MANUAL, &self.ticket(1)]).await;
        match old.query(statement).await {
            Outcome::Failed(_) if fails => {}
            Outcome::Done if !fails => {}
            outcome => panic!("{statement}: {outcome:?}"),
        }
        succeed(&mut old, &[WRITE]).await;
        self.overtake(2).await;
        assert_ne!(old.query("commit").await, Outcome::Done, "{statement}");
        assert_eq!(self.writes().await, 0);
    }

    /// Starts [`PROCEDURE`], and returns the connection that holds its named lock.
    async fn call_procedure(&self, caller: &mut Client) -> Conn {
        let mut keeper = self.bed.admin().await;
        run_all(&mut keeper, &[PROCEDURE, "do get_lock(database(), 0)"]).await;
        caller.send([&call()]).await;
        keeper
    }

    /// Waits until the server's state for a client matches a regular expression.
    async fn until_state(&self, client: &Client, state: &str) {
        let mut admin = self.bed.admin().await;
        let sql = format!(
            "select count(*) from information_schema.processlist
             where id = {} and state regexp '{state}'",
            client.id
        );
        until(async || number(&mut admin, &sql).await == 1).await;
    }

    /// Returns the number of committed writes, once no transaction holds their rows.
    async fn writes(&self) -> i64 {
        let sum = "select cast(sum(n) as signed) from free for update";
        number(&mut self.bed.admin().await, sum).await
    }
}

fn call() -> Command {
    Command::query("call fetches()")
}

async fn succeed(client: &mut Client, statements: &[&str]) {
    for sql in statements {
        assert_eq!(client.query(sql).await, Outcome::Done, "{sql}");
    }
}
