//! The workloads, and how each chooses a client's next locks.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::chance::Dice;
use crate::driver::{Scope, Want};
use crate::oracle::{ClientIndex, LockIndex};
use lockd_models::LockModel;

/// The number of locks that a client takes at once in the `multi-lock` workload.
const LOCKS_AT_A_TIME: usize = 3;

/// The exponent of the Zipf distribution in the `zipf` workload, as in common benchmarks of
/// key-value stores.
const ZIPF_EXPONENT: f64 = 0.99;

/// The workloads, which determine the locks that clients request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Each client acquires and releases a lock of its own.
    Uncontended,
    /// All clients compete for the same lock.
    Contended,
    /// Each request picks one of --locks locks, a few of them much more often than the rest (Zipf's
    /// law).
    Zipf,
    /// All clients request the same lock, in shared mode for --reads percent of the requests.
    ReadersWriters,
    /// All clients compete for the --permits permits of one semaphore.
    Semaphore,
    /// Each request takes three of --locks locks at once.
    MultiLock,
    /// Each client takes a lock of its own, and writes a row through the gateway while it holds the
    /// lock.
    FencedWrites,
    /// Like fenced-writes but without gateway and ticket, which works with any lock service; needs
    /// a database.
    UnfencedWrites,
    /// Each client holds a lock of its own all the time, so the only traffic is session renewals.
    SessionSoak,
    /// Each client waits for the lock of another session, and all those sessions die at the same
    /// time.
    MassExpiry,
    /// All clients watch a lock that is repeatedly acquired and released.
    WatchFanOut,
}

/// Number of clients that keep cycling their own locks while the sessions of
/// [`Workload::MassExpiry`] die.
pub const BYSTANDERS: usize = 8;

/// The numeric parameters of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
pub struct Shape {
    /// How many locks `zipf` and `multi-lock` choose from.
    #[arg(long, default_value_t = 1000,
          value_parser = clap::value_parser!(u32).range(3..=1_000_000))]
    pub locks: u32,
    /// The number of permits in the `semaphore` workload.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub permits: u32,
    /// The percentage of requests in the `readers-writers` workload that take the lock in shared
    /// mode.
    #[arg(long, default_value_t = 90, value_name = "PERCENT",
          value_parser = clap::value_parser!(u32).range(0..=100))]
    pub reads: u32,
    /// Whether the clients of `watch-fan-out` watch one lock or a name prefix.
    #[arg(long, value_enum, default_value = "lock")]
    #[serde(default)]
    pub watch: Scope,
}

impl Default for Shape {
    fn default() -> Shape {
        Shape {
            locks: 1000,
            permits: 4,
            reads: 90,
            watch: Scope::Lock,
        }
    }
}

impl Workload {
    /// Returns a prefix for lock names that keeps runs apart. Fenced writes use `orders`, which the
    /// gateway guards.
    #[must_use]
    pub fn prefix(self, run: &str) -> String {
        let root = match self {
            Workload::FencedWrites => "orders",
            _ => "loadtest",
        };
        format!("{root}/{}/{run}", std::process::id())
    }

    /// Returns the features that a lock service needs to run this workload.
    #[must_use]
    pub fn needs(self) -> Needs {
        match self {
            Workload::Uncontended
            | Workload::Contended
            | Workload::Zipf
            | Workload::UnfencedWrites => Needs::Locks,
            Workload::SessionSoak | Workload::MassExpiry | Workload::WatchFanOut => Needs::Sessions,
            Workload::ReadersWriters
            | Workload::Semaphore
            | Workload::MultiLock
            | Workload::FencedWrites => Needs::Lockd,
        }
    }

    /// Returns whether clients write while they hold their locks.
    #[must_use]
    pub fn writes(self) -> bool {
        matches!(self, Workload::FencedWrites | Workload::UnfencedWrites)
    }

    /// Returns whether clients compete for locks.
    #[must_use]
    pub fn is_contended(self) -> bool {
        matches!(
            self,
            Workload::Contended
                | Workload::Zipf
                | Workload::ReadersWriters
                | Workload::Semaphore
                | Workload::MultiLock
        )
    }

