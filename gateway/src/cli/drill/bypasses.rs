//! Compares two surveys of the server, to find work that no tap has seen. No I/O.

use crate::cli::dev::survey::{Connection, Survey};

/// The server's activity beside the job's tapped connections.
#[derive(Clone, Default)]
pub(super) struct Bypasses {
    pub(super) logins: i64,
    /// Negative if a database was dropped, because PostgreSQL drops its count too.
    pub(super) logins_in_other_databases: i64,
    /// The connections that were open before the drill, and may have worked since.
    pub(super) connections: Vec<String>,
    /// Whether further connections may have worked unseen.
    pub(super) is_partial: bool,
    /// Whether the gateway already had clients, and the server may hide their activity.
    pub(super) has_hidden_clients: bool,
}

impl Bypasses {
    /// `had_clients` tells whether the gateway had open connections at the first survey.
    pub(super) fn between(before: &Survey, after: &Survey, had_clients: bool) -> Bypasses {
        let describe = |(id, old): (&i64, &Connection)| {
            let (client, fate) = match after.connections.get(id) {
                Some(new) if new.progress == old.progress && !new.is_busy && !old.is_busy => {
                    return None;
                }
                Some(new) => (&new.client, ""),
                None => (&old.client, ", now closed"),
            };
            Some(format!("connection {id} of {client}{fate}").replace(char::is_control, " "))
        };
        let is_partial = !(before.is_complete && after.is_complete);
        let (old, new) = (before.logins, after.logins);
        Bypasses {
            logins: new.direct - old.direct,
            logins_in_other_databases: new.in_other_databases - old.in_other_databases,
            connections: before.connections.iter().filter_map(describe).collect(),
            is_partial,
            has_hidden_clients: is_partial && had_clients,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(connections: &[(i64, &str, bool)]) -> Survey {
        let mut survey = Survey::default();
        for &(id, progress, is_busy) in connections {
            let (client, progress) = ("app".to_owned(), progress.to_owned());
            let connection = Connection {
                client,
                progress,
                is_busy,
            };
            survey.connections.insert(id, connection);
        }
        survey
    }

    #[test]
    fn changed_busy_and_closed_connections_are_named() {
        let before = survey(&[1, 2, 3, 4].map(|id| (id, "a", false)));
        let after = survey(&[(1, "a", false), (2, "b", false), (3, "a", true)]);
        assert_eq!(
            Bypasses::between(&before, &after, false).connections,
            [
                "connection 2 of app",
                "connection 3 of app",
                "connection 4 of app, now closed"
            ]
        );
    }
}
