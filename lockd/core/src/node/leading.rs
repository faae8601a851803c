//! The leader's duties: proposing expiries and timeouts, acting on the results of applied commands,
//! and restarting every session's TTL when a leadership begins.

use std::collections::VecDeque;
use std::time::Duration;

use lockd_protocol::client::{ClientFrame, NodeFrame, Query, Scope};
use lockd_protocol::{EventNumber, Token};
use paxos::{Ballot, ConfirmNumber, Role, Time};

use super::Core;
use super::admission::Fullest;
use super::ages::Ages;
use super::clients::ConnectionId;
use super::expiries::Remembered;
use super::leases::{Judgement, Leases};
use super::receipts::Receipts;
use super::reservations::Reservations;
use super::searches::Searches;
use super::spans::Commits;
use super::timers::{Alarm, Timers};
use super::wave::Wave;
use crate::limits::STALL;
use crate::state::command::Command;
use crate::state::{Claim, Effect, State};

/// State that exists only for the duration of one leadership.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Leading {
    pub(super) leadership: Ballot,
    /// Whether the leadership's first entry is applied. Only then may the leader act on its clock.
    pub(super) established: bool,
    pub(super) leases: Leases,
    pub(super) timers: Timers,
    /// Requests other than renewals that wait for a quorum to confirm the leadership.
    pub(super) pending: VecDeque<Pending>,
    pub(super) confirmed: ConfirmNumber,
    pub(super) ages: Ages,
    pub(super) reservations: Reservations,
    pub(super) fullest: Fullest,
    pub(super) commits: Commits,
    pub(super) searches: Searches,
    pub(super) remembered: Remembered,
    pub(super) receipts: Receipts,
    pub(super) wave: Wave,
}

/// A request that is handled once a quorum has acknowledged the leadership check with its number.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Pending {
    pub(super) confirm: ConfirmNumber,
    pub(super) connection: ConnectionId,
    pub(super) asked: Asked,
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) enum Asked {
    Query {
        id: u64,
        query: Query,
    },
    /// A request of a session that this node does not know: it has ended, or this node is behind.
    Request(ClientFrame),
    /// The start of a watch. It waits for a quorum to confirm the leadership, so that the watch
    /// does not start from a state older than its client has seen.
    Watch {
        watch: u64,
        scope: Scope,
        after: Option<EventNumber>,
    },
    /// The end of a watch. It is queued because the start of the same watch may still be pending.
    Unwatch {
        watch: u64,
    },
}

impl Leading {
    /// Returns whether any queries have their leadership confirmation but are not answered yet.
    pub(super) fn has_questions(&self) -> bool {
        let first = self.pending.front();
        first.is_some_and(|first| first.confirm <= self.confirmed)
    }
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Core {
    /// Returns how late this iteration of the node's loop is, if that is long enough to count as a
    /// stall.
    pub(super) fn stall(&self, now: Time) -> Option<Duration> {
        let late = Duration::from_micros(now.micros_since(self.due));
        (late > STALL).then_some(late)
    }

    /// Proposes the session expiries and timeouts that are due. Time in which the leader itself
    /// stalled does not count against sessions.
    pub(super) fn judge_by_the_clock(&mut self, now: Time) {
        let stall = self.stall(now);
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.established) else {
            return;
        };
        if let Some(stall) = stall {
            tracing::warn!(
                late_ms = stall.as_millis(),
                "the node stood still (its process or machine was paused): all sessions are \
                 extended by that time, so that no client loses a lock for it. If this repeats, \
                 check the machine for CPU starvation or swapping"
            );
            leading.leases.extend_all(now, stall);
        }
        let leadership = leading.leadership;
        let judged = leading.leases.judge(now).into_iter();
        let mut commands: Vec<Command> = judged
            .map(|judged| match judged {
                Judgement::Silent(session, spent) => Command::Silent {
                    session,
                    spent,
                    leadership,
                },
                Judgement::Expired(session) => Command::Expire {
                    session,
                    leadership,
                },
            })
            .collect();
        while let Some(alarm) = leading.timers.due(now) {
            if matters(&self.state, &alarm) {
                commands.push(alarm_command(alarm, leadership));
            }
        }
        for command in commands {
            if let Command::Expire { session, .. } = command {
                leading.remembered.expiring(session, &self.state);
            }
            self.proposals.push_unbounded(&command);
        }
    }

