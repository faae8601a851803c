//! One node of the model: the production core with its replica, a disk, a clock, and the driver
//! between them.
//!
//! The replica's own clock is frozen at a future time that the node's clock never reaches, so the
//! checker decides when to campaign and when a heartbeat is due. The node's clock times its leases.

use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use lockd_core::node::clients::ConnectionId;
use lockd_core::node::compaction::CompactionBounds;
use lockd_core::node::history::HistoryBounds;
use lockd_core::node::members::{Member, Members, encode_members};
use lockd_core::node::quota::Quotas;
use lockd_core::node::replay::Replay;
use lockd_core::node::{Core, Fatal, Settings};
use lockd_models::checker::{Disk, Envelope, NodeEvent};
use lockd_protocol::client::{About, Answer, ClientFrame, Labels, MemberChange, NodeFrame, Query};
use lockd_protocol::frame::Decoder;
use lockd_protocol::planted::{self, Planted};
use lockd_protocol::ticket::Signer;
use lockd_protocol::{CellId, Nonce};
use paxos::message::{Accept, Body};
use paxos::sim::invariants::chain::Chains;
use paxos::{
    Ballot, Config, Membership, Message, NodeId, Replica, Role, Slot, Time, Timing, WriteBatch,
};

use crate::client::{NONCE, SESSION};
use crate::clock::TTL;

const CELL: CellId = CellId([7; 16]);

const NEVER: Time = Time(1 << 60);

/// A node's clock value at its first start.
const START: Time = Time(1_000_000_000);

/// The settings that all nodes of a model instance share.
#[derive(Clone, Debug)]
pub(crate) struct SetUp {
    pub(crate) first: Membership,
    /// The nodes that a leader may remove when it changes the membership.
    pub(crate) removes: Vec<u64>,
    /// Whether writes to the first leader's disk take time. All other disks are instant.
    pub(crate) slow: bool,
    /// Whether the model delivers explicit heartbeats, even if they carry only the decided slot.
    pub(crate) loud: bool,
    pub(crate) bugs: Vec<Planted>,
    pub(crate) replica_bug: Option<paxos::Planted>,
}

impl SetUp {
    /// Returns the voters in a ballot's membership epoch, and the size of their accept quorum.
    pub(crate) fn voters(&self, ballot: Ballot) -> (Vec<NodeId>, usize) {
        let mut voters = self.first.members.clone();
        if ballot.epoch > self.first.epoch {
            voters.retain(|voter| !self.removes.contains(&voter.0));
        }
        let quorum = voters.len() / 2 + 1;
        (voters, quorum)
    }
}

pub(crate) fn first_membership() -> Membership {
    let ids = (1..=3).map(NodeId);
    let member = |n| Member {
        address: format!("127.0.0.{n}:1"),
        incarnation: n,
    };
    let members: Members = (1..=3)
        .map(|n| (lockd_protocol::NodeId(n), member(n)))
        .collect();
    let first = Membership::first(ids).expect("three members");
    Membership {
        context: encode_members(&members),
        ..first
    }
}

/// A running node of the lease model.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) core: Core,
    pub(crate) now: Time,
    /// The node's three connections: from the modelled session's client, from another client, and
    /// from an operator.
    connections: [ConnectionId; 3],
    pub(crate) disk: Disk,
    /// The node's disk write that has started but is not durable yet.
    pub(crate) writing: Option<WriteBatch>,
    /// Whether the node was removed from the cell.
    pub(crate) removed: bool,
}

/// An event that the model checker can apply to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    /// A peer's message arrives, identified by its interned id.
    Deliver(u32),
    Campaign {
        round: u64,
    },
    Heartbeat,
    /// The client's `Open` arrives.
    Open,
    KeepAlive {
        number: u8,
    },
    /// A second client opens a session of its own, which writes to the log.
    Write {
        nonce: u8,
    },
    /// A second client queries the list of sessions.
    Read {
        id: u8,
    },
    /// The client's keeper, or a second client, asks for the session's expiry.
    Expire {
        by_keeper: bool,
    },
    /// An operator changes the membership.
    Reconfigure,
    /// The node's timer fires.
    Wake,
    /// Time passes on the node's clock.
    Pass {
        micros: u32,
    },
    Persisted,
    /// The node crashes, and loses everything but its disk. The write in flight survives if
    /// `written`.
    Crash {
        written: bool,
    },
}

impl NodeEvent for Event {
    fn delivered(self) -> Option<u32> {
        match self {
            Event::Deliver(message) => Some(message),
            _ => None,
        }
    }
}

/// The messages and answers that a node produced in response to one event.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) sent: Vec<Envelope>,
    /// A bit set of the modelled client's requests that the node answered.
    pub(crate) told: u8,
    /// For each query of the second client, the number of sessions that the node reported.
    pub(crate) read: [Option<u8>; 2],
    pub(crate) panicked: bool,
}

