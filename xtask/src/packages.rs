//! Installs the programs of other projects that the tests start: database servers and tools.
//!
//! This file knows which packages are missing; `apt.rs` installs them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Failure;
use crate::apt::{self, succeeds};

/// Packages of Debian and Ubuntu, and the programs that tests start from them or from their
/// dependencies.
const PACKAGES: &[(&str, &[&str])] = &[
    (
        "postgresql",
        &[
            "postgres",
            "initdb",
            "psql",
            "pgbench",
            "pg_dump",
            "pg_basebackup",
            "pg_rewind",
        ],
    ),
    (
        "mariadb-server",
        &[
            "mariadbd",
            "mariadb-install-db",
            "mariadb",
            "mariadb-dump",
            "mariadb-binlog",
        ],
    ),
    // PgBouncer pools connections to PostgreSQL.
    ("pgbouncer", &["pgbouncer"]),
    ("redis-server", &["redis-server", "redis-cli"]),
    ("etcd-server", &["etcd"]),
    ("etcd-client", &["etcdctl"]),
    // ZooKeeper needs only its jars and a JVM; its own package would also install a desktop JVM. A
    // JDK, because a test's Java program is compiled when it starts.
    ("default-jdk-headless", &["java", "javac"]),
    ("libzookeeper-java", &["zookeeper.jar"]),
    // Curator is the library with which Java applications take locks in ZooKeeper.
    ("libcurator-recipes-java", &["curator-recipes.jar"]),
    ("python3-kazoo", &["kazoo/__init__.py"]),
    // nginx serves as a WebDAV server that knows nothing of fencing tokens.
    ("nginx", &["nginx"]),
    // Tests use strace to make the system calls of a running node fail or hang.
    ("strace", &["strace"]),
    // Tests use `ip` to simulate several hosts on one machine.
    ("iproute2", &["ip"]),
    // The test hosts of `lockd-deploy` run their own sshd.
    ("openssh-server", &["sshd", "ssh"]),
    ("procps", &["pgrep"]),
    // The install scripts of the releases are in an archive.
    ("xz-utils", &["xz"]),
    // `systemd-analyze` verifies the units in `deploy/`.
    ("systemd", &["systemd-analyze"]),
    // Tests use faketime to shift a node's wall clock.
    ("faketime", &["faketime"]),
    // Tests load the alerts and the dashboard in `deploy/` with Prometheus.
    ("prometheus", &["prometheus", "promtool"]),
    // Chromium is the browser for the tests of `lockd console`.
    ("chromium", &["chromium"]),
    ("chromium-driver", &["chromedriver"]),
    // Tests put HAProxy in front of the gateway.
    ("haproxy", &["haproxy"]),
    // Go builds the Go client and the manual's example for etcd; `go.rs` checks its version.
    ("golang-go", &["go"]),
    // Node.js runs the tests of the Node.js client; `node.rs` checks its version.
    ("nodejs", &["node"]),
    ("npm", &["npm"]),
    // Maven builds the Java client.
    ("maven", &["mvn"]),
];

/// The packages that `cargo xtask test` needs: servers and small tools, but no toolchain.
pub(crate) const SERVERS: &[&str] = &[
    "curl",
    "faketime",
    "mariadb-server",
    "openssl",
    "pgbouncer",
    "postgresql",
    "strace",
    "xz-utils",
];

/// The servers and tools that only the rest of the check needs.
pub(crate) const MORE_SERVERS: &[&str] = &[
    "etcd-client",
    "etcd-server",
    "haproxy",
    "iproute2",
    "nginx",
    "redis-server",
];

/// ZooKeeper and its client libraries.
pub(crate) const ZOOKEEPER: &[&str] = &[
    "default-jdk-headless",
    "libcurator-recipes-java",
    "libzookeeper-java",
    "python3-kazoo",
];

/// The packages that check the console, the alerts and the systemd units.
pub(crate) const TOOLS: &[&str] = &["chromium", "chromium-driver", "prometheus", "systemd"];

