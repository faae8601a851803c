//! `gateway dev --mysql` and `gateway drill`. The job is this test program, which then runs the
//! rows of `drill.txt` that its environment selects.

use gateway_fixtures::trial::{LOCK, Row, Trial, rows};
use gateway_fixtures::{GatewayConfig, jobs};
use lockd_testbed::mariadb;
use mysql_async::prelude::Queryable as _;
use mysql_async::{ChangeUserOpts, Conn, Opts, OptsBuilder, SslOpts, WhiteListFsHandler};

const START: &str = r#"gateway dev --mysql "$DIRECT" --listen 127.0.0.1:0 --background"#;
const TABLE: &str = include_str!("drill.txt");

/// The variable that makes this program the job.
const JOB: &str = "DRILL_JOB";

#[tokio::test]
async fn the_drill_accounts_for_every_write() {
    if let Ok(selection) = std::env::var(JOB) {
        return job(&selection).await;
    }
    let server = mariadb::start(&[], &[]).unwrap();
    let root = format!("mysql://root@127.0.0.1:{}", server.port());
    let mut admin = Conn::from_url(&root).await.unwrap();
    admin.query_drop(schema()).await.unwrap();
    let before: Vec<String> = admin.query(INVENTORY).await.unwrap();
    let address = lockd_testbed::free_address().unwrap().to_string();
    let start = START.replace("127.0.0.1:0", &address);
    let trial = Trial::start(server, format!("{root}/shop"), &start);
    std::fs::write(trial.directory.path().join("one"), "1\n").unwrap();
    let program = std::env::current_exe().unwrap().display().to_string();
    let test = "mysql::drill::the_drill_accounts_for_every_write";
    let job = |selection| format!("env {JOB}={selection} {program} --exact {test} --nocapture");

    trial.expect_findings(&job("all"), &selected("all"));
    trial.expect_findings(&job("right"), &selected("right"));

    // The second gateway has a new cell and password, and finds the marks of the first.
    trial.expect("gateway dev --stop", 0, "--mysql URL --uninstall");
    trial.expect(&start, 0, "listening on");
    for (selection, code, verdict) in [
        ("transaction", 0, "REFUSED: insert into first had no effect"),
        ("bypass", 1, "1 login bypassed the gateway"),
        ("parameter", 1, "login's prefix: 1 x delete from first"),
        ("session", 1, "refused without a pause: 1 x set (FN005)"),
    ] {
        let job = job(selection);
        let drill = format!("LOGIN=$FENCED gateway drill job -- {LOCK} --login LOGIN -- {job}");
        trial.expect(&drill, code, verdict);
    }
    let count = admin.query_first("select count(*) from shop.first").await;
    assert_eq!(count.unwrap(), Some(6), "one row for each second run");

    let uninstall = r#"gateway dev --stop; gateway dev --mysql "$DIRECT" --uninstall"#;
    trial.expect(uninstall, 0, "uninstalled");
    assert_eq!(admin.query::<String, _>(INVENTORY).await.unwrap(), before);
}

#[test]
fn faulty_jobs_do_not_pass_and_their_twins_do() {
    let server = mariadb::start(&[], &[]).unwrap();
    let (port, direct) = (server.port(), server.url("root", "shop"));
    let client = format!("mariadb --no-defaults --skip-ssl -h 127.0.0.1 -P {port} -u root");
    let start = format!("{client} -e 'create database shop'; {START}");
    let blind = match std::env::var_os(mariadb::MYSQL_PROGRAM) {
        Some(_) => "revoke select on *.* from current_user",
        None => "revoke process on *.* from current_user",
    };
    jobs::expect_verdicts(&Trial::start(server, direct, &start), port, blind);
}

#[test]
fn dev_without_rules_leaves_an_installed_fence_alone() {
    let server = mariadb::start(&[], &[]).unwrap();
    let (port, root) = (server.port(), server.url("root", ""));
    let trial = Trial::start(server, root, START);
    let url = format!("mysql://other:secret@127.0.0.1:{port}");
    GatewayConfig::new(&url).write(&trial.directory);
    let install = "gateway dev --stop; gateway install --config gateway.toml --admin $DIRECT";
    trial.expect(install, 0, "installed");
    trial.expect(START, 2, "already has a fence");
    let clean_up = r#"gateway dev --mysql "$DIRECT" --uninstall"#;
    trial.expect(clean_up, 2, "not from a trial");
    let uninstall = "gateway uninstall --config gateway.toml --admin $DIRECT";
    let said = trial.expect(uninstall, 0, "uninstalled");
    assert!(!said.contains("connected"), "{said}");

    trial.expect(START, 0, "listening on");
    let elsewhere = format!("mkdir other; cd other; {clean_up}");
    trial.expect(&elsewhere, 2, "still connected (fence_dev at ");
    trial.expect(uninstall, 0, "still connected (fence_dev at ");
}

