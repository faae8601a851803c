//! A private MariaDB server, or MySQL where [`MYSQL_PROGRAM`] names its program.

pub mod mysql_pair;
pub mod replication;

use std::path::{Path, PathBuf};

use crate::server::{Home, LOG, Server, ServerError, Sign, at_free_ports, find, succeed};
use crate::template::Template;

/// A variable with the path of MySQL's `mysqld`, to run the tests in front of MySQL. Debian has it
/// in `sid` (`mysql-server-core`):
///
/// ```sh
/// LOCKD_MYSQLD=/usr/sbin/mysqld \
///   cargo test -p gateway --test mysql mysql:: -- --test-threads 1
/// ```
pub const MYSQL_PROGRAM: &str = "LOCKD_MYSQLD";

/// A flag that gives InnoDB a smaller buffer pool than the default, to save memory.
const BUFFER_POOL: &str = "--innodb-buffer-pool-size=32M";

const DATA: &str = "data";

/// The first server's data. Its copies share the RSA keys and self-signed certificates that MySQL
/// generates, because new ones are expensive.
static TEMPLATE: Template = Template::new();

/// Starts a server with fresh data. The administrator `root` needs no password. Its Unix socket is
/// called `socket`.
///
/// `flags` follow the built-in flags, and may refer to `files`, which only the server can read.
/// `{dir}` in a flag stands for the directory of these files.
///
/// # Errors
/// [`ServerError`], if the server is not installed or does not start.
pub fn start(flags: &[&str], files: &[(&str, Vec<u8>)]) -> Result<Server, ServerError> {
    let mysql = std::env::var_os(MYSQL_PROGRAM).map(PathBuf::from);
    let program = match &mysql {
        Some(program) => program.clone(),
        None => find_mariadb("mariadbd")?,
    };
    at_free_ports(1, |ports| {
        let home = Home::without_root("MariaDB", "mysql")?;
        for (name, content) in files {
            home.write(name, content)?;
        }
        TEMPLATE.create(&home, DATA, || match &mysql {
            Some(program) => make_mysql_data(&home, program),
            None => make_data(&home),
        })?;
        let directory = home.path().display().to_string();
        let mut command = home.command(&program);
        command
            .args(places(&home))
            .args(own_plugins(&program))
            .arg(format!("--socket={directory}/socket"))
            .arg(format!("--pid-file={directory}/pid"))
            .arg(format!("--port={}", ports[0]))
            .args([
                "--bind-address=127.0.0.1",
                "--innodb-flush-log-at-trx-commit=2",
                "--max-connections=200",
                "--local-infile=1",
                // Turn off MySQL's X Protocol. The prefix `loose` makes MariaDB ignore the unknown
                // flag.
                "--loose-mysqlx=OFF",
            ])
            // By default, Debian's MySQL needs a directory that its package creates.
            .arg(format!("--secure-file-priv={directory}"))
            .args(flags.iter().map(|flag| flag.replace("{dir}", &directory)));
        let sign = Sign::Words {
            file: LOG,
            words: "ready for connections",
        };
        Server::new("mysql", home, ports[0], command, sign).started()
    })
}

/// Returns the flag with which an unpacked MariaDB finds its own plugins, instead of the installed
/// server's.
fn own_plugins(program: &Path) -> Option<String> {
    let plugins = program.parent()?.with_file_name("lib/mysql/plugin");
    let is_needed = program.ends_with("mariadbd") && plugins.is_dir();
    is_needed.then(|| format!("--plugin-dir={}", plugins.display()))
}

fn make_data(home: &Home) -> Result<(), ServerError> {
    let mut install = home.command(&find_mariadb("mariadb-install-db")?);
    install.args(places(home));
    install.args(["--auth-root-authentication-method=normal", "--skip-test-db"]);
    succeed(&mut install)
}

fn make_mysql_data(home: &Home, program: &Path) -> Result<(), ServerError> {
    let mut initialize = home.command(program);
    initialize.args(places(home)).arg("--initialize-insecure");
    succeed(&mut initialize)?;
    // Without this file, each server generates a UUID of its own, which replication needs.
    std::fs::remove_file(home.path().join(DATA).join("auto.cnf"))?;
    Ok(())
}

/// Returns the flags shared by the server and the programs that initialize its data.
fn places(home: &Home) -> [String; 4] {
    let directory = home.path().display();
    [
        "--no-defaults".to_owned(),
        format!("--datadir={directory}/{DATA}"),
        format!("--tmpdir={directory}"),
        BUFFER_POOL.to_owned(),
    ]
}

fn find_mariadb(program: &str) -> Result<PathBuf, ServerError> {
    find(program, "MariaDB", "mariadb-server")
}
