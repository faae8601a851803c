//! Chooses the followers that a leader may keep waiting, because faster ones make a quorum without
//! them.
//!
//! Such a *spare* follower gets its entries together, once in `Timing::batch_micros`, and so syncs
//! and answers less often. To the protocol that is a slow network. If a faster follower stalls, the
//! spare one overtakes it with its next message, and the two change places. A decision is then late
//! by at most that interval.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::core::Core;
use crate::progress::Progress;
use crate::types::{NodeId, Time};

/// Returns when the entries held back for `follower` are due, if any are held back.
pub(crate) fn waits_until(
    core: &Core,
    followers: &BTreeMap<NodeId, Progress>,
    follower: NodeId,
) -> Option<Time> {
    let (progress, log) = (followers.get(&follower)?, core.acceptor.log());
    let until = progress.sent_at.plus_micros(core.timing.batch_micros);
    let is_routine = progress.synced && !progress.is_probing() && log.stop().is_none();
    if until <= core.now || progress.next > log.end() || !is_routine {
        return None;
    }
    let rank = |node: NodeId, of: &Progress| (Reverse(of.persisted), of.persisted_at, node);
    let ranks = followers.iter().map(|(node, other)| rank(*node, other));
    let faster = ranks.filter(|other| *other < rank(follower, progress));
    core.quorum
        .is_accepted_by(1 + faster.count())
        .then_some(until)
}
