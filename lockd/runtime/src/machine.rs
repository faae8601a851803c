//! Changes a machine for `lockd setup` and `gateway setup`: files, their owners, and units.
//!
//! Each change is atomic and durable, and none replaces an existing file. A command that consists
//! of such changes can be repeated after an interruption, and never undoes an edit.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{Mode, OFlags};
use rustix::process::{getegid, geteuid};

use crate::files;

/// The configuration of nodes and gateways, which only their account can read.
pub const CONFIG_DIR: &str = "/etc/lockd";

/// The identity with which this machine's gateway connects to the cell.
pub const GATEWAY_CLIENT_CONFIG: &str = "/etc/lockd/gateway/client.toml";

/// The identity of this machine's jobs. It is outside [`CONFIG_DIR`], which jobs must not enter.
pub const JOB_CLIENT_CONFIG: &str = "/etc/lockd-client/client.toml";

/// Names a directory that takes the place of `/`, for rehearsals and tests.
const ROOT_VARIABLE: &str = "LOCKD_ROOT";

/// The account under which the packages' units run.
const SERVICE_ACCOUNT: &str = "lockd";

/// A user with its primary group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Account {
    pub uid: u32,
    pub gid: u32,
}

impl Account {
    /// Returns the account of this process.
    #[must_use]
    pub fn current() -> Account {
        Account {
            uid: geteuid().as_raw(),
            gid: getegid().as_raw(),
        }
    }

    /// Returns whether this account can read a file without supplementary groups. Only root can ask
    /// that about another account.
    pub fn can_read(self, file: &Path) -> io::Result<bool> {
        let mut test = Command::new("/bin/sh");
        test.args(["-c", r#"test -r "$0""#]).arg(file).env_clear();
        let status = test.uid(self.uid).gid(self.gid).status();
        Ok(status
            .map_err(cannot("test the access to", file))?
            .success())
    }
}

/// The result of [`Machine::write`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    Created,
    /// The file already had these contents.
    Unchanged,
    /// The file has other contents, and was left alone.
    Kept,
}

/// The machine that is being set up. Its methods print each change to standard output.
#[derive(Debug)]
pub struct Machine {
    root: Option<PathBuf>,
    dry_run: bool,
}

impl Machine {
    /// Returns this machine, or the directory `$LOCKD_ROOT` in its place.
    pub fn from_env(dry_run: bool) -> io::Result<Machine> {
        let root = std::env::var_os(ROOT_VARIABLE).filter(|root| !root.is_empty());
        let root = root.map(std::path::absolute).transpose()?;
        Ok(Machine { root, dry_run })
    }

    #[must_use]
    pub fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// Resolves a standard path such as [`CONFIG_DIR`] below the machine's root.
    #[must_use]
    pub fn path(&self, absolute: &str) -> PathBuf {
        match &self.root {
            Some(root) => root.join(absolute.trim_start_matches('/')),
            None => absolute.into(),
        }
    }

    /// Looks up an account by name.
    pub fn account(&self, name: &str) -> io::Result<Account> {
        self.find_account(name).ok_or_else(|| {
            io::Error::other(format!(
                "this machine has no account {name:?}: check the name, or create the account"
            ))
        })
    }

    /// Returns the account of nodes and gateways. In a rehearsal, the caller can stand in for it.
    pub fn service_account(&self) -> io::Result<Account> {
        let stand_in = self.root.is_some().then(Account::current);
        let account = self.find_account(SERVICE_ACCOUNT).or(stand_in);
        account.ok_or_else(|| {
            io::Error::other(format!(
                "this machine has no account `{SERVICE_ACCOUNT}`: install the Debian package, or \
                 run `useradd --system --user-group {SERVICE_ACCOUNT}`"
            ))
        })
    }