    pub(super) fn role_changed(&mut self, now: Time, role: Role) {
        let Role::Leader {
            leadership,
            established,
        } = role
        else {
            if self.leading.take().is_some() {
                if role != Role::Learner && !self.replica.can_vote() {
                    tracing::warn!(
                        node = %self.settings.node,
                        "this node cannot lead, because a write to its disk has timed out or its \
                         log is damaged; check the disk"
                    );
                }
                tracing::info!(
                    node = %self.settings.node,
                    "this node is not leading any more; its clients will reconnect to the cell's \
                     next leader"
                );
                self.proposals.clear();
                self.watching.end_all();
            }
            return self
                .clients
                .ids()
                .into_iter()
                .for_each(|id| self.redirect(id));
        };
        let fresh = self
            .leading
            .as_ref()
            .is_none_or(|old| old.leadership != leadership);
        if fresh {
            tracing::info!(node = %self.settings.node, %leadership, "leading");
            let mut leases = Leases::default();
            for (id, ttl) in self.state.session_ttls() {
                leases.start(now, id, ttl);
            }
            self.proposals.clear();
            self.clients.forget_pending();
            let (token, place) = (self.state.last_token(), self.state.last_place());
            self.leading = Some(Leading {
                leadership,
                established: false,
                leases,
                timers: Timers::default(),
                pending: VecDeque::new(),
                confirmed: ConfirmNumber(0),
                ages: Ages::new(now, token, place),
                reservations: Reservations::default(),
                fullest: Fullest::default(),
                commits: Commits::default(),
                searches: Searches::default(),
                remembered: Remembered::default(),
                receipts: Receipts::new(Token(u64::MAX)),
                wave: Wave::default(),
            });
        }
        if established {
            self.establish(now);
        }
    }

    /// Timestamps the current counters for tokens and queue positions, from which the ages of holds
    /// and waits are derived.
    pub(super) fn note_ages(&mut self, now: Time) {
        let (token, place) = (self.state.last_token(), self.state.last_place());
        if let Some(leading) = &mut self.leading {
            leading.ages.note(now, token, place);
        }
    }

    /// Starts the timers for lock waits and for locks being broken, once the leadership's first
    /// entry is applied.
    fn establish(&mut self, now: Time) {
        let pending = self.state.pending_timers();
        let Some(leading) = self.leading.as_mut().filter(|leading| !leading.established) else {
            return;
        };
        leading.established = true;
        // Grants from earlier log entries predate this leadership, so only a lower bound on their
        // age is known.
        leading.ages = Ages::new(now, self.state.last_token(), self.state.last_place());
        leading.receipts = Receipts::new(self.state.last_token());
        leading.leases.silent_before(self.state.silent_sessions());
        leading.timers = Timers::default();
        for effect in &pending {
            set_timer(&mut leading.timers, now, effect);
        }
    }

