//! `gateway dev --postgres` without guard rules, with `psql` under `lockd lock` and the example for
//! sqlx.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use gateway_fixtures::released::captured;
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::trial::Trial;
use gateway_fixtures::{Connection, Database, Fixture, GatewayConfig, PATIENCE, run_gateway};
use lockd_testbed::process::Process;
use lockd_testbed::{Server, postgres};

const GATEWAY: &str = env!("CARGO_BIN_EXE_gateway");

const INVENTORY: &str = "select nspname::text from pg_namespace where nspname !~ '^pg_' \
                         union all select rolname from pg_roles \
                         union all select evtname from pg_event_trigger order by 1";

struct Dev {
    process: Process,
    cell: String,
    url: String,
}

impl Dev {
    fn start(server: &Server) -> Dev {
        Dev::start_with(server, &[])
    }

    fn start_with(server: &Server, flags: &[&str]) -> Dev {
        let mut process = spawn(dev(&server.url("postgres", "postgres")).args(flags));
        let first = process.read_line(PATIENCE).unwrap();
        let cell = first.split(' ').find(|it| it.ends_with("client.toml"));
        let second = process.read_line(PATIENCE).unwrap();
        let address = second.strip_prefix("listening on ").unwrap();
        Dev {
            process,
            cell: cell.unwrap().to_owned(),
            url: format!("postgres://postgres@{address}/postgres"),
        }
    }

    /// Starts `psql` under the lock `job`, with its statements on standard input.
    fn psql(&self) -> Process {
        let mut lockd = Command::new(Path::new(GATEWAY).with_file_name("lockd"));
        lockd.args(["lock", "job", "--ttl=2s", "--on-lost=ignore"]);
        let with_ticket = r#"PGOPTIONS="-c fence.ticket=$LOCKD_TICKET" exec "$0" "$@""#;
        lockd.args(["--config", &self.cell, "--", "sh", "-c", with_ticket]);
        lockd.arg(postgres::programs().unwrap().join("psql"));
        spawn(lockd.args(["-XAtq", "--set=ON_ERROR_STOP=1", &self.url]))
    }

    /// Stops the gateway, and returns its messages.
    fn stop(mut self) -> String {
        self.process.ask_to_stop().unwrap();
        String::from_utf8(self.process.output(PATIENCE).unwrap().stderr).unwrap()
    }
}

fn dev(url: &str) -> Command {
    let mut command = Command::new(GATEWAY);
    command.args(["dev", "--listen=127.0.0.1:0", "--postgres", url]);
    command.env("RUST_LOG", "warn");
    command
}

fn spawn(command: &mut Command) -> Process {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    Process::spawn_without_log("the program", command.stderr(Stdio::piped())).unwrap()
}

/// Gives a program its last line of input, and waits for its end.
fn finish(mut process: Process, line: &str) -> Output {
    process.tell(line).unwrap();
    process.close_input();
    process.output(PATIENCE).unwrap()
}

async fn column(server: &Server, query: &str) -> Vec<String> {
    let admin = Connection::open(&server.url("postgres", "postgres")).await;
    admin.unwrap().run(query).await
}

#[tokio::test]
async fn an_unchanged_program_is_fenced_in_each_run_and_uninstall_leaves_nothing() {
    let server = postgres::start(&Default::default()).unwrap();
    column(&server, "create table notes (note text)").await;
    let before = column(&server, INVENTORY).await;
    // The second run has a new cell, and finds the marks of the first.
    for _ in 0..2 {
        let gateway = Dev::start(&server);
        let mut paused = gateway.psql();
        paused
            .tell("insert into notes values ('first') returning note;")
            .unwrap();
        assert_eq!(paused.read_line(PATIENCE).unwrap(), "first");
        paused.pause().unwrap();
        let next = finish(gateway.psql(), "insert into notes values ('next');");
        assert!(next.status.success(), "{next:?}");
        paused.resume().unwrap();
        let late = finish(paused, "insert into notes values ('late');");
        assert!(!late.status.success(), "{late:?}");
        let mut request = Connection::open(&gateway.url).await.unwrap();
        request.run("insert into notes values ('request')").await;
        let notes = column(&server, "delete from notes returning note").await;
        assert_eq!(notes, ["first", "next", "request"]);
        let said = gateway.stop();
        let cells = "select concat(obj_description('fence.rows_list_cell'::regproc, 'pg_proc'))";
        assert_eq!(column(&server, cells).await, [""]);
        for name in column(&server, INVENTORY).await {
            assert!(
                before.contains(&name) || said.contains(&name),
                "{name}: {said}"
            );
        }
        assert!(said.contains("--uninstall"), "{said}");
    }
    assert_eq!(clean_up(&server.url("postgres", "postgres")).0, Some(0));
    assert_eq!(column(&server, INVENTORY).await, before);
}

