//! Node events, and the equivalent of a server's driver around a node's core.

use lockd_core::node::clients::ConnectionId;
use lockd_core::node::{Fatal, Work};
use lockd_protocol::NodeId;
use lockd_protocol::client::ClientFrame;
use lockd_protocol::planted;
use paxos::sim::Fault;
use paxos::store::LogStore as _;

use super::{World, snapshots};
use crate::event::{Event, FileWork};
use crate::invariants::{Verdict, Violation, same_state};
use crate::node::incarnation;

/// The delay from an input until the node processes it, in microseconds. Inputs that arrive
/// meanwhile are processed in the same batch.
const TURN_DELAY: u64 = 20;

/// Probabilities that a write in flight at a crash survives, and that it is torn.
const KEPT_OR_TORN: (f64, f64) = (0.3, 0.2);

impl World {
    pub(super) fn start_node(&mut self, node: usize) -> Verdict {
        if self.nodes[node].core.is_some() || self.nodes[node].gone {
            return Ok(());
        }
        self.story
            .landmark(self.now, || format!("node {node} starts"));
        planted::run_as(node as u64);
        let found = match snapshots::recover(&mut self.nodes[node].storage) {
            Ok(found) => found,
            Err(error) => return self.store_refuses(node, &error),
        };
        if let Err(rollback) = self.meet_peers(node) {
            return self.lose_node(node, &rollback);
        }
        let seed = self.dice.any();
        let mut seeds = self.members.clone();
        if seeds.len() == 1 {
            // A cell's only member may still need the node that it replaced, which its
            // configuration names.
            seeds.extend((0..self.nodes.len()).filter(|other| !self.nodes[*other].gone));
        }
        let seeds = seeds.iter().map(|node| paxos::NodeId(*node as u64 + 1));
        let seeds = seeds.collect();
        self.nodes[node].start(self.now, found, seeds, &self.plan, seed);
        self.scrub_soon(node);
        self.turn_soon(node);
        Ok(())
    }

    pub(super) fn crash_node(&mut self, node: usize, until: u64) {
        if self.nodes[node].core.take().is_none() {
            return;
        }
        self.story
            .landmark(self.now, || format!("node {node} crashes"));
        let mut power_lost = self.dice.per_mille(500);
        let it = &mut self.nodes[node];
        it.held.clear();
        it.paused_until = 0;
        it.leads = false;
        if let Some(batch) = it.writing.take() {
            match it.storage.interrupt(&mut self.dice, KEPT_OR_TORN, &batch) {
                Fault::LostWrite => self.coverage.hit("write to disk lost in a crash"),
                Fault::TornWrite => {
                    self.coverage.hit("write to disk torn by a crash");
                    power_lost = true;
                }
                _ => {}
            }
        }
        it.storage.close(power_lost);
        it.peers = it.storage.peers();
        self.break_streams_of_node(node);
        self.schedule(until, Event::NodeStarts { node });
    }

    pub(super) fn pause_node(&mut self, node: usize, until: u64) {
        if self.nodes[node].paused_until < until {
            self.nodes[node].paused_until = until;
            self.schedule(until, Event::NodeWakes { node });
        }
    }

    /// Resumes a paused node and delivers the events that arrived during the pause, randomly before
    /// or after the node's core next runs.
    pub(super) fn wake_node(&mut self, node: usize) -> Result<(), Violation> {
        if self.nodes[node].paused_until > self.now {
            return Ok(());
        }
        if self.nodes[node].core.is_some() && self.dice.per_mille(300) {
            self.turn(node)?;
        }
        for event in std::mem::take(&mut self.nodes[node].held) {
            self.at_node(event)?;
        }
        self.turn_soon(node);
        Ok(())
    }

    pub(super) fn heal_node(&mut self, node: usize) -> Result<(), Violation> {
        self.nodes[node].paused_until = 0;
        self.nodes[node].storage.heal();
        self.show_damage(node);
        self.start_node(node)?;
        if let Some(batch) = &self.nodes[node].writing {
            let (id, life) = (batch.id, self.nodes[node].life);
            self.after(1, Event::Persisted { node, life, id });
        }
        self.wake_node(node)
    }

    pub(super) fn turn_soon(&mut self, node: usize) {
        let it = &mut self.nodes[node];
        if !it.turn_due && it.core.is_some() {
            it.turn_due = true;
            let life = it.life;
            self.after(TURN_DELAY, Event::Turn { node, life });
        }
    }

