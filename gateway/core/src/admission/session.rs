//! The tickets that one client's session carries, in front of any server with a fence. Presents
//! tickets to the fence; relays nothing.

use std::sync::Arc;

use lockd_fence::continuity::Term;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::LockName;

use crate::admission::gateway::{self, Backend, Gateway};
use crate::limits::{PROBE_TIMEOUT, TRANSACTION_TICKETS_MAX};
use crate::net::tasks;
use crate::net::upstream::CallError;
use crate::telemetry::{Client, Consequence, Overtaken, Selection};

/// A session's connection to the database, as the fence of one kind of server identifies and admits
/// it.
pub trait Writer: Sized + Send + 'static {
    type Server: Backend;

    /// Admits this connection to the fence under a non-empty set of tickets.
    fn register(
        &mut self,
        gateway: &Arc<Gateway<Self::Server>>,
        set: &TicketSet,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Removes this connection's tickets from the fence, if it has any.
    fn release(
        &mut self,
        gateway: &Gateway<Self::Server>,
    ) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Removes this connection's tickets from the fence after the client has disconnected.
    fn forget(
        self,
        gateway: &Gateway<Self::Server>,
    ) -> impl Future<Output = Result<(), CallError>> + Send;
}

/// The fencing state of a client's session: its tickets and its connection to the database.
pub struct Session<W: Writer> {
    pub gateway: Arc<Gateway<W::Server>>,
    pub writer: W,
    /// The client, as the log and the metrics identify it.
    pub client: Client,
    /// The session's current tickets as the client presented them, or an empty string.
    pub carried: String,
    /// The locks of [`Session::carried`].
    pub carried_locks: Vec<LockName>,
    /// The session's current tickets, parsed and verified, together with its login's.
    pub set: TicketSet,
    /// The locks of the session's user name and initial tickets. Every admission of the session has
    /// them.
    pub login: TicketSet,
    /// The locks of [`Session::login`] that are in the user name.
    pub(super) claims: TicketSet,
    /// The tickets of the start-up packet, as the client presented them.
    pub(super) initial: String,
    /// Releasing tickets failed, so the session may still be able to write under them.
    unsettled: bool,
    /// The term in which the session's tickets were last checked against a failback.
    pub(super) term: Term,
    /// The tickets that were admitted for single transactions since the session was last idle.
    local: Vec<VerifiedTicket>,
}

impl<W: Writer> Session<W> {
    pub fn new(gateway: Arc<Gateway<W::Server>>, writer: W, client: Client) -> Session<W> {
        Session {
            gateway,
            writer,
            client,
            carried: String::new(),
            carried_locks: Vec::new(),
            set: TicketSet::default(),
            login: TicketSet::default(),
            claims: TicketSet::default(),
            initial: String::new(),
            unsettled: false,
            term: Term::default(),
            local: Vec::new(),
        }
    }

    /// Whether the session has to end, because its tickets could not be released.
    pub fn is_unsettled(&self) -> bool {
        self.unsettled
    }

    /// Whether the session has logged in under a lock.
    pub fn has_login(&self) -> bool {
        !self.login.is_empty()
    }

    /// Replaces the session's tickets. The session must be idle, and none of its input may be
    /// forwarded until this returns. After a refusal the session carries no tickets, because its
    /// next writes are not meant for the previous ones. The locks of its login stay, unless their
    /// own admission fails: [`Session::set`] is then empty, and no work may be forwarded.
    pub async fn show(&mut self, text: &str) -> Result<(), Refusal> {
        let shown = self.replace(text).await;
        if shown.is_err() && self.has_login() && !text.is_empty() {
            self.replace("").await?;
        }
        shown
    }

    async fn replace(&mut self, text: &str) -> Result<(), Refusal> {
        let refusal = match self.read(text).await {
            Ok((_, set)) if set.is_empty() => return self.unregister().await,
            Ok((locks, set)) => match self.writer.register(&self.gateway, &set).await {
                Ok(()) => {
                    self.now_carries(text, locks, set);
                    self.unsettled = false;
                    return Ok(());
                }
                Err(refusal) => refusal,
            },
            Err(refusal) => refusal,
        };
        self.unregister().await?;
        Err(refusal)
    }

    /// Verifies the tickets in `text`. Returns the names of their locks, and the set to admit,
    /// which also contains the locks of a fenced login.
    pub async fn read(&mut self, text: &str) -> Result<(Vec<LockName>, TicketSet), Refusal> {
        let most = W::Server::TICKETS_MAX;
        let set = self.gateway.tickets.read_at_most(text, most).await?;
        let locks = set.tickets().iter().map(|it| it.lock.clone()).collect();
        Ok((locks, set.with(&self.login)?))
    }

