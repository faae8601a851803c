//! `gateway dev --background` and `gateway drill`, with `psql` under `lockd lock` as the job.

use std::path::Path;
use std::process::Command;

use lockd_servers::{Server, postgres};
use tempfile::TempDir;

const START: &str = r#"gateway dev --postgres "$DIRECT" --listen 127.0.0.1:0 --background"#;
const LOCK: &str = "lockd lock job --ttl 2s --on-lost ignore";
const INSERT: &str = "-c 'insert into notes values (1)'";

/// A database with a table, and a directory with a background gateway for it.
struct Trial {
    server: Server,
    directory: TempDir,
    url: String,
}

impl Trial {
    fn start() -> Trial {
        let mut trial = Trial {
            server: postgres::start(&Default::default()).unwrap(),
            directory: TempDir::new().unwrap(),
            url: String::new(),
        };
        let said = trial.expect(START, 0, "added to the database");
        let address = said.lines().find_map(|it| it.strip_prefix("listening on "));
        trial.url = format!("postgres://postgres@{}/postgres", address.unwrap());
        trial.expect("psql $FENCED -c 'create table notes (n int)'", 0, "CREATE");
        trial
    }

    fn run(&self, script: &str) -> (Option<i32>, String) {
        let ours = Path::new(env!("CARGO_BIN_EXE_gateway")).with_file_name("");
        let (psql, path) = (
            postgres::programs().unwrap(),
            std::env::var("PATH").unwrap(),
        );
        let output = Command::new("bash")
            .args(["-c", &format!("exec 2>&1; {script}")])
            .current_dir(&self.directory)
            .env(
                "PATH",
                format!("{}:{}:{path}", ours.display(), psql.display()),
            )
            .env("DIRECT", self.server.url("postgres", "postgres"))
            .env("FENCED", &self.url)
            .output()
            .unwrap();
        (
            output.status.code(),
            String::from_utf8(output.stdout).unwrap(),
        )
    }

    #[track_caller]
    fn expect(&self, script: &str, code: i32, text: &str) -> String {
        let (actual, said) = self.run(script);
        assert!(
            actual == Some(code) && said.contains(text),
            "{script}: {actual:?}\n{said}"
        );
        said
    }

    #[track_caller]
    fn expect_rows(&self, count: u32) {
        let query = "psql $DIRECT -c 'delete from notes'";
        self.expect(query, 0, &format!("DELETE {count}\n"));
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        self.run("gateway dev --stop");
    }
}

#[test]
fn the_verdict_agrees_with_the_data() {
    let trial = Trial::start();
    let fenced = format!("{LOCK} --pgoptions -- psql $FENCED {INSERT}");
    trial.expect(
        &format!("gateway drill job --skip 1 -- {fenced} {INSERT}"),
        0,
        "REFUSED",
    );
    trial.expect_rows(1);
    let without_ticket = format!("gateway drill job -- {LOCK} -- psql $FENCED {INSERT}");
    trial.expect(&without_ticket, 1, "NOT FENCED");
    trial.expect_rows(1);
    let partly = format!(r#"gateway drill job -- sh -c "{fenced}; psql $FENCED {INSERT}""#);
    trial.expect(&partly, 1, "later ones were not: insert into notes");
    trial.expect_rows(1);
}

#[test]
fn a_job_that_proves_nothing_does_not_pass() {
    let trial = Trial::start();
    let psql = format!("{LOCK} --pgoptions -- psql");
    for (arguments, cause) in [
        (
            format!("job -- {psql} $DIRECT {INSERT}"),
            "None of its processes connected",
        ),
        (
            format!("job -- {psql} $FENCED -c 'table notes'"),
            "sent no write",
        ),
        (
            format!("other -- {psql} $FENCED {INSERT}"),
            "did not take \"other\"",
        ),
        (
            format!("job -- {LOCK} -- psql $FENCED -c 'delete from typo'"),
            "another reason",
        ),
        (
            format!(r#"job -- {psql} $DIRECT -c "\! psql $FENCED {INSERT}""#),
            "also connected",
        ),
    ] {
        trial.expect(&format!("gateway drill {arguments}"), 1, cause);
    }
}

#[test]
fn an_interrupted_drill_and_a_stopped_gateway_leave_nothing() {
    let trial = Trial::start();
    let interrupt = format!(
        r#"gateway drill job -- lockd lock job --ttl 1h -- \
             sh -c "echo \$\$ >pid; exec psql $FENCED {INSERT}" 2>log &
           until grep -qs paused log; do kill -0 $! || exit; sleep 0.05; done
           timeout 60 psql $FENCED -c 'table notes' || echo 'a bystander was blocked'
           kill -INT $!; wait $!
           cat log; grep -s 'State:.[^Z]' /proc/$(cat pid)/status; rm log pid"#
    );
    let said = trial.expect(&interrupt, 0, "was interrupted");
    assert!(
        !said.contains("State:") && !said.contains("blocked"),
        "{said}"
    );
    trial.expect_rows(0);

    trial.expect(START, 2, "already runs");
    let uninstall = r#"gateway dev --postgres "$DIRECT" --uninstall"#;
    trial.expect(uninstall, 2, "still runs");
    trial.expect("gateway dev --postgres ''", 2, "--postgres: the URL's host");
    trial.expect("gateway dev --postgres mysql://db", 2, "--postgres: ");
    trial.expect("gateway dev --stop", 0, "stopped");
    assert_eq!(std::fs::read_dir(&trial.directory).unwrap().count(), 0);
    trial.expect("gateway drill job -- true", 2, "no gateway runs");
    trial.expect(
        &format!("echo mine >client.toml; {START}"),
        2,
        "already has a client.toml",
    );
    trial.expect("gateway dev --stop; cat client.toml", 0, "mine");
}
