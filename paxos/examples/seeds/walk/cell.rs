//! The cell of a walk: its nodes and the messages in flight. It carries out steps and checks the
//! invariants after each, but chooses none.

use bytes::Bytes;
use lockd_models::checker::Disk;
use paxos::limits::Bounds;
use paxos::message::Body;
use paxos::sim::{Story, Violation};
use paxos::{
    Entry, EntryKind, Input, Membership, Message, NodeId, Output, Quorums, Replica, Role, Slot,
};

use super::history::{self, History, Verdict};
use super::node::{NOW, Node, State};

/// A message in flight between the nodes with these indices.
#[derive(Clone)]
pub(super) struct Sent {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) message: Message,
}

#[derive(Clone)]
pub(super) struct Cell {
    /// The founding members, and one more node that may join.
    pub(super) nodes: Vec<Node>,
    pub(super) in_flight: Vec<Sent>,
    pub(super) history: History,
    /// The highest round in which a node has campaigned.
    pub(super) round: u64,
    /// The nodes that the next campaign leaves out, if there are enough others.
    pub(super) cut_off: Vec<usize>,
    pub(super) story: Story,
    first: Membership,
    bounds: Bounds,
    /// The number of commands and membership changes so far, which tells them apart.
    proposals: u64,
}

pub(super) fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

impl Cell {
    pub(super) fn new(first: Membership, bounds: Bounds, story: Story) -> Cell {
        let start = |node| {
            let known = first.contains(id(node)).then(|| first.clone());
            let disk = Disk::fresh(known.unwrap_or_else(Membership::none));
            Node::start(id(node), disk, &first, bounds).0
        };
        Cell {
            nodes: (0..=first.members.len()).map(start).collect(),
            in_flight: Vec::new(),
            history: History::default(),
            round: 0,
            cut_off: Vec::new(),
            story,
            first,
            bounds,
            proposals: 0,
        }
    }

    pub(super) fn campaign(&mut self, node: usize, round: u64) -> Verdict {
        self.round = self.round.max(round);
        self.act(node, "campaigns", |replica| {
            replica.campaign_now(NOW, round)
        })
    }

    /// Fires the timer with which a leader or a candidate repeats its messages.
    pub(super) fn heartbeat(&mut self, node: usize) -> Verdict {
        self.act(node, "resends", |replica| replica.heartbeat_now(NOW))
    }

    pub(super) fn ask(&mut self, node: usize, peer: usize) -> Verdict {
        self.act(node, "asks", |replica| replica.ask_now(NOW, id(peer)))
    }

    pub(super) fn propose(&mut self, node: usize) -> Verdict {
        let payload = self.next_payload();
        self.act(node, "proposes", |replica| replica.propose(NOW, payload))
    }

    pub(super) fn reconfigure(
        &mut self,
        node: usize,
        members: Vec<NodeId>,
        quorums: Option<Quorums>,
    ) -> Verdict {
        let context = self.next_payload();
        self.act(node, "changes the membership", |replica| {
            replica.reconfigure(NOW, members, quorums, context)
        })
    }

    pub(super) fn confirm(&mut self, node: usize) -> Verdict {
        let replica = &mut self.nodes[node].replica;
        if let Role::Leader { leadership, .. } = replica.role()
            && let Ok(number) = replica.confirm(NOW)
        {
            self.history.on_asked(leadership, number);
        }
        self.drain(node)
    }

    /// Hands an input to a replica. Its outputs wait for [`Cell::drain`].
    pub(super) fn input(&mut self, node: usize, input: Input) -> Verdict {
        self.story
            .step(0, || format!("node {} <- {input:?}", id(node)));
        let it = &mut self.nodes[node];
        if let Input::Message { from, message } = &input
            && let Body::Entries(part) = &message.body
            && it.replica.role() == Role::Candidate
        {
            it.fetched.extend_from_slice(&part.entries);
            it.source = from.0 as usize - 1;
        }
        it.replica.handle(NOW, input);
        self.history.on_step(&self.nodes[node].replica)
    }

    /// Completes one piece of a node's disk work. Returns whether there was any.
    pub(super) fn finish_work(&mut self, node: usize) -> Result<bool, Violation> {
        self.drain(node)?;
        let Some(result) = self.nodes[node].finish_work() else {
            return Ok(false);
        };
        self.input(node, result)?;
        self.drain(node).map(|()| true)
    }

    /// Makes an entry unreadable, and reports that to the node unless it restarts first.
    pub(super) fn damage(&mut self, node: usize, slot: Slot) {
        self.story
            .landmark(0, || format!("node {} cannot read slot {slot}", id(node)));
        let node = &mut self.nodes[node];
        node.disk.damaged.push(slot);
        node.results.push_back(Input::Damaged(slot));
    }

