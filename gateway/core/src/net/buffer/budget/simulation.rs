//! Runs seeded mixtures of messages through the ledger, one [`BUDGET_PAUSE`] at a time.

use std::task::Waker;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::ledger::{GRACE, Ledger, Turn};
use super::*;
use crate::limits::{
    BUDGET_SMALL_LANE_BYTES, BUDGET_TRANSACTIONS_BYTES, HOLDER_MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX,
};

const SEEDS: u64 = 60;

/// The memory of all lanes that have a limit.
const BUDGET_BYTES: usize =
    BUDGET_SHARED_BYTES + 2 * BUDGET_SMALL_LANE_BYTES + BUDGET_TRANSACTIONS_BYTES;

const TIMEOUTS: Timeouts = Timeouts {
    admission: Duration::from_secs(5),
    stall: Duration::from_secs(60),
};

/// The number of steps in `admission_timeout`.
const TIMEOUT_STEPS: u32 = 10;

struct World {
    seed: u64,
    random: StdRng,
    ledger: Ledger,
    messages: Vec<Message>,
    /// The number of steps for which the server remains stalled.
    stall: u32,
    /// Whether no message advances any more, although the server answers its probes.
    is_stuck: bool,
    refusals: usize,
}

struct Message {
    turn: Turn,
    length: usize,
    /// The current claim, which grows up to `length` unless that is announced.
    claim: Claim,
    held: usize,
    /// Whether the message cannot advance until all open transactions have ended.
    needs_backend: bool,
    /// The number of advances that use up the current claim.
    advances_due: u32,
    /// The number of steps until the next advance.
    pause: u32,
    is_done: bool,
}

#[test]
fn work_that_advances_is_never_refused_or_starved() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let is_large = |it: &Message| it.length > SMALL_MESSAGE_BYTES_MAX;
        let mut steps = 0;
        while world.messages.iter().any(is_large) {
            // There are always more small messages than their lanes can take.
            while world.messages.iter().filter(|it| !is_large(it)).count() < 20 {
                let length = world.random.random_range(900_000..=SMALL_MESSAGE_BYTES_MAX);
                world.add(length, Claim::whole(length), false);
            }
            if world.stall == 0 && world.random.random_ratio(1, 300) {
                world.stall = world.random.random_range(1..3 * TIMEOUT_STEPS);
            }
            world.step();
            assert_eq!(world.refusals, 0, "seed {seed}");
            steps += 1;
            assert!(steps < 5000, "seed {seed}: a large message starves");
        }
    }
}

#[test]
fn every_wait_ends_once_nothing_moves() {
    let mut refusals = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..world.random.random_range(1..40) {
            world.step();
        }
        (world.is_stuck, world.stall) = (true, [0, u32::MAX][seed as usize % 2]);
        let limit = match world.stall {
            0 => TIMEOUTS.admission + GRACE,
            _ => TIMEOUTS.stall,
        };
        // A refusal can give its memory to the next message, which restarts the others' time.
        let (mut waiting, mut still) = (usize::MAX, Duration::ZERO);
        while waiting > 0 {
            world.step();
            let now = world.messages.iter().filter(|it| it.is_waiting()).count();
            still = match std::mem::replace(&mut waiting, now) == now {
                true => still + BUDGET_PAUSE,
                false => Duration::ZERO,
            };
            assert!(still <= limit + BUDGET_PAUSE, "seed {seed}");
        }
        refusals += world.refusals;
    }
    assert!(refusals > 100, "{refusals}");
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            seed,
            random: StdRng::seed_from_u64(seed),
            ledger: Ledger::new(),
            messages: Vec::new(),
            stall: 0,
            is_stuck: false,
            refusals: 0,
        };
        // A process relays one protocol: PostgreSQL's behind a pooler, or Redis's.
        let is_pooled = world.random.random();
        for _ in 0..world.random.random_range(15..45) {
            let longest = match (world.random.random_ratio(1, 4), is_pooled) {
                (true, _) => SMALL_MESSAGE_BYTES_MAX,
                (false, true) => HOLDER_MESSAGE_BYTES_MAX,
                (false, false) => REQUEST_BYTES_MAX,
            };
            let length = world.random.random_range(longest / 8..=longest);
            let mut claim = match is_pooled || world.random.random() {
                true => Claim::whole(length),
                false => part(longest / 64, length),
            };
            claim.is_in_transaction = is_pooled && world.random.random_ratio(1, 5);
            world.add(length, claim, is_pooled && !claim.is_in_transaction);
        }
        world
    }

    fn add(&mut self, length: usize, claim: Claim, needs_backend: bool) {
        self.messages.push(Message {
            turn: self.ledger.enter(),
            length,
            claim,
            held: 0,
            needs_backend,
            advances_due: self.random.random_range(1..6),
            pause: 0,
            is_done: false,
        });
    }

    fn step(&mut self) {
        let is_stalled = self.stall > 0;
        self.stall = self.stall.saturating_sub(1);
        let is_pool_busy = self.messages.iter().any(|it| it.claim.is_in_transaction);
        let ledger = &mut self.ledger;
        for message in &mut self.messages {
            if message.is_waiting() {
                message.is_done = ledger.gives_up(message.turn, BUDGET_PAUSE, is_stalled, TIMEOUTS);
                self.refusals += usize::from(message.is_done);
            } else if !(is_stalled || self.is_stuck || message.needs_backend && is_pool_busy) {
                message.advance(ledger, &mut self.random);
            }
            match message.is_done {
                true => assert_eq!(ledger.reduce(message.turn, 0), None),
                false => message.ask(ledger),
            }
        }
        self.messages.retain(|it| !it.is_done);
        self.messages.iter_mut().for_each(|it| it.ask(ledger));
        self.check();
    }

    fn check(&self) {
        let (seed, messages) = (self.seed, || self.messages.iter());
        let largest = messages().map(|it| it.held).max().unwrap_or(0);
        let used: usize = messages().map(|it| it.held).sum();
        assert!(used - largest <= BUDGET_BYTES, "seed {seed}: {used} bytes");

        // A small message waits only while other small ones fill their lane.
        let small = || messages().filter(|it| it.claim.size == Size::Small);
        let used: usize = small().map(|it| it.held).sum();
        let is_full = used + SMALL_MESSAGE_BYTES_MAX > BUDGET_SMALL_LANE_BYTES;
        assert!(is_full || !small().any(Message::is_waiting), "seed {seed}");
    }
}

impl Message {
    fn is_waiting(&self) -> bool {
        self.held < self.claim.bytes
    }

    fn ask(&mut self, ledger: &mut Ledger) {
        self.held = ledger.request(self.turn, self.claim, Waker::noop());
    }

    /// Advances at least once in each `admission_timeout`.
    fn advance(&mut self, ledger: &mut Ledger, random: &mut StdRng) {
        if self.pause > 0 {
            self.pause -= 1;
            return;
        }
        ledger.note_advance(self.turn);
        self.pause = random.random_range(0..TIMEOUT_STEPS);
        self.advances_due = self.advances_due.saturating_sub(1);
        if self.advances_due == 0 && self.held < self.length {
            self.claim = part(2 * self.held, self.length);
        } else {
            self.is_done = self.advances_due == 0;
        }
    }
}

/// Builds the claim for the start of a message that does not announce its length.
fn part(bytes: usize, length: usize) -> Claim {
    let bytes = bytes.min(length);
    Claim {
        size: Size::of(bytes, false),
        ..Claim::whole(bytes)
    }
}
