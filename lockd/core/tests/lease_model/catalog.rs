//! Runs the production code on the model's interned nodes and clients, and records the results in
//! the form that the model checker reads.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use lockd_core::node::replay::apply_entry;
use lockd_core::state::command::{self, Command};
use lockd_core::state::{Effect, State};
use lockd_models::checker::{Arena, Memory, Position, Sent, Tables, recall};
use lockd_protocol::planted;
use paxos::{Ballot, Entry, EntryKind, Epoch};

use crate::client::{Client, ClientEvent, SESSION};
use crate::node::{Event, Node, SetUp, first_membership};

/// A node of the model, with cached properties that the model checker reads often.
pub(crate) struct Known {
    pub(crate) node: Node,
    pub(crate) position: Position,
    pub(crate) promised: Ballot,
    pub(crate) epoch: Epoch,
    pub(crate) established: bool,
    pub(crate) due: bool,
    pub(crate) writing: bool,
    pub(crate) removed: bool,
    /// Whether the node's log ends with the entry that ends its membership epoch.
    pub(crate) stopping: bool,
    /// A bit set of the KeepAlives that wait at this node for a quorum to confirm its leadership.
    pub(crate) renewing: u8,
    /// The number of sessions in the node's lock state.
    pub(crate) sessions: u8,
    /// The ballot under which the disk's log was accepted.
    pub(crate) accepted: Ballot,
    /// The log on the node's disk, with each entry represented by its interned id.
    pub(crate) log: Vec<u32>,
}

/// A client, with cached properties that the checker reads often.
pub(crate) struct KnownClient {
    client: Client,
    pub(crate) believes: bool,
    pub(crate) is_over: bool,
    pub(crate) waits_for: u8,
    /// The client's remaining lease, in microseconds.
    pub(crate) left: u64,
    /// Whether none of the client's lease has elapsed yet.
    pub(crate) is_fresh: bool,
}

/// The cached result of applying one event to a node of the model.
pub(crate) struct Step {
    pub(crate) node: u32,
    pub(crate) sent: Vec<u32>,
    pub(crate) told: u8,
    pub(crate) read: [Option<u8>; 2],
    pub(crate) panicked: bool,
}

/// The result of an event at the model's client: the interned id of its new state, and the requests
/// that it sent.
#[derive(Clone, Copy)]
pub(crate) struct ClientStep {
    pub(crate) client: u32,
    pub(crate) sent: u8,
}

/// The session's status according to a decided log.
#[derive(Clone, Copy, Default)]
pub(crate) struct Fate {
    /// Whether the decided log has opened the session and then ended it.
    pub(crate) ended: bool,
    /// Whether the decided log contains an expiry of the session that had no effect.
    pub(crate) stale: bool,
}

pub(crate) struct Catalog {
    pub(crate) set_up: SetUp,
    /// The number of KeepAlives that the model's client may send.
    renewals: u8,
    pub(crate) tables: Tables<Known, Event, Step>,
    clients: Arena<KnownClient>,
    client_steps: Memory<(u32, ClientEvent), ClientStep>,
    fates: Memory<Vec<u32>, Fate>,
}

impl Hash for Known {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.node.hash(state);
    }
}

impl Hash for KnownClient {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.client.hash(state);
    }
}

impl Catalog {
    pub(crate) fn new(set_up: SetUp, renewals: u8) -> Catalog {
        Catalog {
            set_up,
            renewals,
            tables: Tables::default(),
            clients: Arena::default(),
            client_steps: Memory::default(),
            fates: Memory::default(),
        }
    }

    /// Builds the initial nodes and client. Node 1 leads and all nodes have its log, though not all
    /// know how much is decided. The client has a session if `opened`. No message is in flight, and
    /// no time has passed.
    pub(crate) fn start(&self, opened: bool) -> ([u32; 3], u32) {
        let set_up = SetUp {
            slow: false,
            loud: false,
            first: first_membership(),
            ..self.set_up.clone()
        };
        let members = set_up.first.members.iter();
        let mut nodes: Vec<Node> = members.map(|id| Node::fresh(*id, &set_up)).collect();
        planted::plant_all(&set_up.bugs);
        let mut client = Client::new(self.renewals);
        let mut told = settle(&mut nodes, Event::Campaign { round: 1 }, &set_up);
        if opened {
            client.take(ClientEvent::Connect);
            told |= settle(&mut nodes, Event::Open, &set_up);
            assert_eq!(told, 1, "the session is open");
            client.take(ClientEvent::Opened);
        }
        settle(&mut nodes, Event::Heartbeat, &set_up);
        let nodes: Vec<u32> = nodes.into_iter().map(|node| self.know(node)).collect();
        let nodes = nodes.try_into().expect("three nodes");
        (nodes, self.know_client(client))
    }

