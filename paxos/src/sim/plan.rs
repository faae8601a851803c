//! The plan of a run, drawn from its seed. Each run draws its own kinds of faults and how strong
//! they are, so that together they cover combinations that no fixed mixture would ("swarm testing":
//! Groce, Zhang, Eide, Chen, Regehr, ISSTA 2012).

use crate::interface::Timing;
use crate::limits::Bounds;
use crate::sim::dice::Dice;
use crate::sim::fault::Fault;
use crate::sim::network::LinkFaults;

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) nodes: usize,
    pub(crate) timing: Timing,
    /// The replicas' limits in this run. Low limits cause split messages, full windows and reads
    /// from disk with little work.
    pub(crate) bounds: Bounds,
    /// How long the phase with faults lasts, microseconds.
    pub(crate) faulty_micros: u64,
    /// Mean time from one fault to the next, microseconds.
    pub(crate) fault_every_micros: u64,
    /// The relative frequency of each kind of fault, indexed by [`Fault`].
    pub(crate) weights: [u64; Fault::COUNT],
    pub(crate) links: LinkFaults,
    pub(crate) disk_micros: u64,
    /// Probability that a write which was in flight at a crash is on the disk all the same.
    pub(crate) kept: f64,
    /// Probability that a write in flight at a crash is torn.
    pub(crate) torn: f64,
    /// Probability that a machine loses power when its process ends.
    pub(crate) power_loss: f64,
    pub(crate) propose_every_micros: u64,
    pub(crate) proposals_at_once: u64,
    pub(crate) confirm_every_micros: u64,
    pub(crate) payload_bytes: u64,
    /// Probability that a driver takes more inputs before it drains the outputs.
    pub(crate) lazy_drain: f64,
    /// Whether this run uses quorums other than majorities.
    pub(crate) flexible_quorums: bool,
    /// A node takes a snapshot after so many slots; never if 0.
    pub(crate) snapshot_every: u64,
    /// The size of a simulated snapshot, in bytes. Large ones are sent in several chunks.
    pub(crate) snapshot_bytes: usize,
    /// How often a node scrubs a part of its disk for damage, in microseconds.
    pub(crate) scrub_every_micros: u64,
    /// Clocks run faster or slower than true time by at most this, parts per million.
    pub(crate) clock_rate_ppm: u64,
    /// Whether stores keep the marker files that detect a rollback, and backups are copied over
    /// newer files as a fault.
    pub(crate) marks: bool,
    /// Whether nodes remember the state of their peers' disks, and whole disks are rolled back as a
    /// fault.
    pub(crate) remembers: bool,
    /// Probability that a disk read on behalf of a peer fails, in a way that the node can recover
    /// from alone.
    pub(crate) failed_reads: f64,
    /// Whether half of all new leaders are cut off and paused at the moment of their election.
    pub(crate) brief_leaders: bool,
}

impl Plan {
    pub(super) fn draw(dice: &mut Dice, nodes: Option<usize>) -> Plan {
        let timing = draw_timing(dice);
        let Timing {
            heartbeat_micros,
            leader_timeout_micros,
            ..
        } = timing;
        let snapshot_bytes = dice.pick(&[8, 8, 500, 150_000]);
        let snapshot_every = match snapshot_bytes {
            // Take large snapshots rarely: a real server takes none while its log is much shorter
            // than its last snapshot.
            150_000 => dice.pick(&[100, 500]),
            _ => dice.pick(&[0, 20, 100, 100, 500]),
        };
        let delay_micros = dice.pick(&[
            50,
            heartbeat_micros / 100,
            heartbeat_micros / 20,
            heartbeat_micros / 3,
        ]);
        Plan {
            nodes: nodes.unwrap_or_else(|| dice.pick(&[3, 3, 3, 4, 5])),
            timing,
            bounds: draw_bounds(dice),
            faulty_micros: leader_timeout_micros * dice.between(40, 120),
            fault_every_micros: leader_timeout_micros * dice.between(1, 10) / 2,
            weights: draw_weights(dice),
            links: LinkFaults {
                loss: sometimes(dice, 0, 300),
                duplication: sometimes(dice, 0, 200),
                reordering: dice.chance(0.5),
                delay_micros,
                late: sometimes(dice, 0, 100),
                // A late message may be delayed long enough for its receiver to become the leader
                // again meanwhile.
                late_micros: dice.pick(&[100 * delay_micros, 5 * leader_timeout_micros]),
            },
            disk_micros: dice.pick(&[
                100,
                heartbeat_micros / 50,
                heartbeat_micros / 10,
                heartbeat_micros,
            ]),
            kept: dice.pick(&[0.0, 0.3, 0.3, 1.0]),
            torn: sometimes(dice, 300, 700),
            power_loss: dice.pick(&[0.0, 0.5, 1.0]),
            propose_every_micros: heartbeat_micros / dice.pick(&[1, 3, 10]),
            proposals_at_once: dice.pick(&[1, 1, 5, 20]),
            confirm_every_micros: heartbeat_micros / dice.pick(&[1, 3, 10]),
            payload_bytes: dice.pick(&[0, 20, 200]),
            lazy_drain: sometimes(dice, 300, 300),
            flexible_quorums: dice.chance(0.3),
            snapshot_every,
            snapshot_bytes,
            scrub_every_micros: leader_timeout_micros * dice.pick(&[1, 3]),
            clock_rate_ppm: dice.pick(&[0, 100, 10_000]),
            marks: false,
            remembers: false,
            failed_reads: 0.0,
            brief_leaders: false,
        }
    }

    /// The kinds of faults that are chosen separately from the others, because they need dedicated
    /// runs or were added later.
    const DRAWN_APART: [Fault; 4] = [
        Fault::RestoredDisk,
        Fault::DiskRollback,
        Fault::HandOver,
        Fault::TakenForEnded,
    ];

