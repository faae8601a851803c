//! Injects disk faults. `fault.rs` limits how many disks may be damaged, and when.

use crate::sim::cluster::Cluster;
use crate::sim::coverage::Branch;
use crate::sim::disk::DiskFault;
use crate::sim::event::Event;
use crate::sim::fault::Fault;
use crate::sim::invariants::Violation;
use crate::store::marker;

/// The number of writes that must follow a lost write before the store can detect the loss.
const NOTICED_AFTER: u32 = 4;

impl Cluster {
    /// Damages a node's disk, if the limit on damaged disks allows it. Returns whether it did.
    pub(super) fn damage(
        &mut self,
        fault: Fault,
        node: usize,
        until: u64,
    ) -> Result<bool, Violation> {
        if !self.may_damage(node) || self.nodes[node].replica.is_none() {
            return Ok(false);
        }
        match fault {
            Fault::LyingDisk | Fault::MisdirectedWrite => {
                let kind = if fault == Fault::LyingDisk {
                    DiskFault::LostWrite
                } else {
                    DiskFault::MisdirectedWrite
                };
                let storage = &mut self.nodes[node].storage;
                storage.doubt();
                storage.unnoticed = Some(NOTICED_AFTER);
                storage.hidden = true;
                storage.files.inject(kind, 0);
                return Ok(true);
            }
            Fault::UnreadableSector | Fault::FlippedLog | Fault::DamagedSnapshot
                if self.dice.chance(0.5) =>
            {
                // Damage the disk while the process runs; it finds the damage when it reads that
                // place.
                return Ok(self.nodes[node].storage.rot(&mut self.dice, fault));
            }
            _ => {}
        }
        let sets_back = [Fault::CopiedDisk, Fault::RestoredDisk, Fault::DiskRollback];
        if sets_back.contains(&fault) && !self.has_old_backup(node, fault) {
            return Ok(false);
        }
        self.crash(node, until)?;
        self.nodes[node].storage.doubt();
        match fault {
            Fault::WipedDisk => {
                let seed = self.dice.any();
                self.nodes[node].storage.files = crate::sim::files::SimFiles::new(seed);
            }
            Fault::CopiedDisk | Fault::RestoredDisk | Fault::DiskRollback => {
                let storage = &mut self.nodes[node].storage;
                match storage.backup.take() {
                    Some((backup, seed)) if fault == Fault::CopiedDisk => {
                        storage.files = backup.restored_copy(seed);
                    }
                    Some((backup, _)) if fault == Fault::DiskRollback => storage.files = backup,
                    Some((backup, _)) => storage.files.restore(&backup),
                    None => {}
                }
            }
            _ => return Ok(self.nodes[node].storage.rot(&mut self.dice, fault)),
        }
        Ok(true)
    }

    /// Whether a backup exists that can replace the disk. A backup must be old when it is restored,
    /// so if there is none, one is made for later.
    fn has_old_backup(&mut self, node: usize, fault: Fault) -> bool {
        let storage = &mut self.nodes[node].storage;
        if !storage.has_backup(&mut self.dice) {
            return false;
        }
        let Some((backup, _)) = &storage.backup else {
            return false;
        };
        match fault {
            // The store detects a backup copied over its files only if its marker file was
            // rewritten since that backup, and no disk fault has destroyed the backup's marker.
            // Without a marker only peers notice, as with `DiskRollback`.
            Fault::RestoredDisk => {
                !storage.files.has_same_file(backup, "marker")
                    && marker::is_usable(backup, storage.identity.incarnation)
            }
            Fault::DiskRollback => self.peers_remember_more(node),
            _ => true,
        }
    }

    /// Crashes a node that is receiving a snapshot. Returns whether there was one.
    pub(super) fn interrupt_transfer(&mut self, until: u64) -> Result<bool, Violation> {
        let receives = |node: &crate::sim::node::Node| {
            node.replica.is_some() && node.storage.incoming.is_some()
        };
        let Some(node) = self.nodes.iter().position(receives) else {
            return Ok(false);
        };
        self.crash(node, until)?;
        Ok(true)
    }

    pub(super) fn crash(&mut self, node: usize, until: u64) -> Result<(), Violation> {
        if self.nodes[node].replica.is_none() {
            return Ok(());
        }
        self.report.crashes += 1;
        let id = self.nodes[node].id;
        self.story
            .landmark(self.now, || format!("node {id} crashes"));
        self.nodes[node].questions.clear();
        let mut power_lost = self.dice.chance(self.plan.power_loss);
        if let Some(machine) = self.nodes[node].snapshotting.take()
            && self.dice.chance(0.3)
        {
            // Leave a partly written snapshot behind.
            self.nodes[node].storage.files.stop_after(2);
            let _ = self.write_snapshot(node, &machine);
            power_lost = true;
        }
        if let Some(batch) = self.nodes[node].crash() {
            let odds = (self.plan.kept, self.plan.torn);
            let storage = &mut self.nodes[node].storage;
            let frames = storage.frames();
            let fault = storage.interrupt(&mut self.dice, odds, &batch);
            self.report.coverage.fault(fault);
            power_lost |= fault == Fault::TornWrite;
            match fault {
                Fault::LostWrite => self.report.coverage.branch(Branch::LostAtCrash),
                _ => self.nodes[node].torn = Some((batch, frames)),
            }
        }
        if power_lost {
            self.report.coverage.fault(Fault::LostPower);
        }
        let storage = &mut self.nodes[node].storage;
        storage.close(power_lost);
        if storage.unnoticed.take().is_some_and(|left| left > 0) {
            self.story
                .landmark(self.now, || format!("node {id} lost a write for good"));
            self.retire(node);
        }
        self.schedule(until, Event::Restart { node });
        Ok(())
    }
}