    pub(crate) fn node(&self, number: u32) -> Arc<Known> {
        self.tables.nodes.get(number)
    }

    pub(crate) fn client(&self, number: u32) -> Arc<KnownClient> {
        self.clients.get(number)
    }

    pub(crate) fn message(&self, number: u32) -> Arc<Sent> {
        self.tables.messages.get(number)
    }

    /// Returns the result of an event at a node, or `None` if the event is not enabled.
    pub(crate) fn step(&self, node: u32, event: Event) -> Option<Arc<Step>> {
        self.tables.step(node, event, |before, envelope| {
            let (after, effects) = before.node.after(event, envelope, &self.set_up)?;
            Some(Step {
                node: self.know(after),
                sent: self.tables.intern_messages(effects.sent),
                told: effects.told,
                read: effects.read,
                panicked: effects.panicked,
            })
        })
    }

    /// Returns the result of an event at the client.
    pub(crate) fn client_step(&self, client: u32, event: ClientEvent) -> ClientStep {
        recall(&self.client_steps, &(client, event), || {
            planted::plant_all(&self.set_up.bugs);
            let mut after = self.client(client).client.clone();
            let sent = after.take(event);
            let client = self.know_client(after);
            ClientStep { client, sent }
        })
    }

    fn know(&self, node: Node) -> u32 {
        let status = node.core.replica().status();
        let renewing = (1..=self.renewals).filter(|n| node.core.is_renewing((*n).into()));
        self.tables.nodes.number(Known {
            position: Position::new(node.ballot(), node.leads(), &node.disk),
            promised: status.promised,
            epoch: status.membership.epoch,
            established: node.core.is_established(),
            due: node.core.is_due(node.now),
            writing: node.writing.is_some(),
            removed: node.removed,
            stopping: node
                .disk
                .log
                .last()
                .is_some_and(|last| last.kind == EntryKind::Stop),
            renewing: renewing.fold(0, |all, number| all | 1 << number),
            sessions: node.core.state().session_count() as u8,
            accepted: node.disk.accepted,
            log: self.tables.intern_entries(&node.disk.log),
            node,
        })
    }

    fn know_client(&self, client: Client) -> u32 {
        self.clients.number(KnownClient {
            believes: client.believes(),
            is_over: client.is_over(),
            waits_for: client.waits_for(),
            left: client.left(),
            is_fresh: client.is_fresh(),
            client,
        })
    }

    /// Returns the session's status according to this decided log.
    pub(crate) fn fate(&self, log: &[u32]) -> Fate {
        recall(&self.fates, &log.to_vec(), || {
            planted::plant_all(&self.set_up.bugs);
            self.replay(log)
        })
    }

    fn replay(&self, log: &[u32]) -> Fate {
        let mut state = State::default();
        let mut fate = Fate::default();
        let is_open = |state: &State| state.session_ttl(SESSION).is_some();
        for number in log {
            let entry = self.tables.entries.get(*number);
            let before = is_open(&state);
            let mut effects: Vec<Effect> = Vec::new();
            apply_entry(&mut state, &entry, &mut effects).expect("entries of this program");
            fate.ended |= before && !is_open(&state);
            fate.stale |= before && is_open(&state) && expires(&entry);
        }
        fate
    }
}

/// Whether a decided entry contains an expiry of the session.
fn expires(entry: &Entry) -> bool {
    let wanted = |command: &Command| match command {
        Command::Expire { session, .. } => *session == SESSION,
        _ => false,
    };
    let commands = command::decode(&entry.payload);
    entry.kind == EntryKind::Command && commands.is_ok_and(|all| all.iter().any(wanted))
}

/// Applies an event to the first node and delivers all resulting messages. Returns the client's
/// answered requests, as bits.
fn settle(nodes: &mut [Node], event: Event, set_up: &SetUp) -> u8 {
    let (first, effects) = nodes[0].after(event, None, set_up).expect("it happens");
    nodes[0] = first;
    let mut told = effects.told;
    let mut waiting = effects.sent;
    while !waiting.is_empty() {
        let envelope = waiting.remove(0);
        let index = envelope.to.0 as usize - 1;
        let after = nodes[index].after(Event::Deliver(0), Some(&envelope), set_up);
        let (node, effects) = after.expect("it is delivered");
        assert!(!effects.panicked, "no assertion fails");
        nodes[index] = node;
        told |= effects.told;
        waiting.extend(effects.sent);
    }
    told
}
