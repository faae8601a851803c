//! Keeps the state that orders requests ([`lockd_fence::order`]) for as long as this gateway is
//! the active one, and gives each write in flight a guard that records its outcome.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use gateway_core::admission::steps::{self, Fence};
use gateway_core::lock_service::{Cell, OwnLock};
use gateway_core::telemetry::Telemetry;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::order::{Order, Quarantine, RequestId, Verdict};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::{LockName, Token};
use tokio::sync::watch;

use crate::limits::STANDBY_RETRY_SECONDS;

/// One gateway's ordering state: for each lock, its mark and its unfinished writes.
pub(super) struct Lanes {
    state: Mutex<State>,
    /// Counts changes of the ordering state, to wake the requests that wait for admission.
    changes: watch::Sender<u64>,
    begun: Instant,
    settle: Option<Duration>,
    admission_timeout: Duration,
    next: AtomicU64,
    telemetry: Arc<Telemetry>,
}

#[derive(Default)]
struct State {
    era: i64,
    active: Option<Active>,
}

struct Active {
    hold: Arc<dyn OwnLock>,
    order: Order,
    /// A channel that closes when this gateway becomes inactive.
    ended: watch::Sender<()>,
}

/// Why no request can be admitted now.
#[derive(Debug, Clone)]
pub(super) enum Unready {
    Standby,
    Lost(String),
    Doubtful(Quarantine, Duration),
    Full,
}

impl fmt::Display for Unready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (quarantine, now) = match self {
            Unready::Standby => {
                return f.write_str("this gateway is not the active one, or cannot reach the cell");
            }
            Unready::Lost(why) => {
                return write!(f, "this gateway is not the active one any more: {why}");
            }
            Unready::Full => {
                return f.write_str("too many locks have writes in flight; try again later");
            }
            Unready::Doubtful(quarantine, now) => (quarantine, now),
        };
        match &quarantine.write {
            None => {
                f.write_str("writes that an earlier gateway forwarded may still take effect")?
            }
            Some((lock, token)) => write!(
                f,
                "the outcome of a write to lock {lock:?} under token {token} is not known"
            )?,
        }
        match quarantine.until {
            Some(until) => {
                let left = until.saturating_sub(*now).as_secs() + 1;
                write!(f, "; newer tokens are admitted in {left} s")
            }
            None => f.write_str("; newer tokens are admitted after `gateway settle`"),
        }
    }
}

/// One lock's mark and unfinished writes, as `gateway fences` lists them.
pub(super) struct LaneState {
    pub(super) lock: String,
    pub(super) mark: Token,
    pub(super) unanswered: u32,
    pub(super) doubts: usize,
}