    /// Returns the number of extra clients that acquire and release locks while the requested
    /// clients do something else. The extra clients have the lowest indices.
    #[must_use]
    pub fn others(self) -> usize {
        match self {
            Workload::MassExpiry => BYSTANDERS,
            Workload::WatchFanOut => 1,
            _ => 0,
        }
    }

    /// Returns the number of locks in use. As in the safety checker, each semaphore permit counts
    /// as a lock.
    #[must_use]
    pub fn locks(self, clients: usize, shape: Shape) -> usize {
        match self {
            Workload::Uncontended
            | Workload::FencedWrites
            | Workload::UnfencedWrites
            | Workload::SessionSoak
            | Workload::MassExpiry => clients + self.others(),
            Workload::Contended | Workload::ReadersWriters | Workload::WatchFanOut => 1,
            Workload::Zipf | Workload::MultiLock => shape.locks as usize,
            Workload::Semaphore => shape.permits as usize,
        }
    }

    /// Returns the linearizability model of the workload's locks.
    #[must_use]
    pub fn model(self, shape: Shape) -> LockModel {
        match self {
            Workload::Semaphore => LockModel::semaphore(shape.permits),
            _ => LockModel::FENCED_MUTEX,
        }
    }
}

/// The features that a workload requires of a lock service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// The workload needs only plain locks, which every service has.
    Locks,
    /// The workload needs renewed sessions and watches.
    Sessions,
    /// Features that only lockd's driver implements.
    Lockd,
}

/// The locks that a client requests in one cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The indices of the locks, without duplicates.
    pub locks: Vec<LockIndex>,
    pub kind: Kind,
}

/// The mode in which locks are requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The lock is requested in exclusive mode, with no other holder.
    Exclusive,
    /// The lock is requested in shared mode, alongside other shared holders.
    Shared,
    /// One permit of a semaphore with this many permits.
    Permit(u32),
}

impl Choice {
    /// Builds the driver request. `names` maps lock indices to names.
    #[must_use]
    pub fn want<'a>(&self, names: &'a [String]) -> Want<'a> {
        let name = |lock: &LockIndex| names[lock.0].as_str();
        match (self.kind, self.locks.as_slice()) {
            (Kind::Exclusive, [lock]) => Want::Exclusive(name(lock)),
            (Kind::Shared, [lock]) => Want::Shared(name(lock)),
            (Kind::Permit(of), [lock]) => Want::Permit {
                lock: name(lock),
                of,
            },
            (_, locks) => Want::All(locks.iter().map(name).collect()),
        }
    }
}

pub struct Chooser {
    workload: Workload,
    shape: Shape,
    /// The cumulative weights from which the `zipf` workload draws its locks.
    cumulative: Vec<f64>,
}

impl Chooser {
    #[must_use]
    pub fn new(workload: Workload, shape: Shape) -> Chooser {
        let mut sum = 0.0;
        let weights = (1..=shape.locks).map(|rank| {
            sum += f64::from(rank).powf(-ZIPF_EXPONENT);
            sum
        });
        let cumulative = match workload {
            Workload::Zipf => weights.collect(),
            _ => Vec::new(),
        };
        Chooser {
            workload,
            shape,
            cumulative,
        }
    }

    /// Draws the client's next locks.
    pub fn next(&self, client: ClientIndex, dice: &mut Dice) -> Choice {
        let one = |lock, kind| Choice {
            locks: vec![LockIndex(lock)],
            kind,
        };
        match self.workload {
            Workload::Uncontended
            | Workload::FencedWrites
            | Workload::UnfencedWrites
            | Workload::SessionSoak
            | Workload::MassExpiry => one(client.0, Kind::Exclusive),
            Workload::Contended | Workload::WatchFanOut => one(0, Kind::Exclusive),
            Workload::Zipf => one(self.zipf(dice), Kind::Exclusive),
            Workload::ReadersWriters => {
                let reads = dice.below(100) < self.shape.reads as usize;
                let kind = if reads { Kind::Shared } else { Kind::Exclusive };
                one(0, kind)
            }
            Workload::Semaphore => one(0, Kind::Permit(self.shape.permits)),
            Workload::MultiLock => self.several(dice),
        }
    }

