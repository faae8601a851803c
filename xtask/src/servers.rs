//! `cargo xtask servers`: mdBook, and versions of the databases, that the distribution lacks.
//!
//! Most come from other releases of Debian. Their packages are unpacked into a directory and not
//! installed; each program is pointed to the loader and the libraries that lie beside it, so that
//! it runs in place. No release of Debian has MySQL 8, so `micromamba` takes it from conda-forge.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::ValueEnum;

use crate::step::Variable;
use crate::{Failure, apt, packages};

/// The directory into which the database servers are unpacked. The unprivileged user that runs them
/// must be able to read it.
const DIRECTORY: &str = "/var/lib/lockd-test-servers";

const LIBRARIES: &str = "usr/lib/x86_64-linux-gnu";

/// The directory in which `redis-server` is a link to Valkey.
const VALKEY: &str = "valkey";

/// The packages and programs taken from one release of Debian.
struct Release {
    suite: &'static str,
    /// The directory below [`DIRECTORY`] that has these packages.
    directory: &'static str,
    packages: &'static str,
    /// Directories with programs, and the name prefixes of the programs to keep. Other programs
    /// would shadow the system's own, and need the loader of their release.
    programs: &'static [(&'static str, &'static [&'static str])],
}

const NEWEST: Release = Release {
    suite: "testing",
    directory: "testing",
    packages: "postgresql-18,mariadb-server,redis-server,valkey-server,pgbouncer",
    programs: &[
        ("usr/lib/postgresql/18/bin", &[""]),
        (
            "usr/bin",
            &[
                "mariadb",
                "my_print_defaults",
                "resolveip",
                "redis",
                "valkey",
            ],
        ),
        ("usr/sbin", &["mariadbd", "pgbouncer"]),
    ],
};

const POSTGRES_17: Release = Release {
    suite: "trixie",
    directory: "trixie",
    packages: "postgresql-17",
    programs: &[("usr/lib/postgresql/17/bin", &[""])],
};

const MYSQL: Release = Release {
    suite: "unstable",
    directory: "unstable",
    packages: "mysql-server-core",
    programs: &[("usr/sbin", &["mysqld"])],
};

/// Debian 12 has no mdBook. Debian 13's leaves `book.js` out of its sites, so these have navigation
/// and search, but neither themes nor highlighted code.
const MDBOOK: Release = Release {
    suite: "trixie",
    directory: "mdbook",
    packages: "mdbook",
    programs: &[("usr/bin", &["mdbook"])],
};

/// A set of servers to test against, besides the installed ones, or a tool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Set {
    /// The newest PostgreSQL, MariaDB, Redis and PgBouncer.
    Newest,
    /// The newest database servers, with Valkey in place of Redis.
    Valkey,
    /// PostgreSQL 17.
    Postgres17,
    /// MySQL in place of MariaDB.
    Mysql,
    /// MySQL 8.0 in place of MariaDB. Needs `micromamba`.
    Mysql80,
    /// MySQL 8.4 in place of MariaDB. Needs `micromamba`.
    Mysql84,
    /// mdBook, which builds the site. Needs `micromamba`.
    Mdbook,
    /// Debian's build of mdBook, whose sites lack themes and highlighted code.
    DebianMdbook,
}