impl Node {
    /// Creates a node in its initial state, as in a new cell.
    pub(crate) fn fresh(id: NodeId, set_up: &SetUp) -> Node {
        let _planted = paxos::planted::plant(set_up.replica_bug);
        Node::start(id, Disk::fresh(set_up.first.clone()), START)
    }

    fn start(id: NodeId, disk: Disk, now: Time) -> Node {
        let config = Config {
            node: id,
            seeds: Vec::new(),
            timing: Timing::default(),
            seed: id.0,
        };
        let mut replay = Replay::default();
        for entry in disk.read(Slot(1), disk.decided) {
            replay.apply(&entry).expect("entries of this program");
        }
        let replica = Replica::new(config, disk.recovered(), NEVER);
        let replica = replica.expect("a disk that a replica wrote");
        let settings = Settings {
            cell: CELL,
            node: lockd_protocol::NodeId(id.0),
            signer: Signer::from_seed(CELL, &[1; 32]).expect("a seed"),
            compaction: CompactionBounds::default(),
            quotas: Quotas::default(),
            history: HistoryBounds::default(),
        };
        let mut core = Core::new(settings, replica, replay, now);
        let connections = [
            core.client_joined("client".to_owned()),
            core.client_joined("other".to_owned()),
            core.operator_joined("operator".to_owned()),
        ];
        Node {
            id,
            core,
            now,
            connections,
            disk,
            writing: None,
            removed: false,
        }
    }

    /// Returns the node after an event and its outputs, or `None` if the event is not enabled.
    pub(crate) fn after(
        &self,
        event: Event,
        message: Option<&Envelope>,
        set_up: &SetUp,
    ) -> Option<(Node, Effects)> {
        planted::plant_all(&set_up.bugs);
        let _planted = paxos::planted::plant(set_up.replica_bug);
        let mut node = self.clone();
        let mut effects = Effects::default();
        // Catch a failed assertion, so that the model checker reports it with the path that led to
        // it.
        let run = catch_unwind(AssertUnwindSafe(|| {
            let happens = node.take(event, message, set_up);
            // The passing of time does not run the node's loop; the next event does.
            if happens && !matches!(event, Event::Pass { .. }) {
                let heartbeat = set_up.loud && event == Event::Heartbeat;
                node.turn(heartbeat, set_up, &mut effects);
            }
            node.check_log(self);
            happens
        }));
        match run {
            Ok(true) => Some((node, effects)),
            Ok(false) => None,
            Err(_) => {
                effects.panicked = true;
                Some((self.clone(), effects))
            }
        }
    }

    /// Returns the ballot under which the node campaigns or leads.
    pub(crate) fn ballot(&self) -> Option<Ballot> {
        let replica = self.core.replica();
        match replica.role() {
            Role::Follower { .. } | Role::Learner => None,
            Role::Candidate => Some(replica.status().promised),
            Role::Leader { leadership, .. } => Some(leadership),
        }
    }

    pub(crate) fn leads(&self) -> bool {
        self.core.leads()
    }

    fn take(&mut self, event: Event, message: Option<&Envelope>, set_up: &SetUp) -> bool {
        let (now, core) = (self.now, &mut self.core);
        let [client, other, operator] = self.connections;
        if self.removed {
            return false;
        }
        match event {
            Event::Deliver(_) => {
                let Some(envelope) = message else {
                    return false;
                };
                let from = lockd_protocol::NodeId(envelope.from.0);
                core.peer_message(now, from, envelope.message.clone());
            }
            Event::Campaign { round } => return core.campaign_now(now, round),
            Event::Heartbeat => return core.heartbeat_now(now),
            Event::Open => core.welcomed_frame(now, client, open(NONCE)),
            Event::Write { nonce } => {
                let nonce = Nonce(u128::from(nonce) + 100);
                core.welcomed_frame(now, other, open(nonce));
            }
            Event::KeepAlive { number } => {
                let (session, number) = (SESSION, number.into());
                let frame = ClientFrame::KeepAlive { session, number };
                core.welcomed_frame(now, client, frame);
            }
            Event::Read { id } => {
                let query = Query::Sessions {
                    after: None,
                    labels: Labels::new(),
                    limit: 100,
                };
                let id = id.into();
                core.welcomed_frame(
                    now,
                    other,
                    ClientFrame::Query {
                        id,
                        query,
                        stale: false,
                    },
                );
            }
            Event::Expire { by_keeper } => {
                let (id, query, stale) = (0, Query::Expire { session: SESSION }, false);
                let from = if by_keeper { client } else { other };
                core.welcomed_frame(now, from, ClientFrame::Query { id, query, stale });
            }
            Event::Reconfigure => {
                let [node] = set_up.removes[..] else {
                    let mut voters = set_up.first.members.clone();
                    voters.retain(|voter| !set_up.removes.contains(&voter.0));
                    return core.reconfigure_now(now, voters);
                };
                let node = lockd_protocol::NodeId(node);
                let query = Query::Reconfigure {
                    epoch: core.membership().epoch.0,
                    change: MemberChange::Remove { node },
                    quorums: None,
                    force: true,
                };
                core.welcomed_frame(
                    now,
                    operator,
                    ClientFrame::Query {
                        id: 1,
                        query,
                        stale: false,
                    },
                );
            }
            Event::Wake => return core.is_due(now),
            Event::Pass { micros } => self.now = now.plus_micros(micros.into()),
            Event::Persisted => return self.persist(),
            Event::Crash { written } => {
                if written && !self.persist() {
                    return false;
                }
                *self = Node::start(self.id, self.disk.clone(), now);
            }
        }
        true
    }