/// The packages whose programs run on the test hosts of `lockd-deploy`.
pub(crate) const HOSTS: &[&str] = &["openssh-server", "procps", "sudo", "systemd"];

pub(crate) const GO: &[&str] = &["golang-go"];
pub(crate) const JAVA: &[&str] = &["default-jdk-headless", "maven"];
pub(crate) const NODE: &[&str] = &["nodejs", "npm"];
pub(crate) const PYTHON: &[&str] = &["python3-venv"];

/// The packages with which pip compiles mysqlclient, which has no wheels for Linux.
pub(crate) const MYSQLCLIENT: &[&str] = &[MYSQL_HEADERS, "pkg-config", "python3-dev"];

/// Selects the distribution's own client library: MariaDB's on Debian, and MySQL's on Ubuntu.
const MYSQL_HEADERS: &str = "default-libmysqlclient-dev";

/// A Python program that fails unless its interpreter's headers are installed.
const FIND_PYTHON_HEADERS: &str =
    "import os, sysconfig; os.stat(sysconfig.get_path('include') + '/Python.h')";

/// Debian keeps PostgreSQL's programs out of `PATH`, one directory per major version.
const DEBIAN_VERSIONS: &str = "/usr/lib/postgresql";

/// Packages that unpack other releases of the databases; each has a program of its name.
pub(crate) const UNPACKING: &[&str] = &["mmdebstrap", "patchelf"];

/// Packages that only ignored tests need: cron, drivers, test suites and Patroni.
pub(crate) const FOR_IGNORED_TESTS: &[&str] = &[
    "cron",
    "golang-github-go-sql-driver-mysql-dev",
    "golang-github-gomodule-redigo-dev",
    "golang-github-jackc-pgx-v4-dev",
    "golang-github-lib-pq-dev",
    "golang-gopkg-redis.v5-dev",
    "libhikaricp-java",
    "libmariadb-java",
    "libpostgresql-jdbc-java",
    "libpq-dev",
    "mariadb-test",
    "mariadb-test-data",
    "patroni",
    // Patroni needs this Python client to reach etcd.
    "python3-etcd",
];

/// The data directory that the packages of MySQL and of MariaDB both use.
const MYSQL_DATA: &str = "/var/lib/mysql";

const UNPACK_MARIADB: &str = "Unpack MariaDB instead, which installs nothing, and start again:
    xtask/unpack-mariadb.sh /var/tmp/lockd-mariadb && export PATH=$PATH:/var/tmp/lockd-mariadb/bin";

