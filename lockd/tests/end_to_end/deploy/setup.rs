//! `lockd setup` on test hosts, each of which is a directory in place of `/`.

mod files;
mod life_cycle;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::cli_support::{Process, Said};
use crate::nodes::Nodes;

const LOCKD: &str = env!("CARGO_BIN_EXE_lockd");

/// The owner, mode and contents of each file and directory below some directory.
#[derive(PartialEq)]
struct Listing(BTreeMap<PathBuf, (u32, u32, Vec<u8>)>);

struct Host {
    root: TempDir,
    service: u32,
    job: u32,
}

impl Host {
    /// Makes a host with the accounts `lockd` and `job`, and with a copy of the directory `node`.
    /// The accounts differ from the test's own only if that is root.
    fn with(node: &Path) -> Host {
        let root = tempfile::tempdir().unwrap();
        let own = root.path().metadata().unwrap();
        let (service, job) = match own.uid() {
            0 => (7400, 7401),
            uid => (uid, uid),
        };
        let host = Host { root, service, job };
        let accounts = format!("lockd:x:{service}:{0}\njob:x:{job}:{0}\n", own.gid());
        host.sh("mkdir etc");
        fs::write(host.path("etc/passwd"), accounts).unwrap();
        host.receive(node);
        host
    }

    fn receive(&self, directory: &Path) {
        self.sh(&format!("cp -r {directory:?} ."));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Builds a shell command that finds `lockd` and the host's `bin` on its path.
    fn command(&self, script: &str) -> Command {
        let programs = Path::new(LOCKD).parent().unwrap();
        let mut command = Command::new("sh");
        command
            .arg("-ec")
            .arg(format!("PATH=$PWD/bin:{programs:?}:$PATH; {script}"));
        command
            .current_dir(&self.root)
            .env("LOCKD_ROOT", self.root.path());
        command.env_remove("LOCKD_CONFIG");
        command
    }

    fn run(&self, script: &str) -> Said {
        Said::of(Process::start(self.command(script)).wait())
    }

    #[track_caller]
    fn sh(&self, script: &str) -> Said {
        let said = self.run(script);
        assert_eq!(said.code, 0, "{script}: {}{}", said.out, said.err);
        said
    }

    /// Asserts that a command is refused for `reason`, and changes nothing.
    #[track_caller]
    fn assert_refuses(&self, script: &str, reason: &str) {
        let before = list(self.root.path());
        let said = self.run(script);
        assert!(said.one_line(2).contains(reason), "{reason}: {}", said.err);
        assert!(before == list(self.root.path()), "{reason}");
    }
}

fn new_cell() -> Nodes {
    Nodes::made_by(Path::new(LOCKD), &[])
}

fn list(root: &Path) -> Listing {
    let (mut all, mut pending) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let about = path.symlink_metadata().unwrap();
        if about.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|it| it.unwrap().path()));
        }
        let contents = fs::read(&path).unwrap_or_default();
        let name = path.strip_prefix(root).unwrap().to_owned();
        all.insert(name, (about.uid(), about.mode() & 0o777, contents));
    }
    Listing(all)
}
