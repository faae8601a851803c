//! Startup of a simulated node. The recovered state is compared with the state written, and a store
//! may refuse to open only if its disk suffered a fault.

use std::fmt::Display;

use crate::interface::Config;
use crate::planted::Planted;
use crate::replica::Replica;
use crate::sim::cluster::Cluster;
use crate::sim::coverage::{Branch, Check};
use crate::sim::event::Event;
use crate::sim::invariants::Violation;
use crate::sim::machine::Machine;
use crate::sim::observe;
use crate::sim::operator::identity;
use crate::sim::storage::{Storage, Store};
use crate::store::{LogStore, StoreError};
use crate::stored::Recovered;
use crate::types::{NodeId, Slot};

impl Cluster {
    pub(super) fn start(&mut self, node: usize) -> Result<(), Violation> {
        if self.nodes[node].gone {
            return Ok(());
        }
        let id = self.nodes[node].id;
        self.story
            .landmark(self.now, || format!("node {id} starts"));
        let opened = self.nodes[node].storage.open(self.plan.marks);
        let opened = opened.or_else(|error| self.start_all_the_same(node, error));
        let recovered = match opened {
            Ok(recovered) => recovered,
            Err(error) => return self.refused(node, &error),
        };
        if self.plan.remembers
            && let Err(rollback) = self.meet_peers(node)
        {
            return self.kept_out(node, &rollback);
        }
        self.check_recovered(node, &recovered)?;
        self.invariants.on_start(id, &recovered)?;
        if self.nodes[node].boot > 0 {
            observe::restart(&mut self.report.coverage, &recovered);
        }
        let machine = match self.replay(node, &recovered) {
            Ok(machine) => machine,
            Err(error) => return self.refused(node, &error),
        };
        self.invariants
            .on_replayed(id, machine.applied, machine.hash)?;
        self.nodes[node].machine = machine;
        self.boot(node, recovered)
    }

    fn boot(&mut self, node: usize, mut recovered: Recovered) -> Result<(), Violation> {
        let id = self.nodes[node].id;
        let mut newest = self.invariants.epochs.newest().members.clone();
        if newest.len() == 1 {
            // A cell's only member may still need the node that it replaced, so its configuration
            // names the other nodes too.
            let others = self.nodes.iter().filter(|other| !other.gone);
            newest.extend(others.map(|other| other.id));
        }
        let config = Config {
            node: id,
            seeds: newest,
            timing: self.plan.timing,
            seed: self.dice.any(),
        };
        if self.options.planted == Some(Planted::DamageHidden) {
            recovered.claimed = Slot(recovered.decided.0 + recovered.entries.len() as u64);
        }
        if self.options.planted == Some(Planted::AcceptWithoutPromise) {
            // Raise the recovered promise, or the replica would detect the planted bug by itself
            // and refuse to start.
            recovered.promised = recovered.promised.max(recovered.accepted);
        }
        let local = self.nodes[node].clock.local(self.now);
        let mut replica = match Replica::new(config, recovered, local) {
            Ok(replica) => replica,
            Err(error) => {
                let detail = format!("node {id} does not start: {error}");
                return Err(Violation::of(Check::Store, detail));
            }
        };
        if replica.status().membership.has_removed(id) {
            self.report.coverage.branch(Branch::RemovedStarted);
        }
        replica.tighten(self.plan.bounds);
        let this = &mut self.nodes[node];
        this.boot += 1;
        this.role = crate::interface::Role::Follower { leader: None };
        this.replica = Some(replica);
        let boot = this.boot;
        let every = self.plan.scrub_every_micros;
        self.schedule(self.now + every, Event::Scrub { node, boot });
        if self.plan.marks || self.plan.remembers {
            self.schedule(self.now + every / 2, Event::Mark { node, boot });
        }
        self.set_timer(node);
        Ok(())
    }