    /// Asserts that the log is not spliced, and that a leader has only appended since `before`.
    fn check_log(&self, before: &Node) {
        let mut chains = Chains::default();
        for node in [before, self] {
            // No disk is damaged here, so no decided entry counts as undecided again.
            assert_eq!(chains.check(node.core.replica(), |_, _| false), Ok(()));
        }
    }

    fn persist(&mut self) -> bool {
        let Some(batch) = self.writing.take() else {
            return false;
        };
        self.disk.write(&batch);
        self.core.persisted(self.now, batch.id);
        true
    }

    /// Acts as the node's driver: runs the core and performs its I/O until the core is idle.
    fn turn(&mut self, heartbeat: bool, set_up: &SetUp, effects: &mut Effects) {
        loop {
            let work = match self.core.turn(self.now) {
                Ok(work) => work,
                Err(Fatal::Removed { .. }) => {
                    self.removed = true;
                    return;
                }
                Err(fatal) => panic!("{fatal}"),
            };
            for (to, message) in work.messages {
                let to = NodeId(to.0);
                if is_of_use(&message, heartbeat) {
                    let from = self.id;
                    effects.sent.push(Envelope { from, to, message });
                }
            }
            let mut again = false;
            for load in work.loads {
                let entries = self.disk.read(load.first, load.last);
                self.core.loaded(self.now, load.id, entries);
                again = true;
            }
            for batch in work.writes {
                assert!(self.writing.is_none(), "one write at a time");
                self.writing = Some(batch);
            }
            let instant = !(set_up.slow && self.id == NodeId(1));
            if instant && self.persist() {
                again = true;
            }
            if !again {
                break;
            }
        }
        for connection in self.connections {
            self.read_outbox(connection, effects);
        }
    }

    fn read_outbox(&mut self, connection: ConnectionId, effects: &mut Effects) {
        let outgoing = self.core.take_outgoing(connection, Vec::new());
        let Some(outgoing) = outgoing.filter(|outgoing| !outgoing.bytes.is_empty()) else {
            return;
        };
        let mut decoder = Decoder::default();
        decoder.feed(&outgoing.bytes);
        while let Some(frame) = decoder.next().expect("whole frames") {
            match frame {
                NodeFrame::KeptAlive { number, .. } => effects.told |= 1 << number,
                // Count only the opening of the modelled session: a late `Open` after that
                // session's end opens another one, which the model's client ignores.
                NodeFrame::Opened { nonce, result } if nonce == NONCE => {
                    effects.told |= u8::from(result == Ok(SESSION));
                }
                NodeFrame::Answer {
                    id,
                    answer: Answer::Sessions { sessions, .. },
                    ..
                } => effects.read[id as usize] = Some(sessions.len() as u8),
                // Ignore all other frames: redirects, session ends and other clients' sessions
                // cannot extend the modelled client's lease.
                _ => {}
            }
        }
    }
}

fn open(nonce: Nonce) -> ClientFrame {
    let (ttl, about) = (TTL, About::default());
    ClientFrame::Open { nonce, ttl, about }
}

/// Returns whether the model needs to deliver a message. Three kinds are always dropped:
/// pre-election messages, because the model starts campaigns at any time; notices that depose a
/// leader, which may be delayed for ever; and empty messages, except explicit heartbeats.
fn is_of_use(message: &Message, heartbeat: bool) -> bool {
    let idle = |accept: &Accept| accept.entries.is_empty() && accept.confirm.0 == 0;
    match &message.body {
        Body::Ping(_) | Body::Pong(_) | Body::Reject(_) | Body::Removed | Body::TakeOver(_) => {
            false
        }
        Body::Accept(accept) => !idle(accept) || heartbeat,
        Body::Sync(sync) => !sync.entries.is_empty() || sync.confirm.0 > 0,
        Body::Learned(learned) => !learned.entries.is_empty(),
        _ => true,
    }
}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.id, self.removed, &self.disk).hash(state);
        if !self.removed {
            self.core.hash_at(self.now, NONCE, state);
            self.writing.hash(state);
        }
    }
}
