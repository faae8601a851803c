//! One node: the production replica, its disk, and the driver between them.
//!
//! Time stands still; each timer is a separate event.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use lockd_models::checker::{Disk, Envelope, NodeEvent};
use paxos::limits::Bounds;
use paxos::message::{Accept, Body};
use paxos::planted::{Planted, plant};
use paxos::sim::invariants::chain::LogView;
use paxos::{
    Ballot, Config, ConfigError, ConfirmNumber, Entry, EntryKind, Epoch, Input, LoadId, Membership,
    Message, NodeId, Output, Replica, Role, Slot, SnapshotMeta, Time, Timing, WriteBatch,
};

use crate::faults::Fault;

const NOW: Time = Time(1_000_000);

/// The contents of every snapshot.
const SNAPSHOT: &[u8] = b"state";

/// The configuration that all nodes of a model instance share.
#[derive(Clone, Debug)]
pub(crate) struct SetUp {
    /// All nodes of the model. A node outside the first membership starts without knowing any
    /// membership.
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) first: Membership,
    /// The second membership, if the model lets a leader change the first.
    pub(crate) next: Option<Membership>,
    pub(crate) bounds: Bounds,
    pub(crate) instant_disks: bool,
    pub(crate) first_disk_slow: bool,
    pub(crate) quiet: bool,
    pub(crate) greetings: bool,
    pub(crate) planted: Option<Planted>,
}

impl SetUp {
    pub(crate) fn membership(&self, epoch: Epoch) -> Option<&Membership> {
        let memberships = [Some(&self.first), self.next.as_ref()];
        let mut known = memberships.into_iter().flatten();
        known.find(|membership| membership.epoch == epoch)
    }

    pub(crate) fn votes(&self, node: NodeId, epoch: Epoch) -> bool {
        self.membership(epoch)
            .is_some_and(|membership| membership.contains(node))
    }

    fn is_instant(&self, node: NodeId) -> bool {
        self.instant_disks && !(self.first_disk_slow && node == NodeId(1))
    }

    fn fresh(&self, node: NodeId) -> Disk {
        Disk::fresh(if self.first.contains(node) {
            self.first.clone()
        } else {
            Membership::none()
        })
    }
}

/// A running node in the model: its replica, its disk and its driver's state.
#[derive(Clone, Hash)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) replica: Replica,
    pub(crate) disk: Disk,
    /// The node's disk write that is in flight, if any.
    pub(crate) writing: Option<WriteBatch>,
    /// The disk reads that are in flight on behalf of peers.
    loads: Vec<(LoadId, Slot, Slot)>,
    pub(crate) applied: Slot,
}

/// An event that the model checker can make happen at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    /// The node receives the message with this interned number.
    Deliver(u32),
    Campaign {
        round: u64,
    },
    Propose {
        value: u8,
    },
    Heartbeat,
    Confirm,
    /// The leader proposes the change of membership that ends its epoch.
    Reconfigure,
    /// The node asks `node` for decided entries, unprompted or because no peer answered.
    Ask {
        node: NodeId,
    },
    /// The node takes a snapshot of all that it has applied, and cuts its log.
    Snapshot,
    Persisted,
    Loaded,
    /// The node crashes and loses everything but its disk. `written` says whether the write in
    /// flight survives.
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

/// The effects of an event, other than changes to the node.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) sent: Vec<Envelope>,
    pub(crate) applied: Vec<Entry>,
    /// After a crash: the entries from which the driver rebuilds its state.
    pub(crate) replayed: Option<Vec<Entry>>,
    pub(crate) asked: Option<(Ballot, ConfirmNumber)>,
    pub(crate) confirmed: Vec<(Ballot, ConfirmNumber)>,
    pub(crate) fault: Option<Fault>,
}

impl Node {
    fn start(id: NodeId, disk: Disk, set_up: &SetUp) -> Result<Node, ConfigError> {
        let mut recovered = disk.recovered();
        if set_up.planted == Some(Planted::AcceptWithoutPromise) {
            // Raise the recovered promise, or the replica would detect the planted bug by itself
            // and refuse to start.
            recovered.promised = recovered.promised.max(recovered.accepted);
        }
        let config = Config {
            node: id,
            seeds: set_up.first.members.clone(),
            timing: Timing::default(),
            seed: id.0,
        };
        let applied = recovered.decided;
        let mut replica = Replica::new(config, recovered, NOW)?;
        replica.tighten(set_up.bounds);
        let (writing, loads) = (None, Vec::new());
        Ok(Node {
            id,
            replica,
            disk,
            writing,
            loads,
            applied,
        })
    }