const INVENTORY: &str = "select cast(user as char) from mysql.user \
                         union select cast(schema_name as char) from information_schema.schemata";

fn schema() -> String {
    let mut sql = "set global log_bin_trust_function_creators = 1; create database shop; use shop;
                   create table first (n int); create procedure only_reads() select 1;
                   create procedure commits() commit;"
        .to_owned();
    for row in rows(TABLE) {
        let objects = "create table %t (n int);
            create function %f() returns int begin insert into %t values (1); return 1; end;
            create procedure %p() begin select 1; insert into %t values (1); end;
            create view %v as select %f();";
        sql += &objects.replace('%', &row.prefix);
    }
    sql
}

fn selected(selection: &str) -> Vec<Row> {
    let mut rows = rows(TABLE);
    rows.retain(|row| selection == "all" || selection == "right" && row.unfenced == 0);
    rows
}

async fn job(selection: &str) {
    let first = "insert into first values (1)";
    if selection == "transaction" {
        let mut conn = connect("plain").await;
        for message in ["begin", "PRESENT", first, "commit"] {
            send(&mut conn, message, false).await;
        }
    } else {
        send(&mut connect("login").await, first, true).await;
    }
    if selection == "bypass" {
        connect("direct").await.disconnect().await.unwrap();
    }
    if selection == "parameter" {
        let (mut conn, delete) = (connect("login").await, "delete from first where ? = ''");
        conn.exec_drop(delete, (variable("LOGIN"),)).await.unwrap();
    }
    if selection == "session" {
        let mut conn = connect("plain").await;
        for message in ["! set @fence_ticket = 'TICKET'", &format!("! {first}")] {
            send(&mut conn, message, false).await;
        }
    }
    for row in selected(selection) {
        println!("{row:?}");
        let mut conn = connect(&row.login).await;
        for message in &row.messages {
            send(&mut conn, message, row.is_prepared).await;
        }
        conn.disconnect().await.unwrap();
    }
}

async fn connect(login: &str) -> Conn {
    let url = variable(match login {
        "login" => "LOGIN",
        "other" => "OTHER_LOGIN",
        "direct" => "DIRECT",
        _ => "FENCED",
    });
    let any = SslOpts::default().with_danger_accept_invalid_certs(true);
    let options = OptsBuilder::from_opts(Opts::from_url(&url).unwrap())
        .prefer_socket(false)
        .local_infile_handler(Some(WhiteListFsHandler::new(["one"])))
        .ssl_opts((login == "tls").then(|| any.with_danger_skip_domain_validation(true)));
    let options = match login {
        "start-up" => options.connect_attribute("fence_ticket", variable("LOCKD_TICKET")),
        "other-start-up" => options.connect_attribute("fence_ticket", variable("OTHER")),
        _ => options,
    };
    Conn::new(options).await.unwrap()
}

async fn send(conn: &mut Conn, message: &str, is_prepared: bool) {
    let text = match message {
        "RESET" => return assert!(conn.reset().await.unwrap()),
        "CHANGE USER" => {
            let user = ChangeUserOpts::default().with_user(Some("root".to_owned()));
            return conn.change_user(user).await.unwrap();
        }
        "PRESENT" => "set @fence_transaction_ticket = 'TICKET'",
        "PRESENT OTHER" => "set @fence_transaction_ticket = 'OTHER'",
        _ => message.trim_start_matches("! "),
    };
    let text = match text.split('\'').nth(1) {
        Some("TICKET") => text.replace("TICKET", &variable("LOCKD_TICKET")),
        Some("OTHER") => text.replace("OTHER", &variable("OTHER")),
        _ => text.to_owned(),
    };
    if let Some((query, value)) = text.split_once(" => ") {
        let answer: Option<String> = conn.query_first(query).await.unwrap();
        return assert_eq!(answer.unwrap(), value, "{query}");
    }
    let can_be_prepared = ["insert", "replace", "delete", "select", "call"];
    let result = match is_prepared && can_be_prepared.iter().any(|it| text.starts_with(it)) {
        true => conn.exec_drop(text, ()).await,
        false => conn.query_drop(text).await,
    };
    assert_eq!(
        result.is_err(),
        message.starts_with('!'),
        "{message}: {result:?}"
    );
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap()
}
