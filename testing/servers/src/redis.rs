//! A private Redis server, or Valkey where that is the `redis-server` on the `PATH`.

pub mod sentinel;

use std::path::PathBuf;

use crate::server::{Home, LOG, Server, ServerError, Sign, at_free_ports, find};

/// The name of a configuration file for [`start_with_files`], which `CONFIG REWRITE` needs.
pub const CONFIGURATION: &str = "redis.conf";

/// Starts a server with extra arguments, such as `--appendonly yes`. Every client has all
/// permissions until the fence is installed.
///
/// # Errors
/// [`ServerError`], if Redis is not installed or does not start.
pub fn start(settings: &[&str]) -> Result<Server, ServerError> {
    start_with_files(settings, &[])
}

/// Like [`start`], with these files in the server's working directory. The server starts from the
/// file [`CONFIGURATION`] if that is among them.
///
/// # Errors
/// [`ServerError`], if Redis is not installed or does not start.
pub fn start_with_files(settings: &[&str], files: &[(&str, &str)]) -> Result<Server, ServerError> {
    let program = program()?;
    at_free_ports(1, |ports| {
        let home = Home::new("redis")?;
        for (name, content) in files {
            home.write(name, content.as_bytes())?;
        }
        let mut command = home.command(&program);
        let mut names = files.iter().map(|(name, _)| *name);
        command
            .args(names.find(|name| *name == CONFIGURATION))
            .args(["--bind", "127.0.0.1", "--port", &ports[0].to_string()])
            .args(["--save", "", "--daemonize", "no"])
            .args(settings);
        // Redis accepts connections before it has loaded its data, so wait for this log line.
        let sign = Sign::Words {
            file: LOG,
            words: "Ready to accept connections",
        };
        Server::new("redis", home, ports[0], command, sign).started()
    })
}

fn program() -> Result<PathBuf, ServerError> {
    find("redis-server", "Redis", "redis-server")
}
