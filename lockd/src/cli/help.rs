//! The texts of `lockd --help` and `lockd --version` that clap cannot derive.

use std::sync::LazyLock;

use clap::Command;
use lockd_core::state::snapshot;
use lockd_protocol::limits::{
    CLIENT_PROTOCOL_VERSION, CLIENT_PROTOCOL_VERSION_MAX, PEER_PROTOCOL_VERSION,
};
use lockd_protocol::ticket;
use lockd_runtime::{manual, version};
use lockd_server::provision::backup;

/// The headings of `--help`, each with its subcommands.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Start a cell",
        &["dev", "init", "setup", "serve", "check-config"],
    ),
    ("Use locks", &["lock", "once", "agent"]),
    (
        "Inspect a cell",
        &[
            "status", "runs", "ls", "who", "watch", "sessions", "console",
        ],
    ),
    ("Operate a cell", &["break", "member"]),
    ("Back up and restore", &["backup", "restore", "end-pause"]),
    ("Manage credentials", &["client", "cert", "key"]),
    ("Shell and manual", &["completions", "man"]),
];

static VERSION: LazyLock<String> = LazyLock::new(|| {
    version::long(&format!(
        "protocols: client {CLIENT_PROTOCOL_VERSION} to {CLIENT_PROTOCOL_VERSION_MAX}, \
         peer {PEER_PROTOCOL_VERSION}\n\
         formats: ticket {}, snapshot {} and {}, backup {}",
        ticket::VERSION,
        snapshot::VERSION,
        snapshot::VERSION_WITH_RUNS,
        backup::VERSION
    ))
});

/// Adds the grouped list of subcommands and the detailed version to the command line's definition.
pub(super) fn complete(command: Command) -> Command {
    manual::grouped(command, &GROUPS).long_version(VERSION.as_str())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_visible_subcommand_is_in_exactly_one_group() {
        let cli = Cli::command();
        let visible = cli.get_subcommands().filter(|it| !it.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_lists_subcommands_under_their_headings_within_100_columns() {
        let help = complete(Cli::command()).render_long_help().to_string();
        let group = "\nUse locks:\n  lock          Runs a command while holding a lock";
        assert!(help.contains(group), "{help}");
        assert!(help.contains(" /usr/share/doc/lockd/docs."), "{help}");
        assert!(help.contains("--version"), "{help}");
        assert!(help.contains("\nExit codes:\n"), "{help}");
        assert!(help.lines().all(|line| line.len() <= 100), "{help}");
    }
}
