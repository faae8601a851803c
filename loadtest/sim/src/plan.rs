//! The plan of a run, drawn from its seed. Each run has its own rates of faults, so that together
//! they cover combinations that no fixed mixture would ("swarm testing": Groce et al., ISSTA 2012).

use lockd_core::node::compaction::CompactionBounds;
use lockd_core::node::history::HistoryBounds;
use lockd_protocol::elapsed::Side;
use paxos::Timing;
use paxos::limits::{Bounds, MESSAGE_ENTRIES_BYTES_MAX, WINDOW_SLOTS_MAX};
use paxos::sim::{Dice, LinkFaults};

use super::clock::Clock;
use super::fault::Kind;

const MS: u64 = 1_000;

/// The random parameters of one simulation run. Times are in microseconds, probabilities per mille.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) nodes: usize,
    pub(super) users: usize,
    pub(super) gateways: usize,
    /// The number of tasks of each simulated user, which share that user's session.
    pub(super) tasks: usize,
    pub(super) locks: u64,
    pub(super) ttl_ms: u64,
    pub(super) timing: Timing,
    /// Length of the fault phase.
    pub(super) faulty: u64,
    /// The mean time from one fault to the next, or 0 for no faults.
    pub(super) fault_every: u64,
    /// How often each kind of fault is chosen, by [`Kind`].
    pub(super) weights: [u64; Kind::COUNT],
    /// The interval at which the leader is cut off from its peers, or 0 for never.
    pub(super) flap_every: u64,
    pub(super) loss: u64,
    pub(super) duplication: u64,
    pub(super) reordering: bool,
    /// Probability that a message between nodes arrives up to three TTLs late.
    pub(super) late: u64,
    /// Probability that a frame stalls a client's stream for up to two TTLs.
    pub(super) stream_late: u64,
    pub(super) delay: u64,
    pub(super) disk: u64,
    /// Clock rate error, parts per million: exact with `rate_extreme`, otherwise a maximum.
    pub(super) rate_ppm: i64,
    pub(super) rate_extreme: bool,
    /// The mean times for which a user's task pauses between acquisitions, and holds a lock.
    pub(super) rest: u64,
    pub(super) hold: u64,
    /// The mean delay between checking that a lock is held and writing, and the probability of a
    /// much longer delay.
    pub(super) think: u64,
    pub(super) think_long: u64,
    /// Probabilities that a task requests tickets, writes, or takes a second lock.
    pub(super) tickets: u64,
    pub(super) writes: u64,
    pub(super) two_locks: u64,
    /// The probabilities that an acquisition is for something other than one exclusive lock, has an
    /// owner, skips the queue, or has a lock delay.
    pub(super) kinds: u64,
    pub(super) owned: u64,
    pub(super) barges: u64,
    pub(super) delays: u64,
    pub(super) downgrades: u64,
    pub(super) breaks: u64,
    pub(super) breaks_at_once: u64,
    pub(super) gives_up: u64,
    pub(super) careless: u64,
    pub(super) pipelines: u64,
    pub(super) asks: u64,
    pub(super) closes: u64,
    /// How long a transaction takes; some take much longer.
    pub(super) transaction: u64,
    /// The Paxos replica's limits. With tight limits, a small load already causes snapshots, full
    /// send windows and disk reads.
    pub(super) bounds: Bounds,
    /// The thresholds at which a node makes a snapshot.
    pub(super) compaction: CompactionBounds,
    /// How long a gateway's commit in the database stays unflushed, so that a crash can lose it.
    pub(super) flush: u64,
    /// The number of watches that each simulated user has.
    pub(super) watches: usize,
    /// Probability that a holder sets metadata.
    pub(super) notes: u64,
    /// Bounds on the nodes' watch history.
    pub(super) history: HistoryBounds,
    /// Whether nodes can ask if a leader's process still runs.
    pub(super) notices_ends: bool,
    /// The probability that a client is cut off just when the leader has acknowledged its renewal.
    pub(super) renewal_cuts: u64,
    /// Whether the run ends with a leader that alone is slow.
    pub(super) slow_leader: bool,
}