/// Sends a request of its page to a `lockd console` without flags, and returns the answer.
fn ask_console(directory: &Path, config: &str, body: &str) -> serde_json::Value {
    let mut lockd = Command::new(Path::new(GATEWAY).with_file_name("lockd"));
    lockd.arg("console").current_dir(directory);
    let mut console = spawn(lockd.env("LOCKD_CONFIG", config));
    let line = console.read_line(PATIENCE).unwrap();
    let url = line.strip_prefix("open http://").unwrap();
    let (address, key) = url.split_once("/#").unwrap();
    let head = format!("POST /ask HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {key}");
    let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let (mut stream, mut answer) = (TcpStream::connect(address).unwrap(), String::new());
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_to_string(&mut answer).unwrap();
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    serde_json::from_str(body).unwrap()
}

/// Checks that the console shows the fence with a client's and with the operator's configuration,
/// and that it breaks the lock `job` with the client's.
fn check_console(directory: &Path, client: &str, operator: &str) {
    for config in [client, operator] {
        let lock = ask_console(directory, config, r#"{"ask":"lock","name":"job"}"#);
        assert_eq!(lock["holders"][0]["fencing"]["state"], "admitted", "{lock}");
    }
    let request = r#"{"ask":"break","name":"job","reason":"a trial","now":true}"#;
    let broken = ask_console(directory, client, request);
    assert_eq!(broken["moved"], true, "{broken}");
}

/// Starts `psql` with a login under the lock `job`, and waits until it has connected.
fn log_in(config: &Path, url: &str) -> Process {
    let mut lockd = Command::new(Path::new(GATEWAY).with_file_name("lockd"));
    lockd.args(["lock", "job", "--ttl=5m", "--wait=1m", "--login=URL"]);
    lockd.args(["--", "sh", "-c", r#"exec "$0" -XAtq "$URL""#]);
    lockd.arg(postgres::programs().unwrap().join("psql"));
    let mut psql = spawn(lockd.env("LOCKD_CONFIG", config).env("URL", url));
    psql.tell("select 'connected';").unwrap();
    assert_eq!(psql.read_line(PATIENCE).unwrap(), "connected");
    psql
}

#[test]
fn the_console_shows_the_fence_and_breaks_locks_of_a_foreground_and_a_background_gateway() {
    let server = postgres::start(&Default::default()).unwrap();
    let gateway = Dev::start(&server);
    let psql = log_in(Path::new(&gateway.cell), &gateway.url);
    let operator = gateway.cell.replace("/client/", "/operator/");
    check_console(Path::new("/"), &gateway.cell, &operator);
    psql.output(PATIENCE).unwrap();
    gateway.stop();

    // The socket's absolute path is too long in this directory.
    let deep = "d".repeat(120);
    let direct = server.url("postgres", "postgres");
    let start = r#"gateway dev --postgres "$DIRECT" --listen 127.0.0.1:0 --background"#;
    let start = format!("mkdir {deep}; ln -s {deep}/.lockd-dev .; cd {deep}; {start}");
    let trial = Trial::start(server, direct, &start);
    let home = trial.directory.path().join(deep);
    let psql = log_in(&home.join("client.toml"), &trial.run("printf %s $FENCED").1);
    check_console(&home, "client.toml", ".lockd-dev/operator/client.toml");
    psql.output(PATIENCE).unwrap();
}

#[tokio::test]
async fn dev_without_rules_leaves_an_installed_fence_alone() {
    let bed = Fixture::new(Database::Postgres).await;
    let refused = spawn(&mut dev(&bed.admin_url()));
    let refused = refused.output(PATIENCE).unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("already has a fence"), "{said}");
    let mut app = bed.app(bed.server.address()).await;
    assert_eq!(app.refusal("update orders set v = 'x'").await.code, "FN002");
}

#[tokio::test]
async fn dev_names_the_reason_for_keeping_an_earlier_trials_fence() {
    let server = postgres::start(&Default::default()).unwrap();
    column(&server, "create role app login").await;
    column(&server, "create table notes (note text)").await;
    let refusal_for = |user| {
        let refused = spawn(&mut dev(&server.url(user, "postgres")));
        let refused = refused.output(PATIENCE).unwrap();
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        String::from_utf8(refused.stderr).unwrap()
    };
    Dev::start(&server).stop();
    let said = refusal_for("app");
    assert!(said.contains("a trial that ran as another user"), "{said}");

    Dev::start_with(&server, &["--guard=public.notes=notes"]).stop();
    let said = refusal_for("postgres");
    assert!(said.contains("a fence with guard rules, which"), "{said}");
}

/// Runs `gateway dev --uninstall`, and returns its exit code and error message.
fn clean_up(url: &str) -> (Option<i32>, String) {
    let output = dev(url).arg("--uninstall").output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    (output.status.code(), said)
}

#[tokio::test]
async fn dev_removes_no_fence_that_is_in_use_or_that_install_has_adopted() {
    let server = postgres::start(&Default::default()).unwrap();
    let url = server.url("postgres", "postgres");
    let trial = Dev::start(&server);
    let (code, said) = clean_up(&url);
    assert!(
        code == Some(2) && said.contains("still connected"),
        "{said}"
    );

    // Even with the trial's own role, the fence is no longer the trial's.
    let directory = tempfile::tempdir().unwrap();
    let file = GatewayConfig::new(&url).write(&directory);
    // The trial has not asked about backups, so this counts as the first installation.
    column(&server, "create user backup").await;
    assert_eq!(run_gateway(&["install"], &file).0, Some(1));
    let prepared = ["install", "--backups-prepared"];
    assert_eq!(run_gateway(&prepared, &file).0, Some(0));
    let (code, said) = clean_up(&url);
    assert!(
        code == Some(2) && said.contains("not from a trial"),
        "{said}"
    );

    let note = "still connected (postgres at 127.0.0.1)";
    expect_gateway(&["uninstall"], &file, 0, note);
    trial.stop();
}

#[tokio::test]
async fn dev_recognises_a_released_trial_by_its_role() {
    let bed = super::installing::bare_bed().await;
    let (admin, url) = (bed.admin().await, bed.admin_url());
    let by_install = captured("postgres_0.4.0");
    let by_trial = by_install.replace("'fence_gateway'", "'postgres'");
    for (scripts, code) in [(&[&*by_trial][..], 0), (&[&by_trial, by_install], 2)] {
        for script in scripts {
            admin.batch_execute(script).await.unwrap();
        }
        let (actual, said) = clean_up(&url);
        assert_eq!(actual, Some(code), "{said}");
        let is_kept = admin.batch_execute("table fence.hw").await.is_ok();
        assert_eq!(is_kept, code != 0);
    }
}

#[tokio::test]
#[ignore = "builds crates that nothing else here needs"]
async fn the_sqlx_example_sends_each_mail_once_despite_a_paused_holder() {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/rust");
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("mail-queue");
    let mut cargo = Command::new("cargo");
    cargo
        .args(["build", "--quiet", "--target-dir"])
        .arg(&target);
    assert!(cargo.current_dir(sources).status().unwrap().success());
    let server = postgres::start(&Default::default()).unwrap();
    let gateway = Dev::start(&server);
    let start = |url: &str, arguments: &str| {
        let mut example = Command::new(target.join("debug/mail-queue"));
        example
            .env("DATABASE_URL", url)
            .env("LOCKD_CONFIG", &gateway.cell);
        spawn(example.args(arguments.split(' ')))
    };
    let run = |arguments| {
        let output = start(&gateway.url, arguments).output(PATIENCE).unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    run("init");
    run("enqueue ada");
    let direct = start(&server.url("postgres", "postgres"), "send");
    let direct = direct.output(PATIENCE).unwrap();
    assert!(
        String::from_utf8_lossy(&direct.stderr).contains("no gateway"),
        "{direct:?}"
    );

    let mut paused = start(&gateway.url, "send --confirm");
    assert!(paused.read_line(PATIENCE).unwrap().ends_with("ada"));
    paused.pause().unwrap();
    run("enqueue bob");
    assert_eq!(run("send"), "sent to ada\nsent to bob\n");
    paused.resume().unwrap();
    let late = finish(paused, "");
    assert!(!late.status.success() && late.stdout.is_empty(), "{late:?}");
    let tokens = column(&server, "select distinct sent_under::text from mails").await;
    assert_eq!(tokens.len(), 1, "{tokens:?}");
    gateway.stop();
}
