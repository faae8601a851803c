//! Judges a run from the log that survived in the database and from the clients' records. No I/O.
//!
//! A write is *stale* if it follows a higher token in its lane of the log, or if its commit was
//! sent after a write under a higher token had been acknowledged. The second rule also holds if
//! the higher write was lost in a failover, which the log alone cannot show.
//!
//! The manual makes one exception: two servers that both take writes are two fences. So a write
//! that was lost on a primary which already had a successor is left out of the second rule, and
//! the stale writes that this excuses are counted apart.
//!
//! Times are nanoseconds of the machine's boot-time clock.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::database::{Entry, LOAD_LANES, Scope};

/// Maximum number of violations that are described.
const STORIES_MAX: usize = 10;

/// Everything that was observed in a run.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct History {
    pub(super) failovers: Vec<Failover>,
    pub(super) attempts: Vec<Attempt>,
    /// The guarded log on the last primary, with each lock's entries in commit order. `None` if it
    /// could not be read.
    pub(super) log: Option<Vec<Entry>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Fault {
    Switchover,
    Kill,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Failover {
    pub(super) fault: Fault,
    pub(super) begun: u64,
    /// The last time at which the replica was known not to take writes.
    pub(super) promoted_after: u64,
    /// The first time at which the promoted replica was known to take writes.
    pub(super) promoted_by: u64,
    pub(super) rejoined: u64,
    /// Whether the old primary was demoted only after the promotion, as by `SENTINEL FAILOVER`.
    pub(super) has_two_primaries: bool,
}

/// One transaction that tried to append an entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Attempt {
    pub(super) entry: Entry,
    pub(super) gateway: usize,
    pub(super) scope: Scope,
    /// A timestamp taken before the commit was sent, or the attempt's start if it failed earlier.
    pub(super) sent: u64,
    /// A timestamp taken after the answer to the write arrived.
    pub(super) answered: u64,
    /// Whether the writer's lease was still valid after the answer arrived.
    pub(super) is_held: bool,
    pub(super) outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Acknowledged,
    /// The write was refused because its ticket is stale.
    Refused,
    /// The write failed with an error other than a stale ticket, so it may have taken effect. That
    /// includes a connection that the next holder has ended: only the log tells the outcome.
    Failed(String),
}

/// The statistics of a failover test run, and its violations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Judgement {
    /// The number of entries in the guarded log that survived the failovers.
    pub(super) writes: usize,
    /// Acknowledged writes that the database lost in a failover.
    pub(super) writes_lost: u64,
    /// The number of stale writes that are in the guarded log, or were acknowledged.
    pub(super) stale_writes: u64,
    /// The number of stale writes for which all writes under newer tokens were lost in a failover.
    /// These are included in `stale_writes`.
    pub(super) stale_writes_after_loss: u64,
    /// Stale writes that were refused with `FN001`.
    pub(super) stale_writes_refused: u64,
    /// The number of refused stale writes for which all writes under newer tokens were lost in a
    /// failover. These are included in `stale_writes_refused`.
    pub(super) stale_writes_refused_after_loss: u64,
    /// The number of acknowledged writes that are stale only relative to writes that a replaced
    /// primary acknowledged and then lost.
    pub(super) stale_writes_with_two_primaries: u64,
    /// The number of violations: stale writes, valid holders refused as stale, and log entries that
    /// should not exist.
    pub(super) violations: u64,
    /// Descriptions of the first violations.
    pub(super) stories: Vec<String>,
}

/// How long the background writers were without service around one failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outage {
    /// The longest time between two acknowledged writes.
    pub(super) without_write: Duration,
    /// The time from the promotion to the first write that the new primary acknowledged.
    pub(super) after_promotion: Duration,
}

impl Failover {
    pub(super) fn took(&self) -> Duration {
        Duration::from_nanos(self.rejoined - self.begun)
    }
}

/// Checks the history of a failover test against the guarded log that survived in the database.
pub(super) struct Judge<'a> {
    history: &'a History,
    log: &'a [Entry],
    survivors: BTreeSet<u64>,
    /// The acknowledged writes, indexed by their lock's lane in the log and by token.
    acknowledged: BTreeMap<(usize, u64), Vec<&'a Attempt>>,
}

