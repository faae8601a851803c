//! Finds the primary among the servers of a configuration, and follows it through failovers.
//!
//! Each kind of server supplies its hosts and a probe ([`Topology`]). `listing` keeps the hosts,
//! `survey` probes every address (`candidate`) of every host, `choice` decides from the answers,
//! and the process builds a gateway for that one address.
//!
//! [`Primary`] tells sessions and monitoring whether there is a primary now, and
//! `PrimaryProbe` whether it has accepted writes without interruption. `failover` decides whether
//! holders depend on that, and `recorder` stores the reason in the fence.
//!
//! The choice affects availability only. For safety each session asks on its own connection which
//! server it has reached, and is admitted only over a connection to the same one.

mod candidate;
mod choice;
mod failover;
mod listing;
mod primary;
mod primary_probe;
mod reachability;
mod recorder;
mod shared;
mod survey;

use std::sync::Arc;

pub use self::choice::{Choice, Found};
pub(crate) use self::failover::Failover;
pub use self::failover::Replicas;
pub(crate) use self::listing::Listed;
pub use self::primary::Primary;
pub(crate) use self::primary_probe::PrimaryProbe;
pub use self::survey::{Survey, addresses};
use crate::config::{Endpoint, Upstream};
use crate::net::tasks::Boxed;
use crate::net::upstream::CallError;

/// The future of a call to a database server.
pub type Call<'a, T> = Boxed<'a, Result<T, CallError>>;

/// The section of a configuration whose servers can fail over.
pub trait Topology: Send + Sync {
    /// Returns the hosts that may be the primary. Called before each round of probes.
    fn hosts(&self) -> Call<'_, Hosts>;

    /// Returns a copy of the configuration with this endpoint as its only server.
    fn at(&self, endpoint: &Endpoint) -> Upstream;

    /// Opens a connection for probing a server's role. The connection is reused for later probes.
    fn connect<'a>(&'a self, endpoint: &'a Endpoint) -> Call<'a, Box<dyn Prober>>;

    /// Records in this server's fence that it has had a replica. Writes nothing on a replica.
    fn record_replica<'a>(&'a self, _: &'a Endpoint) -> Call<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Whether logins wait for a silent primary while it is reachable.
    fn outwaits_stalls(&self) -> bool {
        false
    }
}

/// The hosts that may be the primary.
#[derive(Clone, Debug)]
pub struct Hosts {
    pub all: Vec<Endpoint>,
    /// Whether the failover manager is about to name another primary. The current one may accept
    /// writes until then, and lose them.
    pub is_failing_over: bool,
    /// The version of the failover manager's configuration, if a manager names the hosts.
    pub epoch: Option<Epoch>,
}

/// The highest configuration epoch among the Sentinels that have answered.
#[derive(Clone, Copy, Debug)]
pub struct Epoch {
    pub number: u64,
    /// Whether more than half of the configured Sentinels have answered.
    pub is_of_majority: bool,
}

impl From<Vec<Endpoint>> for Hosts {
    fn from(all: Vec<Endpoint>) -> Hosts {
        Hosts {
            all,
            is_failing_over: false,
            epoch: None,
        }
    }
}

/// A connection that asks one server for its role.
pub trait Prober: Send {
    fn probe(&mut self) -> Call<'_, Probe>;
}

/// A server's answer to a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// An ID of the server process, which differs between servers and between two starts of one
    /// server.
    pub incarnation: String,
    pub role: Role,
    /// Whether the server is a PostgreSQL standby, whose promotion begins a new era.
    pub is_in_recovery: bool,
    pub replicas: Replicas,
}

/// Whether a server takes writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Primary,
    /// The server is not a standby, but is configured to refuse writes. The gateway uses it only if
    /// it is the only server.
    ReadOnly,
    Standby,
}

/// Returns the configuration with its current primary as the only server.
pub async fn locate(upstream: &Upstream) -> Result<Upstream, CallError> {
    match upstream.topology() {
        Some(topology) => Ok(topology.at(&find(&topology).await?)),
        None => Ok(upstream.clone()),
    }
}

/// Returns the address of the current primary. A single host is returned even if it is no primary,
/// so that the caller's own connection reports the reason.
pub async fn find(topology: &Arc<dyn Topology>) -> Result<Endpoint, CallError> {
    let hosts = topology.hosts().await?.all;
    let only = hosts.first().filter(|_| hosts.len() == 1);
    if let Some(host) = only
        && addresses(host).await.is_none_or(|all| all.len() == 1)
    {
        return Ok(host.clone());
    }
    let mut survey = Survey::new(Arc::clone(topology));
    match (survey.first().await, only) {
        (Choice::Primary(found), _) => Ok(found.endpoint),
        (Choice::Standbys(_) | Choice::Refused(..) | Choice::Unreachable(_), Some(host)) => {
            Ok(host.clone())
        }
        (
            Choice::Standbys(reason)
            | Choice::Refused(reason, _)
            | Choice::Unreachable(reason)
            | Choice::Several(reason),
            _,
        ) => Err(CallError::NoPrimary {
            reason,
            causes: survey.into_errors(),
        }),
    }
}