    /// Records the result of [`Session::read`] as the session's tickets, after their admission.
    /// Returns the session's previous set of tickets.
    pub fn now_carries(&mut self, text: &str, locks: Vec<LockName>, set: TicketSet) -> TicketSet {
        self.client.carries(&set);
        text.clone_into(&mut self.carried);
        self.carried_locks = locks;
        std::mem::replace(&mut self.set, set)
    }

    /// Releases the session's tickets. The session must be idle.
    pub async fn unregister(&mut self) -> Result<(), Refusal> {
        self.carries_nothing();
        let released = self.writer.release(&self.gateway).await;
        self.unsettled = released.is_err();
        Ok(released?)
    }

    /// Records tickets under which the session may write until it is next idle outside a
    /// transaction. The list stops growing just above its limit.
    pub fn note_local(&mut self, set: &TicketSet) {
        self.gateway.telemetry.presented.note(set);
        for presented in set.tickets() {
            if self.local.len() <= TRANSACTION_TICKETS_MAX && !self.local.contains(presented) {
                self.local.push(presented.clone());
            }
        }
    }

    /// Records whether the session is idle outside a transaction.
    pub fn note_rest(&mut self, is_at_rest: bool) {
        self.client.note_rest(is_at_rest);
        if is_at_rest {
            self.local.clear();
        }
    }

    /// Whether the session may write under any ticket, its own or that of a transaction.
    pub(crate) fn has_tickets(&self) -> bool {
        !self.set.is_empty() || !self.local.is_empty()
    }

    /// Returns the session's own tickets, and those of its transactions since it was last idle.
    pub(crate) fn tickets(&self) -> Vec<VerifiedTicket> {
        [self.set.tickets(), &self.local].concat()
    }

    /// Whether the tickets must be checked before more of the client's input is forwarded,
    /// because another server may have admitted a newer holder, or the fence is broken.
    pub(super) fn needs_recheck(&self) -> bool {
        let primary_probe = &self.gateway.primary.primary_probe;
        let is_new_term = || primary_probe.is_required() && primary_probe.term() != Some(self.term);
        self.has_tickets() && (is_new_term() || self.gateway.health.ticket_objection().is_some())
    }

    /// Fails if the session must end, whatever the lock service says about its tickets.
    pub(super) fn require_recheckable(&self) -> Result<(), Refusal> {
        if let Some(reason) = self.gateway.health.ticket_objection() {
            return Err(Refusal::Unavailable(reason));
        }
        if self.local.len() > TRANSACTION_TICKETS_MAX {
            let reason = "the server may have been replaced, and this session has presented too \
                          many tickets for the gateway to confirm them again; connect again";
            return Err(Refusal::Unavailable(reason.into()));
        }
        Ok(())
    }

    /// Records the client as fenced out if one of its locks has a higher mark. The server does not
    /// say why it has ended a session, and a successor raises the mark before it does so.
    pub fn report_if_overtaken(&self, outcome: Consequence) {
        let mut tickets = self.tickets();
        if tickets.is_empty() {
            return;
        }
        tickets.sort_unstable();
        let (gateway, who) = (Arc::clone(&self.gateway), self.client.who().clone());
        tasks::spawn(async move {
            let locks = Selection::Named(tickets.iter().map(|it| it.lock.clone()).collect());
            let marks = gateway::select::<W::Server>(&gateway.admin, &locks);
            let Ok(Ok(marks)) = tokio::time::timeout(PROBE_TIMEOUT, marks).await else {
                tracing::debug!(
                    ?tickets,
                    "cannot ask whether an ended session was fenced out"
                );
                return;
            };
            let overtaken = tickets.iter().find_map(|ticket| {
                let lock = ticket.lock.as_str();
                let mark = marks.iter().find(|it| it.lock == lock)?.mark();
                (mark > ticket.token).then_some(Overtaken {
                    lock,
                    token: ticket.token,
                    newer_token: Some(mark),
                })
            });
            if let Some(ticket) = overtaken {
                gateway.telemetry.fenced_out(&who, ticket, outcome);
            }
        });
    }

    /// Forgets the session's tickets in the gateway, without removing them from the fence.
    pub fn carries_nothing(&mut self) {
        self.client.carries_nothing();
        self.carried.clear();
        self.carried_locks.clear();
        self.set = TicketSet::default();
    }

    /// Removes the session's tickets from the fence in the background, after the client's
    /// connection has ended.
    pub fn end(self) {
        tasks::spawn(async move {
            if let Err(error) = self.writer.forget(&self.gateway).await {
                // This failure is harmless: the admission of the lock's next token also removes the
                // session's tickets from the fence.
                tracing::debug!(
                    %error,
                    "cannot remove an ended session's tickets from the fence; no action is needed, \
                     because the next holder of each lock removes them"
                );
            }
        });
    }
}
