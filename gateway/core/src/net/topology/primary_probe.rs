//! Probes the primary several times a second, if another server could replace it. Sessions learn
//! here which term is in effect; [`lockd_fence::continuity`] explains terms.
//!
//! The probes have a loop of their own, so that a slow standby or name service does not end a term.
//! While the server answers in time, they use the survey's connection. A slower server gets as many
//! connections as it takes to send a probe at each interval, because a probe's lifetime counts from
//! its request.
//!
//! While the primary is stalled, only the survey opens connections. MariaDB counts each abandoned
//! one towards `max_connect_errors`, and then blocks the gateway's machine.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockd_client::boot_time;
use lockd_fence::continuity::{Continuity, Term};
use lockd_fence::limits::{PROBE_INTERVAL, PROBE_LATENCY_MAX, PROBES_IN_FLIGHT_MAX};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::choice::{Choice, Found};
use super::failover::Failover;
use super::shared::{Offer, SharedProber};
use super::{Primary, Prober, Role, Topology};
use crate::limits::{OWN_CONNECTION_IDLE_MAX, RECONNECT_PAUSE, SURVEY_TIMEOUT, UNCONFIRMED_MAX};
use crate::net::tasks::SpawnBoxed as _;
use crate::net::upstream::CallError;

const OTHER_SERVER: &str = "another server has answered at the primary's address";
const READ_ONLY: &str = "the server is read-only";

/// Tracks whether the primary has accepted writes without interruption.
#[derive(Debug, Default)]
pub struct PrimaryProbe {
    is_required: AtomicBool,
    /// Whether any survey has found evidence of a replica, also before a reload.
    has_had_replica: AtomicBool,
    seen: watch::Sender<Seen>,
    pub(super) offer: Offer,
}

/// The results of the probes of the primary.
#[derive(Debug, Default)]
struct Seen {
    /// The reason for which terms are required or not.
    failover: Failover,
    continuity: Continuity,
    /// The ID of the server process that the last probe reached.
    server: String,
    /// The last time at which a term was in effect, or at which the probes of this server began.
    confirmed: Duration,
    /// The time from the request to the answer of the last successful probe.
    latency: Duration,
    /// The reason why the last probe failed, if it did.
    failure: Option<String>,
    /// The time of the server's last answer, even a late one or a refusal.
    answered: Duration,
}

/// The connection for a probe.
enum Kept {
    Shared(SharedProber),
    /// A connection of the probes' own, or `None` to open one.
    Own(Option<Box<dyn Prober>>),
}

/// A probe that has not found the primary writable.
struct Failure {
    reason: String,
    is_answer: bool,
}

/// A probe that has found the primary writable.
struct Writable {
    /// The probe's connection, unless that is the survey's.
    prober: Option<Box<dyn Prober>>,
    asked: Duration,
}

impl PrimaryProbe {
    /// Returns whether holders need a term, because another server could replace the primary.
    pub fn is_required(&self) -> bool {
        self.is_required.load(Ordering::SeqCst)
    }

    /// Returns the term that is in effect now.
    pub fn term(&self) -> Option<Term> {
        self.seen.borrow().continuity.term(boot_time())
    }

    /// Waits until a term is in effect. Returns the default term as soon as none is required.
    pub(crate) async fn wait_for_term(&self) -> Term {
        let mut probes = self.seen.subscribe();
        loop {
            if !self.is_required() {
                return Term::default();
            }
            if let Some(term) = self.term() {
                return term;
            }
            // Waiting for a change cannot fail, because `self` owns the watch channel's sender.
            let _ = probes.changed().await;
        }
    }

    /// Whether the server has recently answered a probe in any way.
    pub(crate) fn is_answering(&self) -> bool {
        boot_time() < self.seen.borrow().answered + UNCONFIRMED_MAX
    }

    /// Returns the time that the last successful probe took.
    pub(crate) fn latency(&self) -> Duration {
        self.seen.borrow().latency
    }

