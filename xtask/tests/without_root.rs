//! How `xtask` installs missing packages for a user who is not root.
//!
//! `PATH` has only fake `sudo`, `apt-get` and `cargo` scripts, which record their calls, so nothing
//! is installed or compiled.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output};

/// The user `nobody`, as whom `xtask` runs if the tests run as root.
const NOBODY: u32 = 65534;

const SUDO: &str = r#"echo "sudo $*" >> calls; exec "$@""#;
const REFUSING_SUDO: &str = r#"echo "sudo $*" >> calls; exit 1"#;
const APT_GET: &str = r#"echo "apt-get $*" >> calls"#;
const APT_GET_WITHOUT_INDEX: &str =
    r#"echo "apt-get $*" >> calls; [ "$1" = update ] && : > index; [ -e index ]"#;
const APT_GET_WITH_STALE_INDEX: &str = r#"echo "apt-get $*" >> calls
    [ "$1" = update ] && : > index; [ -e index ] || [ "$1" = --simulate ]"#;
const APT_GET_BESIDE_MYSQL: &str =
    r#"echo "apt-get $*" >> calls; echo 'Remv mysql-client-8.0 [8.0.43]'"#;

/// The programs of every run. With `mariadbd`, the result does not depend on a real MySQL.
const ALWAYS: [(&str, &str); 3] = [
    ("cargo", "echo cargo >> calls"),
    ("mariadbd", ""),
    ("true", ""),
];

const INSTALL: &str = "apt-get install -y --no-install-recommends --no-upgrade --no-remove ";

/// The result of one `xtask` command with fake programs.
struct Run {
    /// The calls of the fake programs, one line each.
    calls: Vec<String>,
    error: String,
}

impl Run {
    /// Runs `xtask rest`, which installs all packages that the tests need. The command always
    /// fails, at the latest after that step, because the fake `apt-get` provides no programs.
    fn with(name: &str, scripts: &[(&str, &str)]) -> Run {
        Run::of("rest", name, scripts)
    }