    /// Creates [`CONFIG_DIR`] if necessary, and excludes other setup commands until the result is
    /// dropped. A dry run takes no lock, but also needs root, to see the existing files.
    pub fn take_turn(&self) -> io::Result<Option<File>> {
        if self.root.is_none() && !geteuid().is_root() {
            let reason = format!("only root can set up {CONFIG_DIR}: run this command with sudo");
            return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
        }
        let path = self.path(CONFIG_DIR);
        self.directory(&path, self.service_account()?, 0o750)?;
        if self.dry_run {
            return Ok(None);
        }
        let directory = File::open(&path).map_err(cannot("open", &path))?;
        match directory.try_lock() {
            Ok(()) => Ok(Some(directory)),
            Err(TryLockError::Error(error)) => Err(cannot("lock", &path)(error)),
            Err(TryLockError::WouldBlock) => Err(io::Error::other(
                "another setup command is running on this machine: repeat this one afterwards",
            )),
        }
    }

    /// Announces a change, given in the imperative, and returns whether to make it.
    pub fn step(&self, change: impl Display) -> bool {
        let would = if self.dry_run { "would " } else { "" };
        say(format_args!("{would}{change}"));
        !self.dry_run
    }

    /// Creates a directory unless it exists. Missing parents belong to the caller.
    pub fn directory(&self, path: &Path, owner: Account, mode: u32) -> io::Result<()> {
        if path.is_dir() || !self.step(format_args!("create {}", path.display())) {
            return Ok(());
        }
        create_directory(path, owner, mode).map_err(cannot("create", path))
    }

    /// Creates a file unless it exists. An existing file keeps its contents, owner and mode.
    pub fn write(
        &self,
        path: &Path,
        contents: &[u8],
        owner: Account,
        mode: u32,
    ) -> io::Result<Written> {
        if path.symlink_metadata().is_ok() {
            if files::read_bytes(path).map_err(cannot("read", path))? == contents {
                return Ok(Written::Unchanged);
            }
            self.step(format_args!("keep {}, which differs", path.display()));
            return Ok(Written::Kept);
        }
        if self.step(format_args!("write {}", path.display())) {
            let staged = staging_path(path);
            // An interrupted call may have left the staged file.
            let _ = fs::remove_file(&staged);
            create_file(&staged, contents, owner, mode)
                .and_then(|()| rename(&staged, path))
                .map_err(cannot("write", path))?;
        }
        Ok(Written::Created)
    }

    /// Returns whether systemd manages the machine, by the test of `sd_booted(3)`.
    #[must_use]
    pub fn has_systemd(&self) -> bool {
        self.path("/run/systemd/system").is_dir()
    }

    /// Enables and starts a unit, and returns whether it runs now. Without systemd, prints the
    /// command with which this program serves `config` under `account`.
    pub fn start(&self, unit: &str, account: Account, config: &Path) -> io::Result<bool> {
        if !self.has_systemd() {
            let Account { uid, gid } = account;
            let switch = match uid == Account::current().uid {
                true => String::new(),
                false => format!("setpriv --reuid={uid} --regid={gid} --clear-groups "),
            };
            let (program, config) = (quoted(&std::env::current_exe()?), quoted(config));
            say(format_args!(
                "\nsystemd is not running, so this command does not start {unit}.\n\
                 Start it with: {switch}{program} serve --config {config}"
            ));
            return Ok(false);
        }
        self.systemctl("start", &["enable", "--now"], unit)
    }

    /// Returns whether systemd has started a unit, and its process still runs.
    #[must_use]
    pub fn is_active(&self, unit: &str) -> bool {
        let ask = || Command::new("systemctl").args(["is-active", unit]).output();
        self.has_systemd() && ask().is_ok_and(|output| output.stdout.trim_ascii() == b"active")
    }

    /// Tells an active unit to read its files again. Does not wait for the result.
    pub fn reload(&self, unit: &str) -> io::Result<()> {
        self.systemctl("reload", &["reload"], unit).map(drop)
    }

