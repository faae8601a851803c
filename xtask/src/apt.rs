//! Installs packages of Debian or Ubuntu, without harm to the installed ones.
//!
//! One `apt-get` command installs all, through `sudo` if necessary. Where that is impossible, the
//! error has the complete command. No package is removed, and no service is left enabled.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::{Failure, boot};

const INSTALL: &[&str] = &["install", "-y", "--no-install-recommends", "--no-upgrade"];

/// Keeps the installation from asking questions, from starting the new servers, and from
/// restarting the user's.
const QUIETLY: [&str; 4] = [
    "DEBIAN_FRONTEND=noninteractive",
    "NEEDRESTART_SUSPEND=1",
    "RUNLEVEL=1",
    "SYSTEMD_OFFLINE=1",
];

/// Simulates an installation, and returns the installed packages that it would have to remove.
pub(crate) fn conflicts(packages: &[&str]) -> Result<Vec<String>, Failure> {
    let simulated = simulate(packages);
    if simulated.as_ref().is_ok_and(Vec::is_empty) {
        return simulated;
    }
    // The package index may be empty or stale. An update that fails for one source still helps.
    apt_get(&["update"]);
    simulate(packages)
}

/// Fails unless this process can become root. `sudo` asks for its password here, before a build's
/// output could hide the question.
pub(crate) fn require_root(packages: &[&str]) -> Result<(), Failure> {
    match succeeds(as_root("env").arg("true")) {
        true => Ok(()),
        false => Err(not_installed(packages)),
    }
}

pub(crate) fn install(packages: &[&str]) -> Result<(), Failure> {
    let install = arguments(packages);
    let before = boot::enabled(Path::new("/etc"));
    // A stale index passes the simulation, but names files that the mirror no longer has.
    let is_installed = apt_get(&install) || {
        apt_get(&["update"]);
        apt_get(&install)
    };
    for link in boot::enabled(Path::new("/etc")).difference(&before) {
        // `update-rc.d` has also removed the systemd link of its service.
        if !link.is_symlink() {
            continue;
        }
        let command = boot::disabling(link);
        println!("xtask: {}", command.join(" "));
        if !succeeds(as_root("env").args(&command)) {
            println!("xtask: that command failed, so the service will start at the next boot");
        }
    }
    match is_installed {
        true => Ok(()),
        false => Err(not_installed(packages)),
    }
}

/// Builds a command that runs `program` as root, through `sudo` if this process is not root.
pub(crate) fn as_root(program: &str) -> Command {
    if rustix::process::geteuid().is_root() {
        return Command::new(program);
    }
    let mut sudo = Command::new("sudo");
    sudo.arg(program);
    sudo
}

pub(crate) fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

fn simulate(packages: &[&str]) -> Result<Vec<String>, Failure> {
    let mut command = Command::new("apt-get");
    command.arg("--simulate").args(INSTALL).args(packages);
    let output = command.output();
    let output = output.map_err(|error| Failure(format!("`apt-get` did not start: {error}")))?;
    let plan = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        let remedy = not_installed(packages);
        return Err(Failure(format!(
            "apt-get reports:\n{plan}{errors}xtask: {remedy}"
        )));
    }
    let removed = plan.lines().filter_map(|line| match line.split_once(' ')? {
        ("Remv" | "Purg", rest) => rest.split(' ').next(),
        _ => None,
    });
    Ok(removed.map(str::to_owned).collect())
}

fn arguments<'a>(packages: &[&'a str]) -> Vec<&'a str> {
    [INSTALL, &["--no-remove"], packages].concat()
}

fn not_installed(packages: &[&str]) -> Failure {
    Failure(format!(
        "the tests need packages that could not be installed. Run this command as root, or install \
         their equivalents, and start again:\n    apt-get update && apt-get {}",
        arguments(packages).join(" ")
    ))
}

fn apt_get(arguments: &[&str]) -> bool {
    println!("xtask: apt-get {}", arguments.join(" "));
    let mut command = as_root("env");
    command.args(QUIETLY).arg("apt-get").args(arguments);
    let status = command.stdin(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}
