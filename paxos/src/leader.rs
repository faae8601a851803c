//! Paxos phase 2: a leadership from its first entry, `NewLeader`, to its end.
//!
//! A leader proposes, replicates, counts durable acknowledgements, and checks that a quorum still
//! follows it. It does not know how it was elected, and the replica chooses the next role when it
//! steps down.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::confirm::Confirm;
use crate::core::Core;
use crate::interface::{Output, PeerStatus, ProposeError, ReconfigureError, Role};
use crate::limits::{LEARNER_LAG_MAX, PAYLOAD_BYTES_MAX, WINDOW_BYTES_MAX};
use crate::membership::Membership;
use crate::message::{Accept, Accepted, Body, Promise, Sync, SyncState};
use crate::progress::Progress;
use crate::types::{Ballot, ConfirmNumber, Entry, EntryKind, NodeId, Slot, Time};
use crate::{serve, spare};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Leader {
    ballot: Ballot,
    /// The slot of this leadership's first entry, which follows the adopted log. `None` if the
    /// adopted log ends its epoch: the leader then only gets that log decided.
    new_leader: Option<Slot>,
    established: bool,
    peers: BTreeMap<NodeId, Progress>,
    confirm: Confirm,
    next_heartbeat: Time,
    /// When to send the entries that are batched for a follower that the quorum does not need.
    next_spare: Option<Time>,
    /// When the process resumed after its last stall.
    forgiven_at: Time,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Leader {
    /// Begins to lead. The log must already be accepted under the leader's ballot, at least in
    /// memory.
    pub(crate) fn begin(core: &mut Core, promises: &BTreeMap<NodeId, Promise>) -> Leader {
        let ballot = core.acceptor.promised();
        let adopted = core.acceptor.log().end();
        let stops = core.acceptor.log().stop().is_some();
        if !stops {
            let entry = Entry::new(adopted.next(), ballot, EntryKind::NewLeader, Bytes::new());
            core.acceptor.append_own(entry);
        }
        let progress = |peer: &NodeId| {
            let known = promises.get(peer).map(|promise| promise.decided);
            // Nothing is known of a peer that has not promised, until it answers a heartbeat.
            Progress::new(known.unwrap_or(adopted.next()).next(), core.now)
        };
        Leader {
            ballot,
            new_leader: (!stops).then_some(adopted.next()),
            established: false,
            peers: core
                .peers
                .iter()
                .map(|peer| (*peer, progress(peer)))
                .collect(),
            confirm: Confirm::default(),
            next_heartbeat: core.now,
            next_spare: None,
            forgiven_at: core.now,
        }
    }

    pub(crate) fn role(&self) -> Role {
        Role::Leader {
            leadership: self.ballot,
            established: self.established,
        }
    }

    pub(crate) fn is_established(&self) -> bool {
        self.established
    }

    pub(crate) fn ballot(&self) -> Ballot {
        self.ballot
    }

    pub(crate) fn next_timer(&self) -> Time {
        self.next_spare
            .into_iter()
            .fold(self.next_heartbeat, Time::min)
    }

    pub(crate) fn peers(&self, now: Time) -> Vec<PeerStatus> {
        let status = |(node, progress): (&NodeId, &Progress)| PeerStatus {
            node: *node,
            synced: progress.synced,
            persisted: progress.persisted,
            next: progress.next,
            silent_micros: now.micros_since(progress.last_heard),
        };
        self.peers.iter().map(status).collect()
    }

    pub(crate) fn propose(
        &mut self,
        core: &mut Core,
        payload: Bytes,
    ) -> Result<Slot, ProposeError> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(ProposeError::TooLarge {
                bytes: payload.len(),
            });
        }
        let log = core.acceptor.log();
        if log.stop().is_some() {
            return Err(ProposeError::Stopping);
        }
        let full = log.open_slots() >= log.bounds().window_slots
            || log.open_bytes() + payload.len() > WINDOW_BYTES_MAX;
        if full {
            return Err(ProposeError::Busy);
        }
        let slot = log.end().next();
        core.acceptor
            .append_own(Entry::new(slot, self.ballot(), EntryKind::Command, payload));
        Ok(slot)
    }

    /// Proposes the stop entry, which ends the current epoch and names the next membership.
    pub(crate) fn stop(
        &mut self,
        core: &mut Core,
        next: &Membership,
    ) -> Result<Slot, ReconfigureError> {
        if core.acceptor.log().stop().is_some() {
            return Err(ReconfigureError::Stopping);
        }
        next.validate()?;
        let present = &core.membership;
        if next.members == present.members
            && next.quorums == present.quorums
            && next.context == present.context
        {
            return Err(ReconfigureError::Unchanged);
        }
        let decided = core.acceptor.log().decided();
        let earliest = Time(core.now.0.saturating_sub(core.patience() * 2));
        for node in &next.members {
            if present.contains(*node) {
                continue;
            }
            if *node <= present.newest {
                return Err(ReconfigureError::NumberUsed {
                    node: *node,
                    newest: present.newest,
                });
            }
            let durable = core.learners.durable(*node, earliest).unwrap_or(Slot::NONE);
            if durable.0.saturating_add(LEARNER_LAG_MAX) < decided.0 || durable == Slot::NONE {
                return Err(ReconfigureError::NotCaughtUp {
                    node: *node,
                    durable,
                    decided,
                });
            }
        }
        let slot = core.acceptor.log().end().next();
        let entry = Entry::new(slot, self.ballot, EntryKind::Stop, next.encode());
        core.acceptor.append_own(entry);
        Ok(slot)
    }

    /// Returns the number of a leadership check that is yet to be sent. Returns `None` once the
    /// entry that ends the epoch is in the log, because the next epoch's leader may already be
    /// answering requests.
    pub(crate) fn confirm(&mut self, core: &Core) -> Option<ConfirmNumber> {
        if core.acceptor.log().stop().is_some() {
            return None;
        }
        Some(self.confirm.ask())
    }

    /// Tells the followers that the epoch is over; this leader cannot tell them later.
    pub(crate) fn farewell(&mut self, core: &mut Core) {
        for index in 0..core.peers.len() {
            self.send_heartbeat(core, core.peers[index]);
        }
    }

    /// Returns the last log slot that is durable on all followers from which the leader has heard
    /// recently.
    pub(crate) fn slowest_live(&self, core: &Core) -> Option<Slot> {
        let live = |peer: &&Progress| self.may_be_live(core, peer);
        self.peers
            .values()
            .filter(live)
            .map(|peer| peer.persisted)
            .min()
    }

    /// Returns the followers that have accepted this ballot and were heard recently, by number.
    pub(crate) fn live_followers(&self, core: &Core) -> impl Iterator<Item = (NodeId, &Progress)> {
        let followers = self.peers.iter().map(|(node, peer)| (*node, peer));
        followers.filter(move |(_, peer)| peer.synced && self.may_be_live(core, peer))
    }

    /// Returns the best successor to this leader: of the live followers that lack the fewest
    /// decided entries, the one with the shortest round trip.
    pub(crate) fn successor(
        &self,
        core: &Core,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let can_lead = |(node, peer): &(&NodeId, &Progress)| peer.synced && is_reachable(**node);
        let decided = core.acceptor.log().decided();
        let best = self
            .peers
            .iter()
            .filter(can_lead)
            .max_by_key(|(node, peer)| {
                let trip = core.trips.usual(**node).unwrap_or(core.patience());
                let delay = Reverse(trip.saturating_add(overdue_micros(core, peer)));
                (
                    self.may_be_live(core, peer),
                    peer.persisted.min(decided),
                    delay,
                    peer.persisted,
                )
            });
        best.map(|(node, _)| *node)
    }

    #[cfg(feature = "model")]
    pub(crate) fn heartbeat_is_due(&mut self, now: Time) {
        self.next_heartbeat = now;
        for progress in self.peers.values_mut() {
            progress.sent_lately = false;
        }
    }

    /// Sends heartbeats when due. Returns whether this leadership can continue.
    #[must_use]
    pub(crate) fn tick(&mut self, core: &mut Core) -> bool {
        // Entries batched for a follower that the quorum does not need are due; they are sent with
        // the next outputs.
        self.next_spare.take_if(|due| *due <= core.now);
        if core.now < self.next_heartbeat {
            return true;
        }
        if !self.reaches_a_quorum(core) || !core.disk_ok() {
            return false;
        }
        self.next_heartbeat = core.now.plus_micros(core.timing.heartbeat_micros);
        for index in 0..core.peers.len() {
            let peer = core.peers[index];
            let Some(progress) = self.peers.get_mut(&peer) else {
                continue;
            };
            progress.retry();
            let far_behind = progress.next < core.acceptor.log().first();
            // A follower with a slow disk answers entries late, but a heartbeat at once.
            if !std::mem::take(&mut progress.sent_lately) || overdue_micros(core, progress) > 0 {
                self.send_heartbeat(core, peer);
            }
            if far_behind {
                serve::hint(core, peer);
            }
        }
        true
    }

    /// Handles a promise that has arrived after the election. If its sender needs entries that the
    /// log has dropped, tells it to catch up. Its answer to a heartbeat would reveal that only a
    /// round trip later, and the leadership may be waiting for this peer.
    pub(crate) fn on_late_promise(&self, core: &mut Core, from: NodeId, promise: Promise) {
        let is_far_behind = promise.decided.next() < core.acceptor.log().first();
        if promise.ballot == self.ballot && !self.established && is_far_behind {
            serve::hint(core, from);
        }
    }

    /// Handles a process stall: answers may wait unread, so no follower counts as silent yet.
    pub(crate) fn forgive_stall(&mut self, now: Time) {
        self.forgiven_at = now;
    }

    fn may_be_live(&self, core: &Core, peer: &Progress) -> bool {
        let silent = core.now.micros_since(peer.last_heard.max(self.forgiven_at));
        silent <= core.patience()
    }

    pub(crate) fn on_accepted(&mut self, core: &mut Core, from: NodeId, accepted: Accepted) {
        if accepted.ballot != self.ballot() {
            return;
        }
        let Some(progress) = self.peers.get_mut(&from) else {
            return;
        };
        let end = core.acceptor.log().end();
        let (received, settled) = match accepted.standing {
            SyncState::Unsynced { received } => (received, received),
            SyncState::Synced {
                persisted,
                received,
            } => (received, persisted),
        };
        let unsent = accepted.confirm > self.confirm.sent();
        if received > end || settled > received || unsent {
            return;
        }
        progress.last_heard = core.now;
        progress.echoed = progress.echoed.max(accepted.confirm);
        match accepted.standing {
            // Ignore a delayed `Unsynced` reply: once a follower has accepted the log under this
            // ballot, that stays so.
            SyncState::Unsynced { .. } if progress.synced => {}
            // The follower has all entries and needs only an empty `Sync` to accept the ballot.
            // That has been sent, or will be with the next heartbeat.
            SyncState::Unsynced { .. } if progress.lacks_ballot(received) => {}
            SyncState::Unsynced { .. } => {
                progress.heard(received, settled, accepted.gap);
                // Entries that the follower has learnt from other peers need not be sent to it in a
                // `Sync`.
                let exchanged = progress.sync_end.map_or(end, |end| end.max(received));
                progress.sync_end = progress.sync_end.map(|_| exchanged);
                if received == exchanged {
                    progress.lacks_only_the_ballot();
                }
            }
            SyncState::Synced { persisted, .. } => {
                if persisted > progress.persisted {
                    (progress.persisted, progress.persisted_at) = (persisted, core.now);
                }
                if !progress.synced {
                    progress.came_under(received);
                    // In a rolling restart, this follower may soon be needed as the successor.
                    core.wants_ping = true;
                }
                progress.heard(received, settled, accepted.gap);
            }
        }
        self.advance(core);
    }

    /// Decides the slots that a quorum has made durable, and confirms the leadership checks that a
    /// quorum has acknowledged.
    pub(crate) fn advance(&mut self, core: &mut Core) {
        let ballot = self.ballot();
        let own = core
            .acceptor
            .durable()
            .end_under(ballot)
            .unwrap_or(Slot::NONE);
        let mut persisted: Vec<Slot> = self.peers.values().map(|peer| peer.persisted).collect();
        persisted.push(own);
        let decided = core.quorum.accepted(persisted);
        core.acceptor.decide(decided);
        core.apply_decided();
        let decided = core.acceptor.log().decided();
        let established = self.new_leader.is_some_and(|first| first <= decided);
        if established && !self.established {
            self.established = true;
            core.announce(self.role());
        }
        let mut echoed: Vec<_> = self.peers.values().map(|peer| peer.echoed).collect();
        echoed.push(self.confirm.sent());
        self.confirm.reached(core.quorum.accepted(echoed));
        if self.established
            && let Some(number) = self.confirm.announce()
        {
            core.output(Output::Confirmed {
                leadership: self.ballot,
                number,
            });
        }
    }

    /// Sends entries to the followers that have room for them, and any new leadership check to all.
    pub(crate) fn replicate(&mut self, core: &mut Core) {
        let round = self.confirm.begin();
        self.next_spare = None;
        for index in 0..core.peers.len() {
            let peer = core.peers[index];
            if !round && let Some(due) = spare::waits_until(core, &self.peers, peer) {
                self.next_spare = Some(self.next_spare.map_or(due, |other| other.min(due)));
                continue;
            }
            let sent = self.send_entries(core, peer);
            if round && !sent {
                self.send_heartbeat(core, peer);
            }
        }
        if round {
            // Alone in its cell, a leader is a quorum by itself.
            self.advance(core);
        }
    }

    fn reaches_a_quorum(&self, core: &Core) -> bool {
        let heard = |peer: &&Progress| self.may_be_live(core, peer);
        core.quorum
            .is_accepted_by(1 + self.peers.values().filter(heard).count())
    }

    fn send_heartbeat(&mut self, core: &mut Core, peer: NodeId) {
        let Some(progress) = self.peers.get_mut(&peer) else {
            return;
        };
        let accept = Accept {
            ballot: self.ballot,
            first: progress.next,
            entries: Vec::new(),
            decided: core.acceptor.log().decided(),
            confirm: self.confirm.sent(),
        };
        core.send(peer, Body::Accept(accept));
    }

    /// Sends entries to a peer while its window has room. Returns whether any were sent.
    fn send_entries(&mut self, core: &mut Core, peer: NodeId) -> bool {
        let ballot = self.ballot;
        let confirm = self.confirm.sent();
        let Some(progress) = self.peers.get_mut(&peer) else {
            return false;
        };
        let mut any = false;
        while progress.may_send() {
            let log = core.acceptor.log();
            let last = if progress.synced {
                log.end()
            } else {
                *progress.sync_end.get_or_insert(log.end())
            };
            let first = progress.next;
            let entries = log.message_part(first, last);
            let sent = match entries.last() {
                Some(entry) => entry.slot,
                None if progress.lacks_ballot(last) => last,
                // Only entries in memory are sent. The next heartbeat tells the peer to ask for
                // older ones.
                None => break,
            };
            let decided = log.decided();
            let body = if progress.synced {
                Body::Accept(Accept {
                    ballot,
                    first,
                    entries,
                    decided,
                    confirm,
                })
            } else {
                Body::Sync(Sync {
                    ballot,
                    first,
                    entries,
                    end: last,
                    decided,
                    confirm,
                })
            };
            core.send(peer, body);
            progress.sent(sent);
            progress.sent_lately = true;
            progress.sent_at = core.now;
            any = true;
        }
        any
    }
}

/// Returns by how much a follower's silence exceeds the two heartbeats that are normal.
fn overdue_micros(core: &Core, follower: &Progress) -> u64 {
    let silent = core.now.micros_since(follower.last_heard);
    silent.saturating_sub(2 * core.timing.heartbeat_micros)
}
