//! Tests of `docs/gateway/etcd.md`: runs each shell block as written, and a real program that
//! contains the guide's Go code.

use std::process::Command;

use gateway_fixtures::etcd::Etcd;
use gateway_fixtures::production::search_path;
use gateway_fixtures::suite::outputs;
use gateway_fixtures::{Connection, Database, Fixture, GatewayProcess};
use lockd_testbed::manual::blocks;

use crate::lock_service::logins::with_fenced_user;

const GUIDE: &str = include_str!("../../../../docs/gateway/etcd.md");

/// Returns the guide's only code block in this language under a heading.
fn documented(heading: &str, language: &str) -> &'static str {
    let [block] = blocks(GUIDE, heading, language).try_into().expect(heading);
    block
}

/// The guide's database, with a gateway whose locks are in etcd.
struct Shell {
    etcd: Etcd,
    bed: Fixture,
    gateway: GatewayProcess,
}

impl Shell {
    async fn new() -> Shell {
        let (etcd, bed) = (Etcd::start(), Fixture::alone(Database::Postgres).await);
        bed.sql("alter table orders add state int").await;
        let gateway = etcd.serve(bed.settings(), &bed.dir);
        Shell { etcd, bed, gateway }
    }

    /// Runs a block of the guide in a shell, against this test's servers.
    fn run(&self, block: &str) -> Result<(), String> {
        let server = &self.bed.server;
        let port = format!("port={}", self.gateway.address.port());
        let block = block
            .replace(
                "postgres://postgres@127.0.0.1/",
                &server.url("postgres", ""),
            )
            .replace("port=6543", &port)
            .replace("id = 42", "id = 1")
            .replace("shop", &self.bed.database);
        let output = Command::new("bash")
            .args(["-e", "-u", "-o", "pipefail", "-c", &block])
            .current_dir(self.bed.dir.path())
            .env("PATH", search_path())
            .env("RUST_LOG", "error")
            .env("ETCDCTL_API", "3")
            .env("ETCDCTL_ENDPOINTS", self.etcd.url())
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        match output.status.success() {
            true => Ok(()),
            false => Err(format!("{block}\n{said}")),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_shell_writes_only_under_its_lock() {
    writes_only_under_its_lock(&Shell::new().await, "### In a shell", "bad ticket").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_login_writes_only_under_its_lock() {
    let mut shell = Shell::new().await;
    shell.gateway = shell
        .etcd
        .serve(with_fenced_user(&shell.bed), &shell.bed.dir);
    // Without a revision, the name is no login, and names no role either.
    writes_only_under_its_lock(&shell, "## Logins", "does not exist").await;
}

/// Runs the script under `heading`, and again with a lost lock, which must fail with these `words`.
async fn writes_only_under_its_lock(shell: &Shell, heading: &str, words: &str) {
    let work = documented(heading, "sh");
    // Make the guide's script wait for the lock, so that other etcd revisions are close to the one
    // that it must use.
    let waits = shell.etcd.lock("orders/42");
    std::thread::scope(|scope| {
        let working = scope.spawn(|| shell.run(work));
        let begun = std::time::Instant::now();
        while shell.etcd.revisions("orders/42").len() < 2 {
            assert!(
                begun.elapsed().as_secs() < 60,
                "the command did not queue for the lock"
            );
        }
        shell.etcd.expire(&waits);
        working.join().unwrap().unwrap();
    });
    let state = "select state from orders where id = 1";
    assert_eq!(shell.bed.sql(state).await, ["1"]);
    // Simulate a holder that loses its lock before it queries its key's revision.
    let late = work.replace("created=", "etcdctl del \"$ETCD_LOCK_KEY\"; created=");
    let refusal = shell.run(&late).unwrap_err();
    assert!(refusal.contains(words), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_etcd_role_covers_the_gateways_keys() {
    let shell = Shell::new().await;
    let user = documented("## Set up", "sh");
    shell.run(user).unwrap();
    let role = shell.etcd.ask(&["role", "get", "gateway"]);
    assert!(
        role.contains("orders/") && role.contains("lockd/gateway/"),
        "{role}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_forgets_its_marks_as_the_guide_says() {
    let mut shell = Shell::new().await;
    let forget = documented("## Restoring etcd", "sh");
    for _ in 0..10 {
        shell.etcd.ask(&["put", "something", "else"]);
    }
    let app = async |shell: &Shell, ticket: &str| {
        Connection::open_under(&shell.bed.url("app", shell.gateway.address), ticket).await
    };
    app(&shell, &shell.etcd.lock("orders/1").ticket())
        .await
        .unwrap();
    shell.etcd.roll_back();
    let holder = shell.etcd.lock("orders/1");
    shell.gateway = shell.etcd.serve(shell.bed.settings(), &shell.bed.dir);
    let refusal = app(&shell, &holder.ticket()).await.err();
    assert_eq!(refusal.unwrap().code, "FN001");
    let flag = "--backups-prepared";
    assert!(shell.run(forget).unwrap_err().contains(flag));
    let (password, install) = (forget.lines().next(), forget.lines().last());
    let repeated = format!("{}\n{} {flag}", password.unwrap(), install.unwrap());
    shell.run(&repeated).unwrap();
    shell.gateway = shell.etcd.serve(shell.bed.settings(), &shell.bed.dir);
    let mut app = app(&shell, &holder.ticket()).await.unwrap();
    app.run("update orders set state = 2 where id = 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_go_gives_the_ticket_that_the_gateway_takes() {
    const PROGRAM: &str = include_str!("../../drivers/etcd/main.go");
    let function = documented("### In Go", "go");
    assert!(PROGRAM.contains(function), "the guide has another function");
    let program = outputs("drivers").join("etcd-ticket");
    let built = Command::new("go")
        .args(["build", "-buildvcs=false", "-o"])
        .arg(&program)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/drivers/etcd"))
        .output()
        .expect("Go 1.27 or newer is needed: see https://go.dev/dl");
    assert!(built.status.success(), "{built:?}");
    let shell = Shell::new().await;
    std::os::unix::fs::symlink(&program, shell.bed.dir.path().join("ticket")).unwrap();
    let psql = "PGOPTIONS=\"-c fence.ticket=$ticket\" psql \
                \"host=127.0.0.1 port=6543 dbname=shop user=app\" \
                -c 'update orders set state = 1 where id = 42'";
    shell.run(&format!("ticket=$(./ticket)\n{psql}")).unwrap();
}
