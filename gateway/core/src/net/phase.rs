//! Graceful shutdown and replacement of a gateway: it stops accepting clients, and each session
//! ends at a moment when nothing is in flight.

use std::future::pending;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::limits::{REST, RESTLESS_MAX};
use crate::net::tasks::Boxed;

/// A gateway's stage in its life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Serving,
    /// A successor accepts new clients. This gateway's sessions continue.
    Replaced,
    /// Like `Replaced`, but the server's address leads to a new process. Sessions end at once,
    /// unless they are spared because they have reached that process already.
    Restarted(Spared),
    /// Sessions end as soon as they are idle, and at this deadline at the latest.
    Stopping(Instant),
}

/// The sessions that outlast the discovery of a server's restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spared {
    On(ServerProcess),
    /// The sessions that began at this time or later, for sessions that do not know their process.
    Since(Instant),
}

impl Spared {
    fn includes(self, server: Option<ServerProcess>, begun: Instant) -> bool {
        match self {
            Spared::On(process) => Some(process) == server,
            Spared::Since(earliest) => begun >= earliest,
        }
    }
}

/// Identifies one run of a database server by a hash of its ID, so that a [`Phase`] is `Copy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerProcess(u64);

impl ServerProcess {
    pub fn of(incarnation: &str) -> ServerProcess {
        let mut hasher = DefaultHasher::new();
        incarnation.hash(&mut hasher);
        ServerProcess(hasher.finish())
    }
}

/// A subscription to a gateway's life cycle state: serving, replaced or stopping.
pub(crate) type Phases = watch::Receiver<Phase>;

/// Waits until a gateway takes no more clients.
pub(crate) async fn closed(phases: &mut Phases) {
    let closed = phases.wait_for(|phase| *phase != Phase::Serving);
    let is_gone = closed.await.is_err();
    if is_gone {
        pending().await
    }
}

/// Waits until the gateway is stopping, and returns the deadline for its sessions.
pub(crate) async fn stopping(mut phases: Phases) -> Instant {
    let stops = phases.wait_for(|phase| matches!(phase, Phase::Stopping(_)));
    let phase = stops.await.map(|phase| *phase);
    match phase {
        Ok(Phase::Stopping(last)) => last,
        _ => pending().await,
    }
}

/// Waits until a session on this server must end, and returns its deadline.
async fn ending(mut phases: Phases, server: Option<ServerProcess>, begun: Instant) -> Instant {
    let ends = |phase: &Phase| match phase {
        Phase::Serving | Phase::Replaced => false,
        Phase::Restarted(spared) => !spared.includes(server, begun),
        Phase::Stopping(_) => true,
    };
    let phase = phases.wait_for(ends).await.map(|phase| *phase);
    match phase {
        Ok(Phase::Stopping(last)) => last,
        Ok(_) => Instant::now(),
        Err(_) => pending().await,
    }
}

/// Tells a session when it must end because its gateway is stopping.
pub(crate) struct Leave {
    phases: Phases,
    waits: Option<Waits>,
    /// When the session was told that the gateway stops.
    notified: Instant,
    /// The timer for the deadline by which the session must end.
    last: Option<Pin<Box<Sleep>>>,
    /// The idle timer, which runs while nothing is in flight.
    rest: Option<Pin<Box<Sleep>>>,
}

/// A future that waits for the gateway to stop, and the waker of the session's task.
struct Waits {
    stopping: Boxed<'static, Instant>,
    waker: Waker,
}

impl Leave {
    pub(crate) fn new(phases: Phases) -> Leave {
        Leave {
            waits: Some(Waits {
                stopping: Box::pin(ending(phases.clone(), None, Instant::now())),
                waker: Waker::noop().clone(),
            }),
            phases,
            notified: Instant::now(),
            last: None,
            rest: None,
        }
    }

    /// Records the process that the session has reached, before the first poll. Returns `false` if
    /// the gateway has left that process during the login.
    pub(crate) fn reach(&mut self, server: Option<ServerProcess>) -> bool {
        let now = Instant::now();
        if let Some(waits) = &mut self.waits {
            waits.stopping = Box::pin(ending(self.phases.clone(), server, now));
        }
        !matches!(*self.phases.borrow(), Phase::Restarted(it) if !it.includes(server, now))
    }

