//! Handles the frames of clients. A node that does not lead redirects clients to the leader.

use lockd_protocol::client::runs::JobChange;
use lockd_protocol::client::{
    Answer, ClientFrame, EndReason, News, NodeFrame, Operation, Outcome, Query, ReconfigureRefusal,
    Refusal, refusal_of_unknown,
};
use lockd_protocol::frame::{self, FrameError};
use lockd_protocol::limits::SEQUENCE_LAST;
use lockd_protocol::{NodeId, Sequence, SessionId};
use paxos::{Role, Time};

use super::Core;
use super::answers::OwnQuestion;
use super::clients::ConnectionId;
use super::leading::{Asked, Pending};
use super::members::Wanted;
use super::reservations::CommandId;
use crate::limits::PENDING_QUERIES_MAX;
use crate::state::check_operation;
use crate::state::command::Command;

#[cfg_attr(feature = "sim", planted::bugs)]
impl Core {
    /// Decodes and handles a client's frame.
    ///
    /// # Errors
    /// If the payload is malformed and is not a request from a later release.
    pub fn client_payload(
        &mut self,
        now: Time,
        connection: ConnectionId,
        payload: &[u8],
    ) -> Result<(), FrameError> {
        match frame::decode(payload) {
            Ok(frame) => self.client_frame(now, connection, frame),
            Err(error) => {
                let is_welcomed = self.clients.is_welcomed(connection);
                let refusal = refusal_of_unknown(payload).filter(|_| is_welcomed);
                match refusal.ok_or(error)? {
                    // A follower redirects an unknown request instead of refusing it, because the
                    // leader may run a later release that knows it.
                    NodeFrame::Reply { .. } if self.leading.is_none() => self.redirect(connection),
                    refusal => self.clients.send(connection, &refusal),
                }
                self.clients.penalize(connection);
            }
        }
        Ok(())
    }

    /// Handles a client's frame.
    pub fn client_frame(&mut self, now: Time, connection: ConnectionId, frame: ClientFrame) {
        if self.clients.is_closing(connection) {
            return;
        }
        if let ClientFrame::Hello { version, cell } = frame {
            return self.hello(connection, version, cell);
        }
        if !self.clients.is_welcomed(connection) {
            let reason = "the first frame of a connection must be Hello".to_owned();
            return self.client_misbehaved(connection, reason);
        }
        if matches!(frame, ClientFrame::Ping) {
            return self.clients.send(connection, &NodeFrame::Pong);
        }
        if !matches!(frame, ClientFrame::KeepAlive { .. })
            && let Err(quota) = self.count_request(now, connection)
        {
            return self.refuse(connection, frame, Refusal::Quota { quota });
        }
        if let Some(lock) = self.clients.hidden(connection, &frame) {
            let identity = self.clients.identity(connection).to_owned();
            return self.refuse(connection, frame, Refusal::NoRight { lock, identity });
        }
        match frame {
            ClientFrame::Query {
                id, query, stale, ..
            } if matches!(query, Query::Status | Query::Report)
                || (stale && is_question(&query)) =>
            {
                self.ask_this_node(OwnQuestion {
                    connection,
                    id,
                    query,
                    stale,
                });
            }
            frame => {
                if self.leading.is_none() {
                    // Throttle a client that keeps asking a follower.
                    self.clients.penalize(connection);
                    return self.redirect(connection);
                }
                self.leader_frame(now, connection, frame);
            }
        }
    }

    pub(super) fn redirect(&mut self, connection: ConnectionId) {
        // A change of this node's role redirects all clients. Skip a client that has not been sent
        // Welcome, which must be its first frame.
        if !self.clients.is_welcomed(connection) {
            return;
        }
        let leader = self.leader_address();
        self.clients
            .send(connection, &NodeFrame::Redirect { leader });
    }

    /// Returns the known leader with its address for clients.
    #[must_use]
    pub fn leader_address(&self) -> Option<(NodeId, String)> {
        let leader = self.known_leader()?;
        Some((leader, self.address_of(leader)?))
    }

    /// Returns the leader as far as this node knows. Returns this node only if it really leads.
    #[must_use]
    pub fn known_leader(&self) -> Option<NodeId> {
        match self.replica.role() {
            Role::Follower { leader } => leader.map(|node| NodeId(node.0)),
            Role::Leader { .. } if self.leading.is_some() => Some(self.settings.node),
            _ => None,
        }
    }

