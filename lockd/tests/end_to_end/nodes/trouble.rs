//! Starts processes with failing syncs, in namespaces of their own, or on a small file system.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Wraps a command so that a sync fault applies to all its threads from the start.
pub(crate) fn with_sync_fault(command: &Command, fault: &str) -> Command {
    let inject = format!("inject=fdatasync:{fault}");
    let mut strace = Command::new("strace");
    strace.args([
        "-f",
        "-qq",
        "-o",
        "/dev/null",
        "-e",
        "trace=fdatasync",
        "-e",
        &inject,
    ]);
    wrap(strace, command)
}

/// Builds a command in which `outer` runs `inner`, with the environment of `inner`.
pub(crate) fn wrap(mut outer: Command, inner: &Command) -> Command {
    outer.arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    outer
}

/// New namespaces, kept alive by a process. They disappear with their contents on drop.
pub(crate) struct Namespaces {
    holder: Child,
    kinds: &'static [&'static str],
}

impl Namespaces {
    /// Creates namespaces and runs `script` inside them, with these arguments. `kinds` are options
    /// of `unshare` and `nsenter`.
    pub(crate) fn set_up(
        kinds: &'static [&'static str],
        script: &str,
        arguments: &[&str],
    ) -> Namespaces {
        let script = format!("{script}\necho ready\nread -r _");
        let mut unshare = Command::new("unshare");
        if !rustix::process::geteuid().is_root() {
            unshare.args(["--user", "--map-root-user"]);
        }
        unshare.args(kinds).args(["sh", "-ec", &script, "sh"]);
        unshare.args(arguments);
        unshare.stdin(Stdio::piped()).stdout(Stdio::piped());
        let holder = unshare.stderr(Stdio::piped()).spawn();
        let mut holder = holder.expect("unshare is installed (util-linux)");
        let mut line = String::new();
        let mut out = BufReader::new(holder.stdout.as_mut().expect("piped"));
        out.read_line(&mut line).expect("readable");
        if line != "ready\n" {
            let mut why = String::new();
            let mut said = holder.stderr.take().expect("piped");
            let _ = said.read_to_string(&mut why);
            panic!(
                "this test makes namespaces of its own: run it as root (in a container: \
                 CAP_SYS_ADMIN), or where user namespaces are allowed: {why}"
            );
        }
        Namespaces { holder, kinds }
    }

    /// Wraps a command so that it runs in these namespaces.
    pub(crate) fn enter(&self, command: &Command) -> Command {
        let mut entered = Command::new("nsenter");
        entered.args(self.kinds);
        entered.args(["--target", &self.holder.id().to_string()]);
        if !rustix::process::geteuid().is_root() {
            entered.args(["--user", "--preserve-credentials"]);
        }
        wrap(entered, command)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// A tmpfs mounted over a directory, with a copy of its contents. Only processes that enter its
/// namespace see it.
pub(crate) struct SmallDisk {
    mounted: Namespaces,
    at: PathBuf,
}

impl SmallDisk {
    pub(crate) fn over(at: &Path, bytes: u64) -> SmallDisk {
        let script = "cp -a \"$1\" \"$1.original\"
                      mount -t tmpfs -o size=$2 lockd \"$1\"
                      cp -a \"$1.original/.\" \"$1\"";
        let arguments = [at.to_str().expect("text"), &bytes.to_string()];
        SmallDisk {
            mounted: Namespaces::set_up(&["--mount"], script, &arguments),
            at: at.to_owned(),
        }
    }

    /// Wraps a command so that it sees this disk.
    pub(crate) fn enter(&self, command: &Command) -> Command {
        self.mounted.enter(command)
    }

    /// Returns the path under which processes outside the namespace reach this disk.
    pub(crate) fn path(&self) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.mounted.holder.id()));
        let inside = self.at.strip_prefix("/").expect("absolute");
        root.join(inside)
    }
}
