//! Holds an admitted session's input while its tickets cannot be checked against a failback,
//! because the server or the lock service is silent. Moves no bytes.
//!
//! Waiting is safe: input passes only while `Session::needs_recheck` is false. But a held
//! transaction keeps its row locks, so `patience` limits the wait. Only silence is retried.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use lockd_fence::continuity::Term;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::VerifiedTicket;
use tokio::time::{Instant, Sleep, sleep};

use super::gateway::{Backend, Gateway};
use super::patience::{GiveUp, HeldSession};
use super::session::{Session, Writer};
use super::unconfirmed::Unconfirmed;
use crate::limits::{HOLD_PAUSE, UNCONFIRMED_MAX};
use crate::net::legs::Legs;
use crate::net::tasks::Boxed;

/// Decides whether a session's input may reach the server.
#[derive(Default)]
pub struct InputHold(Option<Box<Wait>>);

impl InputHold {
    /// Returns whether the session's input must wait, and keeps `legs` from writing it if so. Call
    /// this before each write, with whether the legs have input that needs a check. After a refusal
    /// the session must end and discard its input, which the server would still accept.
    pub fn holds_input<W: Writer>(
        &mut self,
        cx: &mut Context<'_>,
        session: &mut Session<W>,
        legs: &mut Legs,
        has_input: bool,
    ) -> Result<bool, Refusal> {
        if self.0.is_none() && !has_input {
            return Ok(false);
        }
        let verdict = self.poll(cx, session, legs.client_ended());
        legs.holds_input = verdict != Poll::Ready(Ok(()));
        Ok(verdict?.is_pending())
    }

    /// Returns `Pending` while the session's input must be held.
    fn poll<W: Writer>(
        &mut self,
        cx: &mut Context<'_>,
        session: &mut Session<W>,
        has_client_left: bool,
    ) -> Poll<Result<(), Refusal>> {
        // The term can end before the lock service answers, so test again after each answer.
        while session.needs_recheck() {
            let log = |refusal: &Refusal| session.client.refused(refusal, "");
            session.require_recheckable().inspect_err(log)?;
            let wait = self.0.get_or_insert_with(|| Wait::new(&session.gateway));
            let checked = ready!(wait.poll(cx, session, has_client_left));
            session.term = checked.inspect_err(log)?;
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
    answer: Boxed<'static, Result<Term, Unconfirmed>>,
}

impl Wait {
    fn new<S: Backend>(gateway: &Gateway<S>) -> Box<Wait> {
        Box::new(Wait {
            budget: Budget::start(),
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
        if let Err(why) = self.budget.check(&session.gateway, has_client_left) {
            return Err(Refusal::Unavailable(format!(
                "{}; the gateway has held this session for {} s, and closes it, because {why}",
                cause(),
                self.budget.session.waited.as_secs()
            )));
        }
        if !self.is_logged && self.budget.session.waited >= UNCONFIRMED_MAX {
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

/// Measures one wait of an open session.
pub struct Budget {
    begun: Instant,
    session: HeldSession,
}

impl Budget {
    pub fn start() -> Budget {
        Budget {
            begun: Instant::now(),
            session: HeldSession::default(),
        }
    }

    /// Fails once the wait must end. Call this after each [`HOLD_PAUSE`].
    pub fn check<S: Backend>(
        &mut self,
        gateway: &Gateway<S>,
        has_client_left: bool,
    ) -> Result<(), GiveUp> {
        let probe = &gateway.primary.primary_probe;
        let is_answering = match probe.is_required() {
            true => probe.is_answering(),
            false => gateway.primary.absence().is_none(),
        };
        self.session.advance(self.begun.elapsed(), is_answering);
        self.session.has_client_left = has_client_left;
        gateway.patience().for_session(self.session)
    }
}
