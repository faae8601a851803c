//! Resolves the hosts of a topology and probes all their addresses, round after round.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lockd_client::boot_time;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::choice::{Choice, Report, choose};
use super::{Hosts, Primary, Probe, Prober, Topology, Vigil};
use crate::config::Endpoint;
use crate::limits::{
    ADDRESSES_PER_HOST_MAX, HOSTS_MAX, SURVEY_PATIENCE, SURVEY_PAUSE, SURVEY_PAUSE_MIN,
    SURVEY_TIMEOUT,
};
use crate::net::upstream::CallError;

/// The state that is kept between two rounds of probing the servers.
pub(crate) struct Survey {
    topology: Arc<dyn Topology>,
    /// The number of configured hosts from which the probed addresses were resolved.
    hosts: usize,
    /// Whether the failover manager is about to name another primary: see
    /// [`Hosts::is_failing_over`].
    is_failing_over: bool,
    /// Whether another server can replace the primary without a new era there. `None` infers that
    /// from the number of addresses.
    failover: Option<bool>,
    candidates: Vec<Candidate>,
    probes: JoinSet<Probed>,
    last: Option<Choice>,
}

struct Candidate {
    endpoint: Endpoint,
    link: Option<Link>,
    report: Report,
    is_in_flight: bool,
    /// Probes of this address time out, so a round of probes does not wait for it.
    is_silent: bool,
    /// The time of the last probe's request, if it found the server down or in recovery.
    was_down_at: Option<Duration>,
}

/// The result of one probe's task.
struct Probed {
    endpoint: Endpoint,
    asked: Duration,
    result: Result<(Link, Probe), CallError>,
}

struct Link {
    prober: Box<dyn Prober>,
    opened: Instant,
}

impl Survey {
    pub(crate) fn new(topology: Arc<dyn Topology>) -> Survey {
        Survey {
            topology,
            hosts: 0,
            is_failing_over: false,
            failover: Some(false),
            candidates: Vec::new(),
            probes: JoinSet::new(),
            last: None,
        }
    }

    /// Applies the configuration's `failover` setting.
    pub(crate) fn with_failover(self, failover: Option<bool>) -> Survey {
        Survey { failover, ..self }
    }

    /// Probes all addresses for the first time, and waits for each to answer or time out.
    pub(crate) async fn first(&mut self) -> Choice {
        self.round(false).await
    }

    /// Probes the servers repeatedly until the future is dropped, and publishes each new choice of
    /// primary.
    pub(crate) fn follow(
        self,
        choices: watch::Sender<Choice>,
        primary: Arc<Primary>,
    ) -> impl Future<Output = ()> + Send {
        // Record whether terms are required before the returned future first runs, so that no
        // client is admitted without a term.
        self.inform(&primary.vigil);
        let (topology, chosen) = (Arc::clone(&self.topology), choices.subscribe());
        async move {
            let vigil = primary.vigil.keep(topology.as_ref(), chosen);
            tokio::join!(self.repeat(choices, &primary), vigil);
        }
    }

    async fn repeat(mut self, choices: watch::Sender<Choice>, primary: &Primary) {
        loop {
            sleep(SURVEY_PAUSE_MIN).await;
            let pause = self.pause() - SURVEY_PAUSE_MIN;
            let is_suspected = timeout(pause, primary.suspected()).await.is_ok();
            let choice = self.round(is_suspected).await;
            self.inform(&primary.vigil);
            if *choices.borrow() != choice {
                choices.send_replace(choice);
            }
        }
    }

    /// Tells the primary's [`Vigil`] what the last round found about the other servers.
    fn inform(&self, vigil: &Vigil) {
        vigil.require(self.failover.unwrap_or_else(|| self.has_several_servers()));
        if let Some(asked) = self.others_were_down_at() {
            vigil.saw_no_rival(asked);
        }
    }

    /// Whether the configuration names several servers. A single name counts as one server if all
    /// its addresses reach the same one, or if it has at most one IPv4 and one IPv6 address and
    /// they do not reach different ones.
    fn has_several_servers(&self) -> bool {
        let answers = self.candidates.iter().filter_map(|it| match &it.report {
            Report::Answered(probe) => Some(&probe.incarnation),
            _ => None,
        });
        let answers: Vec<_> = answers.collect();
        if self.hosts > 1 || answers.iter().any(|it| Some(it) != answers.first()) {
            return true;
        }
        let addresses = self.candidates.iter().filter_map(|it| it.endpoint.address);
        let (v4, v6): (Vec<_>, Vec<_>) = addresses.partition(IpAddr::is_ipv4);
        answers.len() < self.candidates.len() && (v4.len() > 1 || v6.len() > 1)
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
        let listed = timeout(patience, self.list()).await;
        // If the hosts cannot be resolved, probe the addresses from the previous round.
        if let Err(error) = listed.unwrap_or(Err(CallError::Timeout))
            && self.candidates.is_empty()
        {
            return Choice::Unreachable(format!("the servers cannot be listed: {error}"));
        }
        self.start_probes(is_suspected);
        self.collect(Instant::now() + patience).await;
        let candidates = self.candidates.iter();
        let reports: Vec<_> = candidates.map(|it| (&it.endpoint, &it.report)).collect();
        let choice = choose(self.last.as_ref(), self.hosts, &reports);
        self.last.insert(choice).clone()
    }