    /// Runs `systemctl` as a step, and returns `false` in a dry run.
    fn systemctl(&self, action: &str, arguments: &[&str], unit: &str) -> io::Result<bool> {
        if !self.step(format_args!("run systemctl {} {unit}", arguments.join(" "))) {
            return Ok(false);
        }
        let output = Command::new("systemctl").args(arguments).arg(unit).output();
        let output = output.map_err(cannot("run", Path::new("systemctl")))?;
        match output.status.success() {
            true => Ok(true),
            false => Err(io::Error::other(format!(
                "systemd did not {action} {unit}: {}\nCheck that the unit is installed, read \
                 `journalctl -u {unit}`, and then repeat this command",
                String::from_utf8_lossy(&output.stderr).trim()
            ))),
        }
    }

    fn find_account(&self, name: &str) -> Option<Account> {
        if let Some(root) = &self.root
            && let Ok(accounts) = files::read(&root.join("etc/passwd"))
        {
            let mut lines = accounts.lines();
            let line = lines.find(|line| line.split(':').next() == Some(name))?;
            let mut numbers = line.split(':').skip(2).map(|field| field.parse().ok());
            let (uid, gid) = (numbers.next()??, numbers.next()??);
            return Some(Account { uid, gid });
        }
        // `id` also finds the accounts of a directory service, which a static program cannot.
        let number = |flag: &str| -> Option<u32> {
            let mut id = Command::new("id");
            let output = id.args([flag, "--", name]).stdin(Stdio::null()).output();
            let printed = String::from_utf8(output.ok()?.stdout).ok()?;
            printed.trim().parse().ok()
        };
        let (uid, gid) = (number("-u")?, number("-g")?);
        Some(Account { uid, gid })
    }
}

/// Quotes a path or another word of a printed command for a shell, if it needs that.
#[must_use]
pub fn quoted(word: &(impl AsRef<OsStr> + ?Sized)) -> String {
    let text = word.as_ref().to_string_lossy();
    // Only a word with NUL has no quoted form, and no command can take such a word.
    shlex::try_quote(&text).map_or_else(|_| format!("{text:?}"), Cow::into_owned)
}

/// Returns the name under which a file or directory is built before it is renamed to `path`.
#[must_use]
pub fn staging_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.setup"))
}

/// Creates a file that must not exist, and syncs it. Nobody else can open it before it has `mode`.
pub fn create_file(
    path: &Path,
    mut contents: impl io::Read,
    owner: Account,
    mode: u32,
) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    io::copy(&mut contents, &mut file)?;
    hand_over(&file, owner, mode)
}

/// Sets a directory's owner and mode, and syncs it. Refuses a symbolic link, because the parent
/// may belong to an account with fewer rights than the caller.
pub fn hand_over_directory(path: &Path, owner: Account, mode: u32) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    hand_over(&directory, owner, mode)
}

/// Renames a file or directory within its parent, durably.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(to.with_file_name("."))?.sync_all()
}

/// Returns a function that adds the failed action and its path to an error.
pub fn cannot(action: &str, path: &Path) -> impl Fn(io::Error) -> io::Error + use<> {
    let context = format!("cannot {action} {}", files::shown(path));
    move |error| io::Error::new(error.kind(), format!("{context}: {error}"))
}

fn create_directory(path: &Path, owner: Account, mode: u32) -> io::Result<()> {
    if let Some(parent) = path.parent().filter(|parent| !parent.exists()) {
        create_directory(parent, Account::current(), 0o755)?;
    }
    let staged = staging_path(path);
    fs::create_dir_all(&staged)?;
    hand_over_directory(&staged, owner, mode)?;
    rename(&staged, path)
}

fn hand_over(file: &File, owner: Account, mode: u32) -> io::Result<()> {
    fchown(file, Some(owner.uid), Some(owner.gid))?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()
}

/// Prints a line. A closed pipe must not interrupt the setup.
fn say(line: impl Display) {
    let _ = writeln!(io::stdout(), "{line}");
}