/// Returns the weight with which each kind of fault is chosen.
fn weigh(mut weight: impl FnMut(Kind) -> u64) -> [u64; Kind::COUNT] {
    let mut weights = [0; Kind::COUNT];
    for kind in Kind::ALL {
        weights[*kind as usize] = weight(*kind);
    }
    weights
}

impl Plan {
    pub(super) fn draw(dice: &mut Dice) -> Plan {
        let sometimes = |dice: &mut Dice, most: u64| match dice.below(2) {
            0 => 0,
            _ => dice.below(most) + 1,
        };
        let ttl_ms = dice.pick(&[500, 1_000, 1_000, 2_000, 2_000, 5_000, 10_000]);
        let ttl = ttl_ms * MS;
        let heartbeat_micros = dice.pick(&[50, 50, 100]) * MS;
        let calm = dice.per_mille(60);
        let plan = Plan {
            nodes: dice.pick(&[3, 3, 3, 5]),
            users: dice.between(2, 6) as usize,
            gateways: dice.between(1, 3) as usize,
            tasks: dice.pick(&[1, 1, 2]),
            locks: dice.between(1, 3),
            ttl_ms,
            timing: draw_timing(dice, heartbeat_micros),
            faulty: (ttl * 10).clamp(12_000 * MS, 45_000 * MS),
            fault_every: if calm {
                0
            } else {
                dice.pick(&[300, 700, 1_500, 4_000]) * MS
            },
            weights: weigh(|kind| match kind {
                Kind::ClockSlew | Kind::DiskRollback | Kind::HandOver => 0,
                _ => dice.pick(&[0, 0, 1, 1, 4]),
            }),
            flap_every: if dice.per_mille(120) { ttl / 2 } else { 0 },
            loss: sometimes(dice, 100),
            duplication: sometimes(dice, 100),
            reordering: dice.per_mille(500),
            late: sometimes(dice, 20),
            stream_late: sometimes(dice, 15),
            delay: dice.pick(&[200, 500, 2_000, 10_000]),
            disk: dice.pick(&[200, 1_000, 5_000]),
            rate_ppm: dice.pick(&[0, 100, 10_000, 10_000]),
            rate_extreme: dice.per_mille(400),
            rest: dice.pick(&[50, 200, 800]) * MS,
            hold: dice.pick(&[50, 300, ttl_ms]) * MS,
            think: dice.pick(&[1, 10, 50]) * MS,
            think_long: sometimes(dice, 150),
            tickets: dice.pick(&[0, 0, 100]),
            writes: dice.pick(&[300, 700, 1000]),
            two_locks: dice.pick(&[0, 0, 200]),
            kinds: dice.pick(&[0, 300, 700]),
            owned: dice.pick(&[0, 500, 1000]),
            barges: dice.pick(&[0, 0, 100]),
            delays: dice.pick(&[0, 0, 200]),
            downgrades: dice.pick(&[0, 0, 150]),
            breaks: sometimes(dice, 60),
            breaks_at_once: dice.pick(&[0, 300, 1000]),
            gives_up: sometimes(dice, 300),
            careless: sometimes(dice, 500),
            pipelines: sometimes(dice, 500),
            asks: sometimes(dice, 200),
            closes: sometimes(dice, 30),
            transaction: dice.pick(&[1, 5, 40]) * MS,
            bounds: Bounds {
                message_entries_bytes: dice.pick(&[300, 2_000, MESSAGE_ENTRIES_BYTES_MAX]),
                window_slots: dice.pick(&[20, 200, WINDOW_SLOTS_MAX]),
                tail_cache_entries: dice.pick(&[0, 10, 1_000]),
                tail_slots: dice.pick(&[0, 20, 1_000]),
                log_slots: dice.pick(&[20, 100, 10_000]),
            },
            compaction: CompactionBounds {
                entries: dice.pick(&[10, 50, 100_000]),
                bytes: 1 << 20,
            },
            flush: dice.pick(&[1, 50, 600]) * MS,
            watches: 0,
            notes: 0,
            history: HistoryBounds::default(),
            notices_ends: false,
            renewal_cuts: 0,
            slow_leader: false,
        };
        plan.with_character(dice)
    }