    /// Delivers an event to a node, unless the node has restarted since.
    pub(super) fn at_node(&mut self, event: Event) -> Result<(), Violation> {
        let (node, life) = match &event {
            Event::Turn { node, life }
            | Event::Persisted { node, life, .. }
            | Event::Loaded { node, life, .. }
            | Event::Files { node, life, .. }
            | Event::Scrub { node, life }
            | Event::Timer { node, life } => (*node, *life),
            Event::Message { node, .. } => (*node, self.nodes[*node].life),
            Event::ToNode { stream, .. } | Event::Left { stream } => {
                let stream = &self.streams[*stream];
                (stream.node, stream.life)
            }
            _ => return Ok(()),
        };
        let it = &mut self.nodes[node];
        if it.life != life || it.core.is_none() {
            return Ok(());
        }
        if it.paused_until > self.now {
            it.held.push_back(event);
            return Ok(());
        }
        if let Event::Message { from, .. } = &event
            && self.nodes[*from].core.is_some()
        {
            // Ignore the result of the rollback check, because the sender's disk was already
            // checked when the sender started.
            let _ = self.hear_of_disk(node, *from);
        }
        let it = &mut self.nodes[node];
        let now = it.time(self.now);
        let Some(core) = &mut it.core else {
            return Ok(());
        };
        planted::run_as(node as u64);
        match event {
            Event::Turn { .. } => {
                it.turn_due = false;
                return self.turn(node);
            }
            Event::Timer { .. } => {
                if it.timer > self.now {
                    return Ok(());
                }
                it.timer = u64::MAX;
                return self.turn(node);
            }
            Event::Files { work, .. } => self.file_work_done(node, work)?,
            Event::Message { from, message, .. } => {
                core.peer_seen(NodeId(from as u64 + 1), incarnation(from));
                core.peer_message(now, NodeId(from as u64 + 1), message);
            }
            Event::Persisted { id, .. } => {
                // A disk write may have two completion events in the queue, because healing the
                // disk finishes it early.
                match it.writing.take() {
                    Some(batch) if batch.id == id => {
                        let store = it.storage.store();
                        match store.and_then(|store| store.write(&batch)) {
                            Ok(()) => core.persisted(now, id),
                            Err(error) => return self.disk_failed(node, &error),
                        }
                    }
                    other => it.writing = other,
                }
            }
            Event::Loaded { id, read, .. } => {
                if let Some(slot) = read.damaged {
                    self.coverage.hit("entry damaged");
                    core.damaged(now, slot);
                }
                core.loaded(now, id, read.entries);
            }
            Event::Scrub { .. } => self.scrub(node)?,
            Event::ToNode { stream, frame } => self.frame_at_node(stream, frame),
            Event::Left { stream } => core.client_left(self.streams[stream].connection),
            _ => {}
        }
        self.turn_soon(node);
        Ok(())
    }

    fn frame_at_node(&mut self, stream: usize, frame: ClientFrame) {
        let (node, connection) = (self.streams[stream].node, self.streams[stream].connection);
        self.streams[stream].packets += 1;
        if let ClientFrame::KeepAlive { session, number } = &frame {
            self.judge.expiry.on_received(self.now, *session, *number);
            if self.silenced == Some(*session) {
                self.last_heard = self.now;
            }
        }
        self.story
            .step(self.now, || format!("node {node} reads {frame:?}"));
        let now = self.nodes[node].time(self.now);
        if let Some(core) = &mut self.nodes[node].core {
            core.client_frame(now, connection, frame);
        }
    }

    fn turn(&mut self, node: usize) -> Result<(), Violation> {
        let it = &mut self.nodes[node];
        let now = it.time(self.now);
        let Some(core) = &mut it.core else {
            return Ok(());
        };
        planted::run_as(it.at as u64);
        let work = match core.turn(now) {
            Ok(work) => work,
            Err(Fatal::Removed { .. }) => {
                it.gone = true;
                self.coverage.hit("removed node ends");
                self.crash_node(node, self.now);
                return Ok(());
            }
            Err(fatal) => {
                let detail = format!("node {node} cannot go on: {fatal}");
                return Err(Violation::new(same_state::NAME, detail));
            }
        };
        self.judge.same_state.on_step(core.replica())?;
        let doubt = core.next_doubt().filter(|_| self.plan.notices_ends);
        let due = doubt.map_or(core.next_turn(), |doubt| doubt.min(core.next_turn()));
        let timer = it.clock.true_time(due.0).max(self.now + 1);
        let leads = core.is_established();
        let began = leads && !it.leads;
        it.leads = leads;
        let (life, set) = (it.life, it.timer > timer);
        if set {
            it.timer = timer;
            self.schedule(timer, Event::Timer { node, life });
        }
        if began {
            self.led_since = Some(self.now);
            self.coverage.hit("leadership");
            self.story
                .landmark(self.now, || format!("node {node} leads"));
        }
        self.carry_out(node, work)?;
        self.look_at_silenced()
    }

