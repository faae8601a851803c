//! Resolves the hosts of a topology and probes all their addresses, round after round.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lockd_runtime::resolver::Resolver;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::candidate::{Candidate, Probed};
use super::choice::{Choice, Found, choose};
use super::failover::Failover;
use super::listing::{Listed, Listing};
use super::reachability::Reachability;
use super::recorder::Recorder;
use super::{Primary, PrimaryProbe, Replicas, Topology};
use crate::config::Endpoint;
use crate::limits::{
    ADDRESS_RETENTION, HOSTS_MAX, LOOKUP_PATIENCE, SURVEY_PATIENCE, SURVEY_PAUSE, SURVEY_PAUSE_MIN,
    SURVEY_TIMEOUT,
};
use crate::net::tasks::SpawnBoxed as _;
use crate::net::upstream::CallError;

/// The state that is kept between two rounds of probing the servers.
pub struct Survey {
    topology: Arc<dyn Topology>,
    listing: Listing,
    resolver: Resolver,
    /// The number of configured hosts from which the probed addresses were resolved.
    hosts: usize,
    /// Whether the failover manager is about to name another primary: see
    /// [`super::Hosts::is_failing_over`].
    is_failing_over: bool,
    /// Whether another server can replace the primary without a new era there. `None` infers that
    /// from the number of addresses, and from the evidence of a replica.
    failover: Option<bool>,
    /// Whether any probe has found evidence of a replica.
    has_had_replica: bool,
    recorder: Recorder,
    candidates: Vec<Candidate>,
    probes: JoinSet<Probed>,
    last: Option<Choice>,
}

impl Survey {
    pub(crate) fn new(topology: Arc<dyn Topology>) -> Survey {
        Survey {
            topology,
            listing: Listing::default(),
            resolver: Resolver::system(),
            hosts: 0,
            is_failing_over: false,
            failover: Some(false),
            has_had_replica: false,
            recorder: Recorder::default(),
            candidates: Vec::new(),
            probes: JoinSet::new(),
            last: None,
        }
    }

    /// Applies the configuration's `failover` setting.
    pub(crate) fn with_failover(self, failover: Option<bool>) -> Survey {
        Survey { failover, ..self }
    }

    /// Starts from an earlier survey's list of hosts, so that no older list replaces it.
    pub(crate) fn after(mut self, earlier: &Listed) -> Survey {
        self.listing.listed = earlier.detached();
        self
    }

    pub(crate) fn listed(&self) -> Listed {
        self.listing.listed.clone()
    }

    /// Probes all addresses for the first time, and waits for each to answer or time out.
    pub(crate) async fn first(&mut self) -> Choice {
        self.round(false).await
    }

    /// Returns the errors of the addresses whose last probe failed.
    pub(super) fn into_errors(self) -> Vec<CallError> {
        Vec::from_iter(self.candidates.into_iter().filter_map(|it| it.error))
    }

    /// Probes the servers repeatedly until the future is dropped, and publishes each new choice of
    /// primary.
    pub(crate) fn follow(
        mut self,
        choices: watch::Sender<Choice>,
        primary: Arc<Primary>,
    ) -> impl Future<Output = ()> + Send {
        // Record whether terms are required before the returned future first runs, so that no
        // client is admitted without a term.
        self.inform(&primary.primary_probe);
        let (topology, chosen) = (Arc::clone(&self.topology), choices.subscribe());
        async move {
            let primary_probe = primary.primary_probe.keep(&topology, chosen, &primary);
            tokio::join!(self.repeat(choices, &primary), primary_probe);
        }
    }

    async fn repeat(mut self, choices: watch::Sender<Choice>, primary: &Primary) {
        let (mut used, mut silent) = (None, None);
        loop {
            match &self.last {
                Some(Choice::Primary(found)) => used = Some(found.endpoint.clone()),
                Some(Choice::Several(_)) => used = None,
                _ => {}
            }
            silent = used
                .as_ref()
                .and_then(|it| self.watch_if_silent(it, silent));
            primary.note_stall(silent.as_ref().is_some_and(Reachability::is_reachable));
            sleep(SURVEY_PAUSE_MIN).await;
            let pause = self.pause() - SURVEY_PAUSE_MIN;
            let is_suspected = timeout(pause, primary.suspected()).await.is_ok();
            let choice = self.round(is_suspected).await;
            self.inform(&primary.primary_probe);
            if *choices.borrow() != choice {
                choices.send_replace(choice);
            }
        }
    }

