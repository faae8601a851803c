//! Checks a run by its clients' histories: with the oracle, for linearizability of each lock, and
//! for the fencing of the record behind the gateway.
//!
//! The rules for the record are:
//!
//! - **Fence.** Once a write under a token is accepted, no write sent later under a lower token
//!   takes effect, and no client reads anything older.
//! - **No false alarm.** A write is not refused as stale while no other client can have the lock.
//!
//! All rules also hold across the loss and restore of the cell, with one exception and one more
//! rule:
//!
//! - No client continues its session in the restored cell, which may therefore answer the release
//!   of an earlier grant with "not held". The lock stays taken until that lease has ended.
//! - **Pause.** The restored cell grants nothing for the time that its operator gave.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::history::{Event, What};
use super::worker::LOCKS;
use crate::driver::Released;
use crate::oracle::{ClientIndex, Hold, LockIndex, Oracle, Violation};
use crate::run::histories::{Asked, Histories};
use lockd_models::LockModel;

/// The number of the guarded record's reads and writes that are printed with a violation.
const STORY: usize = 16;

/// The maximum number of fencing violations that are described. Further ones are only counted.
const TOLD_MAX: usize = 8;

/// The minimum fraction of a restored cell's waiting period that must pass in real time, because a
/// node's clocks may be 1 % fast.
const PAUSE_SHARE: f64 = 0.99;

/// The result of checking a run's histories.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Judgement {
    pub grants: u64,
    /// The number of writes that took effect.
    pub writes: u64,
    /// The number of writes that were refused as stale.
    pub stale_writes_refused: u64,
    /// The number of operations whose outcome is unknown.
    pub unanswered: u64,
    /// The number of operations covered by the linearizability check.
    pub operations: u64,
    pub violations: u64,
    /// The first violations, each with the relevant part of the history.
    pub stories: Vec<Violation>,
}

/// The history of one client's process.
#[derive(Clone, Debug)]
pub struct Account {
    pub client: String,
    /// The client's events, in order.
    pub events: Vec<Event>,
}

/// The loss and restore of the cell, with times of the clients' clock.
#[derive(Clone, Copy, Debug)]
pub struct Restore {
    /// A time at which all nodes of the lost cell were dead.
    pub lost: u64,
    /// A time at which no node of the restored cell had started yet.
    pub started: u64,
    /// How long the restored cell grants nothing: the `--longest-ttl` of the restore.
    pub pause: Duration,
}

/// Checks the histories of all clients of a run in which the cell was never lost.
#[must_use]
pub fn judge(accounts: &[Account]) -> Judgement {
    judge_across(accounts, None)
}

/// Checks the histories of all clients of a run, whose cell may have been restored.
#[must_use]
pub fn judge_across(accounts: &[Account], restore: Option<Restore>) -> Judgement {
    let mut events = Vec::new();
    let mut tasks: BTreeMap<(usize, usize), usize> = BTreeMap::new();
    for (account, of) in accounts.iter().enumerate() {
        for event in &of.events {
            let next = tasks.len();
            let client = *tasks.entry((account, event.task)).or_insert(next);
            events.push((client, *event));
        }
    }
    events.sort_by_key(|(_, event)| event.at);
    let begun = events.first().map_or(0, |(_, event)| event.at);
    let names = tasks.iter().map(|((account, task), client)| {
        let name = format!("{}, task {task}", accounts[*account].client);
        (*client, name)
    });
    let mut judge = Judge::new(begun, tasks.len(), names.collect(), restore);
    for (client, event) in events {
        judge.hear(client, event);
    }
    judge.sum_up()
}

struct Judge {
    /// The time of the first event on the clients' clock. `epoch` is the same moment on the safety
    /// checker's clock.
    begun: u64,
    epoch: Instant,
    names: BTreeMap<usize, String>,
    restore: Option<Restore>,
    oracle: Oracle,
    histories: Histories,
    doing: Vec<Doing>,
    record: Record,
    sum: Judgement,
}