    fn zipf(&self, dice: &mut Dice) -> usize {
        let total = self.cumulative.last().copied().unwrap_or(0.0);
        let at = dice.share() * total;
        let lock = self.cumulative.partition_point(|sum| *sum <= at);
        lock.min(self.cumulative.len().saturating_sub(1))
    }

    fn several(&self, dice: &mut Dice) -> Choice {
        let mut locks: Vec<LockIndex> = Vec::with_capacity(LOCKS_AT_A_TIME);
        let wanted = LOCKS_AT_A_TIME.min(self.shape.locks as usize);
        while locks.len() < wanted {
            let lock = LockIndex(dice.below(self.shape.locks as usize));
            if !locks.contains(&lock) {
                locks.push(lock);
            }
        }
        Choice {
            locks,
            kind: Kind::Exclusive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::chance::Seed;
    use super::*;

    const CLIENT: ClientIndex = ClientIndex(3);

    fn choices(workload: Workload, shape: Shape) -> Vec<Choice> {
        let chooser = Chooser::new(workload, shape);
        let mut dice = Seed(1).client(CLIENT.0);
        let next = |_| chooser.next(CLIENT, &mut dice);
        (0..10_000).map(next).collect()
    }

    #[test]
    fn contended_and_uncontended_choose_a_fixed_lock() {
        let own = Choice {
            locks: vec![LockIndex(3)],
            kind: Kind::Exclusive,
        };
        let shape = Shape::default();
        assert!(
            choices(Workload::Uncontended, shape)
                .iter()
                .all(|it| *it == own)
        );
        let contended = choices(Workload::Contended, shape);
        assert!(contended.iter().all(|it| it.locks == [LockIndex(0)]));
    }

    #[test]
    fn zipf_prefers_the_first_locks() {
        let shape = Shape {
            locks: 100,
            ..Shape::default()
        };
        let mut counts = vec![0; 100];
        for choice in choices(Workload::Zipf, shape) {
            counts[choice.locks[0].0] += 1;
        }
        // Under this Zipf distribution, the first lock gets 1 in 5.3 draws and the last lock 1 in
        // 500.
        assert!(counts[0] > 1000 && counts[99] < 200, "{counts:?}");
    }

    #[test]
    fn multi_lock_chooses_three_distinct_locks() {
        for locks in [3, 1000] {
            let shape = Shape {
                locks,
                ..Shape::default()
            };
            for choice in choices(Workload::MultiLock, shape) {
                let mut numbers: Vec<usize> = choice.locks.iter().map(|lock| lock.0).collect();
                numbers.sort_unstable();
                numbers.dedup();
                assert_eq!(numbers.len(), 3);
                assert!(numbers.iter().all(|lock| *lock < locks as usize));
            }
        }
    }

    #[test]
    fn readers_and_writers_come_in_the_given_proportion() {
        let reads = |percent| {
            let shape = Shape {
                reads: percent,
                ..Shape::default()
            };
            let choices = choices(Workload::ReadersWriters, shape);
            choices.iter().filter(|it| it.kind == Kind::Shared).count()
        };
        assert_eq!((reads(0), reads(100)), (0, 10_000));
        assert!((8_000..9_900).contains(&reads(90)));
    }

    #[test]
    fn request_contains_the_lock_names() {
        let names: Vec<String> = ["a", "b"].map(str::to_owned).to_vec();
        let of = |locks: &[usize], kind| Choice {
            locks: locks.iter().map(|lock| LockIndex(*lock)).collect(),
            kind,
        };
        let want = |choice: Choice| format!("{:?}", choice.want(&names));
        assert_eq!(want(of(&[1], Kind::Exclusive)), "Exclusive(\"b\")");
        assert_eq!(want(of(&[0], Kind::Shared)), "Shared(\"a\")");
        let permit = want(of(&[0], Kind::Permit(4)));
        assert_eq!(permit, "Permit { lock: \"a\", of: 4 }");
        assert_eq!(want(of(&[1, 0], Kind::Exclusive)), "All([\"b\", \"a\"])");
    }
}