    /// Begins or continues to watch the last primary's address, unless it answers its probes.
    fn watch_if_silent(
        &self,
        used: &Endpoint,
        earlier: Option<Reachability>,
    ) -> Option<Reachability> {
        let candidate = self.candidates.iter().find(|it| it.endpoint == *used)?;
        let earlier = earlier.filter(|it| it.endpoint == *used);
        let is_watched = candidate.is_overdue() && self.topology.outwaits_stalls();
        is_watched.then(|| earlier.unwrap_or_else(|| Reachability::watch(used)))
    }

    /// Tells the primary's [`PrimaryProbe`] what the last round found about the other servers, and
    /// offers it the connection to the primary.
    fn inform(&mut self, primary_probe: &PrimaryProbe) {
        let has_had_replica = primary_probe.remember_replica(self.has_had_replica);
        // While no server has answered, as after a reload in a stall, the last decision stands.
        if let Some(failover) = self.failover(has_had_replica) {
            primary_probe.require(failover);
        }
        if let Some(asked) = self.others_were_down_at() {
            primary_probe.saw_no_rival(asked);
        }
        if let Some(Choice::Primary(found)) = &self.last
            && let Some(used) = self
                .candidates
                .iter()
                .find(|it| it.endpoint == found.endpoint)
            && let Some(prober) = used.writable_connection()
        {
            primary_probe.offer.set(Some((found, prober)));
            // Record it whatever this configuration says, because another one may have the default.
            if has_had_replica && used.replicas.is_some_and(Replicas::lack_record) {
                self.recorder.start(&self.topology, &found.endpoint);
            }
        }
    }

    /// Decides about `failover`, or returns `None` if that takes an answer which no server has
    /// given. `has_had_replica` is the memory of earlier probes.
    pub(crate) fn failover(&self, has_had_replica: bool) -> Option<Failover> {
        Some(match self.failover {
            Some(true) => Failover::Enabled,
            Some(false) => Failover::Disabled,
            None if self.has_several_servers() => Failover::SeveralServers,
            None => {
                let answers = self.candidates.iter().filter_map(|it| it.replicas);
                Failover::of_server(answers.max()?, has_had_replica)
            }
        })
    }

    /// Whether the configuration names several servers. A single name counts as one server if all
    /// its addresses reach the same one, or if it has at most one IPv4 and one IPv6 address and
    /// they do not reach different ones.
    fn has_several_servers(&self) -> bool {
        let listed = || self.candidates.iter().filter(|it| it.unlisted.is_none());
        let servers: Vec<_> = listed().filter_map(|it| it.server.as_ref()).collect();
        if self.hosts > 1 || servers.iter().any(|it| Some(it) != servers.first()) {
            return true;
        }
        let addresses = listed().filter_map(|it| it.endpoint.address);
        let (v4, v6): (Vec<_>, Vec<_>) = addresses.partition(IpAddr::is_ipv4);
        servers.len() < listed().count() && (v4.len() > 1 || v6.len() > 1)
    }

    /// If all servers except the primary are down or in recovery, returns the time of the oldest
    /// probe that showed it. Returns `None` for a single host, which may hide other servers.
    fn others_were_down_at(&self) -> Option<Duration> {
        let (Some(Choice::Primary(_)), 2..) = (&self.last, self.hosts) else {
            return None;
        };
        let others = self.candidates.iter().filter(|it| !it.report.is_primary());
        // `None` sorts before any time, so the minimum is `None` if any of the other servers may be
        // running.
        others.map(|it| it.was_down_at).min()?
    }

    /// Returns the pause until the next round of probes. A failed call to the primary ends the
    /// pause early.
    fn pause(&self) -> Duration {
        match self.last {
            Some(Choice::Primary(_)) if !self.is_failing_over => SURVEY_PAUSE,
            _ => SURVEY_PAUSE_MIN,
        }
    }

    async fn round(&mut self, is_suspected: bool) -> Choice {
        let patience = match self.last {
            None => 2 * SURVEY_TIMEOUT,
            Some(_) => SURVEY_PATIENCE,
        };
        if let Err(error) = self.list(patience).await {
            return Choice::Unreachable(format!(
                "cannot find out which server is the primary: {error}; check that the servers or \
                 Sentinels in the gateway's configuration are running and can be reached"
            ));
        }
        let has_primary = self.candidates.iter().any(|it| it.report.is_primary());
        for candidate in &mut self.candidates {
            candidate.start(&self.topology, &mut self.probes, is_suspected, has_primary);
        }
        self.collect(Instant::now() + patience).await;
        self.forget_moved_address(Instant::now());
        let candidates = self.candidates.iter();
        let reports: Vec<_> = candidates.map(|it| (&it.endpoint, &it.report)).collect();
        let choice = choose(self.last.as_ref(), self.hosts, &reports);
        self.last.insert(choice).clone()
    }