    fn of(command: &str, name: &str, scripts: &[(&str, &str)]) -> Run {
        // `TMPDIR` may be closed to other users, or forbid the execution of programs.
        let directory = PathBuf::from(format!("/tmp/xtask-{name}-{}", std::process::id()));
        // A shell writes the programs. A file that this process had open for writing could be
        // inherited by another test's child, and then could not be executed.
        let prepare = r#"mkdir -m 777 "$0"; cd "$0"; cp "$1" /usr/bin/env .; shift
            while [ $# != 0 ]; do printf '#!/bin/sh\n%s\n' "$2" > "$1"; shift 2; done
            chmod 755 *"#;
        let mut shell = Command::new("sh");
        shell.args(["-ec", prepare]).arg(&directory);
        shell.arg(env!("CARGO_BIN_EXE_xtask"));
        shell.args(
            ALWAYS
                .iter()
                .chain(scripts)
                .flat_map(|(name, text)| [name, text]),
        );
        assert!(shell.status().expect("sh starts").success());

        let mut xtask = Command::new(directory.join("xtask"));
        xtask.arg(command).env_clear().env("PATH", &directory);
        xtask.env("CARGO_MANIFEST_DIR", directory.join("xtask"));
        if rustix::process::geteuid().is_root() {
            xtask.uid(NOBODY).gid(NOBODY);
        }
        let output = xtask.current_dir(&directory).output();
        let calls = fs::read_to_string(directory.join("calls")).unwrap_or_default();
        fs::remove_dir_all(&directory).expect("the directory is removed");
        let Output { status, stderr, .. } = output.expect("xtask starts");
        assert_eq!(status.code(), Some(1));
        Run {
            calls: calls.lines().map(str::to_owned).collect(),
            error: String::from_utf8_lossy(&stderr).into_owned(),
        }
    }

    /// Returns the first argument of each call of `apt-get`.
    fn verbs(&self) -> Vec<&str> {
        let calls = self.calls.iter().filter(|it| it.starts_with("apt-get"));
        calls.filter_map(|it| it.split(' ').nth(1)).collect()
    }

    fn has_compiled(&self) -> bool {
        self.calls.iter().any(|it| it == "cargo")
    }

    /// Asserts that the error ends with one command that installs all missing packages.
    fn assert_prints_the_command(&self) {
        assert!(self.error.contains("as root"), "{}", self.error);
        let command = self.error.lines().last().unwrap_or_default().trim();
        let install = command.strip_prefix("apt-get update && ");
        assert_installs_all(install.unwrap_or(command));
        assert!(install.is_some(), "{command}");
    }
}

fn assert_installs_all(command: &str) {
    let packages = command.strip_prefix(INSTALL).unwrap_or_default();
    for package in ["maven", "nodejs", "python3-venv"] {
        assert!(packages.split(' ').any(|it| it == package), "{command}");
    }
}

#[test]
fn one_sudo_call_installs_all_packages() {
    let run = Run::with("sudo", &[("sudo", SUDO), ("apt-get", APT_GET)]);
    assert_eq!(run.verbs(), ["--simulate", "install"]);
    // The build runs beside the installation.
    let calls = Vec::from_iter(run.calls.iter().filter(|it| *it != "cargo"));
    let [.., sudo, apt_get] = calls[..] else {
        panic!("{:#?}", run.calls);
    };
    assert_installs_all(apt_get);
    let quietly =
        "DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 RUNLEVEL=1 SYSTEMD_OFFLINE=1";
    assert_eq!(*sudo, format!("sudo env {quietly} {apt_get}"));
    assert!(run.error.contains("neither on the PATH"), "{}", run.error);
}

#[test]
fn an_empty_index_is_updated_before_the_build() {
    let scripts = [("sudo", SUDO), ("apt-get", APT_GET_WITHOUT_INDEX)];
    let run = Run::of("test", "empty", &scripts);
    assert_eq!(
        run.verbs(),
        ["--simulate", "update", "--simulate", "install"]
    );
    assert!(run.has_compiled());
}

#[test]
fn a_conflict_with_mysql_stops_before_the_build() {
    let scripts = [("sudo", SUDO), ("apt-get", APT_GET_BESIDE_MYSQL)];
    let run = Run::of("test", "mysql", &scripts);
    assert_eq!(run.verbs(), ["--simulate", "update", "--simulate"]);
    assert!(!run.has_compiled());
    for part in ["would remove mysql-client-8.0.", "xtask/unpack-mariadb.sh"] {
        assert!(run.error.contains(part), "{}", run.error);
    }
}

#[test]
fn without_apt_the_missing_programs_are_named_before_the_build() {
    let run = Run::of("test", "no-apt", &[("sudo", SUDO)]);
    assert!(run.calls.is_empty(), "{:#?}", run.calls);
    assert!(!run.error.contains("apt-get"), "{}", run.error);
    assert!(run.error.contains("`cargo test`"), "{}", run.error);
    assert!(run.error.contains("mariadb-dump"), "{}", run.error);
}

#[test]
fn failed_install_is_retried_after_an_update() {
    let scripts = [("sudo", SUDO), ("apt-get", APT_GET_WITH_STALE_INDEX)];
    let run = Run::with("update", &scripts);
    assert_eq!(run.verbs(), ["--simulate", "install", "update", "install"]);
    assert!(run.error.contains("neither on the PATH"), "{}", run.error);
}

#[test]
fn without_sudo_the_command_is_printed() {
    let run = Run::with("no-sudo", &[("apt-get", APT_GET)]);
    assert_eq!(run.verbs(), ["--simulate"]);
    run.assert_prints_the_command();
}

#[test]
fn if_sudo_refuses_the_command_is_printed() {
    let run = Run::with("refused", &[("sudo", REFUSING_SUDO), ("apt-get", APT_GET)]);
    assert_eq!(run.verbs(), ["--simulate"]);
    run.assert_prints_the_command();
}
