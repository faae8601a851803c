//! Faults of nodes' disks.
//!
//! A disk is damaged only while all members' disks are intact and no membership change is in
//! progress: consensus promises nothing beyond that. A node that can no longer trust its disk is
//! replaced.

use std::fmt::Display;

use lockd_protocol::planted::{Planted, has};
use paxos::sim::Fault;
use paxos::store::StoreError;
use paxos::{NodeId, PeerMemory, Rollback};

use super::World;
use crate::event::Event;
use crate::invariants::{Verdict, Violation};

const INVARIANT: &str = "an intact disk keeps what was written";

/// Bytes of a store that a scrub reads at once.
const SCRUB_BYTES: usize = 256 * 1024;

impl World {
    fn may_damage(&self, node: usize) -> bool {
        let whole = |member: &usize| {
            let it = &self.nodes[*member];
            let core = it.core.as_ref().filter(|_| !it.storage.is_doubtful());
            core.is_some_and(|core| core.membership().epoch.0 == self.epoch)
        };
        let settled = self.ended_epoch < self.epoch;
        settled && self.members.contains(&node) && self.members.iter().all(whole)
    }

    /// Corrupts a node's disk, while the node runs or while it is down.
    pub(super) fn damage_disk(&mut self, node: usize, until: u64) {
        if !self.may_damage(node) {
            return;
        }
        let fault = self.dice.pick(&[
            Fault::FlippedLog,
            Fault::FlippedOther,
            Fault::UnreadableSector,
            Fault::DamagedSnapshot,
        ]);
        if fault == Fault::FlippedOther || self.dice.per_mille(500) {
            self.crash_node(node, until);
        }
        self.story
            .landmark(self.now, || format!("node {node}: {}", fault.words()));
        // Flip many bits in a snapshot, because most of a simulated snapshot's file is padding.
        let bits = match fault {
            Fault::DamagedSnapshot => 30,
            _ => 1,
        };
        for _ in 0..bits {
            self.nodes[node].storage.rot(&mut self.dice, fault);
        }
        self.scrub_soon(node);
    }

    /// Makes an upcoming disk operation fail, which stops the node.
    pub(super) fn fail_disk(&mut self, node: usize) {
        let fault = self.dice.pick(&[
            Fault::ShortWrite,
            Fault::WriteError,
            Fault::SyncError,
            Fault::DiskFull,
        ]);
        self.story
            .landmark(self.now, || format!("node {node}: {}", fault.words()));
        self.nodes[node].storage.fail_soon(&mut self.dice, fault);
    }

    /// Schedules a scrub if the disk may be damaged. Scrubs repeat until the disk is intact.
    pub(super) fn scrub_soon(&mut self, node: usize) {
        let it = &self.nodes[node];
        if it.core.is_some() && it.storage.is_doubtful() {
            let life = it.life;
            let delay = self.dice.around(self.plan.timing.leader_timeout_micros);
            self.after(delay, Event::Scrub { node, life });
        }
    }

    pub(super) fn scrub(&mut self, node: usize) -> Verdict {
        let it = &mut self.nodes[node];
        let now = it.time(self.now);
        let found = match it.storage.scrub(SCRUB_BYTES, true) {
            Ok(found) => found,
            Err(error) => return self.disk_failed(node, &error),
        };
        let Some(core) = &mut it.core else {
            return Ok(());
        };
        for slot in &found.damaged {
            self.coverage.hit("entry damaged");
            core.damaged(now, *slot);
        }
        if found.snapshot_damaged {
            self.coverage.hit("snapshot damaged");
            core.snapshot_damaged();
        }
        if !it.storage.is_doubtful() {
            let repaired = core.metrics(now).status.repaired;
            self.coverage.add("damaged entry repaired", repaired);
        } else if found.complete {
            self.show_damage(node);
        }
        self.scrub_soon(node);
        Ok(())
    }

    /// Restarts the machine if its disk has damage that a running node would never read.
    pub(super) fn show_damage(&mut self, node: usize) {
        if self.nodes[node].storage.is_hidden() {
            self.crash_node(node, self.now);
            self.nodes[node].storage.close(true);
        }
    }

