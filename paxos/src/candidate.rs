//! Phase 1: from a ballot to a leadership.
//!
//! A candidate collects promises, chooses the log with the highest (accepted ballot, end) among
//! those of a quorum, and fetches its undecided entries. Promises carry no entries: an acceptor
//! that has promised keeps the log that it described, so it can be fetched piece by piece. It first
//! learns the decided entries, as any replica does; if they have been cut off every log, another
//! node should lead.
//!
//! # Example
//!
//! Node 1 campaigns under ballot c, and node 2 promises. `a2` is the entry that the leader of
//! ballot a proposed for slot 2. Brackets enclose the decided entries.
//!
//! ```text
//! node 1   [a1] a2 a3 a4 a5    accepted under ballot a
//! node 2   [a1 a2] b3 b4       accepted under ballot b, which is higher
//!
//! node 1 sends     node 2 answers    node 1's log           staged
//! Learn 2          a2                [a1 a2] a3 a4 a5
//! Fetch 3 to 4     b3                [a1 a2] a3 a4 a5       b3
//! Fetch 4          b4                [a1 a2] a3 a4 a5       b3 b4
//! (one write)                        [a1 a2] b3 b4
//! ```
//!
//! Node 1 adopts the shorter log, because that has the higher ballot. It stages the fetched entries
//! beside its own log, and replaces all undecided entries in one write. Writing `b3` on arrival
//! could leave `b3 a4 a5`, a log that no leader ever had. For the same reason node 2 stops
//! answering once its log has changed other than by growing: two parts could otherwise come from
//! different logs.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::core::Core;
use crate::leader::Leader;
use crate::message::{Body, Entries, Fetch, Learn, Learned, Pong, Prepare, Promise};
use crate::types::{Ballot, NodeId, Slot, Time};