    /// Starts a node from a wiped disk or an old copy, if the planted bug that allows this is
    /// enabled.
    fn start_all_the_same(
        &mut self,
        node: usize,
        error: StoreError,
    ) -> Result<Recovered, StoreError> {
        let this = &mut self.nodes[node];
        match (self.options.planted, &error) {
            (Some(Planted::WipedDiskVotes), StoreError::Missing { .. }) => {
                let seed = self.dice.any();
                let fresh = Storage::create(identity(this.id, seed), seed, &this.founding)?;
                this.storage.files = fresh.files;
            }
            (Some(Planted::CopiedDiskVotes), StoreError::Copied { .. }) => {
                Store::adopt_in(&this.storage.files)?;
            }
            _ => return Err(error),
        }
        this.storage.open(self.plan.marks)
    }

    /// Rebuilds the state machine from the disk, as a driver does.
    fn replay(&self, node: usize, recovered: &Recovered) -> Result<Machine, StoreError> {
        let this = &self.nodes[node];
        let mut machine = match &recovered.snapshot {
            Some(meta) => self.read_snapshot(node, meta)?,
            None => Machine::new(this.founding.clone()),
        };
        let store = this.storage.store()?;
        let first = machine.applied.next();
        if first <= recovered.decided {
            let read = store.read(first, recovered.decided, usize::MAX)?;
            read.entries.iter().for_each(|entry| machine.apply(entry));
        }
        if machine.applied == recovered.decided {
            Ok(machine)
        } else {
            Err(StoreError::Damaged { what: "log" })
        }
    }

    /// Checks that a store recovered the state written to it. A write that a crash interrupted may
    /// or may not be included.
    fn check_recovered(&mut self, node: usize, recovered: &Recovered) -> Result<(), Violation> {
        let torn = self.nodes[node].torn.take();
        self.invariants.coverage.check(Check::Store);
        let differs = self.nodes[node].shadow.differs_from(recovered);
        let mut or_else = String::new();
        if let (Some(_), Some((batch, frames_before))) = (&differs, torn) {
            let storage = &self.nodes[node].storage;
            let mut after = self.nodes[node].shadow.clone();
            after.write(&batch);
            let there = match after.differs_from(recovered) {
                None => true,
                // A damaged store differs from both states, and a write may change nothing but an
                // entry behind the damage. So only the number of frames tells the two apart.
                Some(_) if storage.doubtful => storage.frames() > frames_before,
                Some(how) => {
                    or_else = format!("; with the last write: {how}");
                    false
                }
            };
            if there {
                self.report.coverage.branch(Branch::KeptAtCrash);
                self.note_durable(node, &batch)?;
            }
        }
        match self.nodes[node].shadow.differs_from(recovered) {
            Some(how) if !self.nodes[node].storage.doubtful => {
                let id = self.nodes[node].id;
                let detail = format!("node {id}: {how}{or_else}");
                Err(Violation::of(Check::Store, detail))
            }
            Some(_) => {
                self.report.coverage.branch(Branch::RestartedDamaged);
                self.nodes[node].shadow.lose_to(recovered);
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Handles a store that refuses to open, which is correct only after a disk fault.
    fn refused(&mut self, node: usize, error: &StoreError) -> Result<(), Violation> {
        let id: NodeId = self.nodes[node].id;
        let io = matches!(error, StoreError::Io { .. } | StoreError::Full { .. });
        if io && self.nodes[node].storage.may_fail {
            self.story
                .landmark(self.now, || format!("node {id} cannot start: {error}"));
            return self.disk_failed(node, error);
        }
        self.kept_out(node, error)
    }

    /// Records that a node cannot start and must be replaced.
    fn kept_out(&mut self, node: usize, error: &dyn Display) -> Result<(), Violation> {
        let id = self.nodes[node].id;
        self.story
            .landmark(self.now, || format!("node {id} cannot start: {error}"));
        if !self.nodes[node].storage.doubtful {
            let detail = format!("node {id} cannot start from an intact disk: {error}");
            return Err(Violation::of(Check::Store, detail));
        }
        self.report.coverage.branch(Branch::Refused);
        self.retire(node);
        Ok(())
    }

    /// Ends a removed node for good, once no peer needs its data.
    pub(super) fn retire(&mut self, node: usize) {
        self.nodes[node].crash();
        self.nodes[node].storage.close(false);
        self.nodes[node].gone = true;
    }
}