/// The origin of a set's programs.
#[derive(Clone, Copy)]
enum Source {
    Debian(&'static Release),
    /// A package of conda-forge, as `name=version`.
    CondaForge(&'static str),
}

impl Set {
    fn source(self) -> Source {
        match self {
            Set::Newest | Set::Valkey => Source::Debian(&NEWEST),
            Set::Postgres17 => Source::Debian(&POSTGRES_17),
            Set::Mysql => Source::Debian(&MYSQL),
            Set::Mysql80 => Source::CondaForge("mysql-server=8.0"),
            Set::Mysql84 => Source::CondaForge("mysql-server=8.4"),
            Set::Mdbook => Source::CondaForge("mdbook=0.5.2"),
            Set::DebianMdbook => Source::Debian(&MDBOOK),
        }
    }

    /// Returns the environment variables that make tests prefer this set of servers to the
    /// installed ones.
    pub(crate) fn variables(self) -> Vec<Variable> {
        let root = self.source().root();
        let Source::Debian(release) = self.source() else {
            return vec![("LOCKD_MYSQLD", root.join("bin/mysqld").into())];
        };
        let valkey = (self == Set::Valkey).then(|| root.join(VALKEY));
        let programs = release.programs.iter().map(|(below, _)| root.join(below));
        let before = std::env::var_os("PATH").unwrap_or_default();
        let before: Vec<_> = std::env::split_paths(&before).collect();
        let all = valkey.into_iter().chain(programs).chain(before);
        let path = std::env::join_paths(all).unwrap_or_default();
        let mysql = (self == Set::Mysql).then(|| root.join("usr/sbin/mysqld").into());
        let mysql = mysql.map(|program| ("LOCKD_MYSQLD", program));
        [("PATH", path)].into_iter().chain(mysql).collect()
    }
}

/// Unpacks the servers of a set, unless they are already there.
pub(crate) fn provide(set: Set) -> Result<(), Failure> {
    let source = set.source();
    let root = source.root();
    let (done, content) = (root.join("complete"), source.packages());
    if fs::read(&done).is_ok_and(|written| written == content.as_bytes()) {
        println!("xtask: {content} are in {}", root.display());
        return Ok(());
    }
    if !rustix::process::geteuid().is_root() {
        // Only root can unpack Debian's packages with their owners, and write into `DIRECTORY`.
        return provide_as_root(set);
    }
    remove(&root)?;
    fs::create_dir_all(DIRECTORY).map_err(unwritable)?;
    match source {
        Source::Debian(release) => unpack_debian(release, &root)?,
        Source::CondaForge(package) => unpack_conda_forge(package, &root)?,
    }
    fs::write(&done, content).map_err(unwritable)?;
    println!("xtask: {content} are in {} now", root.display());
    Ok(())
}

/// Returns the path of mdBook, which is unpacked unless it is installed. Compiling it would take
/// minutes.
pub(crate) fn provide_mdbook() -> Result<PathBuf, Failure> {
    if packages::has("mdbook") {
        return Ok("mdbook".into());
    }
    if packages::has("micromamba") && provide(Set::Mdbook).is_ok() {
        return Ok(Set::Mdbook.source().root().join("bin/mdbook"));
    }
    println!("xtask: Debian's mdBook does not highlight code; to publish, put upstream's on PATH");
    provide(Set::DebianMdbook)?;
    Ok(Set::DebianMdbook.source().root().join("usr/bin/mdbook"))
}

fn unpack_conda_forge(package: &str, root: &Path) -> Result<(), Failure> {
    let unpacked = run(Command::new("micromamba")
        .args(["create", "--yes", "--quiet", "--always-copy"])
        .args([
            "--override-channels",
            "--channel",
            "conda-forge",
            "--prefix",
        ])
        .arg(root)
        .arg(package));
    unpacked.map_err(|Failure(reason)| {
        Failure(format!(
            "{reason}; {package} comes from conda-forge, and needs `micromamba` on root's PATH"
        ))
    })
}

fn unpack_debian(release: &Release, root: &Path) -> Result<(), Failure> {
    packages::provide(packages::UNPACKING)?;
    run(Command::new("mmdebstrap")
        .args(["--variant=extract", "--quiet"])
        // Let apt accept a mirror whose index is slightly out of date.
        .arg("--aptopt=Acquire::Check-Valid-Until \"false\"")
        .arg(format!("--include={}", release.packages))
        .arg(release.suite)
        .arg(root))?;
    for (directory, kept) in release.programs {
        for program in entries(&root.join(directory))? {
            let name = program.file_name().unwrap_or_default().to_string_lossy();
            if !kept.iter().any(|begin| name.starts_with(begin)) {
                remove(&program)?;
            } else if !program.is_symlink() && is_elf(&program) {
                run_in_place(root, &program)?;
            }
        }
    }
    let valkey = root.join("usr/bin/valkey-server");
    if valkey.exists() {
        fs::create_dir_all(root.join(VALKEY)).map_err(unwritable)?;
        symlink(valkey, root.join(VALKEY).join("redis-server")).map_err(unwritable)?;
    }
    Ok(())
}

/// Unpacks the servers of a set by starting this program again through `sudo`.
fn provide_as_root(set: Set) -> Result<(), Failure> {
    let own = std::env::current_exe().map_err(unwritable)?;
    // If cargo has replaced the running executable, Linux appends " (deleted)" to its name.
    let own = own.with_file_name("xtask");
    let own = own.to_string_lossy();
    let value = set.to_possible_value();
    let name = value.as_ref().map_or("", |value| value.get_name());
    if run(apt::as_root(&own).args(["servers", name])).is_ok() {
        return Ok(());
    }
    Err(Failure(format!(
        "these tests need further programs in {DIRECTORY}. Run this command as root, and start \
         again:\n    {own} servers {name}"
    )))
}

impl Source {
    fn root(self) -> PathBuf {
        match self {
            Source::Debian(release) => Path::new(DIRECTORY).join(release.directory),
            Source::CondaForge(package) => Path::new(DIRECTORY).join(package.replace('=', "-")),
        }
    }

    fn packages(self) -> &'static str {
        match self {
            Source::Debian(release) => release.packages,
            Source::CondaForge(package) => package,
        }
    }
}

fn unwritable(error: std::io::Error) -> Failure {
    Failure(format!("cannot write into {DIRECTORY}: {error}"))
}

/// Patches a program to use the loader and the libraries of its own release.
fn run_in_place(root: &Path, program: &Path) -> Result<(), Failure> {
    let libraries = root.join(LIBRARIES);
    run(Command::new("patchelf")
        .arg("--set-interpreter")
        .arg(libraries.join("ld-linux-x86-64.so.2"))
        .args(["--force-rpath", "--set-rpath"])
        .arg(&libraries)
        .arg(program))
}

fn is_elf(program: &Path) -> bool {
    fs::read(program).is_ok_and(|bytes| bytes.starts_with(b"\x7fELF"))
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let unreadable = |error| Failure(format!("cannot list {}: {error}", directory.display()));
    let entries = fs::read_dir(directory).map_err(unreadable)?;
    Ok(entries.flatten().map(|entry| entry.path()).collect())
}

fn remove(path: &Path) -> Result<(), Failure> {
    let removed = match path.symlink_metadata() {
        Err(_) => return Ok(()),
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
    };
    removed.map_err(|error| Failure(format!("cannot remove {}: {error}", path.display())))
}

fn run(command: &mut Command) -> Result<(), Failure> {
    let shown = command.get_program().to_string_lossy().into_owned();
    let status = command.stdin(Stdio::null()).status();
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure(format!("`{shown}` failed ({status})"))),
        Err(error) => Err(Failure(format!("`{shown}` did not start: {error}"))),
    }
}