/// A task's current operation.
#[derive(Clone, Copy, Debug, Default)]
struct Doing {
    lock: usize,
    /// When the task asked for the lock.
    asked: u64,
    entry: Option<Asked>,
    token: u64,
    /// The earliest time at which the task may have lost its lock.
    ends: u64,
    /// Whether a lock is being acquired, held or released.
    open: bool,
    /// Whether the task's grant has been reported to the safety checker.
    known: bool,
    /// The highest token known to have written the guarded record when the task sent its pending
    /// read or write.
    floor: u64,
}

/// The checker's model of the guarded record behind the gateway.
#[derive(Default)]
struct Record {
    /// The highest token under which a write is known to have taken effect.
    fence: u64,
    events: VecDeque<String>,
}

impl Judge {
    fn new(
        begun: u64,
        clients: usize,
        names: BTreeMap<usize, String>,
        restore: Option<Restore>,
    ) -> Judge {
        let epoch = Instant::now();
        Judge {
            begun,
            epoch,
            names,
            restore,
            oracle: Oracle::new(epoch, clients, LOCKS.len()),
            histories: Histories::whole(LockModel::FENCED_MUTEX, epoch),
            doing: vec![Doing::default(); clients],
            record: Record::default(),
            sum: Judgement::default(),
        }
    }

    fn time(&self, at: u64) -> Instant {
        self.epoch + Duration::from_nanos(at.saturating_sub(self.begun))
    }

    fn hear(&mut self, client: usize, event: Event) {
        let at = self.time(event.at);
        let who = ClientIndex(client);
        let mut doing = self.doing[client];
        let lock = LockIndex(doing.lock);
        match event.what {
            What::Asks { lock } => {
                self.oracle.asks(who);
                let entry = self.histories.asks(who, LockIndex(lock), false, at);
                doing = Doing {
                    lock,
                    asked: event.at,
                    entry: Some(entry),
                    ends: event.at,
                    open: true,
                    ..Doing::default()
                };
            }
            What::Granted { token, until } => {
                self.sum.grants += 1;
                self.check_pause(client, doing.asked, event.at, token);
                if let Some(entry) = doing.entry.take() {
                    self.histories.granted(entry, token, at);
                }
                // A paused process may learn of its grant long after the lease has ended.
                doing.known = event.at < until;
                if doing.known {
                    let shared = false;
                    let hold = Hold {
                        lock,
                        token,
                        shared,
                    };
                    self.oracle.granted(who, hold, at, self.time(until));
                } else {
                    self.oracle.gives_up(who);
                }
                (doing.token, doing.ends) = (token, until);
            }
            What::LetsGo { until } => {
                doing.ends = until;
                doing.entry = Some(self.histories.lets_go(who, lock, at));
                self.oracle.lets_go(who, lock, doing.token, at);
            }
            What::Released { held: false } if self.spans_restore(doing.asked, event.at) => {
                self.histories.may_end(who, lock, self.time(doing.ends));
                self.histories.goes_on(who);
                doing.open = false;
            }
            What::Released { held } => {
                let answer = match held {
                    true => Released::Yes,
                    false => Released::NotHeld,
                };
                if let Some(entry) = doing.entry.take() {
                    self.histories.released(entry, answer, at);
                }
                let until = self.time(doing.ends);
                if !held {
                    self.histories.may_end(who, lock, until);
                }
                self.oracle
                    .released(who, lock, doing.token, answer, at, until);
                doing.open = false;
            }
            What::GivesUp => {
                self.sum.unanswered += 1;
                self.oracle.gives_up(who);
                self.histories.may_end(who, lock, self.time(doing.ends));
                self.histories.goes_on(who);
                doing.open = false;
            }
            What::Writes { .. } | What::Reads => doing.floor = self.record.fence,
            What::NoAnswer => self.sum.unanswered += 1,
            What::Written { .. } | What::Refused { .. } | What::Saw { .. } => {}
        }
        self.hear_of_the_record(client, event, doing.floor);
        self.doing[client] = doing;
    }

