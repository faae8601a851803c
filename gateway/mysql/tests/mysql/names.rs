//! Unusual and misspelt names in a configuration, as `gateway check` and the list of refusals see
//! them.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::sync::Arc;

use gateway_core::telemetry::findings::Severity;
use gateway_fixtures::mysql::{MysqlBed, refused, run, run_all};
use gateway_fixtures::{GatewayConfig, Running, until, verifier};
use gateway_mysql::check::check;
use gateway_mysql::{Gateway, install};
use tokio::net::TcpListener;

/// The locks of rules, each with the lock that covers row 1.
const LOCKS: [(&str, &str); 5] = [
    (r"App\Jobs\Import", r"App\Jobs\Import"),
    (r"App\Models\Order\{id}", r"App\Models\Order\1"),
    ("o'brien/%", "o'brien/1"),
    ("🚚/{id}", "🚚/1"),
    ("größe \"xl\"", "größe \"xl\""),
];

/// Creates and guards the table `odd N` for each of [`LOCKS`].
async fn guarded(mut bed: MysqlBed) -> MysqlBed {
    for (at, (lock, _)) in LOCKS.iter().enumerate() {
        let create = format!("create table `odd {at}` like orders");
        bed.sql(&create).await;
        let rules = GatewayConfig::parse(&bed.rules);
        let rules = rules.with_guard(&format!("odd {at}"), &bed.lock(lock));
        bed.rules = rules.to_string();
    }
    bed
}

async fn assert_passes_check(bed: &MysqlBed) {
    let findings = bed.checked().await;
    let is_fine = findings.iter().all(|it| it.severity == Severity::Note);
    assert!(is_fine, "{findings:#?}");
}

#[tokio::test]
async fn a_rule_with_any_characters_passes_the_check_and_names_its_refusals() {
    let bed = guarded(MysqlBed::alone().await).await;
    bed.install().await;
    assert_passes_check(&bed).await;

    let cell = Arc::new(bed.cell.clone());
    let gateway = Arc::new(Gateway::new(&bed.config(), &bed.mysql(), verifier(), cell).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let running = Running {
        address: listener.local_addr().unwrap(),
        task: tokio::spawn(Arc::clone(&gateway).serve(listener)),
    };
    let mut app = bed.app(&running).await;
    for (at, (_, lock)) in LOCKS.into_iter().enumerate() {
        let insert = format!("insert into `odd {at}` (id) values (1)");
        let (code, message) = refused(run(&mut app, &insert).await);
        assert_eq!(code, "FN002", "{message}");
        let mut holder = bed.holder(running.address, &[(lock, 5)]).await;
        run_all(&mut holder, &[&insert]).await;
    }
    until(async || gateway.report().refusals.len() == LOCKS.len()).await;
    for (at, listed) in gateway.report().refusals.iter().enumerate().take(2) {
        assert_eq!(listed.cause.resource, format!("{}.odd {at}", bed.database));
        assert_eq!(listed.cause.lock, bed.lock(LOCKS[at].1));
    }
}

#[tokio::test]
async fn the_script_passes_the_check_whatever_the_clients_encoding_mariadb_only() {
    gateway_fixtures::mysql::require_mariadb("it runs MariaDB's client");
    let bed = guarded(MysqlBed::alone().await).await;
    let mut client = Command::new("mariadb");
    client.args([
        "--no-defaults",
        "--skip-ssl",
        "--default-character-set=latin1",
        "--user=root",
    ]);
    client.args(["--host=127.0.0.1", &format!("--port={}", bed.mysql().port)]);
    let mut client = client
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let script = install::sql(&bed.mysql());
    let mut input = client.stdin.take().unwrap();
    input.write_all(script.as_bytes()).unwrap();
    drop(input);
    assert!(client.wait().unwrap().success());
    assert_passes_check(&bed).await;
}

#[tokio::test]
async fn the_check_notes_a_fenced_user_without_an_account() {
    let bed = MysqlBed::new().await;
    let mut config = bed.mysql();
    config.fenced_users = ["native", "Native", "nativ"].map(String::from).into();
    let findings = check(&config).await.unwrap();
    let notes = findings
        .iter()
        .filter(|it| it.what.contains("fenced_users"));
    let named: Vec<_> = notes
        .map(|it| (it.what.split('"').nth(1), it.severity))
        .collect();
    assert_eq!(
        named,
        ["Native", "nativ"].map(|name| (Some(name), Severity::Note))
    );
}
