//! Checks that effects, answers to queries and snapshots equal those of release 0.8.0, whose nodes
//! apply the same log during an upgrade.
//!
//! The digests come from running this file, `log.rs` and `shapes.rs` on that release's source.
//! After a change to the logs or to the debug format of an effect, record them there again.

use super::log::{Log, SESSIONS};
use super::shapes::{self, PHASES, Phase, SHAPES, Shape, by, each, read, together, write};
use super::*;

#[test]
fn shapes_behave_as_released() {
    let mut all = Log::recorded();
    for Shape(_, build) in SHAPES {
        let mut log = Log::recorded();
        build(&mut log, 40);
        for Phase(_, run) in PHASES {
            let mut log = log.clone();
            run(&mut log);
            check(&log.state);
            all.record(&log.digest());
        }
    }
    assert_eq!(all.digest(), 12_013_560_325_770_464_451);
}

#[test]
fn random_logs_behave_as_released() {
    let (mut all, mut deadlocks) = (Log::recorded(), 0);
    for seed in 0..150 {
        let mut random = Random::new(seed, Log::recorded());
        for step in 1..=300 {
            random.step();
            if step % 60 == 0 {
                check(&random.log.state);
            }
            if step == 200 {
                random.log.restart();
            }
        }
        deadlocks += random.deadlocks;
        all.record(&random.finish());
    }
    assert_eq!((all.digest(), deadlocks), (966_711_643_829_997_380, 3098));
}

#[test]
fn logs_around_the_search_limits_behave_as_released() {
    // Each queue is close to the length at which the search gives up.
    let crowds: [fn(&mut Log); 5] = [
        |log| each(log, 3329, |_| write("hot")),
        |log| each(log, 2497, shapes::pair),
        |log| each(log, 2497, |_| read("hot")),
        |log| {
            each(log, 136, |_| permit("hot", 3, Wait::Forever));
            each(log, 87, |_| write("hot"));
        },
        |log| each(log, 97, |_| any_of(&["hot", "a"], Wait::Forever)),
    ];
    let mut all = Log::recorded();
    for (seed, crowd) in (0..).zip(crowds) {
        let mut log = Log::recorded();
        shapes::undetected_cycle(&mut log, "hot", "a");
        each(&mut log, 1001, |n| by(n, read("b")));
        crowd(&mut log);
        let refused = [(); 6].map(|()| {
            let effects = log.acquire(3, owned("holds nothing", 1, write("hot")));
            log.acquire(3, write("hot"));
            refusal(&effects).is_some()
        });
        assert!(refused[0] && !refused[5], "{seed}: {refused:?}");
        let mut random = Random::new(seed, log);
        (0..40).for_each(|_| random.step());
        all.record(&random.finish());
    }
    assert_eq!(all.digest(), 792_326_530_578_981_318);
}

#[test]
fn parked_waiter_is_granted_by_the_first_queue_that_reaches_it() {
    let mut bench = Bench::new(5);
    bench.hold_as(1, together([read("c"), write("d")]));
    let set = bench.hold_as(1, together([write("a"), read("b")]));
    let reader = bench.hold_as(1, read("b"));
    bench.wait_as(2, together([read("b"), read("d")]));
    bench.wait_as(3, any_of(&["a", "c"], Wait::Forever));
    bench.wait_as(4, read("c"));
    bench.wait_as(5, together([read("b"), read("c")]));
    // The first release parks session 5 at lock c, which the grant to session 3 then opens.
    bench.release(1, reader);
    assert_eq!(granted_to(&bench.release(1, set).1), [3, 5, 4]);
}

/// A seeded log in which few owners compete for few locks, often with several waits at once.
struct Random {
    seed: u64,
    dice: u64,
    log: Log,
    deadlocks: usize,
}

impl Random {
    fn new(seed: u64, log: Log) -> Random {
        Random {
            seed,
            dice: seed,
            log,
            deadlocks: 0,
        }
    }

    fn step(&mut self) {
        let index = self.below(SESSIONS) as usize;
        let id = *self
            .log
            .state
            .sessions
            .keys()
            .nth(index)
            .expect("a session");
        let count = self.log.state.acquisitions_of(id) as u64;
        let index = self.below(count.max(1)) as usize;
        let acquire = self.log.state.sessions[&id]
            .acquisitions()
            .keys()
            .nth(index)
            .copied();
        match (self.below(40), acquire) {
            (0, _) => {
                self.log.expire(id);
                self.log
                    .apply(open(u128::from(self.log.state.last_session.0) + 1));
            }
            (1, _) => self.log.reopen_all(),
            (2, _) => {
                let (lock, reason) = (self.want().lock, "stuck".to_owned());
                self.log.request(
                    id.0,
                    Operation::Break {
                        lock,
                        reason,
                        at_once: true,
                    },
                );
            }
            (3, Some(acquire)) => drop(shapes::begin_break(&mut self.log, id.0, acquire)),
            (4..7, Some(acquire)) => shapes::change(&mut self.log, id.0, acquire),
            (7..16, Some(acquire)) => self.log.end(id.0, acquire),
            _ => {
                let acquire = self.acquisition();
                let refused = refusal(&self.log.acquire(id.0, acquire));
                self.deadlocks += usize::from(matches!(refused, Some(Refusal::Deadlock(_))));
            }
        }
    }

    fn finish(mut self) -> u64 {
        shapes::queries(&mut self.log);
        self.log.record(&self.log.state.digest());
        shapes::expiry(&mut self.log);
        self.log.digest()
    }

    fn acquisition(&mut self) -> Acquire {
        let wants = match self.below(8) {
            0 => Wants::Any(vec![self.want(), self.want()]),
            1 => Wants::All(vec![self.want(), self.want(), self.want()]),
            2..5 => Wants::All(vec![self.want(), self.want()]),
            _ => Wants::One(self.want()),
        };
        let acquire = Acquire {
            wants,
            barge: self.below(10) == 0,
            ticket: self.below(4) == 0,
            delay: Millis(self.below(8) / 7),
            ..write("hot")
        };
        match self.below(5) {
            0 => acquire,
            _ => by(self.below(1 + self.seed % 3), acquire),
        }
    }

    fn want(&mut self) -> Want {
        let locks = ["hot", "a", "b", "c", "d", "e", "f", "g", "h", "i"];
        let lock = locks[self.below(4 + self.seed % 7) as usize];
        let mode = match (lock, self.below(2 + self.seed % 5)) {
            (_, 0) => Mode::Exclusive,
            ("c", _) => Mode::Permit {
                of: 3 - self.below(10) as u32 / 9,
            },
            _ => Mode::Shared,
        };
        Want {
            lock: name(lock),
            mode,
        }
    }

    fn below(&mut self, end: u64) -> u64 {
        lockd_protocol::random::next(&mut self.dice) % end
    }
}
