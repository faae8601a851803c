//! Probes the rights that some parts of the check need, and that an ordinary account may lack.
//!
//! A missing right is reported with its remedy. No setting of the machine is changed.

use std::io::{self, BufRead as _, BufReader};
use std::process::{Command, Stdio};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    /// Creating mount and network namespaces, as root or inside a user namespace.
    Namespaces,
    /// Attaching strace to a process that is not its descendant.
    Tracing,
    /// Opening the device that creates network tunnels.
    Tunnels,
}

const TUNNELS: &str = "/dev/net/tun";

impl Right {
    pub(crate) const ALL: [Right; 3] = [Right::Namespaces, Right::Tracing, Right::Tunnels];

    /// Tries to use the right. The error names the action, the system's refusal and the remedy.
    pub(crate) fn probe(self) -> Result<(), String> {
        let (result, action, remedy) = match self {
            Right::Namespaces => (
                create_namespaces(),
                "create namespaces",
                "on Ubuntu: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0",
            ),
            Right::Tracing => (
                trace_sibling(),
                "attach strace to a running process",
                "sudo sysctl kernel.yama.ptrace_scope=0",
            ),
            Right::Tunnels => (
                open_tunnels(),
                "create network tunnels",
                "sudo modprobe tun && sudo chmod 666 /dev/net/tun",
            ),
        };
        result.map_err(|error| format!("{action} ({error})\n    {remedy}"))
    }
}

fn create_namespaces() -> io::Result<()> {
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        unshare.args(["--user", "--map-root-user"]);
    }
    // AppArmor may allow a namespace but deny its use. Only the new namespace sees this mount.
    unshare.args(["--mount", "--net", "mount", "-t", "tmpfs", "probe", "/tmp"]);
    let output = unshare.output()?;
    let refusal = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(refusal.trim())),
    }
}

fn trace_sibling() -> io::Result<()> {
    let mut sibling = Command::new("cat").stdin(Stdio::piped()).spawn()?;
    let mut strace = Command::new("strace");
    strace.args(["-e", "trace=none", "-p", &sibling.id().to_string()]);
    let mut strace = strace.stderr(Stdio::piped()).spawn();
    let messages = strace.as_mut().ok().and_then(|it| it.stderr.as_mut());
    let first = messages.and_then(|it| BufReader::new(it).lines().next());
    // Waiting closes the input of `cat`, and strace exits with the traced process.
    sibling.wait()?;
    strace?.wait()?;
    let first = first.transpose()?.unwrap_or_default();
    match first.contains("attached") {
        true => Ok(()),
        false => Err(io::Error::other(first)),
    }
}

fn open_tunnels() -> io::Result<()> {
    let mut options = std::fs::File::options();
    options.read(true).write(true).open(TUNNELS).map(drop)
}