    /// Restarts a node without its snapshot. As in the real store, a log that was cut then counts
    /// as damaged from its first slot on.
    pub(super) fn lose_snapshot(&mut self, node: usize) -> Verdict {
        self.story
            .landmark(0, || format!("node {} loses its snapshot", id(node)));
        let disk = &mut self.nodes[node].disk;
        disk.snapshot = None;
        if disk.first > Slot(1) {
            let cut = (1..disk.first.0).filter_map(|slot| self.history.get(Slot(slot)).cloned());
            disk.log.splice(0..0, cut);
            (disk.first, disk.decided) = (Slot(1), Slot::NONE);
            disk.damaged = (1..=disk.end().0).map(Slot).collect();
        }
        self.restart(node, false)
    }

    /// Checks that the last decision would survive any election in its epoch.
    pub(super) fn check_last_decision(&self) -> Verdict {
        let slots = (1..=self.history.decided().0).rev();
        let mut decided = slots.filter_map(|slot| self.history.get(Slot(slot)));
        let Some(last) = decided.next() else {
            return Ok(());
        };
        let stop = decided.find(|entry| entry.kind == EntryKind::Stop);
        let voters = stop.and_then(|stop| Membership::decode(&stop.payload));
        let voters = voters.as_ref().unwrap_or(&self.first);
        let disk_of = |member: &NodeId| &self.nodes[member.0 as usize - 1].disk;
        let disks: Vec<&Disk> = voters.members.iter().map(disk_of).collect();
        history::every_quorum_keeps(last, &disks, voters.quorums)
    }

    /// Restarts a node from its disk, which gets the write in flight if `is_written`.
    pub(super) fn restart(&mut self, node: usize, is_written: bool) -> Verdict {
        let mut disk = self.nodes[node].disk.clone();
        if let Some(batch) = self.nodes[node].writing.as_ref().filter(|_| is_written) {
            disk.write(batch);
        }
        self.story.landmark(0, || {
            format!("node {} restarts with {:?}", id(node), disk.recovered())
        });
        let (started, replayed) = Node::start(id(node), disk, &self.first, self.bounds);
        self.nodes[node] = started;
        self.apply(node, replayed)?;
        self.history.on_step(&self.nodes[node].replica)
    }

    /// Carries out a replica's outputs, as a driver does.
    pub(super) fn drain(&mut self, index: usize) -> Verdict {
        while let Some(output) = self.nodes[index].replica.poll_output() {
            let node = &mut self.nodes[index];
            match output {
                Output::Send { to, message } => self.send(index, to, message)?,
                Output::Persist(batch) => node.writing = Some(batch),
                Output::Apply(entries) => self.apply(index, entries)?,
                Output::Install(meta) => {
                    node.state = State::of(&meta);
                    self.history.on_installed(id(index), &node.state)?;
                }
                Output::Load {
                    id, first, last, ..
                } => node.load(id, first, last),
                Output::LoadChunk { id, .. } => node.load_chunk(id),
                Output::StoreChunk { meta, bytes, .. } => node.store_chunk(meta, &bytes),
                Output::RoleChanged(role) => {
                    self.story
                        .landmark(0, || format!("node {} is {role:?}", id(index)));
                    node.fetched.clear();
                    if let Role::Leader { leadership, .. } = role {
                        self.history.on_leading(leadership);
                    }
                }
                Output::Confirmed { leadership, number } => {
                    let applied = node.state.slot;
                    self.history.on_confirmed(leadership, number, applied)?;
                }
                Output::Retired => node.is_retired = true,
                Output::Membership(_)
                | Output::Removed(_)
                | Output::Repaired(_)
                | Output::AskedToTakeOver(_)
                | Output::SlowDuringProbation(_)
                | Output::TakingOver(_) => {}
            }
        }
        Ok(())
    }

    /// Calls a replica as its driver would. A refusal is as good a step as any.
    fn act<T>(&mut self, node: usize, what: &str, call: impl FnOnce(&mut Replica) -> T) -> Verdict {
        self.story.step(0, || format!("node {} {what}", id(node)));
        call(&mut self.nodes[node].replica);
        self.history.on_step(&self.nodes[node].replica)?;
        self.drain(node)
    }

    fn send(&mut self, from: usize, to: NodeId, message: Message) -> Verdict {
        history::on_send(id(from), &message.body, &self.nodes[from].disk)?;
        // Pings only schedule campaigns, which the walk starts at will.
        if !matches!(message.body, Body::Ping(_) | Body::Pong(_)) {
            let to = to.0 as usize - 1;
            self.in_flight.push(Sent { from, to, message });
        }
        Ok(())
    }

    fn apply(&mut self, node: usize, entries: Vec<Entry>) -> Verdict {
        for entry in entries {
            if entry.slot > self.history.decided() {
                let membership = &self.nodes[node].state.membership;
                let disk_of = |member: &NodeId| &self.nodes[member.0 as usize - 1].disk;
                let disks = membership.members.iter().map(disk_of);
                history::on_decided(&entry, disks, membership.quorums)?;
            }
            let state = &mut self.nodes[node].state;
            state.apply(&entry);
            self.history.on_applied(id(node), entry, state)?;
        }
        Ok(())
    }

    fn next_payload(&mut self) -> Bytes {
        self.proposals += 1;
        Bytes::copy_from_slice(&self.proposals.to_le_bytes())
    }
}