    /// Enables watches and metadata in half of the runs. Drawn separately, so that the other runs
    /// are unchanged.
    pub(super) fn draw_watches(&mut self, dice: &mut Dice) {
        if dice.below(2) == 0 {
            return;
        }
        self.watches = dice.pick(&[1, 2, 2]);
        self.notes = dice.pick(&[0, 300, 700]);
        self.history.events = dice.pick(&[4, 40, 100_000]);
    }

    /// Enables clock slewing in half of the runs. Drawn separately from the main plan.
    pub(super) fn draw_slews(&mut self, dice: &mut Dice) {
        self.weights[Kind::ClockSlew as usize] = dice.pick(&[0, 0, 1, 4]);
    }

    /// Enables disk rollbacks for some seeds, and leaves the other runs unchanged.
    pub(super) fn draw_rollbacks(&mut self, seed: u64) {
        if seed % 16 == 15 {
            self.weights[Kind::DiskRollback as usize] = 20;
        }
    }

    /// Enables leader handovers, probes of a leader's process, and slow leaders for some seeds.
    pub(super) fn draw_changes_of_leaders(&mut self, seed: u64) {
        self.slow_leader = seed % 17 == 3;
        self.notices_ends = seed % 16 == 12;
        if self.notices_ends {
            self.weights[Kind::HandOver as usize] = 10;
        }
    }

    /// Makes some runs start with a cell of one or two nodes, which then grows. Disk damage and
    /// rollbacks are disabled, because so small a cell cannot survive them.
    pub(super) fn draw_small_cell(&mut self, seed: u64) {
        if matches!(seed % 13, 1 | 2) {
            self.nodes = (seed % 13) as usize;
            self.weights[Kind::DiskDamage as usize] = 0;
            self.weights[Kind::DiskRollback as usize] = 0;
            self.weights[Kind::MembershipChange as usize] = 4;
        }
    }

    /// Focuses some runs on a renewal whose answer is late, and whose retries are all lost. Faults
    /// at random times hit that moment too rarely.
    pub(super) fn draw_renewal_cuts(&mut self, seed: u64) {
        if seed % 16 == 5 {
            self.about_leases(&mut Dice::new(seed.rotate_left(16)));
            self.renewal_cuts = 100;
        }
    }

    /// Enables batching in some runs: leaders collect commands, and delay entries to the followers
    /// outside the fastest quorum.
    pub(super) fn draw_batches(&mut self, seed: u64) {
        if seed % 4 == 3 {
            self.timing.batch_micros = (1 + seed % 19) * MS;
        }
    }

    /// Focuses some runs on one scenario that a general mixture would rarely produce.
    fn with_character(mut self, dice: &mut Dice) -> Plan {
        match dice.below(10) {
            0 => self.about_leases(dice),
            1 => self.about_the_fence(dice),
            2 => self.about_members(dice),
            _ => {}
        }
        self
    }

    /// Focuses on leases: a stable leader, clients cut off or asleep, and maximal clock errors.
    fn about_leases(&mut self, dice: &mut Dice) {
        self.ttl_ms = dice.pick(&[500, 2_000, 10_000, 10_000]);
        self.faulty = (self.ttl() * 8).max(20_000 * MS);
        (self.rate_ppm, self.rate_extreme) = (10_000, true);
        (self.flap_every, self.loss, self.late) = (0, 0, 0);
        (self.delay, self.disk) = (500, dice.pick(&[200, 20_000]));
        self.stream_late = dice.pick(&[0, 30]);
        self.timing.disk_timeout_micros = 3_000 * MS;
        (self.locks, self.closes, self.breaks) = (1, 0, 0);
        self.only_plain_locks();
        (self.rest, self.hold) = (50 * MS, self.ttl() / 8);
        self.fault_every = self.ttl() / 4;
        self.weights = weigh(|kind| match kind {
            Kind::ClientCut => 4,
            Kind::SlowDisk if self.disk > 200 => 4,
            Kind::ClientPause | Kind::ClientSuspend => 1,
            _ => 0,
        });
    }

