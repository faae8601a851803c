//! Models how a gateway admits tickets in batches. A session that its batch does not admit falls
//! back to an admission of its own.

use lockd_fence::admission::Admitted;

use super::{Action, State};
use crate::database::batch::{Batch, Entry};
use crate::database::{Call, Reply, presented};
use crate::instance::Instance;
use crate::rules::Rule;

/// The ways in which a batch of admissions and its reply are delivered or lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    Answered,
    ReplyLost,
    /// The gateway's connection breaks, and the batch of admissions may still reach the database.
    Delayed,
    /// The gateway is killed, and its batch of admissions may still reach the database.
    Abandoned,
}

impl Instance {
    /// Adds the model's actions that send a batch of admissions: for each pair of a gateway's
    /// clients, and for each client alone.
    pub(super) fn offer_batches(&self, state: &State, actions: &mut Vec<Action>) {
        let deliveries = [
            (Delivery::Answered, true),
            (Delivery::ReplyLost, state.left.losses > 0),
            (
                Delivery::Delayed,
                state.left.losses > 0 && !self.rules.on(Rule::BrokenBatchLinksAreEnded),
            ),
            (Delivery::Abandoned, state.left.crashes > 0),
        ];
        for second in (0..state.clients.len()).filter(|_| state.left.batches > 0) {
            for first in (0..=second).filter(|first| self.batch(state, *first, second).is_some()) {
                let possible = deliveries.iter().filter(|(_, is_possible)| *is_possible);
                actions.extend(possible.map(|(fate, _)| Action::Batch(first, second, *fate)));
            }
        }
    }

    /// Sends a batch of admissions to the database. Returns the index of the sending gateway.
    pub(super) fn send_batch(
        &self,
        state: &mut State,
        clients: [usize; 2],
        delivery: Delivery,
    ) -> Option<u8> {
        let (gateway, batch) = self.batch(state, clients[0], clients[1])?;
        state.left.batches -= 1;
        state.left.losses -= u8::from(matches!(delivery, Delivery::ReplyLost | Delivery::Delayed));
        if matches!(delivery, Delivery::Delayed | Delivery::Abandoned) {
            state.add_late(Call::Batch(batch));
            return Some(gateway);
        }
        let reply = self.call(state, Call::Batch(batch));
        if self.synchronous {
            state.database.flush();
        }
        if let (Some(Reply::Batch(admitted)), Delivery::Answered) = (reply, delivery) {
            let sessions = state.clients.iter_mut().flat_map(|it| &mut it.session);
            for session in sessions.filter(|session| admitted.contains(&session.backend)) {
                session.answered(Reply::Admitted(Admitted::Done));
            }
        }
        Some(gateway)
    }

    /// Returns the gateway and the batch of these clients, if they can share a call.
    fn batch(&self, state: &State, first: usize, second: usize) -> Option<(u8, Batch)> {
        let (gateway, one) = entry(state, first)?;
        if first == second {
            return Some((gateway, [one, Entry::default()]));
        }
        let (_, other) = entry(state, second).filter(|(own, _)| *own == gateway)?;
        let conflict = presented(one.tickets).any(|(lock, _)| other.tickets[lock] > 0);
        (!conflict || !self.rules.on(Rule::BatchesNameNoLockTwice))
            .then_some((gateway, [one, other]))
    }
}

/// Returns a client's gateway and request, if its next step is the admission of a single ticket.
fn entry(state: &State, client: usize) -> Option<(u8, Entry)> {
    let session = state.clients[client].session.as_ref()?;
    let is_due = matches!(session.call(), Some(Call::Admit { .. }));
    let entry = Entry {
        backend: session.backend,
        tickets: session.presented,
        number: session.number,
        by_pass: session.by_pass,
    };
    (is_due && presented(entry.tickets).count() == 1).then_some((session.gateway, entry))
}