/// The state of a replica that is running Paxos phase 1 to become the leader.
#[cfg_attr(feature = "sim", planted::bugs)]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Candidate {
    ballot: Ballot,
    /// Whether the candidate's own promise is durable, so that its ballot will not be used again
    /// after a restart.
    prepared: bool,
    promises: BTreeMap<NodeId, Promise>,
    fetching: Option<Fetching>,
    last_progress: Time,
    next_resend: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Fetching {
    from: NodeId,
    /// The promise that describes the log which the candidate is adopting.
    best: Promise,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Candidate {
    /// Begins a campaign by promising `ballot` locally. No peer is asked before that is durable.
    pub(crate) fn begin(core: &mut Core, ballot: Ballot) -> Candidate {
        core.acceptor.promise(ballot);
        Candidate {
            ballot,
            prepared: false,
            promises: BTreeMap::from([(core.node, core.acceptor.describe())]),
            fetching: None,
            last_progress: core.now,
            next_resend: core.now.plus_micros(core.timing.heartbeat_micros),
        }
    }

    #[cfg(feature = "model")]
    pub(crate) fn resend_is_due(&mut self, now: Time) {
        self.next_resend = now;
    }

    pub(crate) fn next_timer(&self) -> Time {
        self.next_resend
    }

    /// Handles a completed write, which may have made the candidate's own promise durable.
    pub(crate) fn on_persisted(&mut self, core: &mut Core) -> Option<Leader> {
        if self.prepared || core.acceptor.durable().promised() != self.ballot {
            return None;
        }
        self.prepared = true;
        self.last_progress = core.now;
        core.send_to_all(&Body::Prepare(Prepare {
            ballot: self.ballot,
        }));
        self.choose(core)
    }

    pub(crate) fn on_promise(
        &mut self,
        core: &mut Core,
        from: NodeId,
        promise: Promise,
    ) -> Option<Leader> {
        let counts = promise.ballot == self.ballot && self.prepared && self.fetching.is_none();
        if !counts || promise.accepted >= self.ballot || promise.decided > promise.end {
            return None;
        }
        // A repeated promise is no progress: a candidate that reaches only a minority must give up,
        // because that minority refuses other campaigns meanwhile.
        if !self.promises.contains_key(&from) {
            self.last_progress = core.now;
        }
        self.promises.insert(from, promise);
        self.choose(core)
    }

    /// Keeps waiting while a peer reports that it is writing its promise. The peer's disk timeout
    /// bounds that.
    pub(crate) fn on_pong(&mut self, core: &Core, from: NodeId, pong: Pong) {
        let is_awaited = self.fetching.is_none() && !self.promises.contains_key(&from);
        if is_awaited && pong.promised == self.ballot && pong.can_vote {
            self.last_progress = core.now;
        }
    }

    pub(crate) fn on_entries(
        &mut self,
        core: &mut Core,
        from: NodeId,
        entries: Entries,
    ) -> Option<Leader> {
        let fetching = self.fetching.as_ref()?;
        if entries.ballot != self.ballot || fetching.from != from {
            return None;
        }
        let best = fetching.best;
        let before = core.acceptor.staged_end();
        let mut entries = entries.entries;
        entries.retain(|entry| entry.slot <= best.end);
        core.acceptor.stage(entries, best.decided);
        core.apply_decided();
        if core.acceptor.staged_end() == before {
            // A duplicate answer must not trigger another fetch, or duplicates would multiply.
            return None;
        }
        self.last_progress = core.now;
        self.fetch_or_lead(core)
    }

    /// Handles decided entries that the candidate has received for the log that it is adopting.
    pub(crate) fn on_learned(
        &mut self,
        core: &mut Core,
        from: NodeId,
        learned: Learned,
    ) -> Option<Leader> {
        let fetching = self.fetching.as_ref()?;
        if fetching.from != from {
            return None;
        }
        let before = core.acceptor.log().decided();
        core.acceptor.learn(learned.entries);
        core.apply_decided();
        if core.acceptor.log().decided() == before || core.acceptor.promised() != self.ballot {
            return None;
        }
        self.last_progress = core.now;
        self.fetch_or_lead(core)
    }

    pub(crate) fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Whether the candidate is fetching the log that it adopts from `node`.
    pub(crate) fn adopts_from(&self, node: NodeId) -> bool {
        let fetching = self.fetching.as_ref();
        fetching.is_some_and(|fetching| fetching.from == node)
    }

    /// Resends requests that may be lost. Returns whether the campaign should continue.
    #[must_use]
    pub(crate) fn tick(&mut self, core: &mut Core) -> bool {
        if core.now < self.next_resend {
            return true;
        }
        if !self.is_patient(core) || !core.can_vote() {
            return false;
        }
        self.next_resend = core.now.plus_micros(core.timing.heartbeat_micros);
        if self.prepared {
            // Also resend to peers that have promised, so they know that the campaign continues.
            core.send_to_all(&Body::Prepare(Prepare {
                ballot: self.ballot,
            }));
            self.send_fetch(core);
            core.wants_ping = true;
        }
        true
    }

    /// Whether the candidate should keep waiting for promises. Promises wait for disks, which may
    /// be slower than the network. While its own promise is being written, the disk timeout applies
    /// instead.
    fn is_patient(&self, core: &Core) -> bool {
        let silent = core.now.micros_since(self.last_progress);
        let own_write = !self.prepared && core.acceptor.durable().is_writing();
        own_write || silent <= 2 * core.patience()
    }

    fn choose(&mut self, core: &mut Core) -> Option<Leader> {
        if !core.quorum.is_prepared_by(self.promises.len()) {
            return None;
        }
        let rank = |promise: &Promise| (promise.accepted, promise.end);
        let own = core.acceptor.describe();
        let (from, best) = self
            .promises
            .iter()
            .max_by_key(|(_, promise)| rank(promise))?;
        if rank(best) <= rank(&own) {
            core.acceptor.adopt_own(self.ballot);
            return Some(Leader::begin(core, &self.promises));
        }
        self.fetching = Some(Fetching {
            from: *from,
            best: *best,
        });
        self.fetch_or_lead(core)
    }

    fn fetch_or_lead(&mut self, core: &mut Core) -> Option<Leader> {
        let best = self.fetching.as_ref()?.best;
        if core.acceptor.staged_end() < best.end {
            self.send_fetch(core);
            return None;
        }
        Some(self.lead(core))
    }

    /// Adopts the log that the candidate has fetched, and makes the candidate the leader.
    pub(crate) fn lead(&self, core: &mut Core) -> Leader {
        core.acceptor.adopt_stage(self.ballot);
        Leader::begin(core, &self.promises)
    }

    fn send_fetch(&self, core: &mut Core) {
        let Some(Fetching { from, best }) = self.fetching else {
            return;
        };
        let first: Slot = core.acceptor.staged_end().next();
        let decided = core.acceptor.log().decided();
        if decided < best.decided {
            let durable = core.acceptor.durable().clean_end().min(decided);
            let learn = Learn {
                first: core.acceptor.first_to_learn(best.decided),
                last: best.decided,
                durable,
            };
            return core.send(from, Body::Learn(learn));
        }
        let fetch = Fetch {
            ballot: self.ballot,
            accepted: best.accepted,
            first,
            last: best.end,
        };
        core.send(from, Body::Fetch(fetch));
    }
}