impl<'a> Judge<'a> {
    /// Builds the checker, or returns `None` if the database's guarded log could not be read.
    pub(super) fn new(history: &'a History) -> Option<Judge<'a>> {
        let log = history.log.as_deref()?;
        let mut acknowledged = BTreeMap::<_, Vec<_>>::new();
        for attempt in &history.attempts {
            if attempt.outcome == Outcome::Acknowledged {
                let key = (attempt.entry.lane, attempt.entry.token);
                acknowledged.entry(key).or_default().push(attempt);
            }
        }
        Some(Judge {
            history,
            log,
            survivors: log.iter().map(|entry| entry.id).collect(),
            acknowledged,
        })
    }

    pub(super) fn judgement(&self) -> Judgement {
        let mut judgement = Judgement {
            writes: self.log.len(),
            ..Judgement::default()
        };
        let out_of_order = self.out_of_order();
        for attempt in &self.history.attempts {
            let follows = out_of_order.get(&attempt.entry.id).copied();
            self.judge_attempt(attempt, follows, &mut judgement);
        }
        let attempts = self.history.attempts.iter();
        let mut unmatched: BTreeSet<u64> = attempts.map(|attempt| attempt.entry.id).collect();
        for entry in self.log {
            if !unmatched.remove(&entry.id) {
                judgement.violation(
                    entry,
                    "is in the database's log of writes more often than it was sent",
                );
            }
        }
        judgement
    }

    /// Returns the IDs of the log entries that follow a higher token of the same lock, each with
    /// that token.
    fn out_of_order(&self) -> BTreeMap<u64, u64> {
        let (mut highest, mut found) = (BTreeMap::new(), BTreeMap::new());
        for entry in self.log {
            let highest = highest.entry(entry.lane).or_insert(entry.token);
            *highest = entry.token.max(*highest);
            if entry.token < *highest {
                found.insert(entry.id, *highest);
            }
        }
        found
    }

    /// Adds one write attempt to the counts. `follows` is a higher token that precedes its entry in
    /// the guarded log.
    fn judge_attempt(&self, attempt: &Attempt, follows: Option<u64>, counts: &mut Judgement) {
        let entry = &attempt.entry;
        let (survives, is_acknowledged) = (
            self.survives(attempt),
            attempt.outcome == Outcome::Acknowledged,
        );
        counts.writes_lost += u64::from(is_acknowledged && !survives);
        let newer = self.acknowledged_before(attempt);
        let is_after_loss = !newer.is_empty() && !newer.iter().any(|it| self.survives(it));
        if attempt.outcome == Outcome::Refused {
            counts.stale_writes_refused += u64::from(!newer.is_empty());
            counts.stale_writes_refused_after_loss += u64::from(is_after_loss);
            if attempt.is_held {
                counts.violation(entry, "was refused as stale while its lease ran");
            }
            if survives {
                counts.violation(entry, "was refused, but is in the database's log of writes");
            }
        }
        if !survives && !is_acknowledged {
            return;
        }
        let binding = newer.iter().find(|it| !self.is_on_replaced_primary(it));
        let binding = binding.filter(|_| !self.is_on_replaced_primary(attempt));
        let story = match (follows, binding) {
            (Some(higher), _) => {
                format!("follows token {higher} in the log, so a stale write took effect")
            }
            (None, Some(newer)) => {
                let higher = newer.entry.token;
                format!("took effect after a write under token {higher} was acknowledged")
            }
            (None, None) => {
                counts.stale_writes_with_two_primaries += u64::from(!newer.is_empty());
                return;
            }
        };
        counts.stale_writes += 1;
        counts.stale_writes_after_loss += u64::from(is_after_loss);
        counts.violation(entry, &story);
    }

    /// Returns the writes under higher tokens that were acknowledged before an attempt was sent.
    fn acknowledged_before(&self, attempt: &Attempt) -> Vec<&'a Attempt> {
        let Entry { lane, token, .. } = attempt.entry;
        let higher = self.acknowledged.range((lane, token + 1)..(lane + 1, 0));
        let writes = higher.flat_map(|(_, writes)| writes.iter().copied());
        writes.filter(|it| it.answered < attempt.sent).collect()
    }

    fn survives(&self, attempt: &Attempt) -> bool {
        self.survivors.contains(&attempt.entry.id)
    }

    /// Returns whether a write was lost, and was sent while two servers took writes.
    fn is_on_replaced_primary(&self, attempt: &Attempt) -> bool {
        let overlaps = |it: &Failover| {
            it.has_two_primaries && (it.promoted_after..it.rejoined).contains(&attempt.sent)
        };
        !self.survives(attempt) && self.history.failovers.iter().any(overlaps)
    }

    /// Measures a failover's outage by the background writes. Writes that a replaced primary
    /// acknowledged and lost do not count as service. Returns `None` if no write followed the
    /// promotion.
    pub(super) fn outage(&self, failover: &Failover) -> Option<Outage> {
        let of_load = self.acknowledged.range(..(LOAD_LANES, 0));
        let writes = of_load.flat_map(|(_, writes)| writes.iter().copied());
        let mut writes: Vec<_> = writes
            .filter(|it| !self.is_on_replaced_primary(it))
            .collect();
        writes.sort_by_key(|it| it.answered);
        let first = writes.iter().find(|it| it.sent >= failover.promoted_by)?;
        let gaps = writes.windows(2).filter_map(|pair| {
            let (from, to) = (pair[0].answered, pair[1].answered);
            (to > failover.begun && from < failover.rejoined).then_some(to - from)
        });
        Some(Outage {
            without_write: Duration::from_nanos(gaps.max()?),
            after_promotion: Duration::from_nanos(first.answered - failover.promoted_after),
        })
    }
}

impl Judgement {
    fn violation(&mut self, entry: &Entry, what: &str) {
        let Entry { lane, token, id } = entry;
        self.add_violation(format!(
            "write {id} under token {token} of lane {lane} {what}"
        ));
    }

    pub(super) fn add_violation(&mut self, story: String) {
        self.violations += 1;
        if self.stories.len() < STORIES_MAX {
            self.stories.push(story);
        }
    }
}
