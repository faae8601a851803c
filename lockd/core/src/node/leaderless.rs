//! Explains why this node has no leader, in its log and in its report for `lockd status`.

use paxos::{NodeId, PeerAnswer, Role, Time};

use super::Core;
use crate::limits::{LEADERLESS_WARNING_AFTER, LEADERLESS_WARNING_INTERVAL};

/// A period in which this member knows no leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leaderless {
    since: Time,
    pub(super) warned: Option<Time>,
}

impl Core {
    /// Warns if this node has had no leader for long, and logs the end of such a period.
    pub(super) fn watch_for_leader(&mut self, now: Time) {
        let role = self.replica.role();
        if !matches!(role, Role::Follower { leader: None } | Role::Candidate) {
            if let Some(period) = self.leaderless.take().filter(|it| it.warned.is_some())
                && let Some(leader) = self.known_leader()
            {
                let after_ms = now.micros_since(period.since) / 1000;
                tracing::info!(%leader, after_ms, "the cell has a leader again");
            }
            return;
        }
        let period = self.leaderless.get_or_insert(Leaderless {
            since: now,
            warned: None,
        });
        let (from, pause) = match period.warned {
            None => (period.since, LEADERLESS_WARNING_AFTER),
            Some(warned) => (warned, LEADERLESS_WARNING_INTERVAL),
        };
        if u128::from(now.micros_since(from)) >= pause.as_micros() {
            period.warned = Some(now);
            tracing::warn!("{}", self.why_no_leader(now).unwrap_or_default());
        }
    }

    /// Describes the peers' answers and what follows from them; `None` if a leader is known.
    pub(super) fn why_no_leader(&self, now: Time) -> Option<String> {
        let (since, own) = (self.leaderless?.since, self.settings.node);
        let is_current = |answer: &PeerAnswer| {
            let expected = self.replica.patience_micros().max(answer.round_trip_micros);
            // A candidate sends no pings while it writes its own promise.
            let unasked = self.replica.timing().disk_timeout_micros;
            let age = now.micros_since(answer.at).saturating_sub(unasked);
            answer.at >= since && age / 4 <= expected
        };
        let answer = |peer: &NodeId| self.replica.last_answer(*peer).filter(is_current);
        let peers = || self.membership.members.iter().filter(|it| it.0 != own.0);
        let mut parts = Vec::from_iter(peers().map(|peer| describe(*peer, answer(peer))));
        parts.push(
            self.conclude(&Vec::from_iter(peers().filter_map(answer)))
                .to_owned(),
        );
        let seconds = now.micros_since(since) / 1_000_000;
        Some(format!(
            "node {own} has had no leader for {seconds} s: {}",
            parts.join("; ")
        ))
    }

    fn conclude(&self, answers: &[PeerAnswer]) -> &'static str {
        let quorums = self.membership.quorums;
        let needed = usize::from(quorums.prepare.max(quorums.accept)).saturating_sub(1);
        let longest = self.replica.timing().longest_patience();
        let voters = || answers.iter().filter(|answer| answer.can_vote);
        if !self.replica.can_vote() {
            "it cannot vote, because its disk is damaged or a sync takes more than 3 s"
        } else if answers.len() < needed {
            "too few nodes answer, so check that the others run and can be reached"
        } else if voters().count() < needed {
            "too few nodes can vote, so check their disks"
        } else if voters()
            .filter(|it| it.round_trip_micros <= longest)
            .count()
            < needed
        {
            "the answers are too late for an election, so check the load of machines and network"
        } else if self.replica.role() != Role::Candidate && answers.iter().any(|it| it.happy) {
            "it does not campaign while a peer has a leader or candidate; if no node leads, check \
             the disks"
        } else {
            "an election is running; if that lasts, check whether syncs take more than 3 s"
        }
    }
}

fn describe(peer: NodeId, answer: Option<PeerAnswer>) -> String {
    let Some(answer) = answer else {
        return format!("node {peer} does not answer");
    };
    let state = match (answer.happy, answer.can_vote) {
        (true, _) => "still hears a leader or candidate",
        (false, true) => "hears no leader",
        (false, false) => "hears no leader, but has a slow or damaged disk",
    };
    let millis = answer.round_trip_micros.div_ceil(1000);
    format!("node {peer} answers after {millis} ms and {state}")
}
