//! The commands' behaviour if nobody reads their output, as in `gateway .. 2>&1 | head -0`.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use gateway_fixtures::{Database, Fixture, run_gateway};

#[tokio::test]
async fn a_closed_pipe_interrupts_no_command_and_changes_no_exit_code() {
    let fixture = Fixture::new(Database::Postgres).await;
    // The `*` gets a note, which `install` prints before it changes anything.
    let settings = fixture.settings().with_guard("public.starred", "a*");
    let (config, admin) = (settings.write(&fixture.dir), fixture.admin_url());
    fixture.sql("create table starred (id int)").await;
    for (arguments, code) in [
        (&["check"][..], 1),
        (&["install", "--admin", &admin], 0),
        (&["check"], 0),
        (&["install", "--print"], 0),
        (&["uninstall", "--print"], 0),
        (&["fences"], 0),
        (&["fences", "--json"], 0),
        (&["fences", "--highest"], 0),
        (&["uninstall", "--admin", &admin], 0),
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let errors = writer.try_clone().unwrap();
        let status = exit_code(arguments, &config, writer.into(), errors.into());
        assert_eq!(status, Some(code), "{arguments:?}");
    }
    assert_ne!(run_gateway(&["check"], &config).0, Some(0));

    // A script that is cut short must not look complete.
    if cfg!(target_os = "linux") {
        let full = fs::File::options().write(true).open("/dev/full").unwrap();
        let status = exit_code(&["install", "--print"], &config, full.into(), Stdio::null());
        assert_eq!(status, Some(3));
    }
}

fn exit_code(arguments: &[&str], config: &Path, stdout: Stdio, stderr: Stdio) -> Option<i32> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
    command.args(arguments).arg("--config").arg(config);
    command.stdout(stdout).stderr(stderr);
    command.status().unwrap().code()
}