    /// Returns whether a request sent at the time `asked` went to the lost cell, and the restored
    /// cell may have been running at the time `now`.
    fn spans_restore(&self, asked: u64, now: u64) -> bool {
        let spans = |restore: Restore| asked < restore.lost && restore.started < now;
        self.restore.is_some_and(spans)
    }

    fn check_pause(&mut self, client: usize, asked: u64, granted: u64, token: u64) {
        let Some(restore) = self.restore.filter(|restore| asked > restore.lost) else {
            return;
        };
        let after = Duration::from_nanos(granted.saturating_sub(restore.started));
        if after < restore.pause.mul_f64(PAUSE_SHARE) {
            self.violation(format!(
                "pause: client {client} was granted token {token} only {} ms after the start of a \
                 restored cell that has to pause for {} ms",
                after.as_millis(),
                restore.pause.as_millis()
            ));
        }
    }

    fn hear_of_the_record(&mut self, client: usize, event: Event, floor: u64) {
        let seconds = event.at.saturating_sub(self.begun) as f64 / 1e9;
        let what = match event.what {
            What::Writes { token } => format!("writes under token {token}"),
            What::Written { token } => {
                format!("was told that its write took effect (token {token})")
            }
            What::Refused { token, .. } => format!("was refused as stale (token {token})"),
            What::Reads => "reads".to_owned(),
            What::Saw { token } => format!("sees what token {token} wrote"),
            _ => return,
        };
        if self.record.events.len() == STORY {
            self.record.events.pop_front();
        }
        let line = format!("{seconds:>12.6} s  record: client {client} {what}");
        self.record.events.push_back(line);
        match event.what {
            What::Written { token } => {
                self.sum.writes += 1;
                if token < floor {
                    self.violation(format!(
                        "fence: client {client} wrote under token {token}, and it took effect, \
                         though a write under token {floor} had been accepted before it was sent"
                    ));
                }
                self.record.fence = self.record.fence.max(token);
            }
            What::Refused { token, until } => {
                self.sum.stale_writes_refused += 1;
                if event.at < until {
                    let left = Duration::from_nanos(until - event.at).as_millis();
                    self.violation(format!(
                        "false alarm: client {client} was refused as stale under token {token} \
                         with {left} ms of its lease left"
                    ));
                }
            }
            What::Saw { token } if token < floor => {
                self.violation(format!(
                    "fence: client {client} sees what token {token} wrote, though a write under \
                     token {floor} had been accepted before it asked"
                ));
            }
            _ => {}
        }
    }

    fn violation(&mut self, what: String) {
        self.sum.violations += 1;
        if self.sum.stories.len() < TOLD_MAX {
            let history = self.record.events.iter().cloned().collect();
            self.sum.stories.push(Violation { what, history });
        }
    }

    fn sum_up(mut self) -> Judgement {
        // The outcome of a killed client's open operation is unknown.
        for (client, doing) in self.doing.iter().enumerate() {
            if doing.open {
                let (who, lock) = (ClientIndex(client), LockIndex(doing.lock));
                self.histories.may_end(who, lock, self.time(doing.ends));
            }
        }
        let judged = self.histories.judge();
        let mut sum = self.sum;
        sum.operations = judged.operations;
        sum.violations += self.oracle.violations() + judged.refused.len() as u64;
        sum.stories.extend(self.oracle.stories().iter().cloned());
        let refused = judged.refused.into_iter().map(|what| Violation {
            what,
            history: Vec::new(),
        });
        sum.stories.extend(refused);
        for story in &mut sum.stories {
            let lines = story.history.join("\n") + &story.what;
            let named = self.names.iter().filter(|(client, _)| {
                let name = format!("client {client}");
                let mut places = lines.match_indices(&name);
                places.any(|(at, _)| {
                    !lines[at + name.len()..].starts_with(|c: char| c.is_ascii_digit())
                })
            });
            let named = named.map(|(client, name)| format!("client {client} is {name}"));
            let named: Vec<String> = named.collect();
            story.history.extend(named);
        }
        sum
    }
}

#[cfg(test)]
mod tests;
