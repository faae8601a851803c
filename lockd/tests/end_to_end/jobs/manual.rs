//! Runs the examples of the manual's pages on scheduled jobs, without their schedulers.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use lockd_testbed::manual::{all_blocks, block_with};

use crate::cli_support::{Cell, Process, Said};

const PAGE: &str = include_str!("../../../../docs/scheduled-jobs.md");
const SCHEDULERS: &str = include_str!("../../../../docs/schedulers.md");

/// A time zone in which it is about noon, so that no test straddles the page's 03:00.
static NOON: LazyLock<String> = LazyLock::new(|| {
    let hour = jiff::Timestamp::now().as_second() / 3600 % 24;
    format!("NOON{}", hour - 12)
});

/// Returns the code blocks in `language` from `scheduled-jobs.md` and `schedulers.md`.
pub(crate) fn blocks(language: &str) -> Vec<&'static str> {
    [all_blocks(PAGE, language), all_blocks(SCHEDULERS, language)].concat()
}

/// Returns the crontab's variables and its command.
fn crontab() -> (&'static str, &'static str) {
    blocks("crontab")[0].split_once("0 3 * * *  ").unwrap()
}

/// Starts a script as cron would, with these lines of variables.
fn cron(cell: &Cell, home: &Path, variables: &str, script: &str) -> Process {
    let programs = Path::new(env!("CARGO_BIN_EXE_lockd")).parent().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(home).env_clear();
    shell.envs(variables.lines().filter_map(|it| it.split_once('=')));
    shell.env("PATH", format!(".:{}:/usr/bin:/bin", programs.display()));
    shell.env("LOCKD_CONFIG", &cell.config).env("TZ", &*NOON);
    Process::start(shell)
}

#[test]
fn the_crontab_line_runs_its_job_on_one_of_three_machines() {
    let (cell, home) = (Cell::start(), tempfile::tempdir().unwrap());
    let (variables, line) = crontab();
    // Without a listener, each machine would let the others go first.
    let gateway = TcpListener::bind("127.0.0.1:0").unwrap();
    let variables = variables.replace("6543", &gateway.local_addr().unwrap().port().to_string());
    let start = |script: &str| cron(&cell, home.path(), &variables, script);
    let run = |script: &str| Said::of(start(script).wait());
    run(r"printf '#!/bin/sh\necho $DATABASE_URL >>log' >nightly; chmod +x nightly");
    let log = || fs::read_to_string(home.path().join("log")).unwrap();

    // This job never connects, so its run is unfenced, and no attempt follows.
    let mut codes = [line; 3].map(start).map(|it| Said::of(it.wait()).code);
    codes.sort_unstable();
    assert_eq!(codes, [114, 120, 120]);
    assert_eq!(log().matches("~nightly~app:").count(), 1, "{}", log());

    let table = run("lockd runs").out;
    assert!(table.contains("unfenced (login unused)"), "{table}");
    let columns = |table: &str| table.lines().next().unwrap().replace(' ', "");
    assert_eq!(columns(&table), columns(blocks("text")[0]));
    let check = block_with(PAGE, "sh", "--check");
    assert_eq!(run(check).code, 1);
    run(r"printf '#!/bin/sh\necho pinged' >curl; chmod +x curl");
    let ping = block_with(PAGE, "crontab", "curl");
    let ping = ping.strip_prefix("0 8 * * *").unwrap();
    assert_eq!(run(ping).out.matches("pinged").count(), 0);

    let again = run(&line.replace(" -- ", " --again --login-optional --late 1h -- "));
    assert_eq!((again.code, again.err.as_str()), (0, ""));
    assert_eq!(log().lines().count(), 2);
    assert_eq!(run(check).code, 0);
    assert_eq!(run(ping).out, "pinged\n");
}

#[test]
fn the_script_runs_once_with_its_password_from_a_file_and_its_output_in_the_log() {
    let (cell, home) = (Cell::start(), tempfile::tempdir().unwrap());
    let run = |script: &str| Said::of(cron(&cell, home.path(), "", script).wait());
    for (name, text) in [
        (
            "nightly.env",
            "DATABASE_URL='postgres://app:a&b@db.invalid/shop'",
        ),
        ("nightly", blocks("bash")[0]),
        ("report", "#!/bin/sh\necho $DATABASE_URL"),
        ("purge", "#!/bin/sh\necho purged >&2"),
        ("logger", "#!/bin/sh\ncat >>$2.log"),
        ("deploy", "#!/bin/sh\nlockd who nightly"),
    ] {
        run(&format!(
            "cat >{name} <<'END'\n{text}\nEND\nchmod +x {name}"
        ));
    }
    let line = block_with(PAGE, "crontab", "logger");
    let line = line.strip_prefix("0 3 * * *").unwrap();
    assert!(line.contains(crontab().1.trim_end()));
    for said in [line; 2].map(run) {
        assert_eq!((said.code, said.out + &said.err), (0, String::new()));
    }
    assert!(run("zcat report.gz").out.contains("~nightly~app:a&b@"));
    assert_eq!(run("grep -c purged nightly.log").out, "1\n");
    let pause = block_with(PAGE, "sh", "./deploy");
    assert!(run(pause).out.contains("deploy"));
    let reference = include_str!("../../../../docs/reference/cli.md");
    let under_lock = block_with(reference, "sh", "./deploy");
    assert!(
        run(&under_lock.replace("lock deploy", "lock nightly"))
            .out
            .contains("deploy")
    );
}

#[test]
fn a_later_start_of_the_unit_repeats_a_failed_run() {
    let (cell, home) = (Cell::start(), tempfile::tempdir().unwrap());
    let (_, start) = blocks("ini")[0].split_once("ExecStart=").unwrap();
    let start = start.replace("/srv/shop/nightly", "cat input");
    let start = start.replace("--timezone Etc/UTC", "--login-optional");
    let run = || {
        let said = Said::of(cron(&cell, home.path(), "DATABASE_URL=app", &start).wait());
        (said.code, said.out)
    };
    assert_eq!(run().0, 1);
    fs::write(home.path().join("input"), "mended").unwrap();
    assert_eq!(run(), (0, "mended".to_owned()));
    assert_eq!(run(), (0, String::new()));
}

#[test]
fn the_other_examples_have_the_crontabs_command() {
    let (_, line) = crontab();
    assert!(include_str!("../../../../README.md").contains(line));
    let (command, _) = line.split_once("./nightly").unwrap();
    let command = &command.replace("--attempts", "--timezone Etc/UTC --attempts");
    assert!(blocks("ini")[0].contains(&format!("ExecStart={command}/")));
    let cron_job = blocks("yaml")[0];
    let joined = |text: &str| text.replace([' ', ',', '\n', '"', '\''], "");
    let single = command.replace("--attempts 2", "");
    assert!(joined(cron_job).contains(&joined(&single)));
    let mut complete = include_str!("../../../../deploy/kubernetes/examples/cronjob.yaml").lines();
    for line in cron_job.lines() {
        assert!(complete.any(|it| it == line), "the example lacks {line:?}");
    }
}
