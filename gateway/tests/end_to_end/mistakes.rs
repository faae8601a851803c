//! Ordinary mistakes of users and operators are refused or reported, and do no damage in silence.

use std::net::SocketAddr;

use gateway_fixtures::mysql::{is_mysql, require_mariadb};
use gateway_fixtures::redis::{Client, command};
use gateway_fixtures::{Connection, Database, Fixture, connect, refused, start_gateway};
use gateway_mysql::check::check;
use gateway_mysql::config::MysqlConfig;

const WRITE: &str = "insert into free (id) values (77)";
const WRITES: &str = "select count(*) from free where id = 77";

async fn assert_empty_ticket(app: &mut Connection, statement: &str) {
    let refusal = app.refusal(statement).await;
    assert!(
        refusal.code == "FN005" && refusal.contains("ticket is empty"),
        "{statement}: {refusal}"
    );
}

#[tokio::test]
async fn an_empty_first_ticket_fails_its_transaction_on_postgresql() {
    let fixture = Fixture::new(Database::Postgres).await;
    let gateway = fixture.gateway().await;
    let mut app = fixture.app(gateway.address).await;
    // Earlier transactions with tickets make no difference.
    let tickets = fixture.tickets(&[("job", 5)]);
    app.transact(&tickets, &[]).await.unwrap();
    for ticket in ["", " "] {
        for statement in [
            format!("set local fence.ticket = '{ticket}'"),
            format!("select set_config('fence.ticket', '{ticket}', true)"),
        ] {
            app.run("begin").await;
            assert_empty_ticket(&mut app, &statement).await;
            assert_eq!(app.refusal(WRITE).await.code, "25P02");
            app.run("commit").await;
            assert_empty_ticket(&mut app, &format!("begin; {statement}; {WRITE}; commit")).await;
            app.run("rollback").await;
        }
    }
    assert_eq!(fixture.sql(WRITES).await, ["0"]);
}

#[tokio::test]
async fn an_empty_or_null_parameter_is_no_ticket_on_postgresql() {
    let fixture = Fixture::new(Database::Postgres).await;
    let gateway = fixture.gateway().await;
    let app = connect(&fixture.url("app", gateway.address)).await;
    let present = "select set_config('fence.ticket', $1, true)";
    let valid = fixture.tickets(&[("job", 5)]);
    for ticket in [None, Some(valid.as_str()), None, Some(""), Some(" ")] {
        app.batch_execute("begin").await.unwrap();
        let presented = app.execute(present, &[&ticket]).await;
        let code = presented.as_ref().err().and_then(|it| it.code());
        let is_valid = ticket == Some(&valid);
        assert_eq!(code.map(|it| it.code()), (!is_valid).then_some("FN005"));
        assert_eq!(app.batch_execute(WRITE).await.is_ok(), is_valid);
        app.batch_execute("rollback").await.unwrap();
    }
}

#[tokio::test]
async fn tickets_can_be_withdrawn_and_cleared_on_postgresql() {
    let fixture = Fixture::new(Database::Postgres).await;
    let gateway = fixture.gateway().await;
    let mut app = fixture.app(gateway.address).await;
    let (present, withdraw) = (fixture.present(&[("job", 5)]), fixture.present(&[]));
    app.run_all(&["begin", &present, &withdraw, &withdraw, "commit"])
        .await;
    for clear in [
        "set fence.ticket = ''",
        "set local fence.ticket to default",
        "reset fence.ticket",
        "reset all",
    ] {
        app.run_all(&[clear, "begin", clear, WRITE, "rollback"])
            .await;
    }
}

#[tokio::test]
async fn the_statement_after_a_lone_ticket_is_refused_on_postgresql() {
    let fixture = Fixture::new(Database::Postgres).await;
    let gateway = fixture.gateway().await;
    let ticket = fixture.tickets(&[("job", 5)]);
    let (local, call) = (
        fixture.present(&[("job", 5)]),
        "select set_config('fence.ticket', $1, true)",
    );
    let app = connect(&fixture.url("app", gateway.address)).await;
    let forms = [
        local.clone(),
        call.replace("$1", &format!("'{ticket}'")),
        call.into(),
    ];
    let present = async |form: &str| match form == call {
        true => app.execute(form, &[&ticket]).await.map(drop).unwrap(),
        false => app.batch_execute(form).await.unwrap(),
    };
    let prepared = app.prepare(WRITE).await.unwrap();
    for form in &forms {
        present(form).await;
        let (code, message) = refused(app.batch_execute(WRITE).await);
        assert!(code == "FN005" && message.contains("BEGIN"), "{message}");
        present(form).await;
        assert_eq!(refused(app.execute(&prepared, &[]).await).0, "FN005");
        assert_eq!(fixture.sql(WRITES).await, ["0"]);
        // A ticket that shares its implicit transaction has fenced that, and nothing is owed.
        let with_work = format!("{local}; select 1");
        for next in ["begin; select 1; rollback", &with_work] {
            present(form).await;
            app.batch_execute(next).await.unwrap();
            app.batch_execute("select 1").await.unwrap();
        }
    }
}