    /// Stops a node whose disk failed.
    pub(super) fn disk_failed(&mut self, node: usize, error: &StoreError) -> Verdict {
        self.story
            .landmark(self.now, || format!("node {node}'s disk fails: {error}"));
        if !self.nodes[node].storage.explains(error) {
            return Err(Violation::new(INVARIANT, format!("node {node}: {error}")));
        }
        self.coverage.hit("disk failed under a running node");
        let until = self.now + self.dice.around(self.plan.timing.leader_timeout_micros);
        self.crash_node(node, until);
        // Only a restart of the machine reveals which writes really reached the disk.
        self.nodes[node].storage.close(true);
        Ok(())
    }

    /// Handles a store that does not open: retries after an I/O error, and otherwise retires the
    /// node.
    pub(super) fn store_refuses(&mut self, node: usize, error: &StoreError) -> Verdict {
        let storage = &mut self.nodes[node].storage;
        let fails = matches!(error, StoreError::Io { .. } | StoreError::Full { .. });
        if !fails || !storage.explains(error) {
            return self.lose_node(node, error);
        }
        storage.close(true);
        let until = self.now + self.dice.around(self.plan.timing.leader_timeout_micros);
        self.schedule(until, Event::NodeStarts { node });
        Ok(())
    }

    /// Retires a node that cannot start because its disk cannot be trusted.
    pub(super) fn lose_node(&mut self, node: usize, reason: &dyn Display) -> Verdict {
        self.story
            .landmark(self.now, || format!("node {node} cannot start: {reason}"));
        let it = &mut self.nodes[node];
        if !it.storage.is_doubtful() {
            return Err(Violation::new(INVARIANT, format!("node {node}: {reason}")));
        }
        it.storage.close(false);
        it.gone = true;
        self.coverage.hit("node lost with its disk");
        self.after(1, Event::ReplaceLost);
        Ok(())
    }

    /// Rolls a whole disk back, provided that every other member remembers its later state. On its
    /// own, the disk looks intact.
    pub(super) fn roll_disk_back(&mut self, node: usize, until: u64) {
        for it in &self.nodes {
            // Ignore write errors: a peer that cannot persist its record of other nodes' disks
            // simply forgets it.
            let _ = it
                .storage
                .store()
                .and_then(|store| store.remember(&it.peers));
        }
        if !self.may_damage(node) || !self.nodes[node].storage.has_backup(&mut self.dice) {
            return;
        }
        let others = self.members.iter().filter(|member| **member != node);
        let mut memories = others.map(|member| self.nodes[*member].storage.peers());
        let is_newer = |memory: PeerMemory| self.nodes[node].storage.was_further(&memory);
        if memories.all(is_newer) {
            self.crash_node(node, until);
            self.nodes[node].storage.roll_back();
            self.coverage.hit("disk set back");
        }
    }

    /// Lets the peers compare a starting node's disk with the progress that they remember of it,
    /// before the node's vote counts.
    pub(super) fn meet_peers(&mut self, node: usize) -> Result<(), Rollback> {
        let met = (0..self.nodes.len()).try_for_each(|peer| self.hear_of_disk(peer, node));
        met.or_else(|rollback| match has(Planted::SetBackDiskVotes) {
            true => Ok(()),
            false => Err(rollback),
        })
    }

    /// Reports the progress of a peer's disk to a node.
    pub(super) fn hear_of_disk(&mut self, node: usize, peer: usize) -> Result<(), Rollback> {
        let it = &self.nodes[peer];
        // If the peer is about to start, count that start too: the peer's start counter has not
        // been incremented yet.
        let life = it.life + u64::from(it.core.is_none());
        match it.storage.mark(life).filter(|_| peer != node) {
            Some(mark) => {
                let peers = &mut self.nodes[node].peers;
                peers.meet(NodeId(peer as u64 + 1), &mark)
            }
            None => Ok(()),
        }
    }
}