    /// Returns the reason why holders cannot write, if no term has been in effect for longer than
    /// a switchover explains.
    pub(crate) fn why_not_ready(&self) -> Option<String> {
        let has_lapsed = boot_time() > self.seen.borrow().confirmed + UNCONFIRMED_MAX;
        (self.is_required() && has_lapsed && self.term().is_none()).then(|| self.why_no_term())
    }

    /// Whether holders lack a term, although no answer says that the server has lost its role.
    pub(crate) fn is_late(&self) -> bool {
        let is_deposed = matches!(
            self.seen.borrow().failure.as_deref(),
            Some(OTHER_SERVER | READ_ONLY)
        );
        self.is_required() && self.term().is_none() && !is_deposed
    }

    /// Explains to a client or an operator why no term is in effect.
    pub(crate) fn why_no_term(&self) -> String {
        let seen = self.seen.borrow();
        let cause = seen.failure.clone().unwrap_or_else(|| {
            let silent = boot_time().saturating_sub(seen.answered);
            if !seen.answered.is_zero() && silent > seen.latency + PROBE_LATENCY_MAX {
                return format!("it has not answered for {:.1} s", silent.as_secs_f64());
            }
            format!(
                "its last answer took {:.2} s, and the limit is {:.2} s",
                seen.latency.as_secs_f64(),
                PROBE_LATENCY_MAX.as_secs_f64()
            )
        });
        format!(
            "the server is read-only or answers the gateway's probes too slowly, so another server \
             may have replaced it ({cause})"
        )
    }

    /// Applies and logs a new decision about `failover`.
    ///
    /// Open sessions and remembered passes from a time without terms have the default term, which
    /// is never in effect. So they are checked again as soon as terms are required.
    pub(super) fn require(&self, failover: Failover) {
        let is_new = self.seen.send_if_modified(|seen| {
            if self.is_required.swap(failover.is_on(), Ordering::SeqCst) != failover.is_on() {
                seen.confirmed = boot_time();
            }
            std::mem::replace(&mut seen.failover, failover) != failover
        });
        if is_new {
            tracing::info!(
                "{}; the setting must be on if another server can replace this one",
                failover.in_words()
            );
        }
    }

    /// Remembers whether a survey has found evidence of a replica. Returns whether any has.
    pub(super) fn remember_replica(&self, is_found: bool) -> bool {
        self.has_had_replica.fetch_or(is_found, Ordering::SeqCst) || is_found
    }

    /// Records that probes sent at `asked` found all other servers down or in recovery.
    pub(super) fn saw_no_rival(&self, asked: Duration) {
        self.seen
            .send_modify(|seen| seen.continuity.saw_no_rival(asked));
    }

    /// Probes the server that was last chosen as the primary, until the future is dropped.
    pub(super) async fn keep(
        &self,
        topology: &Arc<dyn Topology>,
        mut choices: watch::Receiver<Choice>,
        primary: &Primary,
    ) -> Infallible {
        let mut watched = next_primary(&mut choices, None).await;
        loop {
            self.seen.send_modify(|seen| seen.confirmed = boot_time());
            watched = tokio::select! {
                never = self.probe_repeatedly(topology, &watched, primary) => return never,
                next = next_primary(&mut choices, Some(&watched)) => next,
            };
        }
    }

