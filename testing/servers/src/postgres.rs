//! A private PostgreSQL server.

mod initdb;
pub mod patroni;
pub mod replication;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use crate::server::{Home, Server, ServerError, Sign, at_free_ports, succeed};

/// The data directory, relative to the server's directory.
const DATA: &str = "data";

/// The lines of `pg_hba.conf` that trust every local user, also for replication.
const EVERY_USER: [&str; 3] = [
    "host all all 127.0.0.1/32 trust",
    "host replication all 127.0.0.1/32 trust",
    "local all all trust",
];

/// Changes to the default configuration.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Lines of `postgresql.conf`, which override the built-in settings.
    pub settings: Vec<String>,
    /// Lines of `pg_hba.conf`, placed before the lines that trust every local user.
    pub access: Vec<String>,
    /// Files for the data directory, readable by the server alone: certificates and keys.
    pub files: Vec<(&'static str, Vec<u8>)>,
    /// Further flags of `initdb`.
    pub initdb: Vec<&'static str>,
}

/// Makes a cluster and starts its server. The superuser `postgres` needs no password. The server's
/// Unix socket is in its directory.
///
/// # Errors
/// [`ServerError`], if PostgreSQL is not installed or does not start.
pub fn start(options: &Options) -> Result<Server, ServerError> {
    let programs = programs()?;
    at_free_ports(1, |ports| {
        let home = make_home()?;
        make_cluster(&home, &programs, options)?;
        server(home, &programs, ports[0]).started()
    })
}

/// Starts a streaming replica from a copy of the primary's data.
///
/// # Errors
/// [`ServerError`], if the copy or the start fails.
pub fn replica(primary: &Server) -> Result<Server, ServerError> {
    let programs = programs()?;
    let from = format!("host=127.0.0.1 port={} user=postgres", primary.port());
    at_free_ports(1, |ports| {
        let home = make_home()?;
        let mut copying = home.command(&programs.join("pg_basebackup"));
        copying.args(["--dbname", &from, "--checkpoint=fast", "--no-sync"]);
        copying.args(["--write-recovery-conf", "--pgdata", DATA]);
        succeed(&mut copying)?;
        server(home, &programs, ports[0]).started()
    })
}

/// Returns the directory of PostgreSQL's programs (`psql`, `pgbench`): that of the server on the
/// `PATH`, or else of the newest version in Debian's layout.
///
/// # Errors
/// [`ServerError::NotInstalled`].
pub fn programs() -> Result<PathBuf, ServerError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut in_path = std::env::split_paths(&path).map(|dir| dir.join("postgres"));
    // Follow symbolic links to the directory with the other programs.
    let server = in_path.find_map(|file| fs::canonicalize(file).ok());
    if let Some(directory) = server.as_deref().and_then(Path::parent) {
        return Ok(directory.to_path_buf());
    }
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let installed = versions.flatten().filter_map(|entry| {
        let version = entry.file_name().to_str()?.parse::<u32>().ok()?;
        let directory = entry.path().join("bin");
        let is_server = directory.join("postgres").exists();
        is_server.then_some((version, directory))
    });
    let newest = installed.max().map(|(_, directory)| directory);
    newest.ok_or(ServerError::NotInstalled {
        server: "PostgreSQL",
        package: "postgresql",
    })
}

fn make_home() -> Result<Home, ServerError> {
    Home::without_root("PostgreSQL", "postgres")
}

fn make_cluster(home: &Home, programs: &Path, options: &Options) -> Result<(), ServerError> {
    initdb::create(home, programs, &options.initdb)?;
    let data = home.path().join(DATA);
    let mut settings = fs::OpenOptions::new()
        .append(true)
        .open(data.join("postgresql.conf"))?;
    writeln!(settings, "listen_addresses = '127.0.0.1'\nfsync = off")?;
    writeln!(settings, "max_connections = 150\nlogging_collector = off")?;
    writeln!(settings, "{}", options.settings.join("\n"))?;
    for (name, content) in &options.files {
        home.write(&format!("{DATA}/{name}"), content)?;
    }
    let access = options.access.join("\n");
    let every_user = EVERY_USER.join("\n");
    fs::write(
        data.join("pg_hba.conf"),
        format!("{access}\n{every_user}\n"),
    )?;
    Ok(())
}

fn server(home: Home, programs: &Path, port: u16) -> Server {
    let mut command = home.command(&programs.join("postgres"));
    command.args(["-D", DATA, "-p", &port.to_string(), "-k"]);
    command.arg(home.path());
    // The last line of PostgreSQL's lock file is the server's state.
    let sign = Sign::Words {
        file: "data/postmaster.pid",
        words: "\nready ",
    };
    let mut server = Server::new("postgres", home, port, command, sign);
    // SIGQUIT also ends the backends, so the server can be restarted at once.
    server.crash_signal = Signal::QUIT;
    server.stop_signal = Signal::INT;
    server
}
