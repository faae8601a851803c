//! The state of one client, for the log and the metrics.

use std::sync::Arc;

use lockd_fence::refusal::Refusal;
use lockd_fence::set::TicketSet;
use lockd_protocol::login::Claim;

use super::{Consequence, Overtaken, Refused, Telemetry, Who, Work, spans};

/// The telemetry of one client's connection.
pub struct Client {
    telemetry: Arc<Telemetry>,
    who: Who,
    /// The client's key in the list of clients with admitted tickets, if it has any.
    listed: Option<u64>,
    /// The client's admitted tickets, for the trace spans of its transactions.
    carried: TicketSet,
    transaction: Option<Work>,
}

impl Client {
    pub fn new(telemetry: Arc<Telemetry>, who: Who) -> Client {
        Client {
            telemetry,
            who,
            listed: None,
            carried: TicketSet::default(),
            transaction: None,
        }
    }

    pub fn who(&self) -> &Who {
        &self.who
    }

    /// Records the user name and the application name that the client gives.
    pub fn is_known_as(&mut self, user: &[u8], application: &[u8]) {
        self.who = Who::new(self.who.peer, user, application);
    }

    /// Records that these tickets are now admitted for the client.
    pub(crate) fn carries(&mut self, set: &TicketSet) {
        self.carries_nothing();
        self.listed = Some(self.telemetry.carriers.enter(&self.who, set));
        self.telemetry.metrics.sessions.inc();
        self.telemetry.presented.note(set);
        self.carried = set.clone();
    }

    /// Records that the client no longer has any admitted tickets.
    pub(crate) fn carries_nothing(&mut self) {
        if let Some(number) = self.listed.take() {
            self.telemetry.carriers.leave(number);
            self.telemetry.metrics.sessions.dec();
            self.carried = TicketSet::default();
        }
    }

    /// Begins or ends the span of a transaction or command. Called for each message.
    pub fn note_rest(&mut self, at_rest: bool) {
        if at_rest {
            self.transaction = None;
        } else if self.transaction.is_none() && self.listed.is_some() {
            self.transaction = Work::begin("transaction", &self.carried);
        }
    }

    /// Records that the gateway refused the client's tickets, or its write to this resource.
    pub fn refused(&self, refusal: &Refusal, resource: &str) {
        self.telemetry
            .refused_by_fence(&self.who, refusal, resource);
    }

    /// Records that the gateway refused a login whose user name has these locks.
    pub fn refused_login(&self, refusal: &Refusal, claims: &[Claim]) {
        if matches!(
            refusal,
            Refusal::Stale { .. } | Refusal::UnreachedToken { .. }
        ) {
            return self.refused(refusal, "");
        }
        let locks: Vec<_> = claims.iter().map(|claim| claim.lock.as_str()).collect();
        let refused = Refused {
            code: refusal.code(),
            resource: "",
            lock: &locks.join(", "),
            text: &refusal.to_string(),
        };
        self.telemetry.refused(&self.who, refused, None);
    }

    /// Records that the gateway has ended the client's work, if the reason is a stale ticket.
    pub fn fenced_out(&self, reason: &Refusal, outcome: Consequence) {
        if let (Refusal::Stale { .. }, Some(ticket)) = (reason, Overtaken::of(reason)) {
            self.telemetry.fenced_out(&self.who, ticket, outcome);
        }
    }

    /// Records a request that has passed only because the guard rules observe.
    pub fn observed(&self, refused: Refused<'_>) {
        self.telemetry.observed(&self.who, refused);
    }

    pub fn refused_by_server(&self, refused: Refused<'_>) {
        let lock = self.full_name(refused).unwrap_or(refused.lock);
        let refused = Refused { lock, ..refused };
        let is_at_fault = |lock: &str| refused.lock.is_empty() || refused.lock == lock;
        for presented in self.carried.tickets() {
            let lock = presented.lock.as_str();
            if is_at_fault(lock) {
                spans::refused(presented.token, lock, refused.resource, refused.code);
            }
        }
        let ticket = Overtaken::read(refused);
        self.telemetry.refused(&self.who, refused, ticket);
    }

    /// Returns the name of a stale ticket's lock, which a MariaDB trigger's message cuts short.
    fn full_name(&self, refused: Refused<'_>) -> Option<&str> {
        let token = Overtaken::read(refused)?.token;
        let tickets = self.carried.tickets().iter().filter(|it| it.token == token);
        let mut names = tickets.map(|ticket| ticket.lock.as_str());
        names.find(|name| name.starts_with(refused.lock))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.carries_nothing();
    }
}

impl Telemetry {
    /// Records that the gateway has refused a client's request.
    pub fn refused_by_fence(&self, who: &Who, refusal: &Refusal, resource: &str) {
        let (resource, lock) = match refusal {
            Refusal::Stale {
                lock, presented, ..
            } => {
                spans::refused(*presented, lock.as_str(), resource, refusal.code());
                (resource, lock.as_str())
            }
            Refusal::UnreachedToken { lock, .. } => (resource, lock.as_str()),
            Refusal::NoTicket { resource, .. } => (resource.as_str(), ""),
            _ => (resource, ""),
        };
        self.refused(
            who,
            Refused {
                code: refusal.code(),
                resource,
                lock,
                text: &refusal.to_string(),
            },
            Overtaken::of(refusal),
        );
    }
}