/// Missing packages that can be installed without harm.
pub(crate) struct Plan(Vec<&'static str>);

impl Plan {
    /// Finds the packages in `wanted` that are missing, and fails if they cannot be installed. This
    /// takes only seconds, so it can precede a build.
    pub(crate) fn new(wanted: &[&'static str]) -> Result<Plan, Failure> {
        let packages = missing(wanted);
        if packages.is_empty() {
            return Ok(Plan(packages));
        }
        if !has("apt-get") {
            return Err(without_apt(&packages));
        }
        let needs_mariadb = packages.contains(&"mariadb-server");
        // apt knows nothing of a MySQL from an archive, or of the data of a removed one.
        if needs_mariadb && !has("mariadbd") && (has("mysqld") || Path::new(MYSQL_DATA).exists()) {
            return Err(Failure(format!(
                "the tests need MariaDB, but this machine has MySQL or its data, and MariaDB's \
                 package would take over {MYSQL_DATA}. {UNPACK_MARIADB}"
            )));
        }
        let conflicts = apt::conflicts(&packages)?.join(", ");
        if !conflicts.is_empty() {
            let is_mysql = conflicts.contains("mysql") || conflicts.contains("percona");
            let remedy = match needs_mariadb && is_mysql {
                true => UNPACK_MARIADB,
                false => "Put their programs on the PATH yourself, and start again.",
            };
            return Err(Failure(format!(
                "the tests need {}, whose installation would remove {conflicts}. {remedy}",
                packages.join(", ")
            )));
        }
        apt::require_root(&packages)?;
        Ok(Plan(packages))
    }

    pub(crate) fn install(self) -> Result<(), Failure> {
        if !self.0.is_empty() {
            apt::install(&self.0)?;
        }
        match missing(&self.0).as_slice() {
            [] => Ok(()),
            still => Err(Failure(format!(
                "the programs of {} are neither on the PATH nor under {DEBIAN_VERSIONS}/*/bin",
                still.join(", ")
            ))),
        }
    }
}

/// Installs the packages in `wanted` that are missing, and no others.
pub(crate) fn provide(wanted: &[&'static str]) -> Result<(), Failure> {
    Plan::new(wanted)?.install()
}

/// Whether a program is installed.
pub(crate) fn has(program: &'static str) -> bool {
    missing_from(&[program], &search_path()).is_empty()
}

/// Names the missing programs, because other distributions divide their packages differently.
fn without_apt(packages: &[&'static str]) -> Failure {
    let lines = packages.iter().map(|package| match programs_of(package) {
        Some(programs) => {
            let programs = missing_from(programs, &search_path()).join(", ");
            format!("\n    {programs} (in Debian: {package})")
        }
        None => format!("\n    {package}"),
    });
    Failure(format!(
        "the tests need these programs. Install them with this system's package manager, and start \
         again:{}",
        String::from_iter(lines)
    ))
}

fn programs_of(package: &str) -> Option<&'static [&'static str]> {
    let known = PACKAGES.iter().find(|(name, _)| *name == package);
    known.map(|(_, programs)| *programs)
}

fn missing(packages: &[&'static str]) -> Vec<&'static str> {
    let packages = BTreeSet::from_iter(packages.iter().copied());
    Vec::from_iter(packages.into_iter().filter(|package| !is_there(package)))
}

fn is_there(package: &'static str) -> bool {
    match programs_of(package) {
        Some(programs) => missing_from(programs, &search_path()).is_empty(),
        // Debian ships `ensurepip`, a part of Python's standard library, in a separate package.
        None if package == "python3-venv" => {
            succeeds(Command::new("python3").args(["-c", "import ensurepip"]))
        }
        None if package == "python3-dev" => {
            succeeds(Command::new("python3").args(["-c", FIND_PYTHON_HEADERS]))
        }
        // The headers of MariaDB and MySQL conflict with each other, and either will do.
        None if package == MYSQL_HEADERS => has("mariadb_config") || has("mysql_config"),
        None => has(package) || is_installed(package),
    }
}

fn is_installed(package: &str) -> bool {
    succeeds(Command::new("dpkg").args(["--status", package]))
}

fn missing_from(programs: &[&'static str], directories: &[PathBuf]) -> Vec<&'static str> {
    let is_there = |program: &str| directories.iter().any(|d| d.join(program).is_file());
    let missing = programs.iter().filter(|program| !is_there(program));
    missing.copied().collect()
}

fn search_path() -> Vec<PathBuf> {
    let versions = std::fs::read_dir(DEBIAN_VERSIONS).into_iter().flatten();
    let debian = versions.flatten().map(|version| version.path().join("bin"));
    // Also search the directories of server programs, which a user's PATH may omit, and of Java and
    // Python libraries.
    let others = [
        "/usr/sbin",
        "/usr/share/java",
        "/usr/lib/python3/dist-packages",
    ];
    let others = others.into_iter().map(PathBuf::from);
    // Fedora's `/usr/sbin` is only a link to `/usr/bin`.
    let others = others.filter(|directory| !directory.ends_with("sbin") || !directory.is_symlink());
    let path = path_directories().into_iter();
    path.chain(others).chain(debian).collect()
}

fn path_directories() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_programs_that_no_directory_has_are_missing() {
        let directory = std::env::temp_dir().join(format!("xtask-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("psql"), "").unwrap();
        let programs = &["postgres", "psql"];
        let missing = missing_from(programs, std::slice::from_ref(&directory));
        std::fs::remove_dir_all(&directory).unwrap();
        assert_eq!(missing, ["postgres"]);
    }
}