    fn only_plain_locks(&mut self) {
        (self.kinds, self.owned, self.barges) = (0, 0, 0);
        (self.delays, self.downgrades) = (0, 0);
    }

    /// Focuses on the fence: a database that loses commits, and stale holders that keep writing.
    fn about_the_fence(&mut self, dice: &mut Dice) {
        self.fault_every = dice.pick(&[300, 700]) * MS;
        (self.flush, self.transaction) = (600 * MS, 5 * MS);
        self.ttl_ms = dice.pick(&[500, 1_000]);
        (self.writes, self.careless, self.locks) = (1000, 800, 1);
        self.only_plain_locks();
        (self.breaks, self.breaks_at_once) = (200, 1000);
        (self.think, self.think_long) = (50 * MS, 300);
        self.weights = weigh(|kind| match kind {
            Kind::DatabaseCrash => 4,
            Kind::ClientPause | Kind::GatewayPause | Kind::GatewayCrash => 1,
            Kind::AdminLinkBreak => 1,
            _ => 0,
        });
    }

    /// Focuses on membership: nodes come and go, and returning nodes need snapshots.
    fn about_members(&mut self, dice: &mut Dice) {
        self.compaction.entries = dice.pick(&[10, 50]);
        self.fault_every = dice.pick(&[300, 700]) * MS;
        self.flap_every = 0;
        self.loss = self.loss.min(20);
        self.weights = weigh(|kind| match kind {
            Kind::MembershipChange => 8,
            Kind::NodeCrash | Kind::LongNodePause | Kind::ClientCut => 1,
            Kind::DiskDamage | Kind::OneWayCut => 1,
            _ => 0,
        });
    }

    /// Returns the fault rates of links between nodes.
    pub(super) fn links(&self) -> LinkFaults {
        LinkFaults {
            loss: self.loss as f64 / 1000.0,
            duplication: self.duplication as f64 / 1000.0,
            // Allow reordering whenever messages can be very late, so that a late message does not
            // hold up later ones.
            reordering: self.reordering || self.late > 0,
            delay_micros: self.delay,
            late: self.late as f64 / 1000.0,
            late_micros: 3 * self.ttl(),
        }
    }

    /// Returns the sessions' TTL in microseconds.
    pub(super) fn ttl(&self) -> u64 {
        self.ttl_ms * MS
    }

    /// Draws a clock. In runs with maximal clock errors, leaders' clocks are fast and holders'
    /// slow.
    pub(super) fn draw_clock(&self, dice: &mut Dice, side: Side) -> Clock {
        let most = self.rate_ppm;
        let drawn = dice.below(2 * most as u64 + 1) as i64 - most;
        let offset = 1_000_000 + dice.below(1 << 40);
        let rate_ppm = match side {
            _ if !self.rate_extreme => drawn,
            Side::Leader => most,
            Side::Holder => -most,
        };
        Clock::new(side, offset, rate_ppm)
    }
}

fn draw_timing(dice: &mut Dice, heartbeat_micros: u64) -> Timing {
    let leader_timeout_micros = dice.pick(&[300, 500]) * MS;
    Timing {
        heartbeat_micros,
        leader_timeout_micros,
        calm_micros: 120 * leader_timeout_micros,
        round_micros: 100 * MS,
        jitter_micros: 100 * MS,
        disk_timeout_micros: dice.pick(&[500, 3_000]) * MS,
        batch_micros: 0,
    }
}