impl Lanes {
    pub(super) fn new(
        settle: Option<Duration>,
        admission_timeout: Duration,
        telemetry: Arc<Telemetry>,
    ) -> Lanes {
        Lanes {
            state: Mutex::default(),
            changes: watch::Sender::new(0),
            begun: Instant::now(),
            settle,
            admission_timeout,
            next: AtomicU64::new(1),
            telemetry,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn changed(&self) {
        self.changes
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Marks this gateway active, in a new era.
    pub(super) fn begin(&self, hold: Arc<dyn OwnLock>) {
        let mut state = self.state();
        state.era += 1;
        let order = Order::begin(Era(state.era), hold.token(), self.settle, self.now());
        state.active = Some(Active {
            hold,
            order,
            ended: watch::Sender::new(()),
        });
        self.telemetry.metrics.active.set(1);
        drop(state);
        self.changed();
    }

    /// Marks this gateway inactive and abandons its requests in flight.
    pub(super) fn end(&self) {
        let mut state = self.state();
        if let Some(active) = state.active.take() {
            // Evicting idle locks also advances the era, so continue counting from the latest era.
            state.era = active.order.era().0;
        }
        self.telemetry.metrics.active.set(0);
        drop(state);
        self.changed();
    }

    /// Admits or refuses a request under a set of tickets. A write gets a guard, and no byte of the
    /// write may be sent before [`Lease::sent`].
    pub(super) async fn admit(
        self: &Arc<Lanes>,
        cell: &dyn Cell,
        set: &TicketSet,
        writes: bool,
    ) -> Result<Option<Lease>, Refusal> {
        let id = RequestId(self.next.fetch_add(1, Ordering::Relaxed));
        let mut lease = writes.then(|| Lease {
            permission: Permission {
                lanes: Arc::clone(self),
                id,
                held: None,
            },
            is_sent: false,
        });
        let admitting = Admitting {
            lanes: self,
            id,
            writes,
            seen: tokio::sync::Mutex::new(self.changes.subscribe()),
            held: Mutex::default(),
        };
        steps::run(&admitting, cell, (), set, 0, self.admission_timeout).await?;
        if let Some(lease) = &mut lease {
            let held = admitting.held.into_inner();
            lease.permission.held = held.unwrap_or_else(PoisonError::into_inner);
        }
        Ok(lease)
    }

    /// Whether a lower token of this lock has been admitted; see [`Order::is_behind`]. False while
    /// this gateway is not active.
    pub(super) fn is_behind(&self, presented: &VerifiedTicket) -> bool {
        let state = self.state();
        state
            .active
            .as_ref()
            .is_some_and(|active| active.order.is_behind(presented))
    }

    /// Returns the `Retry-After` seconds for a client that was refused despite current tickets.
    pub(super) fn retry_after_seconds(&self, set: &TicketSet) -> Option<u64> {
        let now = self.now();
        let state = self.state();
        let Some(active) = &state.active else {
            return Some(STANDBY_RETRY_SECONDS);
        };
        match active.order.quarantine(set, now) {
            Some(quarantine) => Some(quarantine.until?.saturating_sub(now).as_secs() + 1),
            None => Some(STANDBY_RETRY_SECONDS),
        }
    }

    /// Lists the state of up to `most` locks, sorted by name. Returns `None` while this gateway is
    /// inactive.
    pub(super) fn list(&self, most: usize) -> Option<Vec<LaneState>> {
        let state = self.state();
        let lanes = state.active.as_ref()?.order.lanes(self.now());
        let lane = lanes.take(most).map(|lane| LaneState {
            lock: lane.lock.to_string(),
            mark: lane.mark,
            unanswered: lane.unanswered,
            doubts: lane.doubts,
        });
        Some(lane.collect())
    }

    /// Returns the number of locks whose newer holders wait for a write with an unknown outcome.
    pub(super) fn quarantined(&self) -> usize {
        let (now, state) = (self.now(), self.state());
        state.active.as_ref().map_or(0, |active| {
            active
                .order
                .lanes(now)
                .filter(|lane| lane.doubts > 0)
                .count()
        })
    }

    pub(super) fn telemetry(&self) -> &Arc<Telemetry> {
        &self.telemetry
    }

    /// Stops waiting for writes with an unknown outcome, at an operator's request; see
    /// [`Order::settle`]. Returns `None` while this gateway is inactive.
    pub(super) fn settle(&self, lock: Option<&LockName>) -> Option<usize> {
        let now = self.now();
        let ended = self.state().active.as_mut()?.order.settle(lock, now);
        self.changed();
        Some(ended)
    }
}

/// The admission of one request.
struct Admitting<'a> {
    lanes: &'a Lanes,
    id: RequestId,
    writes: bool,
    /// The version of the ordering state that the last admission attempt saw, for waiting until it
    /// changes.
    seen: tokio::sync::Mutex<watch::Receiver<u64>>,
    /// The lock that made this gateway the active one at the time of the admission.
    held: Mutex<Option<Held>>,
}

/// The lock that makes this gateway the active one, and a channel that closes when it becomes
/// inactive.
type Held = (Arc<dyn OwnLock>, watch::Receiver<()>);

impl Fence for Admitting<'_> {
    type Session = ();
    type Error = Unready;

    /// Older HTTP writes are never aborted, because that would only make their outcome unknown.
    const ENDS_WRITERS: bool = false;

    fn telemetry(&self) -> &Telemetry {
        &self.lanes.telemetry
    }

    async fn attempt(&self, (): (), set: &TicketSet, _: i64) -> Result<Admitted, Unready> {
        // Mark the change counter as seen before reading the state, so that any later change wakes
        // this request.
        self.seen.lock().await.borrow_and_update();
        let now = self.lanes.now();
        let mut state = self.lanes.state();
        let active = state.active.as_mut().ok_or(Unready::Standby)?;
        active.hold.check().map_err(Unready::Lost)?;
        match active.order.admit(self.id, set, self.writes, now) {
            Verdict::Admitted => {
                let held = (Arc::clone(&active.hold), active.ended.subscribe());
                *self.held.lock().unwrap_or_else(PoisonError::into_inner) = Some(held);
                Ok(Admitted::Done)
            }
            Verdict::Stale {
                lock,
                presented,
                needed,
            } => Ok(Admitted::Stale {
                lock,
                presented,
                needed,
            }),
            Verdict::Ask(era, presented) => Ok(Admitted::Unknown(era, presented)),
            Verdict::Busy => Ok(Admitted::Busy),
            Verdict::Doubtful(quarantine) => Err(Unready::Doubtful(quarantine, now)),
            Verdict::Full => Err(Unready::Full),
        }
    }

    /// Waits for any change of the ordering state, because HTTP writes cannot be terminated.
    async fn evict(&self, (): (), _: &TicketSet) -> Result<i32, Unready> {
        let changed = self.seen.lock().await.changed().await;
        changed.map(|()| 0).map_err(|_| Unready::Standby)
    }

    /// Returns the current era. Eras begin when the gateway becomes active, never here.
    async fn begin_era(&self, (): ()) -> Result<Era, Unready> {
        let state = self.lanes.state();
        let active = state.active.as_ref().ok_or(Unready::Standby)?;
        Ok(active.order.era())
    }

    /// Does nothing, because the horizon is already set to the token of the gateway's own lock.
    async fn set_horizon(&self, (): (), _: Era, _: Token) -> Result<(), Unready> {
        Ok(())
    }

    async fn seed(&self, (): (), era: Era, presented: &VerifiedTicket) -> Result<(), Unready> {
        let now = self.lanes.now();
        let mut state = self.lanes.state();
        let active = state.active.as_mut().ok_or(Unready::Standby)?;
        active.order.seed(era, presented, now);
        Ok(())
    }
}

/// An admitted write's permission to send, which ends with the gateway's own lock.
#[derive(Clone)]
pub(super) struct Permission {
    lanes: Arc<Lanes>,
    id: RequestId,
    held: Option<Held>,
}

impl Permission {
    /// Checks, by the clock, that the gateway has been the active one since the admission.
    pub(super) fn check(&self) -> Result<(), String> {
        match &self.held {
            Some((hold, ended)) if ended.has_changed().is_ok() => {
                hold.check().map_err(|why| Unready::Lost(why).to_string())
            }
            _ => Err(Unready::Standby.to_string()),
        }
    }

