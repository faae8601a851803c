//! Probes the primary several times a second, if another server could replace it. Sessions learn
//! here which term is in effect; [`crate::fence::continuity`] explains terms.
//!
//! The probes have a connection and a loop of their own, so that a slow standby or name service
//! does not end a term.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockd_client::boot_time;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::choice::{Choice, Found};
use super::{Prober, Role, Topology};
use crate::fence::continuity::{Continuity, Term};
use crate::limits::{CONTINUITY_INTERVAL, SURVEY_TIMEOUT};
use crate::net::upstream::CallError;

/// Tracks whether the primary has accepted writes without interruption.
#[derive(Debug, Default)]
pub(crate) struct Vigil {
    is_required: AtomicBool,
    /// The history of the probes of the primary, and the ID of the server process that the last
    /// probe reached.
    seen: watch::Sender<(Continuity, String)>,
}

impl Vigil {
    /// Returns whether holders need a term, because another server could replace the primary.
    pub(crate) fn is_required(&self) -> bool {
        self.is_required.load(Ordering::SeqCst)
    }

    /// Returns the term that is in effect now.
    pub(crate) fn term(&self) -> Option<Term> {
        self.seen.borrow().0.term(boot_time())
    }

    /// Waits until a term is in effect.
    pub(crate) async fn wait_for_term(&self) -> Term {
        let mut probes = self.seen.subscribe();
        loop {
            if let Some(term) = self.term() {
                return term;
            }
            // Waiting for a change cannot fail, because `self` owns the watch channel's sender.
            let _ = probes.changed().await;
        }
    }

    pub(super) fn require(&self, is_required: bool) {
        if self.is_required.swap(is_required, Ordering::SeqCst) != is_required {
            let state = if is_required { "on" } else { "off" };
            tracing::info!("the protection against a rolled-back switchover is {state}");
        }
    }

    /// Records that probes sent at `asked` found all other servers down or in recovery.
    pub(super) fn saw_no_rival(&self, asked: Duration) {
        self.seen.send_modify(|seen| seen.0.saw_no_rival(asked));
    }

    /// Probes the server that was last chosen as the primary, until the future is dropped.
    pub(super) async fn keep(
        &self,
        topology: &dyn Topology,
        mut choices: watch::Receiver<Choice>,
    ) -> Infallible {
        let mut watched = None;
        loop {
            if let Choice::Primary(found) = &*choices.borrow_and_update() {
                watched = Some(found.clone());
            }
            let probing = async {
                match &watched {
                    Some(found) => self.probe_repeatedly(topology, found).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                never = probing => return never,
                Ok(()) = choices.changed() => {}
            }
        }
    }

    async fn probe_repeatedly(&self, topology: &dyn Topology, found: &Found) -> Infallible {
        let mut kept = None;
        loop {
            let next = Instant::now() + CONTINUITY_INTERVAL;
            if self.is_required() {
                let probing = timeout(SURVEY_TIMEOUT, self.probe(topology, found, kept.take()));
                match probing.await.unwrap_or(Err(CallError::Timeout)) {
                    Ok(prober) => kept = prober,
                    Err(error) => tracing::debug!(%error, "a probe of the primary failed"),
                }
            }
            sleep_until(next).await;
        }
    }

    /// Probes the primary once. Returns the connection for reuse if it found a writable primary: a
    /// new connection may be routed elsewhere, or get other default settings.
    async fn probe(
        &self,
        topology: &dyn Topology,
        found: &Found,
        kept: Option<Box<dyn Prober>>,
    ) -> Result<Option<Box<dyn Prober>>, CallError> {
        let mut prober = match kept {
            Some(prober) => prober,
            None => topology.connect(&found.endpoint).await?,
        };
        let asked = boot_time();
        let probe = prober.probe().await?;
        if probe.role != Role::Primary || probe.incarnation != found.incarnation {
            return Ok(None);
        }
        self.seen.send_modify(|(continuity, server)| {
            if *server != probe.incarnation {
                *server = probe.incarnation;
                continuity.change_server();
            }
            continuity.saw_writable(asked, boot_time());
        });
        Ok(Some(prober))
    }
}