    /// Performs the leader's reaction to one result of an applied command.
    pub(super) fn lead(&mut self, now: Time, effect: Effect) {
        match effect {
            Effect::Opened { nonce, result } => {
                if let (Ok(session), Some(leading)) = (&result, &mut self.leading)
                    && let Some(ttl) = self.state.session_ttl(*session)
                {
                    leading.leases.open(now, *session, ttl);
                }
                let Some(connection) = self.clients.take_nonce(nonce) else {
                    return;
                };
                if let Ok(session) = &result {
                    self.clients.bind(*session, connection);
                }
                self.clients
                    .send(connection, &NodeFrame::Opened { nonce, result });
            }
            Effect::Reply {
                session,
                sequence,
                outcome,
                tickets,
            } => {
                let Some(connection) = self.clients.route(session) else {
                    return;
                };
                let signer = &self.settings.signer;
                let sign = |claim: Claim| {
                    let Claim { lock, token, mode } = claim;
                    signer.sign(&lock, token, mode, session)
                };
                let reply = NodeFrame::Reply {
                    session,
                    sequence,
                    outcome,
                    tickets: tickets.into_iter().map(sign).collect(),
                };
                self.clients.send(connection, &reply);
                if let Some(leading) = &mut self.leading
                    && let Some(pace) = self.clients.pace(connection)
                {
                    leading.wave.answered(now, pace);
                }
            }
            Effect::WaitBegan { .. } | Effect::Closed { .. } => self.set_timer(now, &effect),
            Effect::BreakBegan { .. } => {
                self.set_timer(now, &effect);
                self.tell_lost(effect);
            }
            Effect::Heard { session } => {
                let leading = self.leading.as_mut();
                if let Some(renewal) = leading.and_then(|it| it.leases.heard(session)) {
                    self.answer_renewal(renewal);
                }
            }
            Effect::Ended { session, reason } => {
                let leading = self.leading.as_mut();
                if let Some(renewal) = leading.and_then(|it| it.leases.forget(session)) {
                    self.clients.renewal_answered(renewal.connection);
                }
                if let Some(connection) = self.clients.route(session) {
                    self.clients
                        .send(connection, &NodeFrame::SessionEnded { session, reason });
                }
                self.clients.unbind(session);
            }
            // Lock events need no action here, because every node records them, leader or not.
            Effect::Changed(_) => {}
        }
    }

    fn set_timer(&mut self, now: Time, effect: &Effect) {
        if let Some(leading) = self.leading.as_mut().filter(|leading| leading.established) {
            set_timer(&mut leading.timers, now, effect);
            let state = &self.state;
            leading.timers.forget_some(|alarm| matters(state, alarm));
        }
    }

    fn tell_lost(&mut self, effect: Effect) {
        let Effect::BreakBegan {
            session,
            acquire,
            reason,
            ..
        } = effect
        else {
            return;
        };
        if let Some(connection) = self.clients.route(session) {
            self.clients.send(
                connection,
                &NodeFrame::Lost {
                    session,
                    acquire,
                    reason,
                },
            );
        }
    }
}

fn set_timer(timers: &mut Timers, now: Time, effect: &Effect) {
    match effect {
        Effect::WaitBegan {
            session,
            acquire,
            limit,
        } => {
            let alarm = Alarm::WaitOver {
                session: *session,
                acquire: *acquire,
            };
            timers.set(now, *limit, alarm);
        }
        Effect::Closed { lock, token, span } => {
            let alarm = Alarm::ClosedLongEnough {
                lock: lock.clone(),
                token: *token,
            };
            timers.set(now, *span, alarm);
        }
        Effect::BreakBegan {
            lock,
            token,
            ttl,
            at_once: false,
            ..
        } => {
            timers.set(
                now,
                *ttl,
                Alarm::BreakOver {
                    lock: lock.clone(),
                    token: *token,
                },
            );
        }
        _ => {}
    }
}

/// Returns whether a timer is still needed. Few locks are in their delay after an expiry or being
/// broken, so their timers are kept without a lookup.
fn matters(state: &State, alarm: &Alarm) -> bool {
    match alarm {
        Alarm::WaitOver { session, acquire } => state.is_waiting(*session, *acquire),
        Alarm::ClosedLongEnough { .. } | Alarm::BreakOver { .. } => true,
    }
}

fn alarm_command(alarm: Alarm, leadership: Ballot) -> Command {
    match alarm {
        Alarm::WaitOver { session, acquire } => Command::TimeOut {
            session,
            acquire,
            leadership,
        },
        Alarm::ClosedLongEnough { lock, token } => Command::Reopen {
            lock,
            token,
            leadership,
        },
        Alarm::BreakOver { lock, token } => Command::FinishBreak {
            lock,
            token,
            leadership,
        },
    }
}