    fn leader_frame(&mut self, now: Time, connection: ConnectionId, frame: ClientFrame) {
        match frame {
            ClientFrame::Open { .. } => self.open(connection, frame),
            ClientFrame::KeepAlive { session, number } => {
                self.keep_alive(now, connection, session, number);
            }
            ClientFrame::Request {
                session, sequence, ..
            } => match self.state.identity_of(session) {
                Some(identity) if identity == self.clients.identity(connection) => {
                    self.request(now, connection, frame);
                }
                Some(_) if self.state.is_disowned(session) => {
                    self.tell_ended(connection, session, EndReason::Unknown);
                }
                Some(_) => self.refuse_stranger(connection, session, sequence),
                None => {
                    self.clients.penalize(connection);
                    let asked = Asked::Request(frame);
                    self.confirm_first(now, connection, asked);
                }
            },
            ClientFrame::Query { id, query, .. } => self.query(now, connection, id, query),
            ClientFrame::Watch {
                watch,
                scope,
                after,
            } => self.confirm_first(
                now,
                connection,
                Asked::Watch {
                    watch,
                    scope,
                    after,
                },
            ),
            ClientFrame::Unwatch { watch } => self.unwatch(connection, watch),
            // Any other frame violates the protocol: Hello was handled earlier, and a frame of a
            // later version would not have been decoded.
            _ => {
                let reason =
                    "the client sent a frame that the protocol does not allow at this point"
                        .to_owned();
                self.client_misbehaved(connection, reason);
            }
        }
    }

    fn open(&mut self, connection: ConnectionId, frame: ClientFrame) {
        let ClientFrame::Open { nonce, ttl, about } = frame else {
            return;
        };
        // Validate the session's description first, because an oversized one might not fit into a
        // log entry.
        if let Err(invalid) = about.check() {
            let result = Err(Refusal::BadAbout(invalid));
            let opened = NodeFrame::Opened { nonce, result };
            return self.clients.send(connection, &opened);
        }
        let identity = self.clients.identity(connection).to_owned();
        let open = Command::Open {
            nonce,
            ttl,
            identity,
            about,
        };
        let growth = self.state.growth(&open);
        let result = if let Some(quota) = self.quota_of_opening(connection, nonce, growth) {
            Err(Refusal::Quota { quota })
        } else {
            let taken = self.proposals.push(connection, &open);
            taken.then_some(()).ok_or(Refusal::Busy)
        };
        match result {
            Ok(()) => {
                self.reserve(connection, CommandId::Open(nonce), growth);
                self.clients.bind_nonce(nonce, connection);
            }
            Err(refusal) => {
                self.clients.penalize(connection);
                let result = Err(refusal);
                let opened = NodeFrame::Opened { nonce, result };
                self.clients.send(connection, &opened);
            }
        }
    }

    /// Handles a request of a session that belongs to the connection's identity.
    fn request(&mut self, now: Time, connection: ConnectionId, frame: ClientFrame) {
        let ClientFrame::Request {
            session,
            sequence,
            acknowledged,
            operation,
        } = frame
        else {
            return;
        };
        if let Operation::Break {
            lock,
            reason,
            at_once,
        }
        | Operation::BreakGrant {
            lock,
            reason,
            at_once,
            ..
        } = &operation
        {
            if self.state.is_new(session, sequence) {
                let when = if *at_once { " at once" } else { "" };
                let what = format!("break {:?}{when}: {reason}", lock.as_str());
                self.audit(connection, &what);
            }
            if !self.clients.is_operator(connection) {
                let what = "break a lock".to_owned();
                let refusal = Refusal::NotOperator { what };
                return self.refuse_request(connection, session, sequence, refusal);
            }
        }
        if let Operation::Job { lock, change } = &operation
            && **change == JobChange::Forget
        {
            self.audit(connection, &format!("forget the job {lock:?}"));
            if !self.clients.is_operator(connection) {
                let what = "forget a job".to_owned();
                let refusal = Refusal::NotOperator { what };
                return self.refuse_request(connection, session, sequence, refusal);
            }
        }
        // If another process closes the session, its owner must still be told of the end.
        if sequence.0 != SEQUENCE_LAST {
            self.clients.bind(session, connection);
        }
        if matches!(operation, Operation::Acquire(_)) && self.state.is_paused() {
            return self.refuse_request(connection, session, sequence, Refusal::Busy);
        }
        let closes = matches!(operation, Operation::Close);
        let growth = self.state.growth_of(session, &operation);
        let is_new = self.state.is_new(session, sequence);
        let refusal = match check_operation(&operation) {
            Ok(()) if is_new => {
                self.refusal_of(connection, (session, sequence), &operation, growth)
            }
            Ok(()) => None,
            // Refuse an invalid operation even if it is a retry, because the operation may not fit
            // into a log entry.
            Err(refusal) => Some(refusal),
        };
        if refusal.is_none() && !self.admit_search(now, session, sequence, &operation) {
            return self.refuse_request(connection, session, sequence, Refusal::Busy);
        }
        let queues = self.would_queue(session, &operation);
        let command = match refusal {
            Some(refusal) => Command::Refuse {
                session,
                sequence,
                acknowledged,
                refusal,
            },
            None => Command::Request {
                session,
                sequence,
                acknowledged,
                operation,
            },
        };
        if !self.proposals.push(connection, &command) {
            self.clients.penalize(connection);
            return self.refuse_request(connection, session, sequence, Refusal::Busy);
        }
        if is_new && matches!(command, Command::Request { .. }) {
            self.reserve(connection, CommandId::Request(session, sequence), growth);
        }
        if let Some(leading) = &mut self.leading {
            if let Some(pace) = self.clients.pace(connection) {
                leading.wave.asked(now, pace, queues);
            }
            if closes {
                leading.leases.mark_ending(session);
            }
        }
    }

