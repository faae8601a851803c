//! Tests of `docs/gateway/etcd.md`: runs each shell block as written, and a real program that
//! contains the guide's Go code.

use std::process::Command;
use std::sync::Arc;

use lockd_testbed::manual::blocks;

use crate::common::etcd::Etcd;
use crate::common::presenting::connect_to_postgres;
use crate::common::suite::outputs;
use crate::common::{Bed, GatewayProcess, refused, start_gateway, start_server};
use crate::lock_service::logins::with_fenced_user;

const GUIDE: &str = include_str!("../../../../docs/gateway/etcd.md");

/// Returns the guide's code blocks in this language under a heading.
fn documented(heading: &str, language: &str) -> Vec<&'static str> {
    blocks(GUIDE, heading, language)
}

/// The guide's database, with a gateway whose locks are in etcd.
struct Shell {
    etcd: Etcd,
    bed: Bed,
    gateway: GatewayProcess,
}

impl Shell {
    async fn new() -> Shell {
        let (etcd, bed) = (Etcd::start(), Bed::on(Arc::new(start_server())).await);
        let guides = "alter table orders add state int";
        bed.admin().await.batch_execute(guides).await.unwrap();
        let gateway = Shell::serve(&etcd, &bed, &bed.config_text());
        Shell { etcd, bed, gateway }
    }

    fn serve(etcd: &Etcd, bed: &Bed, config: &str) -> GatewayProcess {
        let file = bed.dir.path().join("gateway.toml");
        std::fs::write(&file, etcd.in_place_of_cell(config)).unwrap();
        start_gateway(&file)
    }

    /// Runs a block of the guide in a shell, against this test's servers.
    fn run(&self, block: &str) -> Result<(), String> {
        let gateway = std::path::Path::new(env!("CARGO_BIN_EXE_gateway"));
        let (programs, server) = (gateway.parent().unwrap(), &self.bed.server);
        let path = [programs, &lockd_testbed::postgres::programs().unwrap()]
            .map(|path| path.display().to_string());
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
            .env(
                "PATH",
                format!("{}:{}", path.join(":"), std::env::var("PATH").unwrap()),
            )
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
    let config = with_fenced_user(&shell.bed.config_text());
    shell.gateway = Shell::serve(&shell.etcd, &shell.bed, &config);
    // Without a revision, the name is no login, and names no role either.
    writes_only_under_its_lock(&shell, "## Logins", "does not exist").await;
}

/// Runs the script under `heading`, and again with a lost lock, which must fail with these `words`.
async fn writes_only_under_its_lock(shell: &Shell, heading: &str, words: &str) {
    let blocks = documented(heading, "sh");
    let [work] = &blocks[..] else {
        panic!("{blocks:?}")
    };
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
    let state = shell.bed.admin().await.query_one(state, &[]).await.unwrap();
    assert_eq!(state.get::<_, i32>(0), 1);
    // Simulate a holder that loses its lock before it queries its key's revision.
    let late = work.replace("created=", "etcdctl del \"$ETCD_LOCK_KEY\"; created=");
    let refusal = shell.run(&late).unwrap_err();
    assert!(refusal.contains(words), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_etcd_role_covers_the_gateways_keys() {
    let shell = Shell::new().await;
    let blocks = documented("## Set up", "sh");
    let [user] = &blocks[..] else {
        panic!("{blocks:?}")
    };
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
    let blocks = documented("## Restoring etcd", "sh");
    let [forget] = &blocks[..] else {
        panic!("{blocks:?}")
    };
    for _ in 0..10 {
        shell.etcd.ask(&["put", "something", "else"]);
    }
    let app = async |shell: &Shell, ticket: &str| {
        connect_to_postgres(&shell.bed.url("app", shell.gateway.address), ticket).await
    };
    app(&shell, &shell.etcd.lock("orders/1").ticket())
        .await
        .unwrap();
    shell.etcd.roll_back();
    let (holder, config) = (shell.etcd.lock("orders/1"), shell.bed.config_text());
    shell.gateway = Shell::serve(&shell.etcd, &shell.bed, &config);
    assert_eq!(refused(app(&shell, &holder.ticket()).await).0, "FN001");
    shell.run(forget).unwrap();
    shell.gateway = Shell::serve(&shell.etcd, &shell.bed, &config);
    let app = app(&shell, &holder.ticket()).await.unwrap();
    let write = "update orders set state = 2 where id = 1";
    app.batch_execute(write).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_go_gives_the_ticket_that_the_gateway_takes() {
    const PROGRAM: &str = include_str!("../../drivers/etcd/main.go");
    let blocks = documented("### In Go", "go");
    let [function] = &blocks[..] else {
        panic!("{blocks:?}")
    };
    assert!(PROGRAM.contains(function), "the guide has another function");
    let program = outputs("drivers").join("etcd-ticket");
    let built = Command::new("go")
        .args(["build", "-buildvcs=false", "-o"])
        .arg(&program)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/drivers/etcd"))
        .output()
        .expect("Go 1.21 or newer is needed: see https://go.dev/dl");
    assert!(built.status.success(), "{built:?}");
    let shell = Shell::new().await;
    std::os::unix::fs::symlink(&program, shell.bed.dir.path().join("ticket")).unwrap();
    let psql = "PGOPTIONS=\"-c fence.ticket=$ticket\" psql \
                \"host=127.0.0.1 port=6543 dbname=shop user=app\" \
                -c 'update orders set state = 1 where id = 42'";
    shell.run(&format!("ticket=$(./ticket)\n{psql}")).unwrap();
}