    /// Enables extra faults for some seeds: old files restored over a store; disks rolled back as a
    /// whole; and leaders that are cut off at their election, hand over, are taken for dead, or
    /// delay entries to followers that the quorum does not need.
    pub(super) fn draw_marks(&mut self, seed: u64) {
        if seed % 4 == 3 {
            self.timing.batch_micros = self.timing.heartbeat_micros / (2 + seed % 9);
        }
        self.timing.calm_micros = self.timing.timeouts(seed % 4 * 5);
        self.brief_leaders = seed % 5 == 2;
        if self.brief_leaders {
            self.bounds.message_entries_bytes = 100;
        }
        self.marks = seed % 7 == 6;
        if self.marks {
            self.weights[Fault::RestoredDisk as usize] = 4;
        }
        self.remembers = seed % 11 == 9 && !self.marks;
        if self.remembers {
            self.weights[Fault::DiskRollback as usize] = 4;
        }
        if seed % 23 == 21 {
            // Damage snapshots often and scrub quickly; otherwise a newer snapshot nearly always
            // replaces a damaged one before it is read.
            self.weights[Fault::DamagedSnapshot as usize] = 100;
            self.snapshot_every = 500;
            self.scrub_every_micros = self.timing.heartbeat_micros / 4;
        }
        if seed % 11 == 6 {
            self.weights[Fault::HandOver as usize] = 4;
            self.weights[Fault::TakenForEnded as usize] = 4;
        }
    }

    /// Returns the initial number of nodes if this seed simulates a cell of one or two; otherwise
    /// `None`.
    pub(super) fn small_cell(seed: u64) -> Option<usize> {
        match seed % 13 {
            size @ (1 | 2) => Some(size as usize),
            _ => None,
        }
    }

    /// Plans a run in which a cell of one or two nodes grows. A new node then has hardly any choice
    /// of peers, so it must recover from a failed request to its only one.
    pub(super) fn draw_growth(&mut self) {
        if self.nodes <= 2 {
            self.weights[Fault::AddMember as usize] = 2;
            self.failed_reads = 0.3;
        }
    }

    /// Builds the plan of a run without faults, which is the same for every seed except for random
    /// delays.
    pub(super) fn calm(nodes: usize) -> Plan {
        let timing = Timing {
            heartbeat_micros: 20_000,
            leader_timeout_micros: 100_000,
            calm_micros: 0,
            round_micros: 40_000,
            jitter_micros: 40_000,
            disk_timeout_micros: 200_000,
            batch_micros: 0,
        };
        Plan {
            nodes,
            timing,
            bounds: Bounds::default(),
            faulty_micros: u64::MAX,
            fault_every_micros: u64::MAX,
            weights: [0; Fault::COUNT],
            links: LinkFaults {
                delay_micros: 500,
                ..LinkFaults::default()
            },
            disk_micros: 1_000,
            kept: 0.0,
            torn: 0.0,
            power_loss: 0.0,
            propose_every_micros: 5_000,
            proposals_at_once: 2,
            confirm_every_micros: 20_000,
            payload_bytes: 20,
            lazy_drain: 0.0,
            flexible_quorums: false,
            snapshot_every: 0,
            snapshot_bytes: 8,
            scrub_every_micros: 10_000_000,
            clock_rate_ppm: 0,
            marks: false,
            remembers: false,
            failed_reads: 0.0,
            brief_leaders: false,
        }
    }
}

/// Draws a probability between `low` and `high` thousandths, or 0 in half of the cases.
fn sometimes(dice: &mut Dice, low: u64, high: u64) -> f64 {
    let value = dice.between(low, high) as f64 / 1000.0;
    if dice.chance(0.5) { value } else { 0.0 }
}

/// Draws which kinds of faults occur in this run, and their relative frequencies.
fn draw_weights(dice: &mut Dice) -> [u64; Fault::COUNT] {
    // Some runs have a few kinds of faults, some have nearly all.
    let share = dice.pick(&[0.1, 0.3, 0.3, 0.8]);
    let mut weights = [0; Fault::COUNT];
    for fault in Fault::ALL.iter().filter(|fault| fault.is_timed()) {
        if Plan::DRAWN_APART.contains(fault) {
            continue;
        }
        if dice.chance(share) {
            weights[*fault as usize] = dice.pick(&[1, 2, 8]);
        }
    }
    weights
}

fn draw_timing(dice: &mut Dice) -> Timing {
    // Draw the heartbeat interval around that of a real server, which is 50 ms.
    let heartbeat_micros = dice.pick(&[20_000, 50_000, 50_000, 100_000]);
    Timing {
        heartbeat_micros,
        leader_timeout_micros: heartbeat_micros * dice.between(4, 10),
        calm_micros: 0,
        round_micros: heartbeat_micros * dice.between(1, 4),
        jitter_micros: heartbeat_micros * dice.between(1, 4),
        disk_timeout_micros: dice.pick(&[200_000, 1_000_000]),
        batch_micros: 0,
    }
}

fn draw_bounds(dice: &mut Dice) -> Bounds {
    // Keep few entries before a snapshot: logs that are never compacted would only make restarts
    // slow.
    let tail_slots = dice.pick(&[0, 10, 100, 500]);
    let log_slots = tail_slots + dice.pick(&[0, 20, 1_000]);
    let cut = Bounds {
        tail_slots,
        log_slots,
        ..Bounds::default()
    };
    if dice.chance(0.4) {
        return cut;
    }
    Bounds {
        message_entries_bytes: dice.pick(&[100, 300, 2_000]),
        window_slots: dice.pick(&[4, 20, 200]),
        tail_cache_entries: dice.pick(&[0, 10, 100]),
        ..cut
    }
}
