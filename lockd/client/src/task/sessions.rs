//! All sessions of the background task: passes frames and commands to them, sends their output, and
//! keeps their timers. Knows whether there is a connection, but not which.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockd_protocol::client::{Answer, ClientFrame, NodeFrame, Operation, Value};
use lockd_protocol::frame;
use lockd_protocol::{EventNumber, Nonce, SessionId};
use tokio::sync::oneshot;

use super::events;
use super::lost_sessions::LostSessions;
use super::slot::{Slot, failed};
use crate::clock::Clock;
use crate::core::{Ended, Input, Output, RequestId, Time};
use crate::dial_history::DialHistory;
use crate::error::{DowngradeProblem, LostReason, MetadataError, ReleaseError};
use crate::handle::command::{
    Command, DowngradeReply, MetadataReply, ReleaseReply, SlotId, Waiter,
};
use crate::lease::{Grant, GuardState, Lease};
use crate::short_ttl::MissedAnswer;

/// The sessions of one connection, and their shared state.
pub(crate) struct Sessions {
    slots: HashMap<SlotId, Slot>,
    by_session: HashMap<SessionId, SlotId>,
    by_nonce: HashMap<Nonce, SlotId>,
    timers: BTreeSet<(Time, SlotId)>,
    lost: LostSessions,
    /// Whether the cell is asked to expire lost sessions that have no guards left.
    pub(crate) expires_lost: bool,
    /// The encoded frames that wait to be written to the node.
    pub(crate) out: Vec<u8>,
    /// Whether there is a connection to a node that may be the leader.
    up: bool,
    connected: Arc<AtomicBool>,
    /// Set if the connected node has not answered a session in time.
    pub(crate) suspect: Option<MissedAnswer>,
    clock: Clock,
    open_timeout: Duration,
    dial_history: DialHistory,
}

