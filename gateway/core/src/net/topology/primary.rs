//! Shared state that says whether the gateway currently has a primary database server, and whether
//! that server was the primary before a failover.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::primary_probe::PrimaryProbe;
use crate::limits::{
    FORMER_PRIMARIES_MAX, PRIMARY_WAIT, PRIMARY_WAIT_OUTAGE_MAX, SURVEY_PAUSE_MIN,
};

/// Whether the gateway has a primary now; initially it has one. A gateway shares this state with
/// its successors after a reload or failover.
#[derive(Debug, Default)]
pub struct Primary {
    absence: watch::Sender<Option<Absence>>,
    stall: Mutex<Stall>,
    suspicion: Notify,
    /// The database server instances that have been the primary, latest first. `None` records a
    /// time with several writable servers.
    history: Mutex<VecDeque<Option<String>>>,
    has_returned: AtomicBool,
    changes: AtomicU64,
    /// Whether clients are relayed to the only server, although the gateway cannot probe it.
    is_assumed: AtomicBool,
    pub primary_probe: PrimaryProbe,
}

#[derive(Clone, Debug)]
struct Absence {
    reason: String,
    since: Instant,
    /// Whether the gateway is only checking a server that has restarted between two probes.
    is_restart: bool,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stall {
    #[default]
    Never,
    Ongoing,
    Ended(Instant),
}

impl Primary {
    /// Returns why there is no primary, if there is none.
    pub fn absence(&self) -> Option<String> {
        let absence = self.absence.borrow();
        absence.as_ref().map(|absence| absence.reason.clone())
    }

    /// Returns why there is no primary, unless the last one is only stalled.
    pub(crate) fn outage(&self) -> Option<String> {
        self.absence().filter(|_| !self.is_stalled())
    }

    /// Whether the last primary is silent, but accepts TCP connections. Stays true for
    /// [`PRIMARY_WAIT`] afterwards, in which the gateway returns to that server or to a successor.
    pub fn is_stalled(&self) -> bool {
        match *self.stall.lock().unwrap_or_else(PoisonError::into_inner) {
            Stall::Never => false,
            Stall::Ongoing => true,
            Stall::Ended(at) => at.elapsed() < PRIMARY_WAIT,
        }
    }

    /// Like [`Primary::is_stalled`], but false as soon as the server has answered.
    pub(super) fn is_silent(&self) -> bool {
        let stall = self.stall.lock().unwrap_or_else(PoisonError::into_inner);
        matches!(*stall, Stall::Ongoing)
    }

    pub(crate) fn note_stall(&self, is_stalled: bool) {
        let mut stall = self.stall.lock().unwrap_or_else(PoisonError::into_inner);
        *stall = match (is_stalled, *stall) {
            (true, _) => Stall::Ongoing,
            (false, Stall::Ongoing) => Stall::Ended(Instant::now()),
            (false, earlier) => earlier,
        };
    }

    /// Whether work without a ticket is served although no primary is known.
    pub fn is_assumed(&self) -> bool {
        self.is_assumed.load(Ordering::SeqCst)
    }

    pub(crate) fn set_assumed(&self, is_assumed: bool) {
        self.is_assumed.store(is_assumed, Ordering::SeqCst);
    }

    /// Waits for a primary, and fails with the reason if none appears in time. A long outage fails
    /// at once, so that clients with several gateways are not delayed at this one.
    pub(crate) async fn present(&self, patience: Duration) -> Result<(), String> {
        let mut absence = self.absence.subscribe();
        let since = absence.borrow().as_ref().map(|absence| absence.since);
        if let Some(since) = since {
            let deadline = (Instant::now() + patience).min(since + PRIMARY_WAIT_OUTAGE_MAX);
            // Ignore whether the wait timed out: the result depends only on whether there is a
            // primary afterwards.
            let is_served = |it: &Option<Absence>| it.is_none() || self.is_assumed();
            drop(timeout_at(deadline, absence.wait_for(is_served)).await);
        }
        self.absence()
            .filter(|_| !self.is_assumed())
            .map_or(Ok(()), Err)
    }