    /// Returns the refusal of a new request for lack of rights or quota, if any.
    fn refusal_of(
        &mut self,
        connection: ConnectionId,
        request: (SessionId, Sequence),
        operation: &Operation,
        growth: u64,
    ) -> Option<Refusal> {
        if let Some(lock) = self.clients.forbidden(connection, operation) {
            let identity = self.clients.identity(connection).to_owned();
            return Some(Refusal::NoRight { lock, identity });
        }
        let quota = self.quota_of_request(connection, request, operation, growth)?;
        Some(Refusal::Quota { quota })
    }

    /// Handles a request of a session that this node did not know, now that a quorum has confirmed
    /// that this node is up to date.
    pub(super) fn request_of_unknown(
        &mut self,
        now: Time,
        connection: ConnectionId,
        frame: ClientFrame,
    ) {
        let ClientFrame::Request { session, .. } = frame else {
            return;
        };
        match self.state.identity_of(session) {
            Some(_) => self.leader_frame(now, connection, frame),
            None => self.tell_ended(connection, session, EndReason::Unknown),
        }
    }

    /// Sends `refusal` in the reply type that matches `frame`.
    fn refuse(&mut self, connection: ConnectionId, frame: ClientFrame, refusal: Refusal) {
        match frame {
            ClientFrame::Open { nonce, .. } => {
                let result = Err(refusal);
                let opened = NodeFrame::Opened { nonce, result };
                self.clients.send(connection, &opened);
            }
            ClientFrame::Request {
                session, sequence, ..
            } => self.refuse_request(connection, session, sequence, refusal),
            ClientFrame::Query { id, .. } => {
                self.tell(connection, id, Answer::Refused(refusal));
            }
            ClientFrame::Watch { watch, .. } => {
                // Report every refusal but a missing right as busy, because a client ends its watch
                // at any other refusal.
                let news = News::Refused(match refusal {
                    Refusal::NoRight { .. } => refusal,
                    _ => Refusal::Busy,
                });
                self.clients
                    .send(connection, &NodeFrame::News { watch, news });
            }
            // Carry out a request to end a watch, which is cheaper than refusing it.
            ClientFrame::Unwatch { watch } => self.unwatch(connection, watch),
            _ => {}
        }
    }

    fn refuse_request(
        &mut self,
        connection: ConnectionId,
        session: SessionId,
        sequence: Sequence,
        refusal: Refusal,
    ) {
        self.reply(connection, session, sequence, Outcome::Refused(refusal));
    }

    /// Answers a request that does not go into the log.
    fn reply(
        &mut self,
        connection: ConnectionId,
        session: SessionId,
        sequence: Sequence,
        outcome: Outcome,
    ) {
        let reply = NodeFrame::Reply {
            session,
            sequence,
            outcome,
            tickets: Vec::new(),
        };
        self.clients.send(connection, &reply);
    }

    /// Refuses a request for a session that belongs to another identity.
    fn refuse_stranger(
        &mut self,
        connection: ConnectionId,
        session: SessionId,
        sequence: Sequence,
    ) {
        self.clients.penalize(connection);
        let asks = self.clients.identity(connection).to_owned();
        let refusal = Refusal::OtherIdentity { session, asks };
        self.refuse_request(connection, session, sequence, refusal);
    }

