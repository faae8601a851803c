//! A private PgBouncer in transaction mode.

use crate::server::{Home, LOG, Server, ServerError, Sign, at_free_ports, find};

/// Starts a pooler in front of the PostgreSQL server at a port of 127.0.0.1.
///
/// `settings` are lines of `pgbouncer.ini`. They may name `files`, which only the pooler can read.
///
/// # Errors
/// [`ServerError`], if PgBouncer is not installed or does not start.
pub fn start(
    server_port: u16,
    settings: &str,
    files: &[(&str, Vec<u8>)],
) -> Result<Server, ServerError> {
    let program = find("pgbouncer", "PgBouncer", "pgbouncer")?;
    at_free_ports(1, |ports| {
        let home = Home::without_root("PgBouncer", "postgres")?;
        for (name, content) in files {
            home.write(name, content)?;
        }
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={server_port}\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\n\
             pool_mode = transaction\nserver_login_retry = 0\n{settings}",
            ports[0]
        );
        home.write("pgbouncer.ini", settings.as_bytes())?;
        let mut command = home.command(&program);
        command.arg("pgbouncer.ini");
        let sign = Sign::Words {
            file: LOG,
            words: "process up",
        };
        Server::new("pgbouncer", home, ports[0], command, sign).started()
    })
}
