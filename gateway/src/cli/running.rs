//! Finds the gateway that runs with a configuration on this machine, for `check` and `setup`.
//! Changes nothing, and never connects to the gateway's port.

use std::net::{SocketAddr, ToSocketAddrs as _};

use gateway_core::config::Config;
use gateway_core::process::in_use;
use gateway_core::telemetry::findings::Finding;
use lockd_runtime::listen::Address;
use lockd_runtime::status_socket::{self, Answer, InUse};
use lockd_runtime::tcp_table;
use tokio::net::unix::UCred;

/// The result of the search for a configuration's gateway.
pub(super) enum Running {
    /// A gateway was started with this file.
    Own(InUse, UCred),
    /// A gateway with another file has the configured address.
    Other(InUse),
    /// A gateway has a status socket, but did not answer in time.
    Silent,
    /// A program without a status socket has the configured address.
    Unidentified,
    /// Nothing listens on the configured address.
    Absent,
    /// No gateway answers, and the system does not tell whether a program has the address.
    Unknown,
}

impl Running {
    pub(super) async fn find(config: &Config) -> Running {
        if let Some(file) = &config.file
            && let Some(answer) = status_socket::ask_by_file(file).await
        {
            return Running::from_answer(answer, Running::Own);
        }
        let addresses = resolve(&config.listen);
        for address in &addresses {
            if let Some(answer) = status_socket::ask(*address).await {
                return Running::from_answer(answer, |in_use, _| Running::Other(in_use));
            }
        }
        match tcp_table::has_listener(&addresses).filter(|_| !addresses.is_empty()) {
            Some(true) => Running::Unidentified,
            Some(false) => Running::Absent,
            None => Running::Unknown,
        }
    }

    /// Returns the notes of `gateway check` on a gateway that lags behind this program or its file.
    pub(super) fn notes(&self, config: &Config) -> Vec<Finding> {
        let restart = "restart the gateway while no job runs";
        let mut notes = Vec::from_iter(self.outdated(config).map(|what| (what, restart)));
        if let Running::Own(it, _) = self {
            notes.extend(pending_restart(it).map(|what| (what, restart)));
            if it.server != in_use::server(&config.upstream) {
                let what = format!("the running gateway still uses {}", it.server);
                notes.push((
                    what,
                    "reload the gateway; a changed server ends its sessions",
                ));
            }
            if let Some(file) = &it.unreadable {
                let what = format!("the gateway's account cannot read {file}");
                notes.push((what, "correct the file's owner, and reload the gateway"));
            }
        }
        let note = |(what, remedy): (String, &str)| Finding::note(what, Some(remedy.into()));
        notes.into_iter().map(note).collect()
    }

    /// Describes a gateway that is, or may be, another build than this program.
    pub(super) fn outdated(&self, config: &Config) -> Option<String> {
        let own = in_use::build();
        match self {
            Running::Own(it, _) | Running::Other(it) if it.build != own => Some(format!(
                "the running gateway is {}, and this program is {own}: one of them is outdated",
                it.build
            )),
            Running::Unidentified => Some(format!(
                "the program on {} cannot be asked what it uses: it may be an outdated gateway",
                config.listen
            )),
            _ => None,
        }
    }

    fn from_answer(answer: Answer, found: fn(InUse, UCred) -> Running) -> Running {
        let Answer::Status(status) = answer else {
            return Running::Silent;
        };
        let known = status.in_use.zip(status.peer);
        known.map_or(Running::Unidentified, |(it, peer)| found(*it, peer))
    }
}

/// Describes the reason why a gateway needs a restart, if there is one.
pub(super) fn pending_restart(gateway: &InUse) -> Option<String> {
    let reason = match gateway.needs_restart.as_slice() {
        [] if gateway.is_draining => "it is draining".to_owned(),
        [] => return None,
        settings => format!("no reload applies a change of {}", settings.join(", ")),
    };
    Some(format!(
        "the running gateway needs a restart, because {reason}"
    ))
}

/// Resolves a TCP address. Returns nothing for a Unix socket or an unknown name.
pub(super) fn resolve(address: &Address) -> Vec<SocketAddr> {
    let Address::Tcp(address) = address else {
        return Vec::new();
    };
    let resolved = address.to_string().to_socket_addrs();
    resolved.map(Vec::from_iter).unwrap_or_default()
}