    fn keep_alive(&mut self, now: Time, connection: ConnectionId, session: SessionId, number: u64) {
        match self.state.identity_of(session) {
            Some(identity) if identity == self.clients.identity(connection) => {
                self.clients.bind(session, connection);
            }
            Some(_) => {
                self.clients.penalize(connection);
                let reason = match self.state.is_disowned(session) {
                    true => EndReason::Unknown,
                    false => EndReason::OtherIdentity,
                };
                return self.tell_ended(connection, session, reason);
            }
            // A renewal of an unknown session is answered once this node is known to be up to date.
            // Throttle the client, which has no reason to renew an ended session often.
            None => self.clients.penalize(connection),
        }
        let Ok(confirm) = self.replica.confirm(now) else {
            return self.cannot_confirm(connection);
        };
        let counted = self.clients.count_renewal(connection);
        if let Some(leading) = self.leading.as_mut().filter(|_| counted) {
            let taken = leading
                .leases
                .renew(now, connection, session, number, confirm);
            if !taken {
                self.clients.penalize(connection);
                self.clients.renewal_answered(connection);
            }
        }
    }

    /// Handles a frame for which the leadership cannot be confirmed: redirects the client unless
    /// this node leads. A leader confirms nothing during a membership change; the role change at
    /// its end makes every client resend unanswered frames.
    fn cannot_confirm(&mut self, connection: ConnectionId) {
        if self.leading.is_none() {
            self.redirect(connection);
        }
    }

    fn query(&mut self, now: Time, connection: ConnectionId, id: u64, query: Query) {
        if let Query::Expire { session } = query {
            let answer = self.expire_abandoned(connection, session);
            return self.tell(connection, id, answer);
        }
        if let Query::EndPause { reason } = &query {
            let answer = self.end_pause(now, connection, reason);
            return self.tell(connection, id, answer);
        }
        if let Query::Reconfigure {
            epoch,
            change,
            quorums,
            force,
        } = query
        {
            let sizes =
                quorums.map(|(prepare, accept)| format!(", quorums {prepare} and {accept}"));
            let forced = if force { ", by force" } else { "" };
            let what = format!("{change}{}{forced}", sizes.unwrap_or_default());
            self.audit(connection, &what);
            let answer = if self.clients.is_operator(connection) {
                self.reconfigure(
                    now,
                    Wanted {
                        epoch,
                        change,
                        quorums,
                        force,
                    },
                )
            } else {
                Answer::NotReconfigured(ReconfigureRefusal::NotOperator)
            };
            return self.tell(connection, id, answer);
        }
        self.confirm_first(now, connection, Asked::Query { id, query });
    }

    fn ask_this_node(&mut self, question: OwnQuestion) {
        let room = self.own_questions.len() < PENDING_QUERIES_MAX;
        if room && self.clients.count_query(question.connection) {
            return self.own_questions.push_back(question);
        }
        let answer = Answer::Refused(Refusal::Busy);
        self.tell(question.connection, question.id, answer);
    }

    /// Defers the client request `asked` until a quorum confirms that this node was the leader when
    /// the request arrived.
    fn confirm_first(&mut self, now: Time, connection: ConnectionId, asked: Asked) {
        let Ok(confirm) = self.replica.confirm(now) else {
            return self.cannot_confirm(connection);
        };
        let Some(leading) = &mut self.leading else {
            return;
        };
        let room = leading.pending.len() < PENDING_QUERIES_MAX;
        if room && self.clients.count_query(connection) {
            leading.pending.push_back(Pending {
                confirm,
                connection,
                asked,
            });
            return;
        }
        let frame = match asked {
            Asked::Query { id, query } => {
                let stale = false;
                ClientFrame::Query { id, query, stale }
            }
            Asked::Request(frame) => frame,
            Asked::Watch {
                watch,
                scope,
                after,
            } => ClientFrame::Watch {
                watch,
                scope,
                after,
            },
            Asked::Unwatch { watch } => return self.watching.end(connection, watch),
        };
        self.refuse(connection, frame, Refusal::Busy);
    }

    fn unwatch(&mut self, connection: ConnectionId, watch: u64) {
        let Some(leading) = &mut self.leading else {
            return;
        };
        // Queue the end of the watch behind its start, which may still wait for a quorum to confirm
        // the leadership.
        match leading.pending.back().map(|last| last.confirm) {
            Some(confirm) if leading.pending.len() < PENDING_QUERIES_MAX => {
                self.clients.count_query(connection);
                leading.pending.push_back(Pending {
                    confirm,
                    connection,
                    asked: Asked::Unwatch { watch },
                });
            }
            _ => self.watching.end(connection, watch),
        }
    }
}

/// Whether the query is read-only.
fn is_question(query: &Query) -> bool {
    !matches!(
        query,
        Query::Reconfigure { .. }
            | Query::EndPause { .. }
            | Query::Login { .. }
            | Query::Expire { .. }
    )
}