    /// Resolves the hosts again, and replaces the list of addresses to probe. The address in use
    /// stays in the list, because a name may resolve to a few of its addresses at a time.
    async fn list(&mut self, patience: Duration) -> Result<(), CallError> {
        let is_gone = matches!(
            self.last,
            Some(Choice::Standbys(_) | Choice::Refused(..) | Choice::Unreachable(_))
        );
        let hosts = self.listing.hosts(&self.topology, patience, is_gone);
        let hosts = hosts.await?;
        let endpoints = self.resolve(&hosts.all, patience).await;
        let mut before = std::mem::take(&mut self.candidates);
        for endpoint in endpoints {
            let mut candidate = match before.iter().position(|it| it.endpoint == endpoint) {
                Some(at) => before.swap_remove(at),
                None => Candidate::new(endpoint),
            };
            candidate.unlisted = None;
            self.candidates.push(candidate);
        }
        if let Some(Choice::Primary(Found { endpoint, .. })) = &self.last
            && let Some(mut used) = before.into_iter().find(|it| it.endpoint == *endpoint)
            && used.endpoint.address.is_some()
            && hosts.all.iter().any(|host| used.is_of(host))
        {
            used.unlisted.get_or_insert_with(Instant::now);
            self.candidates.push(used);
        }
        (self.hosts, self.is_failing_over) = (hosts.all.len(), hosts.is_failing_over);
        Ok(())
    }

    /// Returns the addresses of all hosts. A host whose name has not resolved yet is returned as it
    /// is, so that its probe waits for the answer, or reports the failure.
    async fn resolve(&mut self, hosts: &[Endpoint], patience: Duration) -> Vec<Endpoint> {
        let patience = match self.last {
            None => patience,
            Some(_) => 2 * LOOKUP_PATIENCE,
        };
        let mut lookups = JoinSet::new();
        for (at, host) in hosts.iter().take(HOSTS_MAX).cloned().enumerate() {
            let resolver = self.resolver.clone();
            lookups.spawn_boxed(async move {
                let found = timeout(patience, addresses_by(&resolver, &host)).await;
                (at, found.ok().flatten().unwrap_or_else(|| vec![host]))
            });
        }
        let mut found = lookups.join_all().await;
        found.sort_by_key(|(at, _)| *at);
        let mut endpoints = Vec::new();
        for endpoint in found.into_iter().flat_map(|(_, all)| all) {
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        endpoints
    }

    /// Drops the address in use if its name has left it, and leads to another server or has not
    /// been seen to lead to the same one for [`ADDRESS_RETENTION`].
    fn forget_moved_address(&mut self, now: Instant) {
        let Some(mut used) = self.candidates.pop_if(|it| it.unlisted.is_some()) else {
            return;
        };
        let siblings = self.candidates.iter().filter(|it| it.is_of(&used.endpoint));
        let servers: Vec<_> = siblings.filter(|it| it.server.is_some()).collect();
        if servers.iter().any(|it| it.server == used.server) {
            used.unlisted = Some(now);
        } else if !servers.is_empty() {
            return;
        }
        if used.unlisted.is_some_and(|it| now < it + ADDRESS_RETENTION) {
            self.candidates.push(used);
        }
    }

    /// Takes the results of probes until all are in, or until the deadline.
    async fn collect(&mut self, deadline: Instant) {
        loop {
            let waits = self.candidates.iter().any(Candidate::is_awaited);
            let done = match waits {
                true => timeout_at(deadline, self.probes.join_next())
                    .await
                    .ok()
                    .flatten(),
                false => self.probes.try_join_next(),
            };
            let Some(Ok(probed)) = done else {
                break;
            };
            let mut candidates = self.candidates.iter_mut();
            if let Some(candidate) = candidates.find(|it| it.endpoint == probed.endpoint) {
                candidate.record(probed);
                self.has_had_replica |= candidate.replicas.is_some_and(Replicas::are_known);
            }
        }
        self.candidates.iter_mut().for_each(Candidate::end_round);
    }
}

/// Returns one endpoint for each address of a host, or `None` if its name cannot be resolved.
pub async fn addresses(host: &Endpoint) -> Option<Vec<Endpoint>> {
    addresses_by(&Resolver::system(), host).await
}

async fn addresses_by(resolver: &Resolver, host: &Endpoint) -> Option<Vec<Endpoint>> {
    if host.address.is_some() || host.host.starts_with('/') || host.host.parse::<IpAddr>().is_ok() {
        return Some(vec![host.clone()]);
    }
    let resolved = resolver.resolve(&host.host, host.port).await.ok()?;
    let mut all: Vec<_> = resolved.iter().map(|address| address.ip()).collect();
    all.sort_unstable();
    all.dedup();
    let at = |address| Endpoint {
        address: Some(address),
        ..host.clone()
    };
    Some(all.into_iter().map(at).collect())
}

#[cfg(test)]
mod tests;
