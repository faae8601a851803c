//! Holds an admitted session's input while its tickets cannot be checked against a failback,
//! because the server or the lock service is silent. Moves no bytes.
//!
//! Waiting is safe: input passes only while [`Session::needs_recheck`] is false. But a held
//! transaction keeps its row locks, so a [`Budget`] limits the wait. Only silence is retried.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::gateway::{Backend, Gateway};
use super::session::{Session, Writer};
use super::unconfirmed::Unconfirmed;
use crate::fence::continuity::Term;
use crate::fence::refusal::Refusal;
use crate::fence::set::VerifiedTicket;
use crate::limits::{HOLD_ANSWERING_MAX, HOLD_PAUSE, UNCONFIRMED_MAX};

/// Decides whether a session's input may reach the server.
#[derive(Default)]
pub(crate) struct Hold(Option<Box<Wait>>);

impl Hold {
    pub(crate) fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// Returns `Pending` while the session's input must be held. Call this before each write. After
    /// a refusal the session must end and discard its input, which the server would still accept.
    pub(crate) fn poll<W: Writer>(
        &mut self,
        cx: &mut Context<'_>,
        session: &mut Session<W>,
        has_client_left: bool,
    ) -> Poll<Result<(), Refusal>> {
        // The term can end before the lock service answers, so test again after each answer.
        while session.needs_recheck() {
            session.require_recheckable()?;
            let wait = self.0.get_or_insert_with(|| Wait::new(&session.gateway));
            let checked = ready!(wait.poll(cx, session, has_client_left));
            session.term = checked.inspect_err(|refusal| session.client.refused(refusal, ""))?;
        }
        self.0 = None;
        Poll::Ready(Ok(()))
    }
}

/// One period in which a session's input is held.
struct Wait {
    budget: Budget,
    timer: Pin<Box<Sleep>>,
    question: Option<Question>,
    /// Whether the next question waits for the timer, because the last one has failed.
    is_pausing: bool,
    cell_failure: Option<String>,
    /// The number of changes of the primary when the wait began.
    changes: u64,
    is_logged: bool,
}

/// A check in flight, which returns the term in which it has asked the lock service.
struct Question {
    tickets: Vec<VerifiedTicket>,
    answer: Pin<Box<dyn Future<Output = Result<Term, Unconfirmed>> + Send>>,
}

impl Wait {
    fn new<S: Backend>(gateway: &Gateway<S>) -> Box<Wait> {
        Box::new(Wait {
            budget: Budget::new(gateway),
            timer: Box::pin(sleep(HOLD_PAUSE)),
            question: None,
            is_pausing: false,
            cell_failure: None,
            changes: gateway.primary.changes(),
            is_logged: false,
        })
    }

    /// Returns a term in which all of the session's tickets were confirmed.
    fn poll<W: Writer>(
        &mut self,
        cx: &mut Context<'_>,
        session: &Session<W>,
        has_client_left: bool,
    ) -> Poll<Result<Term, Refusal>> {
        loop {
            while self.timer.as_mut().poll(cx).is_ready() {
                self.tick(session, has_client_left)?;
            }
            if self.is_pausing {
                return Poll::Pending;
            }
            let question = self.question.get_or_insert_with(|| Question::new(session));
            let answer = ready!(question.answer.as_mut().poll(cx));
            // A pipeline can present remembered tickets during the wait.
            let is_complete = question.tickets == session.tickets();
            self.question = None;
            match answer {
                Ok(_) if session.gateway.primary.changes() != self.changes => {
                    let reason = "the server was restarted or replaced; connect again";
                    return Poll::Ready(Err(Refusal::Unavailable(reason.into())));
                }
                Ok(term) if is_complete => return Poll::Ready(Ok(term)),
                Ok(_) | Err(Unconfirmed::SilentServer(_)) => {}
                Err(Unconfirmed::SilentCell(reason)) => {
                    (self.cell_failure, self.is_pausing) = (Some(reason), true);
                }
                Err(Unconfirmed::Refused(refusal)) => return Poll::Ready(Err(refusal)),
            }
        }
    }

