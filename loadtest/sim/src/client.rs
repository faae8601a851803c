//! A client process: the real session core and endpoint selection, plus its users' guards, queries
//! and watches.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use lockd_protocol::client::{About, Query, Scope};
use lockd_protocol::frame::Decoder;
use lockd_protocol::roles::Role;
use lockd_protocol::{EventNumber, Millis, Nonce, Sequence, SessionId, Token};
use lockd_session::{
    EndpointCore, RequestId, SessionCore, SessionOptions, Silence, Time, WatchCore,
};

use super::clock::Clock;
use super::event::{Event, SessionKey};
use super::invariants::watches::Position;
use super::ledger::Grant;
use super::node::address;
use super::plan::Plan;
use super::task::Task;

/// The purpose of a simulated client's request to the cell.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Want {
    Acquire {
        task: usize,
    },
    Release {
        task: usize,
        acquire: Sequence,
    },
    Break {
        at_once: bool,
    },
    Downgrade,
    PutMetadata,
    Close,
    /// A gateway acquires a throwaway lock to learn the cell's newest token.
    Draw {
        session: SessionKey,
        round: u64,
    },
    /// A gateway releases the throwaway lock with which it learned the cell's newest token.
    Drawn,
}

/// The sender of a query to the cell: a simulated user or a gateway.
#[derive(Clone, Debug)]
pub(super) enum Asker {
    User,
    Gateway {
        session: SessionKey,
        round: u64,
        token: Token,
    },
}

#[derive(Debug)]
pub(super) struct Question {
    pub(super) asker: Asker,
    pub(super) query: Query,
    pub(super) at: u64,
    /// The highest log slot that any node had applied when the query was sent.
    pub(super) slot: u64,
}

/// An acquisition that its holder has not released.
#[derive(Clone, Debug)]
pub(super) struct Guard {
    /// The acquisition's grants, by token.
    pub(super) grants: Vec<(Token, Grant)>,
    /// Whether the holder was notified that it has lost the lock.
    pub(super) told: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    pub(super) deadline: Time,
    /// Whether the lease counts as lost. This becomes permanently true once a lock guard is checked
    /// after the deadline, or the session is closed.
    pub(super) lost: bool,
}

/// A simulated user's subscription to changes of locks.
#[derive(Clone, Debug)]
pub(super) struct Watch {
    pub(super) core: WatchCore,
    /// The watch's number on the current connection, if it was started there.
    pub(super) number: Option<u64>,
    pub(super) position: Position,
    /// The node that last sent the watch an update.
    pub(super) told_by: Option<usize>,
}

impl Watch {
    pub(super) fn new(scope: Scope) -> Watch {
        Watch {
            core: WatchCore::new(scope),
            number: None,
            position: Position::default(),
            told_by: None,
        }
    }
}

pub(super) struct Client {
    pub(super) at: usize,
    pub(super) user: bool,
    pub(super) clock: Clock,
    pub(super) up: bool,
    pub(super) life: u64,
    pub(super) paused_until: u64,
    pub(super) held: VecDeque<Event>,
    pub(super) endpoints: EndpointCore,
    pub(super) seed: u64,
    pub(super) core: SessionCore<Want>,
    /// The number of sessions that the client has had so far. Its tasks use it to identify the
    /// current session.
    pub(super) sessions: u64,
    pub(super) link: Option<usize>,
    pub(super) welcomed: bool,
    pub(super) dial: u64,
    pub(super) to_dial: VecDeque<usize>,
    pub(super) decoder: Decoder,
    pub(super) silence: Silence,
    pub(super) lease: Option<Lease>,
    pub(super) closing: bool,
    pub(super) guards: BTreeMap<Sequence, Guard>,
    pub(super) requests: u64,
    pub(super) questions: BTreeMap<u64, Question>,
    pub(super) last_question: u64,
    pub(super) timer: u64,
    /// Which node answered the last renewal.
    pub(super) renewed_by: Option<usize>,
    /// Whether the session was renewed since all faults ended.
    pub(super) renewed: bool,
    pub(super) tasks: Vec<Task>,
    pub(super) watches: Vec<Watch>,
    pub(super) last_watch: u64,
    /// The last metadata version that the client saw.
    pub(super) last_version: EventNumber,
}

impl Client {
    pub(super) fn new(at: usize, user: bool, clock: Clock, plan: &Plan, seed: u64) -> Client {
        let tasks = if user { plan.tasks } else { 0 };
        Client {
            at,
            user,
            clock,
            up: false,
            life: 0,
            paused_until: 0,
            held: VecDeque::new(),
            endpoints: endpoints(0..plan.nodes, seed),
            seed,
            core: new_core(at, 0, plan, seed),
            sessions: 0,
            link: None,
            welcomed: false,
            dial: 0,
            to_dial: VecDeque::new(),
            decoder: Decoder::default(),
            silence: Silence::default(),
            lease: None,
            closing: false,
            guards: BTreeMap::new(),
            requests: 0,
            questions: BTreeMap::new(),
            last_question: 0,
            timer: u64::MAX,
            renewed_by: None,
            renewed: false,
            tasks: (0..tasks).map(|_| Task::default()).collect(),
            watches: Vec::new(),
            last_watch: 0,
            last_version: EventNumber(0),
        }
    }

    pub(super) fn time(&self, now: u64) -> Time {
        Time::from_micros(self.clock.local(now))
    }

    /// Whether the client considers its session alive, by its own clock.
    pub(super) fn believes(&self, now: u64) -> bool {
        let lease = self.lease.filter(|lease| !lease.lost);
        lease.is_some_and(|lease| self.time(now) < lease.deadline)
    }

    /// Checks whether a lock guard is still held, as a user would. Once the lease's deadline has
    /// passed, all of the session's guards stay lost.
    pub(super) fn guard_is_held(&mut self, now: u64, session: u64, acquire: Sequence) -> bool {
        let believes = self.believes(now);
        if let Some(lease) = &mut self.lease {
            lease.lost |= !believes;
        }
        let guard = self.guards.get(&acquire).filter(|guard| !guard.told);
        session == self.sessions && believes && guard.is_some()
    }

    /// The session's id, if it is open.
    pub(super) fn session(&self) -> Option<SessionId> {
        self.core.id()
    }

    /// Returns the id of the next request.
    pub(super) fn next_request(&self) -> RequestId {
        RequestId(self.requests + 1)
    }

    /// Returns the client's current connection.
    pub(super) fn stream(&self) -> Option<usize> {
        self.link
    }
}

/// Returns the role in a simulated client's certificate. It is that of an operator, so that the
/// client may break locks.
pub(super) fn role(client: usize) -> Role {
    Role::Operator(format!("client-{client}"))
}

pub(super) fn endpoints(nodes: impl Iterator<Item = usize>, seed: u64) -> EndpointCore {
    EndpointCore::new(nodes.map(address).collect(), seed)
}

pub(super) fn new_core(client: usize, session: u64, plan: &Plan, seed: u64) -> SessionCore<Want> {
    let nonce = u128::from(client as u64) << 64 | u128::from(session);
    SessionCore::new(SessionOptions {
        nonce: Nonce(nonce),
        ttl: Millis(plan.ttl_ms),
        keepalive: Duration::from_millis(plan.ttl_ms / 3),
        about: About::described(format!("client {client}")),
        seed: seed ^ session,
    })
}