    async fn probe_repeatedly(
        &self,
        topology: &Arc<dyn Topology>,
        found: &Found,
        primary: &Primary,
    ) -> Infallible {
        // The connections without a probe in flight, each with the time of its last answer.
        let mut idle: Vec<(Box<dyn Prober>, Instant)> = Vec::new();
        let mut probes: JoinSet<Result<Writable, Failure>> = JoinSet::new();
        let (mut next, mut grows_from) = (Instant::now(), Instant::now());
        loop {
            tokio::select! {
                biased;
                Some(Ok(probed)) = probes.join_next() => match probed {
                    Ok(Writable { prober, asked }) => {
                        self.saw_writable(found, asked);
                        idle.extend(prober.map(|it| (it, Instant::now())));
                    }
                    Err(failure) => {
                        tracing::debug!(
                            failure = failure.reason,
                            "a check that the database is still the primary failed; retrying"
                        );
                        self.saw_failure(failure);
                        self.offer.set(None);
                        grows_from = Instant::now() + RECONNECT_PAUSE;
                    }
                },
                () = sleep_until(next) => {
                    next = Instant::now() + PROBE_INTERVAL;
                    idle.retain(|(_, used)| used.elapsed() < OWN_CONNECTION_IDLE_MAX);
                    let may_grow =
                        probes.len() < PROBES_IN_FLIGHT_MAX && grows_from <= Instant::now();
                    let may_connect = (probes.is_empty() || may_grow) && !primary.is_silent();
                    // Waiting for the survey's query could double a slow server's latency.
                    let is_fast = self.latency() < PROBE_INTERVAL;
                    let shares = probes.is_empty() && (is_fast || idle.is_empty());
                    let shared = self.offer.get(found).filter(|_| shares);
                    if self.is_required() && (shared.is_some() || !idle.is_empty() || may_connect) {
                        let kept = match shared {
                            Some(prober) => Kept::Shared(prober),
                            None => Kept::Own(idle.pop().map(|(prober, _)| prober)),
                        };
                        probes.spawn_boxed(probe(Arc::clone(topology), found.clone(), kept));
                    }
                }
            }
        }
    }

    fn saw_failure(&self, failure: Failure) {
        self.seen.send_modify(|seen| {
            seen.failure = Some(failure.reason);
            if failure.is_answer {
                seen.answered = boot_time();
            }
        });
    }

    fn saw_writable(&self, found: &Found, asked: Duration) {
        self.seen.send_modify(|seen| {
            if seen.server != found.incarnation {
                seen.server.clone_from(&found.incarnation);
                seen.continuity.change_server();
            }
            let now = boot_time();
            seen.continuity.saw_writable(asked, now);
            seen.answered = now;
            (seen.latency, seen.failure) = (now.saturating_sub(asked), None);
            if seen.continuity.term(now).is_some() {
                seen.confirmed = now;
            }
        });
    }
}

/// Waits until another server or address than `current` is chosen as the primary.
async fn next_primary(choices: &mut watch::Receiver<Choice>, current: Option<&Found>) -> Found {
    loop {
        if let Choice::Primary(found) = &*choices.borrow_and_update()
            && Some(found) != current
        {
            return found.clone();
        }
        if choices.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Probes the primary once. Unless it is writable, returns the reason and drops the connection: a
/// new connection may be routed elsewhere, or get other default settings.
async fn probe(topology: Arc<dyn Topology>, found: Found, kept: Kept) -> Result<Writable, Failure> {
    let probing = async {
        let (mut prober, is_own): (Box<dyn Prober>, _) = match kept {
            Kept::Shared(prober) => (Box::new(prober), false),
            Kept::Own(Some(prober)) => (prober, true),
            Kept::Own(None) => (topology.connect(&found.endpoint).await?, true),
        };
        let asked = boot_time();
        let answer = prober.probe().await?;
        let prober = is_own.then_some(prober);
        Ok((answer, Writable { prober, asked }))
    };
    let probed = timeout(SURVEY_TIMEOUT, probing).await;
    let answer = |reason: &str| Failure {
        reason: reason.into(),
        is_answer: true,
    };
    match probed.unwrap_or(Err(CallError::Timeout)) {
        Err(error) => Err(Failure {
            reason: error.to_string(),
            is_answer: error.is_refusal() || error.is_tls_failure() || error.is_port_closed(),
        }),
        Ok((probe, _)) if probe.incarnation != found.incarnation => Err(answer(OTHER_SERVER)),
        Ok((probe, _)) if probe.role != Role::Primary => Err(answer(READ_ONLY)),
        Ok((_, writable)) => Ok(writable),
    }
}
