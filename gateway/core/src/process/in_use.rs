//! Describes the settings that the process really uses, for its status sockets.
//!
//! A reload can fail, and it stores settings that it cannot apply, such as `listen`. So neither the
//! file nor the stored configuration describes the process.

use std::path::{Path, PathBuf};

use lockd_runtime::status_socket::{InUse, sanitise};
use lockd_runtime::{reload, version};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use tokio::sync::watch;

use super::lock_service::Locks;
use crate::config::{Config, Endpoint, LockService, Upstream};
use crate::net::listen::Address;

/// Tracks the differences between the process and its configuration file.
pub(super) struct Settings {
    at_start: Box<Config>,
    in_use: watch::Sender<InUse>,
}

impl Settings {
    pub(super) fn new(config: &Config, bound: &Address) -> Settings {
        Settings {
            at_start: Box::new(config.clone()),
            in_use: watch::Sender::new(InUse {
                build: build(),
                listen: bound.to_string(),
                unreadable: unreadable(config),
                ..InUse::default()
            }),
        }
    }

    /// Records the server of the newest gateway, and subscribes to the description.
    pub(super) fn serving(&self, upstream: &Upstream) -> watch::Receiver<InUse> {
        self.in_use.send_modify(|it| it.server = server(upstream));
        self.in_use.subscribe()
    }

    /// Compares the file with the configuration that a reload has left in place.
    pub(super) fn record_reload(&self, current: &Config, locks: &Locks) {
        let on_disk = current
            .file
            .as_ref()
            .and_then(|it| Config::load(it, current.kinds).ok());
        let wanted = on_disk.as_ref().unwrap_or(current);
        let mut lasting = self.at_start.lasting_changes(wanted);
        lasting.extend(current.blocking_change(wanted));
        if current.upstream.kind() != wanted.upstream.kind() {
            lasting.push("the kind of server");
        }
        if matches!(&wanted.locks, LockService::Lockd(it) if locks.tickets.has_other_cells(it)) {
            lasting.push("the cell");
        }
        let unreadable = unreadable(wanted);
        self.in_use.send_modify(|it| {
            it.reloads += 1;
            it.reload_failed = on_disk.is_none() || !current.is_equivalent(wanted);
            it.needs_restart = lasting.into_iter().map(str::to_owned).collect();
            it.unreadable = unreadable;
        });
    }
}

/// Names this program's version and commit.
pub fn build() -> String {
    version::describe(env!("CARGO_PKG_VERSION"), version::commit())
}

/// Names the SQL servers and the database of a configuration, as a reader of the status sees them.
pub fn server(upstream: &Upstream) -> String {
    let Some(server) = upstream.sql_server() else {
        return String::new();
    };
    let mut text = Vec::from_iter(server.endpoints.iter().map(Endpoint::to_string)).join(",");
    text.extend(server.database.map(|name| format!("/{name}")));
    sanitise(&mut text);
    text
}

/// Lists the files that a gateway reads for its clients, its SQL server and its cell.
pub fn files(config: &Config) -> Vec<PathBuf> {
    let server = config.upstream.sql_server();
    let of_server = server.iter().flat_map(|it| [it.password_file, it.ca]);
    let mut files = Vec::from_iter(config.file.clone());
    files.extend(of_server.flatten().map(Path::to_path_buf));
    let identity = server.and_then(|it| it.identity);
    for pair in identity.into_iter().chain(&config.tls) {
        files.extend([pair.certificate.clone(), pair.key.clone()]);
    }
    if let LockService::Lockd(client) = &config.locks {
        files.extend(reload::client_files(client, true));
    }
    files
}

fn unreadable(config: &Config) -> Option<String> {
    let is_denied = |file: &PathBuf| access(file, Access::READ_OK) == Err(Errno::ACCESS);
    let file = files(config).into_iter().find(is_denied)?;
    Some(file.display().to_string())
}
