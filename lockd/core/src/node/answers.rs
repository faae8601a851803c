//! Answers to clients. Renewals, linearizable queries and requests of unknown sessions wait until a
//! quorum confirms the leadership. Status queries and stale reads do not.

use lockd_protocol::client::runs::{LoginUse, REPORT_JOBS};
use lockd_protocol::client::{
    Age, Answer, EndReason, NodeFrame, NodeStanding, Query, REPORT_NO_LEADER, REPORT_PAUSE_MS,
    Report, Stale, Status,
};
use lockd_protocol::{Millis, NodeId, SessionId, Token};
use paxos::{Ballot, ConfirmNumber, Time};

use super::clients::ConnectionId;
use super::leading::{Asked, Leading};
use super::leases::Confirmed;
use super::{Core, leases};
use crate::limits::QUERIES_PER_TURN_MAX;
use crate::state::Effect;
use crate::state::command::Command;
use crate::state::listing::{Observed, Unobserved};

/// A query that a node answers without a quorum: its status, or a stale read.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct OwnQuestion {
    pub(super) connection: ConnectionId,
    pub(super) id: u64,
    pub(super) query: Query,
    pub(super) stale: bool,
}

/// Listing details that only the leader knows: the ages of holds and waits, clients' addresses, and
/// sessions' remaining TTLs.
struct LeadersView<'a> {
    core: &'a Core,
    leading: &'a Leading,
    now: Time,
}

