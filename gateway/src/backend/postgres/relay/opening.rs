//! Opens a holder's transaction in one round trip to the server, although it takes three steps:
//! `BEGIN`, the admission, and the presentation.
//!
//! - In a session that has presented tickets before, the gateway forwards a plain `BEGIN` and
//!   answers it at once. The client's work waits for the server's own answer, so it never runs
//!   outside the transaction. If the server refuses the `BEGIN` after all, the session ends.
//! - If the gateway remembers the tickets' passes, it *guesses* that they still hold, and forwards
//!   the presentation while it admits the tickets again. The client gets the server's answer only
//!   if the admission returns the same passes. Otherwise the gateway rolls back the transaction,
//!   which contains nothing else, and presents or refuses the tickets as usual.
//!
//! So every presentation has a complete admission, and a stale ticket is refused when it is
//! presented.

use std::future::poll_fn;
use std::sync::Arc;
use std::{io, slice};

use tokio::io::AsyncWriteExt;

use super::Relay;
use super::announcement::Announcer;
use super::from_client::opening::{Begin, Unit};
use super::from_server::Unexpected;
use super::idle::{Idle, Transaction};
use super::local_tickets::Presentation;
use crate::backend::postgres::wire::messages::{self, Severity};
use crate::fence::set::TicketSet;
use crate::net::legs::{End, Silent};

/// The result of an attempt to forward a presentation before its admission.
pub(super) enum Guessing {
    Sent(Box<Guess>),
    /// The rest of the client's unit has to arrive first.
    Wait,
    Impossible,
}

/// A presentation that was forwarded with remembered passes, and the state that undoes it.
pub(super) struct Guess {
    remembered: Arc<(String, TicketSet)>,
    unit: Vec<u8>,
    undoing: String,
    idle: Idle,
    announcer: Announcer,
}

impl Guess {
    pub(super) fn is_right(&self, passes: &[String]) -> bool {
        passes == slice::from_ref(&self.remembered.0)
    }
}

impl Relay {
    /// Forwards a `BEGIN`, and answers it. Returns `false` if the server's earlier output must
    /// reach the client first.
    pub(super) async fn begin(&mut self, begin: Begin) -> Result<bool, End> {
        if !self.from_server.is_silent() || self.from_server.said_fatal() {
            return Ok(false);
        }
        self.legs.tell_server(&begin.unit).await?;
        self.legs.tell_client(&begin.answer).await?;
        self.from_client.take_begin(begin);
        self.idle.hide_units(1, Transaction::Open);
        self.injection.ready(Transaction::Open);
        Ok(true)
    }

    /// Tells the client that its session ends because the server has refused an answered `BEGIN`.
    pub(super) async fn retract_begin(&mut self) -> io::Result<()> {
        let text = Unexpected::NoTransaction.to_string();
        let hint =
            "The transaction had no effect, and the server's log has the reason. Connect again.";
        let error = messages::error(Severity::Fatal, "08006", &text, None, Some(hint));
        self.legs.client.write_all(&error).await?;
        self.legs.client.flush().await
    }

    /// Forwards the unit of a presentation with remembered passes, if it can be undone. The caller
    /// must move no bytes until it has checked the guess.
    pub(super) async fn guess(&mut self, message: &Presentation) -> Result<Guessing, End> {
        let is_plain = !self.injection.is_on() && !self.read_only.is_on();
        let first = message.tickets.first().filter(|_| is_plain);
        let Some(remembered) = first.and_then(|it| self.session.remembered(&it.text)) else {
            return Ok(Guessing::Impossible);
        };
        let Some(undoing) = self.from_client.undoing(message, &self.idle) else {
            return Ok(Guessing::Impossible);
        };
        let behind = match self.from_client.unit_of_presentation() {
            Unit::OnlyPresents(behind) => behind,
            Unit::Incomplete if !self.legs.client_ended() => return Ok(Guessing::Wait),
            Unit::Incomplete | Unit::Other => return Ok(Guessing::Impossible),
        };
        let length = message.total + behind.iter().map(|it| it.total).sum::<usize>();
        let unit = self.from_client.buffer.rest().get(..length);
        let guess = Guess {
            remembered,
            unit: unit.unwrap_or_default().to_vec(),
            undoing,
            idle: self.idle.clone(),
            announcer: self.from_client.announcer.clone(),
        };
        let (passes, set) = guess.remembered.as_ref();
        self.forward(message, slice::from_ref(passes), slice::from_ref(set), None);
        for header in behind {
            self.from_client
                .let_through(header.total, header.kind, &mut self.idle);
        }
        let (buffer, mut bytes) = (&mut self.from_client.buffer, Vec::new());
        while !buffer.all_sent() {
            bytes.extend_from_slice(buffer.cleared());
            buffer.sent(buffer.cleared().len());
        }
        self.legs.tell_server(&bytes).await?;
        Ok(Guessing::Sent(Box::new(guess)))
    }

    /// Returns the server and the relay to their state before a wrong guess.
    pub(super) async fn undo(&mut self, message: &Presentation, guess: Guess) -> Result<(), End> {
        if !self.from_client.put_back(message, &guess.unit) {
            let reason = "internal error: no room to repeat the presentation of a ticket";
            return Err(End::Dismissed(reason.into()));
        }
        let transaction = guess.idle.transaction();
        (self.idle, self.from_client.announcer) = (guess.idle, guess.announcer);
        self.idle.hide_units(2, transaction);
        self.injection.ready(Transaction::None);
        self.injection.ready(transaction);
        self.legs
            .tell_server(&messages::query(&guess.undoing))
            .await
    }

    /// Waits until the server has answered the units whose answers the client does not get.
    pub(super) async fn hear_hidden_units(&mut self) -> Result<(), End> {
        while self.idle.has_hidden_units() {
            poll_fn(|cx| self.poll_move(cx, &mut Silent::default())).await?;
            self.scan()?;
        }
        Ok(())
    }
}