    /// Resets the idle timer, because bytes have moved.
    pub(crate) fn moved(&mut self) {
        self.rest = None;
    }

    /// Ready if the gateway is stopping and the session has been idle for a moment, or has reached
    /// its deadline. Poll this whenever no bytes move.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, at_rest: bool) -> Poll<()> {
        if let Some(waits) = &mut self.waits {
            // Hot path: checking for a change is cheaper than registering the waker again.
            let is_news = self.phases.has_changed().unwrap_or(false);
            if waits.waker.will_wake(cx.waker()) && !is_news {
                return Poll::Pending;
            }
            waits.waker.clone_from(cx.waker());
            let last = ready!(waits.stopping.as_mut().poll(cx));
            self.waits = None;
            self.notified = Instant::now();
            self.last = Some(Box::pin(sleep_until(last)));
        }
        if let Some(last) = &mut self.last
            && last.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(());
        }
        if !at_rest {
            self.rest = None;
            return Poll::Pending;
        }
        if self.notified.elapsed() > RESTLESS_MAX {
            return Poll::Ready(());
        }
        let rest = self
            .rest
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(REST)));
        rest.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    /// Whether the session is told to end now.
    async fn ends(leave: &mut Leave, at_rest: bool) -> bool {
        poll_fn(|cx| Poll::Ready(leave.poll(cx, at_rest).is_ready())).await
    }

    #[tokio::test]
    async fn stopping_ends_a_session_once_it_is_idle() {
        let (gateway, phases) = watch::channel(Phase::Serving);
        let mut leave = Leave::new(phases);
        assert!(!ends(&mut leave, true).await);
        gateway.send_replace(Phase::Replaced);
        tokio::time::sleep(REST * 2).await;
        assert!(!ends(&mut leave, true).await);
        gateway.send_replace(Phase::Stopping(Instant::now() + LONG));
        assert!(!ends(&mut leave, false).await);
        tokio::time::sleep(REST * 2).await;
        // The session has been busy so far, so its idle timer starts only with this poll.
        assert!(!ends(&mut leave, true).await);
        poll_fn(|cx| leave.poll(cx, true)).await;
        drop(leave);
        gateway.closed().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_ends_all_sessions_but_those_on_the_new_process() {
        let [old, new] = ["old", "new"].map(ServerProcess::of);
        for (server, survives) in [(None, false), (Some(old), false), (Some(new), true)] {
            let (gateway, phases) = watch::channel(Phase::Serving);
            let (mut open, mut late) = (Leave::new(phases.clone()), Leave::new(phases));
            assert!(open.reach(server));
            gateway.send_replace(Phase::Restarted(Spared::On(new)));
            assert_eq!(late.reach(server), survives);
            let end = tokio::time::timeout(REST, poll_fn(|cx| open.poll(cx, false)));
            assert_eq!(end.await.is_err(), survives);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_ends_older_sessions_that_do_not_know_their_process() {
        let (gateway, phases) = watch::channel(Phase::Serving);
        let old = Leave::new(phases.clone());
        tokio::time::advance(REST).await;
        let (earliest, recent) = (Instant::now(), Leave::new(phases));
        gateway.send_replace(Phase::Restarted(Spared::Since(earliest)));
        for (mut session, survives) in [(old, false), (recent, true)] {
            let end = tokio::time::timeout(REST, poll_fn(|cx| session.poll(cx, false)));
            assert_eq!(end.await.is_err(), survives);
        }
    }

    #[tokio::test]
    async fn stopping_wakes_idle_and_busy_sessions() {
        for (at_rest, within) in [(true, LONG), (false, REST)] {
            let (gateway, phases) = watch::channel(Phase::Serving);
            let mut leave = Leave::new(phases);
            let session = tokio::spawn(async move { poll_fn(|cx| leave.poll(cx, at_rest)).await });
            tokio::task::yield_now().await;
            gateway.send_replace(Phase::Stopping(Instant::now() + within));
            session.await.unwrap();
        }
    }
}