#[tokio::test]
async fn the_scope_shows_whether_a_ticket_applies_on_postgresql() {
    let fixture = Fixture::new(Database::Postgres).await;
    let gateway = fixture.gateway().await;
    let ticket = fixture.tickets(&[("job", 5)]);
    let present = format!("select set_config('fence.ticket', '{ticket}', true)");
    let mut app = fixture.app(gateway.address).await;
    let mut direct = fixture.app(fixture.server.address()).await;
    let is_fenced = async |connection: &mut Connection, opening: &str| {
        connection.run_all(&[opening, &present]).await;
        let scope = connection.try_run("show fence.scope").await;
        scope.is_ok_and(|it| it == ["transaction"])
    };
    assert!(is_fenced(&mut app, "begin").await);
    app.run("commit").await;
    assert_ne!(app.run("show fence.scope").await, ["transaction"]);
    assert!(!is_fenced(&mut direct, "begin").await);
}

#[tokio::test]
async fn work_after_an_empty_first_ticket_is_refused_in_mysql() {
    let fixture = Fixture::new(Database::Mysql).await;
    let gateway = fixture.gateway().await;
    let mut cases = vec![
        ("set autocommit = 1", "''"),
        ("set autocommit = 1", "' '"),
        ("set autocommit = 0", "' '"),
        ("begin", "' '"),
        ("begin", "''"),
        ("begin", "NULL"),
    ];
    if !is_mysql() {
        cases.extend(["set autocommit = 1", "set autocommit = 0"].map(|it| (it, "NULL")));
    }
    for (opening, value) in cases {
        let mut app = fixture.app(gateway.address).await;
        app.run(opening).await;
        let statement = format!("SET @fence_transaction_ticket = {value}");
        // A repetition must not lift the refusal.
        assert_empty_ticket(&mut app, &statement).await;
        assert_empty_ticket(&mut app, &statement).await;
        assert_eq!(app.refusal(WRITE).await.code, "FN002", "{opening}: {value}");
        app.run_all(&["rollback", "begin", WRITE, "rollback"]).await;
    }
    assert_eq!(fixture.sql(WRITES).await, ["0"]);
}

#[tokio::test]
async fn earlier_tickets_excuse_no_empty_one_after_begin_in_mysql() {
    let fixture = Fixture::new(Database::Mysql).await;
    let gateway = fixture.gateway().await;
    let mut app = fixture.app(gateway.address).await;
    let tickets = fixture.tickets(&[("job", 5)]);
    for value in ["''", "NULL", "NULL, @a = 1"] {
        app.transact(&tickets, &[]).await.unwrap();
        app.run("begin").await;
        assert_empty_ticket(
            &mut app,
            &format!("set @fence_transaction_ticket = {value}"),
        )
        .await;
        assert_eq!(app.refusal(WRITE).await.code, "FN002", "{value}");
        app.run("rollback").await;
    }
    assert_eq!(fixture.sql(WRITES).await, ["0"]);
}

#[tokio::test]
async fn wrapped_pools_and_flyway_can_clear_tickets_in_mysql() {
    const NULL: &str = "SET @fence_transaction_ticket=NULL";
    let fixture = Fixture::new(Database::Mysql).await;
    let gateway = fixture.gateway().await;
    let (present, withdraw) = (fixture.present(&[("job", 5)]), fixture.present(&[]));
    let scripts: [&[&str]; 6] = [
        &[&present, "select 1", &withdraw],
        &[&present, "select 1", "set autocommit = 0", NULL],
        &["SET @a=NULL,@fence_transaction_ticket=NULL"],
        &["set @fence_ticket = ''", "set @fence_ticket = null"],
        &["begin", &present, &withdraw],
        &["set autocommit = 0", &withdraw],
    ];
    for script in scripts {
        let mut app = fixture.app(gateway.address).await;
        app.run_all(script).await;
        app.run_all(&["delete from free", "rollback"]).await;
    }
    let of_order = fixture.present(&[("orders/1", 5)]);
    let still_fenced = ["begin", &of_order, NULL, "delete from orders", "rollback"];
    let mut app = fixture.app(gateway.address).await;
    app.run_all(&still_fenced).await;
    // After an interruption, Python's pool ignores the answer to its withdrawal, and sends a probe.
    let mut app = fixture.app(gateway.address).await;
    assert_empty_ticket(&mut app, &withdraw).await;
    app.run_all(&["SELECT 'lockd'", WRITE]).await;
}

