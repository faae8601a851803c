//! Remembered passes: the gateway forwards a presentation with the pass of an earlier admission,
//! and admits the tickets again meanwhile. The presentation takes the transaction's snapshot.

use super::{Action, State};
use crate::database::{Tickets, presented};
use crate::faults::Fault;
use crate::instance::Instance;
use crate::rules::Rule;
use crate::session::Phase;

/// The gateway's memory of a client's last admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Remembered {
    tickets: Tickets,
    /// Whether the fence still has the passes. Passes are random, so a deleted one never returns.
    exists: bool,
    in_flight: Option<Guess>,
}

/// A presentation that was forwarded before its admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Guess {
    /// Whether the tickets were overtaken or swept before the client presented them.
    is_stale: bool,
}

impl Instance {
    pub(super) fn offer_guess(state: &State, at: usize, actions: &mut Vec<Action>) {
        let client = &state.clients[at];
        if state.left.guesses > 0 && client.remembered.is_some() {
            actions.push(Action::Guess(at));
        }
    }

    /// Presents the tickets of a client's last admission again, even if it has released them.
    pub(super) fn guess(&self, state: &mut State, at: usize) -> Option<()> {
        state.left.guesses -= 1;
        let client = &mut state.clients[at];
        let (remembered, session) = (client.remembered.as_mut()?, client.session.as_mut()?);
        // An admission that was in flight during the sweep may have restored the mark and a pass.
        let is_swept = |lock: usize, token| state.swept[lock] >= token && !remembered.exists;
        let is_stale = presented(remembered.tickets)
            .any(|(lock, token)| state.admitted[lock] > token || is_swept(lock, token));
        remembered.in_flight = Some(Guess { is_stale });
        state.database.take_snapshot(session.backend);
        session.show(remembered.tickets, state.cell, self.rules);
        if !self.rules.on(Rule::RememberedPassesAreConfirmed) {
            session.phase = Phase::Free { admitted: true };
            self.conclude(state, at);
        }
        Some(())
    }

    /// If a client's admission has just ended, compares its passes with the remembered ones.
    pub(super) fn conclude(&self, state: &mut State, at: usize) {
        let client = &mut state.clients[at];
        let Some(session) = client.session.as_ref().filter(|_| self.bounds.guesses > 0) else {
            return;
        };
        if session.phase != (Phase::Free { admitted: true }) {
            return;
        }
        let earlier = client.remembered.replace(Remembered {
            tickets: session.presented,
            exists: true,
            in_flight: None,
        });
        let Some((guess, exists)) = earlier.and_then(|it| Some((it.in_flight?, it.exists))) else {
            return;
        };
        if guess.is_stale {
            state.fault = Some(Fault::StaleAccepted);
        }
        if !exists && self.rules.on(Rule::WrongGuessesAreRolledBack) {
            state.database.roll_back(session.backend);
            state.database.take_snapshot(session.backend);
        }
    }
}

impl State {
    /// Records which remembered passes the fence has deleted, and rolls back the presentations that
    /// were refused.
    pub(super) fn follow_remembered_passes(&mut self) {
        for client in &mut self.clients {
            let Some(remembered) = &mut client.remembered else {
                continue;
            };
            let has = |(lock, token)| self.database.epochs.contains(&(lock as u8, token));
            remembered.exists &= presented(remembered.tickets).all(has);
            let session = client.session.as_ref();
            if !session.is_some_and(|it| matches!(it.phase, Phase::Admitting { .. }))
                && remembered.in_flight.take().is_some()
                && let Some(session) = session
            {
                self.database.roll_back(session.backend);
            }
        }
    }
}
