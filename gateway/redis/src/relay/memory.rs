//! Keeps a connection's memory within the process's budget: the command that is being read or sent,
//! the copy of a transaction, and the backlog.

use std::task::{Context, Poll};

use gateway_core::net::buffer::budget::{Claim, Need, Share, Shortage, Size};
use gateway_core::net::legs::End;
use lockd_fence::refusal::Refusal;

use super::backlog::Backlog;
use super::guarded::Transaction;
use super::{Relay, refused};
use crate::wire::request::Reader;

/// A connection's share of the budget, and its use.
pub(super) struct Memory {
    share: Share,
    /// The bytes that commands need. The backlog's are counted separately.
    commands: usize,
    /// The event that the main loop waits for between two commands, if any.
    awaited: Option<Event>,
    /// The reason why that wait has failed.
    shortage: Option<Shortage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Event {
    Input,
    Room,
}

impl Memory {
    pub(super) fn new(share: Share) -> Memory {
        Memory {
            share,
            commands: 0,
            awaited: None,
            shortage: None,
        }
    }
}

impl Relay {
    /// Gives back the memory of the commands that have been sent.
    pub(super) fn count_memory(&mut self) {
        self.count_with_command(self.from_client.footprint());
    }

    /// Relays until more of the client's input may have arrived.
    pub(super) async fn await_input(&mut self) -> Result<(), End> {
        let Err(shortage) = self.move_towards(Event::Input).await? else {
            return Ok(());
        };
        let (refusal, end) = (shortage.refusal(), End::Dismissed(shortage.to_string()));
        self.refused(&refusal);
        // Other sessions are waiting, and must not wait for the client to read its error.
        self.free_memory();
        Box::pin(self.say_last(&refused(&refusal))).await;
        Err(end)
    }

    /// Lets the command that is being read grow to `bytes`, or refuses it.
    pub(super) async fn await_room(&mut self, bytes: usize) -> Result<(), End> {
        self.count_with_command(bytes);
        while self.memory.share.granted() < self.claim(false).bytes {
            if let Err(shortage) = self.move_towards(Event::Room).await? {
                self.from_client.resume(Reader::skip);
                self.count_memory();
                return self.refuse(&shortage.refusal()).await;
            }
        }
        self.from_client.resume(Reader::enlarge);
        Ok(())
    }

    /// Adjusts the share while no bytes move, and reads ahead if the client might otherwise wait
    /// for ever. Returns `Ready` if the relay can continue.
    pub(super) fn poll_memory(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        let reads_ahead = self.may_deadlock();
        let is_unread = !self.from_server.buffer.all_sent();
        // Between two commands, a client may be waiting for the server.
        let is_its_turn = || {
            self.from_client.footprint() > 0
                || self.from_server.has_answered(self.from_client.commands())
        };
        let need = Need {
            claim: self.claim(reads_ahead),
            awaits_client: is_unread || self.memory.awaited == Some(Event::Input) && is_its_turn(),
            is_held: false,
            transferred: self.legs.transferred(),
        };
        match self.memory.share.poll(cx, need) {
            Poll::Ready(Ok(())) => Poll::Ready(Ok(())),
            Poll::Ready(Err(shortage)) if self.memory.awaited.is_some() && !is_unread => {
                self.memory.shortage = Some(shortage);
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Err(shortage)) => Poll::Ready(Err(self.end_for(shortage))),
            Poll::Pending if reads_ahead && need.claim.bytes <= self.memory.share.granted() => {
                let read = self.backlog.read(&mut self.legs.client, cx);
                match read.map_err(End::ClientBroke)? {
                    true => Poll::Ready(Ok(())),
                    false => Poll::Pending,
                }
            }
            Poll::Pending => Poll::Pending,
        }
    }

    /// Drops the input that the relay has not handled, when the connection ends.
    pub(super) fn free_memory(&mut self) {
        self.from_client.resume(Reader::skip);
        (self.backlog, self.connection.transaction) = (Backlog::default(), None);
        self.memory.commands = 0;
        self.memory.share.shrink_to(0);
    }

    async fn move_towards(&mut self, event: Event) -> Result<Result<(), Shortage>, End> {
        self.memory.awaited = Some(event);
        let moved = self.move_once().await;
        self.memory.awaited = None;
        moved.map(|()| self.memory.shortage.take().map_or(Ok(()), Err))
    }

    /// Logs the end of a connection whose client gets no error, because it has unread replies.
    fn end_for(&mut self, shortage: Shortage) -> End {
        let reason = format!(
            "{shortage}, and the client does not read its replies; its connection is closed, and \
             its unanswered commands may have run"
        );
        self.refused(&Refusal::Unavailable(reason.clone()));
        End::Dismissed(reason)
    }

    /// Counts the memory, with `bytes` for the command that is being read. A transaction loses
    /// its copy rather than wait for memory, because the copy is rarely needed.
    fn count_with_command(&mut self, bytes: usize) {
        self.memory.commands = bytes + self.transaction_footprint();
        let claim = self.claim(false);
        if let Some(transaction) = &mut self.connection.transaction
            && transaction.footprint() > 0
            && !self.memory.share.try_grow_to(claim)
        {
            transaction.forget_commands();
            self.memory.commands = bytes;
        }
        let needed = self.claim(false).bytes;
        self.memory.share.shrink_to(needed);
    }

    fn claim(&self, reads_ahead: bool) -> Claim {
        let backlog = self.backlog.footprint(reads_ahead);
        let bytes = self.memory.commands + backlog;
        let is_pipelined = || !self.from_server.has_answered(self.from_client.commands());
        let size = match self.from_client.size() {
            // A backlog begins only when the sockets' buffers are full.
            _ if backlog > 0 => Size::Large,
            _ if self.transaction_footprint() > 0 => Size::of(bytes, false),
            // A command behind unread replies may keep its memory while it waits for a backlog.
            Size::Small if bytes > 0 && is_pipelined() => Size::Undecided,
            size => size,
        };
        Claim {
            bytes,
            size,
            // Redis runs a transaction only at its `EXEC`, so no other connection waits for it.
            is_in_transaction: false,
        }
    }

    fn transaction_footprint(&self) -> usize {
        let transaction = self.connection.transaction.as_ref();
        transaction.map_or(0, Transaction::footprint)
    }
}