impl Sessions {
    pub(crate) fn new(clock: Clock, open_timeout: Duration, dial_history: DialHistory) -> Sessions {
        Sessions {
            slots: HashMap::new(),
            by_session: HashMap::new(),
            by_nonce: HashMap::new(),
            timers: BTreeSet::new(),
            lost: LostSessions::default(),
            expires_lost: true,
            out: Vec::new(),
            up: false,
            connected: Arc::new(AtomicBool::new(false)),
            suspect: None,
            clock,
            open_timeout,
            dial_history,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns whether there is a connection on which frames can be sent.
    pub(crate) fn is_up(&self) -> bool {
        self.up
    }

    /// Puts a frame into the buffer that is written next.
    pub(crate) fn send(&mut self, frame: &ClientFrame) {
        encode(frame, &mut self.out);
    }

    /// Tells all sessions that a connection is available.
    pub(crate) fn connection_up(&mut self) {
        self.up = true;
        self.suspect = None;
        self.connected.store(true, Ordering::Relaxed);
        self.expire_lost();
        self.drive_all(|| Input::Connected);
    }

    /// Tells all sessions that the connection is gone.
    pub(crate) fn connection_down(&mut self) {
        self.up = false;
        self.connected.store(false, Ordering::Relaxed);
        self.lost.disconnected();
        self.drive_all(|| Input::Disconnected);
    }

    /// Puts all guards in jeopardy, because the node is silent. Frames are still sent to it.
    pub(crate) fn connection_silent(&self) {
        self.connected.store(false, Ordering::Relaxed);
    }

    /// Tells all sessions that the silent node has answered.
    pub(crate) fn connection_resumed(&mut self) {
        self.suspect = None;
        self.connected.store(true, Ordering::Relaxed);
        let now = self.clock.now();
        let cores = self
            .slots
            .values_mut()
            .filter_map(|slot| slot.core.as_mut());
        cores.for_each(|core| core.resumed(now));
    }

    /// Returns when the first lease ends unless it is renewed, or [`Time::MAX`].
    pub(crate) fn lease_end(&self) -> Time {
        let ends = self
            .slots
            .values()
            .filter_map(|slot| slot.core.as_ref()?.lease_end());
        ends.min().unwrap_or(Time::MAX)
    }

    /// Returns the time at which [`Sessions::tick`] must be called next.
    pub(crate) fn next_timeout(&self) -> Time {
        let next = self.timers.first().map_or(Time::MAX, |(time, _)| *time);
        next.min(self.lost.next_timeout())
    }

    /// Whether a session is open or opening, or a lost one is to be ended.
    pub(crate) fn need_leader(&self) -> bool {
        let mut cores = self.slots.values().filter_map(|slot| slot.core.as_ref());
        self.lost.needs_connection() || cores.any(|core| core.ended().is_none())
    }

    /// Returns the earliest time at which any session needs a connection.
    pub(crate) fn need_connection_at(&self) -> Time {
        if self.lost.needs_connection() {
            return Time::default();
        }
        let cores = self.slots.values().filter_map(|slot| slot.core.as_ref());
        let needs = cores.map(|core| core.needs_connection_at());
        needs.min().unwrap_or(Time::MAX)
    }

    /// Fires the timers that are due.
    pub(crate) fn tick(&mut self) {
        let now = self.clock.now();
        if self.lost.next_timeout() <= now {
            self.expire_lost();
        }
        while let Some(&(time, id)) = self.timers.first() {
            if time > now {
                return;
            }
            self.timers.pop_first();
            if let Some(slot) = self.slots.get_mut(&id) {
                slot.armed = None;
                if slot.core.is_none() {
                    self.open(now, id, None);
                    continue;
                }
                let late = slot.open_until.is_some_and(|until| now >= until);
                let input = match late {
                    true => Input::Abandon(Ended::GivenUp),
                    false => Input::Tick,
                };
                self.drive(now, id, input);
                self.release_overdue(now, id);
            }
        }
    }

    /// Releases the grants that have reached the limit of `at_most`, although their guards remain.
    /// Each is marked as lost first, so that no check succeeds once the cell can grant the lock.
    fn release_overdue(&mut self, now: Time, id: SlotId) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let overdue = slot.lose_overdue(now);
        arm(&mut self.timers, id, slot);
        for grant in &overdue {
            let (acquire, waiter) = (grant.acquire, Waiter::Release(None));
            self.drive(now, id, Input::Release { acquire, waiter });
        }
        for grant in &overdue {
            events::lock_lost(grant, &LostReason::HeldTooLong);
        }
    }

    /// Shuts all sessions down because all client handles are dropped. Unopened sessions are
    /// abandoned at the time `opening`. The others end when the cell has closed them or their
    /// leases expire, and at the time `open` at the latest.
    pub(crate) fn end_by(&mut self, opening: Time, open: Time) {
        self.slots.retain(|_, slot| slot.core.is_some());
        for (id, slot) in &mut self.slots {
            slot.closing = true;
            let time = match slot.lease {
                None => opening,
                Some(_) => open,
            };
            slot.open_until = Some(slot.open_until.unwrap_or(time).min(time));
            arm(&mut self.timers, *id, slot);
        }
    }

    /// Passes a command to its session. Ignores queries and watches.
    pub(crate) fn take_command(&mut self, now: Time, command: Command) {
        match command {
            Command::NewSlot {
                slot: id,
                settings,
                current,
                opener,
                until,
            } => {
                let mut slot = Slot::new(settings, current);
                let usual = now.after(self.open_timeout);
                let until = opener.as_ref().map(|_| until.unwrap_or(usual).min(usual));
                let open = opener.is_some() || slot.settings.stays_open;
                slot.openers.extend(opener);
                self.slots.insert(id, slot);
                if open {
                    self.open(now, id, until);
                }
            }
            Command::Submit {
                slot,
                request,
                operation,
                waiter,
            } => {
                self.end_if_expired(now, slot);
                self.open(now, slot, Some(now.after(self.open_timeout)));
                let input = Input::Submit {
                    request,
                    operation,
                    waiter,
                };
                self.drive(now, slot, input);
            }
            Command::TakeBack { slot, request } => {
                self.drive(now, slot, Input::TakeBack { request });
            }
            Command::Release { slot, grant, reply } => self.release(now, slot, &grant, reply),
            Command::LimitMoved { slot: id, grant } => {
                if let Some(slot) = self.slots.get_mut(&id) {
                    slot.limit_moved(&grant);
                    arm(&mut self.timers, id, slot);
                }
            }
            Command::Downgrade { slot, grant, reply } => self.downgrade(now, slot, grant, reply),
            Command::SetMetadata {
                slot,
                grant,
                expect,
                value,
                reply,
            } => self.set_metadata(now, slot, &grant, (expect, value), reply),
            Command::Close { slot, reply } => self.close(now, slot, reply),
            Command::Query { .. }
            | Command::CloseAbandoned { .. }
            | Command::Watch(_)
            | Command::Reload(..) => {}
        }
    }

    /// Passes a frame to its session. Returns whether only a leader sends such a frame.
    pub(crate) fn take_frame(&mut self, now: Time, frame: NodeFrame) -> bool {
        let (session, input) = match frame {
            NodeFrame::Opened { nonce, result } => {
                // A new leader may have refused an expiry, which must precede the acquisitions.
                self.expire_lost();
                let opened = result.is_ok();
                if let Some(&id) = self.by_nonce.get(&nonce) {
                    if let (Ok(session), Some(slot)) = (&result, self.slots.get_mut(&id)) {
                        slot.session = Some(*session);
                        self.by_session.insert(*session, id);
                    }
                    self.drive(now, id, Input::Opened { result });
                }
                return opened;
            }
            NodeFrame::KeptAlive { session, number } => (session, Input::KeptAlive { number }),
            NodeFrame::SessionEnded { session, reason } => {
                (session, Input::SessionEnded { reason })
            }
            NodeFrame::Reply {
                session,
                sequence,
                outcome,
                tickets,
            } => {
                let input = Input::Reply {
                    sequence,
                    outcome,
                    tickets,
                };
                (session, input)
            }
            NodeFrame::Lost {
                session,
                acquire,
                reason,
            } => (session, Input::Lost { acquire, reason }),
            _ => return false,
        };
        if let Some(&id) = self.by_session.get(&session) {
            self.drive(now, id, input);
        }
        true
    }

    /// Handles the answer to any query, which may concern a lost session.
    pub(crate) fn take_answer(&mut self, now: Time, id: u64, answer: &Answer) {
        self.lost.answered(now, id, answer);
        if !self.up {
            self.lost.disconnected();
        }
    }

    /// Asks the cell to expire the lost sessions that have no guards left.
    fn expire_lost(&mut self) {
        if self.up {
            for frame in self.lost.take_frames() {
                self.send(&frame);
            }
        }
    }

    /// Ends a session whose lease ran out before its timer could fire, as in a process that was
    /// frozen. A new request then opens a new session instead of failing with the old one. Grants
    /// whose limits passed in that way are released, so that they precede the new request.
    fn end_if_expired(&mut self, now: Time, id: SlotId) {
        let armed = self.slots.get(&id).and_then(|slot| slot.armed);
        if armed.is_some_and(|due| due <= now) {
            self.drive(now, id, Input::Tick);
            self.release_overdue(now, id);
        }
    }

    /// Starts opening a session for this client's slot, unless the slot already has a session.
    ///
    /// `until` is the deadline of a waiting caller. An attempt in the background has none, so that
    /// the first request that joins it gets the whole timeout.
    fn open(&mut self, now: Time, id: SlotId, until: Option<Time>) {
        let Some(slot) = self.slots.get_mut(&id).filter(|slot| !slot.closing) else {
            return;
        };
        if let Some(until) = until {
            slot.limit_opening(until);
        }
        let (core, new) = slot.core_or_new();
        if new {
            self.by_nonce.insert(core.nonce(), id);
            let input = match self.up {
                true => Input::Connected,
                false => Input::Disconnected,
            };
            self.drive(now, id, input);
        }
    }

    fn release(&mut self, now: Time, id: SlotId, grant: &Arc<Grant>, reply: Option<ReleaseReply>) {
        // The guard may have seen its loss before the timer fired, and the log must name its lock.
        self.end_if_expired(now, id);
        let acquire = grant.acquire;
        let current = self.slots.get_mut(&id).is_some_and(|slot| {
            let lease = slot.lease.as_ref();
            let current = lease.is_some_and(|lease| Arc::ptr_eq(lease, &grant.lease));
            if current {
                slot.forget(grant);
            }
            current
        });
        if !current {
            self.lost.released(grant.lease.session);
            self.expire_lost();
        } else if !grant.is_overdue(now) {
            let waiter = Waiter::Release(reply);
            return self.drive(now, id, Input::Release { acquire, waiter });
        }
        // The lock has ended with its session, or `release_overdue` has released it.
        if let Some(reply) = reply {
            let error = match grant.state() {
                GuardState::Lost {
                    reason: LostReason::HeldTooLong,
                } => ReleaseError::HeldTooLong,
                GuardState::Lost { reason } => ReleaseError::SessionLost(reason),
                _ => ReleaseError::SessionLost(LostReason::Closed),
            };
            // Ignore a failed send: the caller may have stopped waiting for the release.
            let _ = reply.send(Err(error));
        }
    }

    fn downgrade(&mut self, now: Time, id: SlotId, grant: Arc<Grant>, reply: DowngradeReply) {
        if let GuardState::Lost { reason } = grant.state() {
            // Ignore a failed send: the caller may have stopped waiting for the release.
            let _ = reply.send(Err(DowngradeProblem::Lost(reason)));
            return;
        }
        let acquire = grant.acquire;
        let ticket = grant.locks.iter().any(|lock| lock.ticket.is_some());
        let input = Input::Downgrade {
            acquire,
            ticket,
            waiter: Waiter::Downgrade { grant, reply },
        };
        self.drive(now, id, input);
    }

    fn set_metadata(
        &mut self,
        now: Time,
        id: SlotId,
        grant: &Grant,
        (expect, value): (Option<EventNumber>, Value),
        reply: MetadataReply,
    ) {
        if let GuardState::Lost { reason } = grant.state() {
            // Ignore a failed send: the caller may have stopped waiting for the release.
            let _ = reply.send(Err(MetadataError::Lost(reason)));
            return;
        }
        let input = Input::Submit {
            request: RequestId(0),
            operation: Operation::SetMetadata {
                acquire: grant.acquire,
                token: grant.locks[0].token,
                expect,
                value,
            },
            waiter: Waiter::SetMetadata(reply),
        };
        self.drive(now, id, input);
    }

    fn close(&mut self, now: Time, id: SlotId, reply: Option<oneshot::Sender<()>>) {
        let Some(slot) = self.slots.get_mut(&id).filter(|slot| !slot.closing) else {
            return;
        };
        slot.closing = true;
        // Mark the session's locks as lost now, because the cell may grant them to others before
        // its answer to the close arrives.
        slot.give_up_guards();
        if slot.core.is_none() {
            self.slots.remove(&id);
            return;
        }
        slot.limit_opening(now.after(self.open_timeout));
        let input = Input::Submit {
            request: RequestId(0),
            operation: Operation::Close,
            waiter: Waiter::Close(reply),
        };
        self.drive(now, id, input);
    }

    fn drive_all(&mut self, input: impl Fn() -> Input<Waiter>) {
        let now = self.clock.now();
        let all: Vec<SlotId> = self.slots.keys().copied().collect();
        for id in all {
            self.drive(now, id, input());
        }
    }

    /// Gives a session an input, and carries out its outputs.
    fn drive(&mut self, now: Time, id: SlotId, input: Input<Waiter>) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        let Some(core) = slot.core.as_mut() else {
            return;
        };
        core.handle(now, input);
        while let Some(output) = slot.core.as_mut().and_then(|core| core.poll_output()) {
            match output {
                Output::Send(frame) => encode(&frame, &mut self.out),
                Output::Queued { sequence, ahead } => slot.queued(sequence, ahead),
                Output::Done {
                    waiter,
                    sequence,
                    outcome,
                    tickets,
                } => slot.done(now, waiter, sequence, outcome, tickets),
                Output::Failed { waiter, ended } => failed(waiter, &ended, self.open_timeout),
                Output::GrantLost { acquire, reason } => slot.grant_lost(acquire, reason),
                Output::Suspect => self.suspect = slot.missed_answer(),
                Output::Opened { session, deadline } => {
                    let connected = Arc::clone(&self.connected);
                    let lease = slot.lease_length();
                    let (history, clock) = (self.dial_history.clone(), self.clock.clone());
                    let lease = Lease::new(session, lease, deadline, connected, history, clock);
                    slot.opened(Arc::new(lease));
                }
                Output::Deadline(deadline) => {
                    let lease = slot.lease.as_ref().filter(|_| !slot.closing);
                    let seen_lost = lease.is_some_and(|lease| !lease.extend(deadline));
                    if seen_lost && let Some(core) = slot.core.as_mut() {
                        core.handle(now, Input::Abandon(Ended::LeaseRanOut));
                    }
                }
                Output::Ended(ended) => {
                    let expires = self.expires_lost && ended == Ended::LeaseRanOut;
                    if let Some(lease) = slot.lease.as_ref().filter(|_| expires) {
                        self.lost
                            .add(lease.session, slot.grants.len(), slot.settings.ttl);
                    }
                    slot.ended(&ended, &self.dial_history, self.open_timeout);
                    if let Some(session) = slot.session.take() {
                        self.by_session.remove(&session);
                    }
                    if let Some(core) = &slot.core {
                        self.by_nonce.remove(&core.nonce());
                    }
                }
            }
        }
        let over = slot
            .core
            .as_ref()
            .is_some_and(|core| core.ended().is_some());
        if over {
            slot.vacate(now);
        }
        arm(&mut self.timers, id, slot);
        if over && slot.closing {
            self.slots.remove(&id);
        }
        if over {
            self.expire_lost();
        }
    }
}

fn encode(frame: &ClientFrame, out: &mut Vec<u8>) {
    if let Err(error) = frame::encode(frame, out) {
        // Encoding should not fail: names and texts were validated, so no frame is too large.
        tracing::error!(
            %error,
            "internal error: cannot encode a request to the cell, so it is not sent"
        );
    }
}

/// Reschedules the timer of a session's slot to that session's next timeout.
fn arm(timers: &mut BTreeSet<(Time, SlotId)>, id: SlotId, slot: &mut Slot) {
    let wanted = slot.next_timeout();
    if wanted != slot.armed {
        if let Some(old) = slot.armed {
            timers.remove(&(old, id));
        }
        if let Some(new) = wanted {
            timers.insert((new, id));
        }
        slot.armed = wanted;
    }
}

#[cfg(test)]
mod tests;