    /// Resolves the hosts again, and replaces the list of addresses to probe.
    async fn list(&mut self) -> Result<(), CallError> {
        self.is_failing_over = false;
        let Hosts {
            all: hosts,
            is_failing_over,
        } = self.topology.hosts().await?;
        self.is_failing_over = is_failing_over;
        let mut endpoints = Vec::new();
        for host in hosts.iter().take(HOSTS_MAX) {
            let resolved = addresses(host).await;
            let known = self.candidates.iter().map(|it| &it.endpoint);
            let known = known.filter(|it| it.host == host.host && it.port == host.port);
            let known: Vec<_> = known.cloned().collect();
            let all = match resolved {
                Some(all) => all,
                // Keep a host whose name does not resolve, so that its probe reports the reason.
                None if known.is_empty() => vec![host.clone()],
                None => known,
            };
            for endpoint in all {
                if !endpoints.contains(&endpoint) {
                    endpoints.push(endpoint);
                }
            }
        }
        let mut before = std::mem::take(&mut self.candidates);
        let candidate = |endpoint| match before.iter().position(|it| it.endpoint == endpoint) {
            Some(at) => before.swap_remove(at),
            None => Candidate::new(endpoint),
        };
        self.candidates = endpoints.into_iter().map(candidate).collect();
        self.hosts = hosts.len();
        Ok(())
    }

    fn start_probes(&mut self, is_suspected: bool) {
        let has_primary = self.candidates.iter().any(|it| it.report.is_primary());
        // Reconnect if the primary is missing or suspect, because a load balancer routes only new
        // connections to a new primary.
        let is_kept =
            |link: &Link| !is_suspected && (has_primary || link.opened.elapsed() < SURVEY_PAUSE);
        for candidate in self.candidates.iter_mut().filter(|it| !it.is_in_flight) {
            candidate.is_in_flight = true;
            let (topology, endpoint) = (Arc::clone(&self.topology), candidate.endpoint.clone());
            let link = candidate.link.take().filter(is_kept);
            self.probes.spawn(async move {
                let asked = boot_time();
                let probed = timeout(SURVEY_TIMEOUT, probe(topology.as_ref(), &endpoint, link));
                let result = probed.await.unwrap_or(Err(CallError::Timeout));
                Probed {
                    endpoint,
                    asked,
                    result,
                }
            });
        }
    }

    /// Takes the results of probes until all are in, or until the deadline.
    async fn collect(&mut self, deadline: Instant) {
        loop {
            let is_awaited = |it: &Candidate| it.is_in_flight && !it.is_silent;
            let waits = self.candidates.iter().any(is_awaited);
            let done = match waits {
                true => timeout_at(deadline, self.probes.join_next())
                    .await
                    .ok()
                    .flatten(),
                false => self.probes.try_join_next(),
            };
            let Some(Ok(Probed {
                endpoint,
                asked,
                result,
            })) = done
            else {
                break;
            };
            if let Some(candidate) = self
                .candidates
                .iter_mut()
                .find(|it| it.endpoint == endpoint)
            {
                candidate.record(asked, result);
            }
        }
        for candidate in &mut self.candidates {
            if candidate.is_in_flight && !candidate.is_silent {
                let was_primary = candidate.report.is_primary();
                candidate.report = Report::Late { was_primary };
                candidate.is_silent = true;
            }
        }
    }
}

impl Candidate {
    fn new(endpoint: Endpoint) -> Candidate {
        Candidate {
            endpoint,
            link: None,
            report: Report::Late { was_primary: false },
            is_in_flight: false,
            is_silent: false,
            was_down_at: None,
        }
    }

    fn record(&mut self, asked: Duration, probed: Result<(Link, Probe), CallError>) {
        let is_down = match &probed {
            Ok((_, probe)) => probe.is_in_recovery,
            Err(error) => error.is_port_closed(),
        };
        self.was_down_at = is_down.then_some(asked);
        self.is_in_flight = false;
        self.is_silent = probed.as_ref().is_err_and(CallError::is_timeout);
        self.report = match probed {
            Ok((link, probe)) => {
                self.link = Some(link);
                Report::Answered(probe)
            }
            Err(CallError::Timeout) => Report::Unreachable("it does not answer".into()),
            Err(
                error @ (CallError::Server(_)
                | CallError::NotInstalled { .. }
                | CallError::Unsupported(_)
                | CallError::Tls(_)),
            ) => Report::Refused(error.to_string()),
            Err(error) => Report::Unreachable(error.to_string()),
        };
    }
}