impl Observed for LeadersView<'_> {
    fn held(&self, token: Token) -> Option<Age> {
        Some(self.leading.ages.held(self.now, token))
    }

    fn waited(&self, place: u64) -> Option<Age> {
        Some(self.leading.ages.waited(self.now, place))
    }

    fn address(&self, session: SessionId) -> Option<String> {
        let clients = &self.core.clients;
        let address = clients.address(clients.route(session)?)?;
        Some(address.to_owned())
    }

    fn ttl_left(&self, session: SessionId) -> Option<Millis> {
        Some(self.leading.leases.left(self.now, session))
    }
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Core {
    /// Handles a quorum's acknowledgement of the leadership check `number`: answers the renewals
    /// that waited for it, and marks the waiting queries as ready.
    pub(super) fn confirmed(&mut self, leadership: Ballot, number: ConfirmNumber) {
        self.counts.confirm_rounds += 1;
        let ours = |leading: &&mut Leading| leading.leadership == leadership;
        while let Some(renewal) = self
            .leading
            .as_mut()
            .filter(ours)
            .and_then(|leading| leading.leases.confirmed(number))
        {
            self.renewal_confirmed(leadership, renewal);
        }
        if let Some(leading) = self.leading.as_mut().filter(ours) {
            leading.confirmed = leading.confirmed.max(number);
        }
    }

    /// Answers queries for which a quorum has confirmed the leadership, at most `left` of them so
    /// that renewals are not delayed.
    pub(super) fn answer_questions(&mut self, now: Time, left: &mut usize) {
        while *left > 0 {
            let leading = self.leading.as_mut().filter(|l| l.has_questions());
            let Some(pending) = leading.and_then(|leading| leading.pending.pop_front()) else {
                return;
            };
            *left -= 1;
            let connection = pending.connection;
            self.clients.query_answered(connection);
            match pending.asked {
                Asked::Query { id, query } => {
                    let answer = self.answer(now, &query);
                    if let Some(leading) = &mut self.leading {
                        leading.receipts.note(&query, &answer);
                    }
                    self.tell(connection, id, answer);
                }
                Asked::Request(frame) => self.request_of_unknown(now, connection, frame),
                Asked::Watch {
                    watch,
                    scope,
                    after,
                } => {
                    let (key, clients) = ((connection, watch), &mut self.clients);
                    self.watching.start(key, scope, after, clients);
                }
                Asked::Unwatch { watch } => self.watching.end(connection, watch),
            }
        }
    }

    /// Answers a bounded number of the queries that need no quorum.
    pub(super) fn answer_own_questions(&mut self, now: Time) {
        for _ in 0..QUERIES_PER_TURN_MAX {
            let Some(own) = self.own_questions.pop_front() else {
                return;
            };
            self.clients.query_answered(own.connection);
            match own.stale {
                true => self.tell_stale(now, own.connection, own.id, &own.query),
                false => {
                    let answer = self.answer(now, &own.query);
                    self.tell(own.connection, own.id, answer);
                }
            }
        }
    }

    /// Sends a client the answer to its query, without marking the answer as stale.
    pub(super) fn tell(&mut self, connection: ConnectionId, id: u64, answer: Answer) {
        let stale = None;
        let frame = NodeFrame::Answer { id, answer, stale };
        self.clients.send(connection, &frame);
    }

    /// Answers from this node's applied state, and marks the answer as stale.
    fn tell_stale(&mut self, now: Time, connection: ConnectionId, id: u64, query: &Query) {
        let answer = self.answer(now, query);
        let (node, applied) = (self.settings.node, self.applied.0);
        let stale = Some(Stale { node, applied });
        let frame = NodeFrame::Answer { id, answer, stale };
        self.clients.send(connection, &frame);
    }

    fn renewal_confirmed(&mut self, leadership: Ballot, renewal: leases::Renewal) {
        let session = renewal.session;
        let Some(leading) = &mut self.leading else {
            return;
        };
        match leading.leases.admit(renewal) {
            Confirmed::Answer => self.answer_renewal(renewal),
            Confirmed::Hear => {
                self.counts.late_renewals += 1;
                self.proposals.push_unbounded(&Command::Heard {
                    session,
                    leadership,
                });
            }
            Confirmed::InsteadOf(before) => self.clients.renewal_answered(before.connection),
        }
    }

    pub(super) fn answer_renewal(&mut self, renewal: leases::Renewal) {
        let leases::Renewal {
            connection,
            session,
            number,
            ..
        } = renewal;
        self.clients.renewal_answered(connection);
        match self.state.identity_of(session) {
            Some(identity) if identity != self.clients.identity(connection) => {
                return self.tell_ended(connection, session, EndReason::OtherIdentity);
            }
            None => return self.tell_ended(connection, session, EndReason::Unknown),
            Some(_) => self.clients.bind(session, connection),
        }
        // Notify the holder of its broken locks first, on the same stream, so that it learns of a
        // break before this renewal extends its lease.
        for effect in self.state.breaks_of(session) {
            let Effect::BreakBegan {
                acquire, reason, ..
            } = effect
            else {
                continue;
            };
            self.clients.send(
                connection,
                &NodeFrame::Lost {
                    session,
                    acquire,
                    reason,
                },
            );
        }
        self.clients
            .send(connection, &NodeFrame::KeptAlive { session, number });
    }

    /// Tells a client that the session is over, or belongs to another identity.
    pub(super) fn tell_ended(
        &mut self,
        connection: ConnectionId,
        session: SessionId,
        reason: EndReason,
    ) {
        let frame = NodeFrame::SessionEnded { session, reason };
        self.clients.send(connection, &frame);
    }

    /// Answers a query from local state, which is linearizable only after a quorum has confirmed
    /// the leadership.
    pub(super) fn answer(&self, now: Time, query: &Query) -> Answer {
        match &self.leading {
            Some(leading) => {
                let core = self;
                self.answer_with(now, query, &LeadersView { core, leading, now })
            }
            None => self.answer_with(now, query, &Unobserved),
        }
    }

    fn answer_with(&self, now: Time, query: &Query, observed: &impl Observed) -> Answer {
        match query {
            Query::Locks {
                prefix,
                after,
                limit,
            } => self
                .state
                .list_locks(prefix, after.as_ref(), *limit, observed),
            Query::Lock {
                lock,
                skip_holders,
                skip_waiters,
                limit,
            } => {
                let skip = (*skip_holders, *skip_waiters);
                Answer::Lock(self.state.describe_lock(lock, skip, *limit, observed))
            }
            Query::Sessions {
                after,
                labels,
                limit,
            } => self.state.list_sessions(*after, labels, *limit, observed),
            Query::Job { lock } => Answer::Jobs {
                jobs: Vec::from_iter(self.state.job(lock)),
                more: false,
            },
            Query::Jobs { prefix, after } => self.state.list_jobs(prefix, after.as_ref()),
            Query::Login { lock, token } => {
                let index = self.state.holder_index(lock, *token);
                let describe = |at| self.state.describe_lock(lock, (at as u32, 0), 1, observed);
                Answer::Lock(index.and_then(describe))
            }
            Query::Receipt { lock, token } => {
                let is_held = self.state.holder_index(lock, *token).is_some();
                let leading = self.leading.as_ref().filter(|_| is_held);
                Answer::Receipt(leading.map_or(LoginUse::Unknown, |it| it.receipts.of(*token)))
            }
            Query::Report => Answer::Report(self.report(now)),
            _ => Answer::Status(self.status(now)),
        }
    }

    /// Adds a fact that only the node's I/O layer knows to the answer to [`Query::Report`].
    pub fn report_fact(&mut self, name: &str, value: String) {
        self.facts.insert(name.to_owned(), value);
    }

    pub(super) fn report(&self, now: Time) -> Report {
        let key = self.settings.signer.public_key();
        let key: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        let mut report = self.facts.clone();
        report.insert("ticket_key".to_owned(), key);
        report.insert(REPORT_JOBS.to_owned(), self.state.job_count().to_string());
        let pause = self.pause_left(now);
        report.extend(pause.map(|left| (REPORT_PAUSE_MS.to_owned(), left.0.to_string())));
        let why = self.why_no_leader(now);
        report.extend(why.map(|why| (REPORT_NO_LEADER.to_owned(), why)));
        report
    }

    pub(super) fn status(&self, now: Time) -> Status {
        let replica = self.replica.status();
        let voters = replica.peers.iter().map(|peer| NodeStanding {
            node: NodeId(peer.node.0),
            votes: true,
            durable: peer.persisted.0,
            silent: Some(Millis(peer.silent_micros / 1000)),
        });
        let learners = replica.learners.iter();
        let learners = learners.filter(|(node, _)| !replica.membership.has_removed(*node));
        let learners = learners.map(|(node, durable)| NodeStanding {
            node: NodeId(node.0),
            votes: false,
            durable: durable.0,
            silent: None,
        });
        let others = match self.leading.is_some() {
            true => voters.chain(learners).collect(),
            false => Vec::new(),
        };
        Status {
            node: self.settings.node,
            cell: self.settings.cell,
            leading: self.leading.is_some(),
            leader: self.known_leader(),
            round: replica.promised.round,
            decided: replica.decided.0,
            applied: self.applied.0,
            members: self.addresses(),
            sessions: self.state.session_count() as u64,
            locks: self.state.lock_count() as u64,
            last_token: self.state.last_token(),
            votes: self
                .membership
                .contains(paxos::NodeId(self.settings.node.0)),
            epoch: self.membership.epoch.0,
            quorums: (
                self.membership.quorums.prepare,
                self.membership.quorums.accept,
            ),
            newest: NodeId(self.membership.newest.0),
            snapshot: replica.snapshot.map_or(0, |meta| meta.slot.0),
            log_first: self.log_first.unwrap_or(replica.first).0,
            log_end: replica.end.0,
            damaged: self.damage.found,
            repaired: self.damage.repaired,
            others,
            uptime: Millis(now.micros_since(self.started) / 1000),
            program: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}