    /// Whether a newer holder has to wait for this write; see [`Order::is_superseded`].
    pub(super) fn is_superseded(&self) -> bool {
        let state = self.lanes.state();
        let active = state.active.as_ref();
        active.is_none_or(|active| active.order.is_superseded(self.id))
    }
}

/// A guard for an admitted write. Dropping it before the write is sent has no effect; dropping it
/// afterwards records an unknown outcome.
pub(super) struct Lease {
    permission: Permission,
    is_sent: bool,
}

impl Lease {
    pub(super) fn permission(&self) -> &Permission {
        &self.permission
    }

    /// Marks the write as sent, unless the gateway has lost its own lock. Call before sending.
    pub(super) fn sent(&mut self) -> Result<(), Refusal> {
        self.permission.check().map_err(Refusal::Unavailable)?;
        self.is_sent = true;
        Ok(())
    }

    /// Resolves when this gateway becomes inactive.
    pub(super) fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let held = self.permission.held.as_ref();
        let ended = held.map(|(_, ended)| ended.clone());
        async move {
            if let Some(mut ended) = ended {
                while ended.changed().await.is_ok() {}
            }
        }
    }

    /// Records that the write's outcome is known: its answer was final, or it was never sent.
    pub(super) fn finish(mut self) {
        self.is_sent = false;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Permission { lanes, id, held } = &self.permission;
        let now = lanes.now();
        let mut state = lanes.state();
        // Ignore a write from before this gateway last became active: the wait after each takeover
        // already covers it.
        let is_ours = |active: &&mut Active| {
            let held = held.as_ref();
            held.is_none_or(|(hold, _)| Arc::ptr_eq(hold, &active.hold))
        };
        if let Some(active) = state.active.as_mut().filter(is_ours) {
            if self.is_sent {
                active.order.lose(*id, now);
            } else {
                active.order.finish(*id);
            }
        }
        drop(state);
        if self.is_sent {
            lanes.telemetry.metrics.doubts.inc();
            tracing::warn!(
                "a write's outcome is unknown: newer tokens of its locks have to wait until the \
                 time `settle` in [http] has passed, or an operator runs `gateway settle`"
            );
        }
        lanes.changed();
    }
}