/// Probes a server over the existing connection, or over a new one if that has broken.
async fn probe(
    topology: &dyn Topology,
    endpoint: &Endpoint,
    kept: Option<Link>,
) -> Result<(Link, Probe), CallError> {
    if let Some(mut link) = kept
        && let Ok(probe) = link.prober.probe().await
    {
        return Ok((link, probe));
    }
    let mut prober = topology.connect(endpoint).await?;
    let probe = prober.probe().await?;
    let opened = Instant::now();
    Ok((Link { prober, opened }, probe))
}

/// Returns one endpoint for each address of a host, or `None` if its name cannot be resolved.
pub(crate) async fn addresses(host: &Endpoint) -> Option<Vec<Endpoint>> {
    if host.address.is_some() || host.host.starts_with('/') || host.host.parse::<IpAddr>().is_ok() {
        return Some(vec![host.clone()]);
    }
    let resolved = lookup_host((host.host.as_str(), host.port)).await.ok()?;
    let mut all: Vec<_> = resolved.map(|address| address.ip()).collect();
    all.sort_unstable();
    all.dedup();
    all.truncate(ADDRESSES_PER_HOST_MAX);
    let at = |address| Endpoint {
        address: Some(address),
        ..host.clone()
    };
    (!all.is_empty()).then(|| all.into_iter().map(at).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Upstream;
    use crate::net::topology::{Call, Role};

    /// A test topology with one primary that answers. The flag says whether a failover is reported.
    #[derive(Clone, Copy)]
    struct Healthy(bool);

    impl Topology for Healthy {
        fn hosts(&self) -> Call<'_, Hosts> {
            Box::pin(std::future::ready(Ok(Hosts {
                all: vec![Endpoint::new("127.0.0.1", 1)],
                is_failing_over: self.0,
            })))
        }

        fn at(&self, _: &Endpoint) -> Upstream {
            unreachable!("a survey builds no configuration")
        }

        fn connect<'a>(&'a self, _: &'a Endpoint) -> Call<'a, Box<dyn Prober>> {
            Box::pin(async { Ok(Box::new(*self) as Box<dyn Prober>) })
        }
    }

    impl Prober for Healthy {
        fn probe(&mut self) -> Call<'_, Probe> {
            Box::pin(std::future::ready(Ok(Probe {
                incarnation: "one".to_owned(),
                role: Role::Primary,
                is_in_recovery: false,
            })))
        }
    }

    #[test]
    fn several_addresses_of_one_server_count_as_one() {
        let mut survey = Survey::new(Arc::new(Healthy(false)));
        survey.hosts = 1;
        for (address, are_several) in [("10.0.0.1", false), ("::1", false), ("10.0.0.2", true)] {
            survey.candidates.push(Candidate::new(Endpoint {
                address: address.parse().ok(),
                ..Endpoint::new("db", 1)
            }));
            assert_eq!(survey.has_several_servers(), are_several, "{address}");
        }
        for (servers, are_several) in [(["a", "a", "a"], false), (["a", "b", "a"], true)] {
            for (candidate, server) in survey.candidates.iter_mut().zip(servers) {
                candidate.report = Report::Answered(Probe {
                    incarnation: server.to_owned(),
                    role: Role::Primary,
                    is_in_recovery: false,
                });
            }
            assert_eq!(survey.has_several_servers(), are_several, "{servers:?}");
        }
    }

    #[tokio::test]
    async fn only_a_closed_port_shows_that_another_server_is_down() {
        let mut survey = Survey::new(Arc::new(Healthy(false)));
        survey.first().await;
        survey.hosts = 2;
        survey
            .candidates
            .push(Candidate::new(Endpoint::new("b", 1)));
        let asked = Duration::from_secs(7);
        for is_closed in [true, false] {
            let error = CallError::Unreachable {
                address: "b:1".into(),
                reason: String::new(),
                is_closed,
            };
            survey.candidates[1].record(asked, Err(error));
            assert_eq!(survey.others_were_down_at(), is_closed.then_some(asked));
        }
    }

    #[tokio::test]
    async fn rounds_are_frequent_while_a_failover_is_in_progress() {
        for (is_failing_over, pause) in [(false, SURVEY_PAUSE), (true, SURVEY_PAUSE_MIN)] {
            let mut survey = Survey::new(Arc::new(Healthy(is_failing_over)));
            assert!(matches!(survey.first().await, Choice::Primary(_)));
            assert_eq!(survey.pause(), pause);
        }
    }
}