    /// Builds a node's initial state, as a founding member or as a node that is about to join.
    pub(crate) fn fresh(id: NodeId, set_up: &SetUp) -> Node {
        let _planted = plant(set_up.planted);
        let started = Node::start(id, set_up.fresh(id), set_up);
        started.expect("a fresh disk is consistent")
    }

    /// Returns the node after an event and the event's effects, or `None` if it cannot happen.
    pub(crate) fn after(
        &self,
        event: Event,
        message: Option<&Envelope>,
        set_up: &SetUp,
    ) -> Option<(Node, Effects)> {
        let _planted = plant(set_up.planted);
        let mut node = self.clone();
        let mut effects = Effects::default();
        // Catch panics: a failed assertion in the replica is a violation too, reported with the
        // path that led to it.
        let run = catch_unwind(AssertUnwindSafe(|| {
            let happens = node.take(event, message, set_up, &mut effects);
            if happens {
                node.drain(set_up, &mut effects);
            }
            while set_up.is_instant(node.id) && node.writing.is_some() {
                node.take(Event::Persisted, None, set_up, &mut effects);
                node.drain(set_up, &mut effects);
            }
            happens
        }));
        match run {
            Ok(true) => {
                let appended = LogView::of(&self.replica).check_only_appended(&node.replica);
                let truncated = appended.is_err().then_some(Fault::LeaderTruncated);
                effects.fault = effects.fault.or(truncated);
                Some((node, effects))
            }
            Ok(false) => None,
            Err(_) => {
                let fault = Some(Fault::Panicked);
                Some((
                    self.clone(),
                    Effects {
                        fault,
                        ..Effects::default()
                    },
                ))
            }
        }
    }

    /// Returns the ballot that the node campaigns or leads under.
    pub(crate) fn ballot(&self) -> Option<Ballot> {
        match self.replica.role() {
            Role::Follower { .. } | Role::Learner => None,
            Role::Candidate => Some(self.replica.status().promised),
            Role::Leader { leadership, .. } => Some(leadership),
        }
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.replica.status().membership.epoch
    }

    pub(crate) fn votes(&self) -> bool {
        self.replica.status().membership.contains(self.id)
    }

    pub(crate) fn leads(&self) -> bool {
        matches!(self.replica.role(), Role::Leader { .. })
    }

    fn take(
        &mut self,
        event: Event,
        message: Option<&Envelope>,
        set_up: &SetUp,
        effects: &mut Effects,
    ) -> bool {
        match event {
            Event::Deliver(_) => {
                let Some(envelope) = message else {
                    return false;
                };
                let (from, message) = (envelope.from, envelope.message.clone());
                self.replica.handle(NOW, Input::Message { from, message });
            }
            Event::Campaign { round } => return self.replica.campaign_now(NOW, round),
            Event::Propose { value } => {
                let payload = Bytes::copy_from_slice(&[value]);
                return self.replica.propose(NOW, payload).is_ok();
            }
            Event::Heartbeat => return self.replica.heartbeat_now(NOW),
            Event::Confirm => {
                let Role::Leader { leadership, .. } = self.replica.role() else {
                    return false;
                };
                let asked = self.replica.confirm(NOW);
                effects.asked = asked.ok().map(|number| (leadership, number));
            }
            Event::Reconfigure => {
                let Some(next) = set_up.next.clone() else {
                    return false;
                };
                let quorums = Some(next.quorums);
                let replica = &mut self.replica;
                let stopped = replica.reconfigure(NOW, next.members, quorums, next.context);
                return stopped.is_ok();
            }
            Event::Ask { node } => return self.replica.ask_now(NOW, node),
            Event::Snapshot => return self.take_snapshot(set_up),
            Event::Persisted => {
                let Some(batch) = self.writing.take() else {
                    return false;
                };
                self.disk.write(&batch);
                self.replica.handle(NOW, Input::Persisted(batch.id));
            }
            Event::Loaded => {
                if self.loads.is_empty() {
                    return false;
                }
                let (id, first, last) = self.loads.remove(0);
                let entries = self.disk.read(first, last);
                self.replica.handle(NOW, Input::Loaded { id, entries });
            }
            Event::Crash { written } => {
                let mut disk = self.disk.clone();
                match &self.writing {
                    Some(batch) if written => disk.write(batch),
                    None if written => return false,
                    _ => {}
                }
                effects.replayed = Some(disk.read(disk.first, disk.decided));
                match Node::start(self.id, disk.clone(), set_up) {
                    Ok(started) => *self = started,
                    Err(error) => panic!("a disk that a replica wrote: {error}"),
                }
            }
        }
        true
    }