    fn carry_out(&mut self, node: usize, work: Work) -> Result<(), Violation> {
        let life = self.nodes[node].life;
        for batch in work.writes {
            let storage = &mut self.nodes[node].storage;
            let delay = storage.write_delay(&mut self.dice, self.now, self.plan.disk)
                + self.degradation.map_or(0, |it| it.of_disk(self.now, node));
            if let Some(meta) = &batch.snapshot {
                let (slot, restart) = (meta.slot, batch.restart);
                self.story.landmark(self.now, || {
                    format!("node {node} goes on from the snapshot of {slot} (restart {restart})")
                });
            }
            let id = batch.id;
            self.nodes[node].writing = Some(batch);
            self.after(delay, Event::Persisted { node, life, id });
        }
        for load in work.loads {
            let store = self.nodes[node].storage.store();
            let read = store.and_then(|store| store.read(load.first, load.last, load.bytes_max));
            let read = match read {
                Ok(read) => read,
                Err(error) => return self.disk_failed(node, &error),
            };
            let (id, delay) = (load.id, 1 + self.plan.disk / 10);
            let loaded = Event::Loaded {
                node,
                life,
                id,
                read,
            };
            self.after(delay, loaded);
        }
        for load in work.chunk_loads {
            self.order_file_work(node, FileWork::LoadChunk(load));
        }
        for chunk in work.chunks {
            self.order_file_work(node, FileWork::StoreChunk(chunk));
        }
        if let Some(order) = work.compact {
            self.order_file_work(node, FileWork::Compact(Box::new(order)));
        }
        if work.peers_changed {
            self.members_changed(node);
        }
        if let Some(leader) = work.doubtful_leader {
            self.ask_after(node, leader);
        }
        for (to, message) in work.messages {
            self.send_message(node, to.0 as usize - 1, message);
        }
        if !work.applied.is_empty() {
            let Some(core) = &self.nodes[node].core else {
                return Ok(());
            };
            let (now, name) = (self.now, node as u64);
            let news = self
                .judge
                .on_applied(now, name, &work.applied, core.state())?;
            self.take_news(&news)?;
        }
        // Sort for determinism: the connections come in hash table order.
        let mut connections: Vec<ConnectionId> = work.clients;
        connections.sort_unstable();
        for connection in connections {
            self.write_to_client(node, connection)?;
        }
        Ok(())
    }

    /// Tracks the newest membership that any node knows, with which clients are configured.
    fn members_changed(&mut self, node: usize) {
        let Some(core) = &self.nodes[node].core else {
            return;
        };
        let epoch = core.membership().epoch.0;
        if epoch > self.epoch {
            self.epoch = epoch;
            let members = core.members().keys();
            let members = members.map(|id| id.0 as usize - 1).collect();
            let before = std::mem::replace(&mut self.members, members);
            let none_stays = before.iter().all(|node| !self.members.contains(node));
            if none_stays {
                self.coverage.hit("only node replaced");
            }
            if before.len() == 2 && self.members.len() == 2 {
                self.coverage.hit("one of two nodes replaced");
            }
            if none_stays && self.healed_at.is_some() {
                // All members were replaced, so a disconnected client knows no node that could tell
                // it the new addresses. Simulate an operator who updates every client's
                // configuration.
                (0..self.clients.len()).for_each(|client| self.learn_members(client));
            }
            self.coverage.hit("membership changed");
            let members = &self.members;
            self.story
                .landmark(self.now, || format!("epoch {epoch}: nodes {members:?}"));
        }
    }

    fn send_message(&mut self, from: usize, to: usize, message: paxos::Message) {
        let faults = self.plan.links();
        let link = (from, to);
        let sent = self.now + self.degradation.map_or(0, |it| it.of_link(self.now, link));
        let arrivals = self
            .network
            .arrivals(&mut self.dice, &faults, sent, link, |_| {});
        let lost = if arrivals.times().is_empty() {
            " (lost)"
        } else {
            ""
        };
        self.story.step(self.now, || {
            format!("node {from} -> {to} {:?}{lost}", message.body)
        });
        for at in arrivals.times().iter().rev() {
            let message = message.clone();
            self.schedule(
                *at,
                Event::Message {
                    node: to,
                    from,
                    message,
                },
            );
        }
    }

    /// Probes the leader's machine, which reports a closed port unless the process runs.
    fn ask_after(&mut self, node: usize, leader: NodeId) {
        let ended = self.nodes[leader.0 as usize - 1].core.is_none();
        let now = self.nodes[node].time(self.now);
        if let Some(core) = &mut self.nodes[node].core
            && self.plan.notices_ends
            && ended
        {
            core.peer_ended(now, leader);
            self.coverage
                .hit("a leader's process was seen to have ended");
            self.turn_soon(node);
        }
    }

    /// Makes the leader hand over to a successor and stop.
    pub(super) fn hand_over(&mut self, until: u64) {
        let Some(leader) = self.leader() else {
            return;
        };
        let core = self.nodes[leader].core.as_ref();
        let successor = core.and_then(|core| core.successor(|_| true));
        if let Some(successor) = successor {
            let successor = successor.0 as usize - 1;
            let now = self.nodes[successor].time(self.now);
            let listens = self.nodes[successor].listens(self.now);
            if let Some(core) = &mut self.nodes[successor].core
                && listens
            {
                core.take_over(now, NodeId(leader as u64 + 1));
                self.turn_soon(successor);
            }
        }
        self.crash_node(leader, until);
    }

    /// Returns an established leader that is not paused, if any.
    pub(super) fn leader(&self) -> Option<usize> {
        let now = self.now;
        self.nodes
            .iter()
            .position(|node| node.leads && node.listens(now))
    }
}
