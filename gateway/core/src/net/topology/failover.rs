//! Decides whether `failover` is on, so that holders need a [term](lockd_fence::continuity). No
//! I/O.
//!
//! A server that logs its changes can hand its role to a replica, and take it back with the
//! replica's writes, without the restart that begins an era. But MySQL logs them by default, and
//! terms stop the holders of a server that pauses often. So a single server needs terms only once
//! it has had a replica. A promoted replica is no longer connected, so the fence records the fact.
//!
//! Any reader of the log counts as a replica. In doubt, `failover` is on.

/// A probe's evidence of a server's replicas, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Replicas {
    /// The server has neither `log_bin` nor `wal_level = logical`.
    Unlogged,
    /// The server shows no replica, and its fence has recorded none.
    Absent,
    /// The gateway cannot see the replicas, or the fence cannot record them.
    Unknown,
    /// The server has a replica or a source, which its fence has not recorded.
    Unrecorded,
    /// The fence has recorded a replica, or the server itself remembers that it has replicated.
    Recorded,
}

impl Replicas {
    /// Parses the answer of a server that logs its changes.
    pub fn parse(answer: Option<&str>) -> Replicas {
        match answer {
            Some("absent") => Replicas::Absent,
            Some("unrecorded") => Replicas::Unrecorded,
            Some("recorded") => Replicas::Recorded,
            _ => Replicas::Unknown,
        }
    }

    /// Whether the server is known to have had a replica.
    pub(super) fn are_known(self) -> bool {
        self >= Replicas::Unrecorded
    }

    /// Whether the server's fence could record a replica, and has not.
    pub(super) fn lack_record(self) -> bool {
        matches!(self, Replicas::Absent | Replicas::Unrecorded)
    }
}

/// The reason for which `failover` is on or off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Failover {
    /// The configuration turns it off, the server is Redis, or no server has answered yet.
    #[default]
    Disabled,
    Enabled,
    SeveralServers,
    Unlogged,
    NoReplica,
    UnknownReplicas,
    Replica,
}

impl Failover {
    /// Returns the default for a single server, from its last probe and the gateway's memory.
    pub(super) fn of_server(replicas: Replicas, has_had_replica: bool) -> Failover {
        match replicas {
            Replicas::Unlogged => Failover::Unlogged,
            Replicas::Absent if !has_had_replica => Failover::NoReplica,
            Replicas::Unknown if !has_had_replica => Failover::UnknownReplicas,
            _ => Failover::Replica,
        }
    }

    pub(super) fn is_on(self) -> bool {
        !matches!(
            self,
            Failover::Disabled | Failover::Unlogged | Failover::NoReplica
        )
    }

    /// States the decision and its reason, for the operator.
    pub(crate) fn in_words(self) -> String {
        let reason = match self {
            Failover::Disabled | Failover::Enabled => "the configuration says so",
            Failover::SeveralServers => "`host` names several servers",
            Failover::Unlogged => "the only server has neither log_bin nor wal_level = logical",
            Failover::NoReplica => "no replica has been seen on the server",
            Failover::UnknownReplicas => {
                "the server logs its changes, and the gateway cannot tell whether it has had a \
                 replica"
            }
            Failover::Replica => {
                "the server has had a replica or another reader of its log, or has been a replica"
            }
        };
        let state = if self.is_on() { "on" } else { "off" };
        format!("`failover` is {state}, because {reason}")
    }
}