    fn take_snapshot(&mut self, set_up: &SetUp) -> bool {
        let is_new = self.writing.is_none() && self.applied > self.disk.covered();
        let last = self.disk.read(self.applied, self.applied).pop();
        let Some(last) = last.filter(|_| is_new) else {
            return false;
        };
        let epoch = match last.kind {
            EntryKind::Stop => last.origin.epoch.next(),
            EntryKind::NewLeader | EntryKind::Command => last.origin.epoch,
        };
        let meta = SnapshotMeta {
            slot: last.slot,
            origin: last.origin,
            membership: set_up.membership(epoch).expect("a modelled epoch").clone(),
            bytes: SNAPSHOT.len() as u64,
            crc: 0,
        };
        self.replica.handle(NOW, Input::SnapshotTaken(meta));
        true
    }

    /// Stores a chunk at once. A snapshot has only one.
    fn store_chunk(&mut self, meta: SnapshotMeta, bytes: &[u8]) {
        let (stored, whole) = (bytes.len() as u64, meta.clone());
        self.replica
            .handle(NOW, Input::ChunkStored { meta, stored });
        if stored == whole.bytes {
            self.replica.handle(NOW, Input::SnapshotReady(whole));
        }
    }

    /// Carries out the replica's outputs, as a driver does.
    fn drain(&mut self, set_up: &SetUp, effects: &mut Effects) {
        while let Some(output) = self.replica.poll_output() {
            match output {
                Output::Send { to, message } => self.send(to, message, set_up, effects),
                Output::Persist(batch) => {
                    assert!(self.writing.is_none(), "one write at a time");
                    self.writing = Some(batch);
                }
                Output::Apply(entries) => {
                    for entry in entries {
                        assert_eq!(entry.slot, self.applied.next(), "each once, in order");
                        self.applied = entry.slot;
                        effects.applied.push(entry);
                    }
                }
                Output::Confirmed { leadership, number } => {
                    effects.confirmed.push((leadership, number));
                }
                Output::Load {
                    id, first, last, ..
                } => self.loads.push((id, first, last)),
                Output::RoleChanged(_)
                | Output::Membership(_)
                | Output::Removed(_)
                | Output::AskedToTakeOver(_)
                | Output::SlowDuringProbation(_)
                | Output::TakingOver(_)
                | Output::Retired => {}
                Output::Install(meta) => self.applied = meta.slot,
                Output::StoreChunk { meta, bytes, .. } => self.store_chunk(meta, &bytes),
                Output::LoadChunk { id, .. } => {
                    let bytes = Bytes::from_static(SNAPSHOT);
                    self.replica.handle(NOW, Input::ChunkLoaded { id, bytes });
                }
                Output::Repaired(_) => unreachable!("no disk is damaged"),
            }
        }
    }

    fn send(&self, to: NodeId, message: Message, set_up: &SetUp, effects: &mut Effects) {
        // Drop pings and pongs: they only schedule campaigns, which the model checker starts at
        // will.
        if matches!(message.body, Body::Ping(_) | Body::Pong(_)) {
            return;
        }
        let idle = |accept: &Accept| accept.entries.is_empty() && accept.confirm.0 == 0;
        let loud = match &message.body {
            Body::Accept(accept) => idle(accept),
            Body::Sync(sync) => sync.entries.is_empty() && sync.confirm.0 == 0 && !set_up.greetings,
            Body::Reject(_) | Body::Removed => true,
            Body::Learned(learned) => learned.entries.is_empty(),
            _ => false,
        };
        if set_up.quiet && loud {
            return;
        }
        effects.fault = effects.fault.or(Fault::of_message(
            self.id,
            &message.body,
            &self.disk,
            set_up,
        ));
        effects.sent.push(Envelope {
            from: self.id,
            to,
            message,
        });
    }
}