    /// Fails if the wait has reached a limit, and logs a long wait once.
    fn tick<W: Writer>(
        &mut self,
        session: &Session<W>,
        has_client_left: bool,
    ) -> Result<(), Refusal> {
        self.timer.as_mut().reset(Instant::now() + HOLD_PAUSE);
        self.is_pausing = false;
        let probe = &session.gateway.primary.primary_probe;
        let cause = || match (probe.term(), &self.cell_failure) {
            (None, _) => probe.why_no_term(),
            (Some(_), Some(failure)) => failure.clone(),
            (Some(_), None) => "the lock service does not answer".into(),
        };
        if !self.budget.lasts(&session.gateway, has_client_left) {
            return Err(Refusal::Unavailable(format!(
                "{}; the gateway has held this session for {} s, and closes it",
                cause(),
                self.budget.waited.as_secs()
            )));
        }
        if !self.is_logged && self.budget.waited >= UNCONFIRMED_MAX {
            let peer = session.client.who().peer;
            tracing::warn!(%peer, "a holder's session waits, because {}", cause());
            self.is_logged = true;
        }
        Ok(())
    }
}

impl Question {
    fn new<W: Writer>(session: &Session<W>) -> Question {
        let (gateway, tickets) = (Arc::clone(&session.gateway), session.tickets());
        Question {
            tickets: tickets.clone(),
            answer: Box::pin(async move { Ok(gateway.check_for_failback(&tickets).await?.0) }),
        }
    }
}

/// The limits of one wait of an open session.
pub(crate) struct Budget {
    admission_timeout: Duration,
    stall_timeout: Duration,
    begun: Instant,
    waited: Duration,
    /// The part of `waited` in which the server answered, and others may have needed the rows.
    answered: Duration,
}

impl Budget {
    pub(crate) fn new<S: Backend>(gateway: &Gateway<S>) -> Budget {
        Budget::with(gateway.admission_timeout, gateway.stall_timeout)
    }

    fn with(admission_timeout: Duration, stall_timeout: Duration) -> Budget {
        Budget {
            admission_timeout,
            stall_timeout,
            begun: Instant::now(),
            waited: Duration::ZERO,
            answered: Duration::ZERO,
        }
    }

    /// Returns whether the wait may continue. Call this after each [`HOLD_PAUSE`].
    pub(crate) fn lasts<S: Backend>(
        &mut self,
        gateway: &Gateway<S>,
        has_client_left: bool,
    ) -> bool {
        let probe = &gateway.primary.primary_probe;
        let is_answering = match probe.is_required() {
            true => probe.is_answering(),
            false => gateway.primary.absence().is_none(),
        };
        self.lasts_at(self.begun.elapsed(), is_answering, has_client_left)
    }

    fn lasts_at(&mut self, waited: Duration, is_answering: bool, has_client_left: bool) -> bool {
        if is_answering {
            // A gateway that was paused knows nothing about the server during that time.
            self.answered += waited.saturating_sub(self.waited).min(UNCONFIRMED_MAX);
        }
        self.waited = waited;
        // A client may send its last statement and close, so EOF does not end a short wait.
        let is_over =
            has_client_left || waited >= self.stall_timeout || self.answered >= HOLD_ANSWERING_MAX;
        waited < self.admission_timeout || !is_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::STALL_TIMEOUT_DEFAULT;

    const NEVER: u64 = u64::MAX;

    /// Returns the second at which a wait ends.
    fn end(stall_timeout: u64, answers_after: u64, leaves_at: u64) -> Option<u64> {
        let mut budget = Budget::with(Duration::from_secs(15), Duration::from_secs(stall_timeout));
        (1..9999).find(|&at| {
            !budget.lasts_at(Duration::from_secs(at), at > answers_after, at >= leaves_at)
        })
    }

    #[test]
    fn a_wait_ends_after_ten_minutes_or_one_minute_of_answers() {
        assert_eq!(end(600, NEVER, NEVER), Some(600));
        assert_eq!(end(600, 0, NEVER), Some(60));
        assert_eq!(end(600, 300, NEVER), Some(360));
        assert_eq!(end(600, 590, NEVER), Some(600));
    }

    #[test]
    fn a_configured_timeout_or_a_departed_client_gets_no_longer_wait() {
        assert_eq!(end(0, NEVER, NEVER), Some(15));
        assert_eq!(end(600, NEVER, 1), Some(15));
        assert_eq!(end(600, NEVER, 100), Some(100));
    }

    #[test]
    fn a_pause_of_the_gateway_counts_only_towards_the_ten_minutes() {
        let mut budget = Budget::with(Duration::from_secs(15), STALL_TIMEOUT_DEFAULT);
        assert!(budget.lasts_at(Duration::from_secs(100), true, false));
        assert!(!budget.lasts_at(STALL_TIMEOUT_DEFAULT, true, false));
    }
}