    /// Returns a future that completes at the first change after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut absence = self.absence.subscribe();
        async move {
            if absence.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Records that there is no primary. Returns whether the reason is new.
    pub(crate) fn lose(&self, reason: &str) -> bool {
        self.set_absence(reason, false)
    }

    /// Records that the primary has restarted, and is being checked.
    pub(crate) fn begin_restart_check(&self) {
        let reason = "the gateway is switching to a restarted server, and checks it first";
        self.set_absence(reason, true);
    }

    /// Waits while a restarted primary is being checked, but at most for `patience`.
    pub(crate) async fn await_restart_check(&self, patience: Duration) {
        let mut absence = self.absence.subscribe();
        let checked = absence.wait_for(|it| !it.as_ref().is_some_and(|it| it.is_restart));
        drop(timeout(patience, checked).await);
    }

    fn set_absence(&self, reason: &str, is_restart: bool) -> bool {
        self.absence.send_if_modified(|absence| {
            let is_new = absence.as_ref().is_none_or(|last| last.reason != reason);
            let since = absence.as_ref().map_or_else(Instant::now, |it| it.since);
            let reason = reason.to_owned();
            *absence = Some(Absence {
                reason,
                since,
                is_restart,
            });
            is_new
        })
    }

    /// Records that there is a primary. Returns whether there was none before.
    pub(crate) fn regain(&self) -> bool {
        self.set_assumed(false);
        self.absence.send_if_modified(|it| it.take().is_some())
    }

    /// Wakes the tasks that wait for a change, because the primary has another address now.
    pub(crate) fn announce_move(&self) {
        self.absence.send_modify(|_| {});
    }

    /// Records which database server instance accepts writes, or `None` if several do.
    pub(crate) fn record(&self, incarnation: Option<&str>) {
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = incarnation.map(str::to_owned);
        if history.front() == Some(&entry) {
            return;
        }
        let has_returned = history.contains(&entry) || history.front() == Some(&None);
        self.has_returned.store(has_returned, Ordering::SeqCst);
        self.changes
            .fetch_add(u64::from(!history.is_empty()), Ordering::SeqCst);
        history.retain(|earlier| *earlier != entry);
        history.push_front(entry);
        history.truncate(FORMER_PRIMARIES_MAX);
    }

    /// Returns whether another server has accepted writes since the current primary instance first
    /// did. After such a failback the primary may lack marks without knowing it.
    pub(crate) fn has_returned(&self) -> bool {
        self.has_returned.load(Ordering::SeqCst)
    }

    /// Returns how often the primary has been replaced, restarted, or joined by a second one.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    /// Asks for a round of probes on fresh connections, because a call to the primary has failed.
    pub fn suspect(&self) {
        self.suspicion.notify_one();
    }

    /// Reports a client's failed connection to the primary, and returns whether to try again. The
    /// next probes may find another primary, or another address of the same one.
    pub async fn is_worth_redial(&self, first_dial: Instant) -> bool {
        self.suspect();
        let is_early = first_dial.elapsed() < PRIMARY_WAIT;
        if is_early {
            sleep(SURVEY_PAUSE_MIN).await;
        }
        is_early
    }

    pub(super) async fn suspected(&self) {
        self.suspicion.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_has_returned_if_another_took_writes() {
        let primary = Primary::default();
        for (incarnation, has_returned) in [
            ("a", false),
            ("a", false),
            ("b", false),
            ("a", true),
            ("a", true),
            ("c", false),
        ] {
            primary.record(Some(incarnation));
            assert_eq!(primary.has_returned(), has_returned, "{incarnation}");
        }
        primary.record(None);
        primary.record(Some("d"));
        assert!(primary.has_returned());
    }
}