#[tokio::test]
async fn check_names_the_global_privileges_of_roles_mariadb_only() {
    require_mariadb("MySQL lists its roles as accounts");
    let fixture = Fixture::alone(Database::Mysql).await;
    let privileges = "ALTER, ALTER ROUTINE, BINLOG REPLAY, CREATE, CREATE ROUTINE, CREATE \
        TEMPORARY TABLES, DELETE, DELETE HISTORY, DROP, EXECUTE, INSERT, SET USER, SUPER, TRIGGER, \
        UPDATE, SELECT";
    let mut admin = fixture.admin().await;
    for (number, privilege) in privileges.split(", ").enumerate() {
        for (kind, name) in [("role", "r"), ("user", "u")] {
            admin.run(&format!("create {kind} {name}{number}")).await;
            let grant = format!("grant {privilege} on *.* to {name}{number}");
            admin.run(&grant).await;
        }
    }
    let config = fixture
        .config()
        .upstream
        .get::<MysqlConfig>()
        .unwrap()
        .clone();
    let findings = check(&config).await.unwrap();
    let of = |grantee: String| {
        let said = findings.iter().map(|it| it.what.strip_prefix(&grantee));
        Vec::from_iter(said.flatten())
    };
    for (number, privilege) in privileges.split(", ").enumerate() {
        let of_role = of(format!("'r{number}' "));
        assert_eq!(of_role, of(format!("'u{number}'@'%' ")), "{privilege}");
        assert_eq!(of_role.is_empty(), privilege == "SELECT", "{privilege}");
    }
    let remedies = findings.iter().filter_map(|it| it.remedy.as_deref());
    let revocations = remedies.filter_map(|it| it.split_once("administrator: "));
    for (_, revocation) in
        revocations.filter(|(_, it)| it.contains(" from 'r") && !it.contains('@'))
    {
        admin.run(revocation).await;
    }
    let left = check(&config).await.unwrap();
    let is_of_role = |what: &str| what.starts_with("'r") && !what.starts_with("'root'");
    assert!(!left.iter().any(|it| is_of_role(&it.what)), "{left:#?}");
}

/// Sends a login with a PROXY header that names the client's address, and returns the reply.
async fn log_in_from(client: &str, gateway: SocketAddr, login: &[u8]) -> String {
    let mut connection = Client::connect(gateway).await;
    let header = format!("PROXY TCP4 {client} 127.0.0.1 9 9\r\n");
    connection.send(&[header.as_bytes(), login].concat()).await;
    connection.reply().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_user_without_a_password_serves_only_local_clients() {
    let fixture = Fixture::new(Database::Redis).await;
    let users = ["ACL SETUSER app nopass", "ACL SETUSER reader on nopass"];
    fixture.admin().await.run_all(&users).await;
    let settings = fixture
        .settings()
        .with("proxy_protocol_from = ['127.0.0.1']");
    let gateway = start_gateway(&settings.write(&fixture.dir));
    for login in [
        command(&["AUTH", "app", "x"]),
        command(&["auth", "reader", ""]),
        command(&["HELLO", "2", "SETNAME", "n", "AUTH", "app", "x"]),
        b"AUTH \"app\" x\r\n".to_vec(),
        b"AUTH app ''\r\n".to_vec(),
    ] {
        let said = log_in_from("192.0.2.7", gateway.address, &login).await;
        assert!(
            said.starts_with("-DENIED") && said.contains("another machine"),
            "{said}"
        );
        let said = log_in_from("127.0.0.1", gateway.address, &login).await;
        assert!(!said.starts_with('-'), "{said}");
    }
    let login = command(&["AUTH", "root", "root"]);
    assert_eq!(
        log_in_from("192.0.2.7", gateway.address, &login).await,
        "+OK"
    );
}
