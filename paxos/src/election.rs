//! Decides when to campaign for leadership: a replica that hears no leader pings its peers in
//! rounds.
//!
//! A replica campaigns only when a quorum answers it and no answering peer still hears a leader. An
//! answer proves both directions of a link, so a node that can only send, or only receive, cannot
//! disrupt the cell. Nor can a node that is the only one to have lost the leader.
//!
//! The timeout for a leader adapts. By default it is 0.5 s, and shrinks to 0.25 s over a minute in
//! which no gap between the leader's messages exceeds 0.125 s. One longer gap restores all of it.
//! While the quorum answers late, its round trip sets the timeout: see `round_trips.rs`.
//!
//! A replica skips the timeout in two cases: its driver reports that the leader's process has
//! ended, or a leader that is shutting down asks the replica to campaign.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::core::Core;
use crate::message::Pong;
use crate::types::{Ballot, NodeId, Time};

/// A replica's knowledge of the leader, and its progress towards a campaign.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Election {
    leader: Option<NodeId>,
    /// When the leader or candidate whose ballot this replica has promised was last heard.
    heard: Option<Time>,
    /// The start of the current period in which the leader's messages have arrived without a long
    /// gap.
    calm_since: Time,
    /// The highest round number of any ballot that this replica has seen.
    highest_round: u64,
    /// When this replica began to ask for an election. Answers to earlier pings are outdated.
    asking_since: Option<Time>,
    round_ends: Time,
    /// Each peer's latest answer, and when it arrived.
    pongs: BTreeMap<NodeId, (Pong, Time)>,
    /// Peers whose processes have ended since a leader was heard: they will not answer.
    ended: BTreeSet<NodeId>,
    campaign_at: Option<Time>,
    jitter: Jitter,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Election {
    pub(crate) fn new(now: Time, seed: u64) -> Election {
        Election {
            leader: None,
            heard: None,
            calm_since: now,
            highest_round: 0,
            asking_since: None,
            round_ends: now,
            pongs: BTreeMap::new(),
            ended: BTreeSet::new(),
            campaign_at: None,
            jitter: Jitter(seed),
        }
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    pub(crate) fn leader_heard(&self) -> Option<(NodeId, Time)> {
        Some((self.leader?, self.heard?))
    }

    /// Whether the leader or candidate whose ballot this replica has promised was heard recently.
    pub(crate) fn is_happy(&self, core: &Core) -> bool {
        let is_recent = |heard| core.now.micros_since(heard) <= self.timeout(core, heard);
        self.heard.is_some_and(is_recent)
    }

    /// Returns how long a leader that was last heard at `heard` may stay silent, in microseconds.
    fn timeout(&self, core: &Core, heard: Time) -> u64 {
        let (longest, enough) = (core.timing.leader_timeout_micros, core.timing.calm_micros);
        if core.patience() > longest {
            return core.patience();
        }
        let calm = heard.micros_since(self.calm_since).min(enough);
        let earned = calm.saturating_mul(longest / 2).checked_div(enough);
        (longest - earned.unwrap_or(0)).max(shortest_timeout(core).min(longest))
    }

    /// Records a message from the candidate or leader whose ballot this replica has promised.
    pub(crate) fn heard(&mut self, core: &Core, leader: Option<NodeId>) {
        let is_calm = |last| core.now.micros_since(last) <= shortest_timeout(core) / 2;
        if !self.heard.replace(core.now).is_some_and(is_calm) {
            self.calm_since = core.now;
        }
        self.ended.clear();
        self.leader = leader.or(self.leader);
        self.stop_asking();
    }

    pub(crate) fn peer_ended(&mut self, now: Time, peer: NodeId) {
        if self.leader == Some(peer) {
            self.start_over();
            self.round_ends = now;
        }
        self.ended.insert(peer);
    }

    /// Restarts the election because the leader or candidate is gone. Discards the peers' answers
    /// so far, because they referred to that node.
    pub(crate) fn start_over(&mut self) {
        self.forget_leader();
        self.stop_asking();
    }

    fn forget_leader(&mut self) {
        self.heard = None;
        self.leader = None;
    }

    fn stop_asking(&mut self) {
        self.asking_since = None;
        self.pongs.clear();
        self.campaign_at = None;
    }

    /// Resets the election for a new epoch, in which the ballots' round numbers start again.
    pub(crate) fn enter_epoch(&mut self, now: Time) {
        self.start_over();
        self.highest_round = 0;
        self.round_ends = now;
    }

    /// Records a ballot seen in the present epoch, so that the next campaign uses a higher one.
    pub(crate) fn saw_ballot(&mut self, ballot: Ballot) {
        self.highest_round = self.highest_round.max(ballot.round);
    }

    /// Returns the ballot for this replica's next campaign; `None` if the ballot numbers are
    /// exhausted.
    pub(crate) fn next_ballot(&self, core: &Core) -> Option<Ballot> {
        let highest = self.highest_round.max(core.acceptor.promised().round);
        Some(Ballot {
            epoch: core.epoch(),
            round: highest.checked_add(1)?,
            node: core.node,
        })
    }

    pub(crate) fn on_pong(&mut self, core: &Core, from: NodeId, pong: Pong) {
        self.saw_ballot(pong.promised);
        let sent = Time(pong.round);
        let trip = core.now.micros_since(sent);
        let previous = self.pongs.get(&from).map(|(pong, _)| Time(pong.round));
        let earliest = previous.or(self.asking_since);
        let is_current = earliest.is_some_and(|earliest| (earliest..=core.now).contains(&sent));
        if !is_current || trip > core.timing.longest_patience() {
            return;
        }
        self.ended.remove(&from);
        self.pongs.insert(from, (pong, core.now));
        let is_known = |peer| self.pongs.contains_key(peer) || self.ended.contains(peer);
        if core.peers.iter().all(is_known) {
            self.evaluate(core);
        }
    }

    pub(crate) fn next_timer(&self, core: &Core) -> Time {
        match self.heard {
            Some(heard) => heard.plus_micros(self.timeout(core, heard) + 1),
            None => self
                .campaign_at
                .map_or(self.round_ends, |at| at.min(self.round_ends)),
        }
    }

    /// Pings the peers if no leader is heard. Returns whether to campaign now.
    #[must_use]
    pub(crate) fn tick(&mut self, core: &mut Core) -> bool {
        if self.is_happy(core) {
            return false;
        }
        self.forget_leader();
        if self.campaign_at.is_some_and(|at| at <= core.now) {
            self.campaign_at = None;
            return true;
        }
        if core.now >= self.round_ends {
            self.evaluate(core);
            self.begin_round(core);
        }
        false
    }

    fn begin_round(&mut self, core: &mut Core) {
        self.asking_since.get_or_insert(core.now);
        // Slow peers answer in different rounds, so an answer must wait for the others.
        let is_slow = core.patience() > core.timing.leader_timeout_micros;
        self.pongs.retain(|_, (pong, arrived)| {
            let age = core.now.micros_since(*arrived);
            age < core.patience() && (is_slow || age < 2 * arrived.micros_since(Time(pong.round)))
        });
        self.round_ends = core.now.plus_micros(core.timing.round_micros);
        core.ping();
    }

    fn answers(&self) -> impl Iterator<Item = &Pong> {
        self.pongs.values().map(|(pong, _)| pong)
    }

    fn somebody_has_a_better_log(&self, core: &Core) -> bool {
        let own = (core.acceptor.accepted(), core.acceptor.log().end());
        let mut logs = self.answers().map(|pong| (pong.accepted, pong.end));
        logs.any(|log| log > own)
    }

    /// Whether the peers that answer late could elect a leader without this replica.
    fn may_be_slow_alone(&self, core: &Core) -> bool {
        let is_late_voter = |(pong, arrived): &&(Pong, Time)| {
            pong.can_vote && core.timing.is_late(arrived.micros_since(Time(pong.round)))
        };
        let late = self.pongs.values().filter(is_late_voter).count();
        core.quorum.is_prepared_by(late) && core.quorum.is_accepted_by(late)
    }

    /// Schedules a campaign for leadership if the answers to the current pings allow one, and
    /// cancels it if not.
    fn evaluate(&mut self, core: &Core) {
        let able = 1 + self.answers().filter(|pong| pong.can_vote).count();
        let unhappy = self.answers().all(|pong| !pong.happy);
        // Election needs a prepare quorum, and leading needs an accept quorum.
        let enough = core.quorum.is_prepared_by(able) && core.quorum.is_accepted_by(able);
        if self.asking_since.is_some() && unhappy && core.can_vote() && enough {
            let mut delay = self.jitter.below(core.timing.jitter_micros);
            if self.somebody_has_a_better_log(core) {
                // Delay the campaign in favour of the peer with the better log: it could lead at
                // once, while this replica would have to fetch entries.
                delay += core.timing.round_micros + core.timing.jitter_micros;
                delay += (core.patience() - core.timing.leader_timeout_micros) / 2;
            }
            if self.may_be_slow_alone(core) {
                // Late answers describe the past. If the others have elected a leader since, newer
                // answers show that during this wait, and cancel the campaign.
                delay += core.timing.leader_timeout_micros;
            }
            self.campaign_at.get_or_insert(core.now.plus_micros(delay));
        } else {
            self.campaign_at = None;
        }
    }
}

/// Half of the leader timeout, microseconds, but no less than a valid timing allows.
fn shortest_timeout(core: &Core) -> u64 {
    (core.timing.leader_timeout_micros / 2).max(3 * core.timing.heartbeat_micros)
}

/// A seeded generator of the random delays before a campaign for leadership.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Jitter(u64);

impl Jitter {
    fn below(&mut self, bound: u64) -> u64 {
        crate::random::next(&mut self.0) % bound.max(1)
    }
}
