//! Serves peers' requests for this replica's decided log and snapshot, reading the store as needed.
//!
//! Answers need no ballot: a decided entry is final, whichever node sends it. So learners, members
//! of an older epoch and nodes with a damaged disk are all helped in the same way.

use bytes::Bytes;

use crate::askers::Load;
use crate::core::Core;
use crate::interface::Output;
use crate::limits::CHUNK_BYTES_MAX;
use crate::message::{Behind, Body, Chunk, FetchChunk, Learn, Learned, Offer};
use crate::removal;
use crate::types::{Entry, Epoch, LoadId, NodeId, Slot};

/// Sends `Behind` to tell a peer that this replica has entries that the peer lacks.
pub(crate) fn hint(core: &mut Core, to: NodeId) {
    let decided = core.acceptor.log().decided();
    core.send(to, Body::Behind(Behind { decided }));
}

/// Answers a request for decided entries from a node that is in `epoch`.
#[cfg_attr(feature = "sim", planted::bugs)]
pub(crate) fn on_learn(core: &mut Core, from: NodeId, epoch: Epoch, learn: Learn) {
    let removed = core.membership.has_removed(from);
    if removed {
        removal::tell(core, from);
        if epoch >= core.epoch() {
            return;
        }
        // A removed node may have to learn how its epoch ended before it can leave.
    }
    if !removed && !core.membership.contains(from) {
        let now = core.now;
        core.learners.heard(from, learn.durable, now);
    }
    let log = core.acceptor.log();
    let last = learn.last.min(log.decided());
    if learn.first > last {
        return answer(core, from, Vec::new());
    }
    if learn.first >= log.first() {
        let entries = log.message_part(learn.first, last);
        return answer(core, from, entries);
    }
    if learn.first >= core.acceptor.keep_from() {
        let bytes_max = log.bounds().message_entries_bytes;
        let last = last.min(log.first().previous());
        let what = Load::Entries { first: learn.first };
        if let Some(id) = core.loads.begin(from, what) {
            core.output(Output::Load {
                id,
                first: learn.first,
                last,
                bytes_max,
            });
        }
        return;
    }
    match core.acceptor.snapshot().cloned() {
        Some(meta) => core.send(from, Body::Offer(Offer { meta })),
        None => answer(core, from, Vec::new()),
    }
}

fn answer(core: &mut Core, to: NodeId, entries: Vec<Entry>) {
    let decided = core.acceptor.log().decided();
    core.send(to, Body::Learned(Learned { entries, decided }));
}

pub(crate) fn on_fetch_chunk(core: &mut Core, from: NodeId, fetch: FetchChunk) {
    let own = core.acceptor.snapshot();
    let meta = own.filter(|meta| (meta.slot, meta.crc) == (fetch.slot, fetch.crc));
    let Some(left) = meta.and_then(|meta| meta.bytes.checked_sub(fetch.offset)) else {
        return send_chunk(core, from, fetch, Bytes::new());
    };
    let bytes = usize::try_from(left).map_or(CHUNK_BYTES_MAX, |left| left.min(CHUNK_BYTES_MAX));
    if let Some(id) = core.loads.begin(from, Load::Chunk(fetch)) {
        core.output(Output::LoadChunk {
            id,
            slot: fetch.slot,
            offset: fetch.offset,
            bytes,
        });
    }
}

fn send_chunk(core: &mut Core, to: NodeId, fetch: FetchChunk, bytes: Bytes) {
    let chunk = Chunk {
        slot: fetch.slot,
        crc: fetch.crc,
        offset: fetch.offset,
        bytes,
    };
    core.send(to, Body::Chunk(chunk));
}

/// Handles entries read from the store; `entries` is empty if they were unreadable. Returns `false`
/// if they were read for this replica itself and arrived at the wrong time.
#[must_use]
pub(crate) fn on_loaded(core: &mut Core, id: LoadId, entries: &[Entry]) -> bool {
    match core.loads.finish(id) {
        Some((node, Load::Entries { first })) => {
            let slots = (first.0..).zip(entries);
            let asked_for = slots.take_while(|(slot, entry)| entry.slot.0 == *slot);
            let entries = core
                .acceptor
                .log()
                .fitting(asked_for.map(|(_, entry)| entry));
            answer(core, node, entries);
        }
        Some((_, Load::Own { accepted })) => {
            let clean = core.acceptor.durable().is_clean();
            core.acceptor.reread(accepted, entries);
            return clean;
        }
        Some((_, Load::Chunk(_))) | None => {}
    }
    true
}

/// Asks the driver to read the stored log entries that follow a repaired entry.
pub(crate) fn load_own(core: &mut Core, last: Slot) {
    let first = core.acceptor.log().end().next();
    let what = Load::Own {
        accepted: core.acceptor.accepted(),
    };
    let bytes_max = core.acceptor.log().bounds().message_entries_bytes;
    if let Some(id) = core.loads.begin(core.node, what) {
        core.output(Output::Load {
            id,
            first,
            last,
            bytes_max,
        });
    }
}

/// Handles a snapshot chunk read from the store for a peer. `bytes` is empty if the snapshot no
/// longer exists.
pub(crate) fn on_chunk_loaded(core: &mut Core, id: LoadId, bytes: Bytes) {
    if let Some((node, Load::Chunk(fetch))) = core.loads.finish(id) {
        let bytes = if bytes.len() <= CHUNK_BYTES_MAX {
            bytes
        } else {
            Bytes::new()
        };
        send_chunk(core, node, fetch, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Bounds;
    use crate::stored::SnapshotMeta;
    use crate::testing::{command, commands, core, recovered, sent, snapshot, write};

    const PEER: NodeId = NodeId(2);

    /// Builds a replica's state with nine decided entries, the last three of them in memory, and
    /// one undecided entry.
    fn with_nine() -> Core {
        let mut core = core(recovered(Vec::new(), 1));
        core.acceptor.tighten(Bounds {
            tail_cache_entries: 3,
            ..Bounds::default()
        });
        core.acceptor.learn(commands(1..=9, 1));
        write(&mut core);
        core.acceptor.append_own(command(10, 1));
        core
    }

    fn learn(first: u64, last: u64) -> Learn {
        Learn {
            first: Slot(first),
            last: Slot(last),
            durable: Slot(3),
        }
    }

    fn asks(core: &mut Core, first: u64, last: u64) -> Vec<(u64, Body)> {
        on_learn(core, PEER, Epoch(1), learn(first, last));
        sent(core)
    }

    fn learned(entries: Vec<Entry>) -> [(u64, Body); 1] {
        let decided = Slot(9);
        [(2, Body::Learned(Learned { entries, decided }))]
    }

    /// Returns the store reads that the core has requested.
    fn loads(core: &mut Core) -> Vec<(LoadId, u64, u64)> {
        let outputs = std::iter::from_fn(|| core.pop_output());
        let loads = outputs.filter_map(|output| match output {
            Output::Load {
                id, first, last, ..
            } => Some((id, first.0, last.0)),
            Output::LoadChunk {
                id, offset, bytes, ..
            } => Some((id, offset, bytes as u64)),
            _ => None,
        });
        loads.collect()
    }

    #[test]
    fn decided_entries_are_served_from_memory() {
        let mut core = with_nine();
        assert_eq!(core.acceptor.log().first(), Slot(7));
        assert_eq!(asks(&mut core, 7, 8), learned(commands(7..=8, 1)));
        assert_eq!(asks(&mut core, 9, 20), learned(commands(9..=9, 1)));
        assert_eq!(asks(&mut core, 10, 20), learned(Vec::new()));
    }

    #[test]
    fn evicted_entries_are_read_from_the_store() {
        let mut core = with_nine();
        on_learn(&mut core, PEER, Epoch(1), learn(2, 20));
        let read = loads(&mut core);
        let [(id, 2, 6)] = read[..] else {
            panic!("{read:?}");
        };
        on_learn(&mut core, PEER, Epoch(1), learn(2, 20));
        assert_eq!(loads(&mut core), [], "that is being read");
        let mut entries = commands(2..=4, 1);
        entries.push(command(6, 1));
        let _ = on_loaded(&mut core, id, &entries);
        assert_eq!(
            sent(&mut core),
            learned(commands(2..=4, 1)),
            "without a gap"
        );
        let _ = on_loaded(&mut core, id, &entries);
        assert_eq!(sent(&mut core), [], "once");
    }

    #[test]
    fn cut_entries_are_offered_as_a_snapshot() {
        let mut core = with_nine();
        core.acceptor.snapshot_taken(snapshot(5, 1), Slot(4));
        let meta = snapshot(5, 1);
        assert_eq!(asks(&mut core, 3, 9), [(2, Body::Offer(Offer { meta }))]);
        on_learn(&mut core, PEER, Epoch(1), learn(4, 20));
        assert_eq!(loads(&mut core).len(), 1);
    }

    #[test]
    fn learners_are_tracked_and_removed_nodes_informed() {
        let mut core = with_nine();
        asks(&mut core, 9, 9);
        assert_eq!(core.learners.all(), []);
        on_learn(&mut core, NodeId(4), Epoch(1), learn(9, 9));
        assert_eq!(core.learners.all(), [(NodeId(4), Slot(3))]);
        core.learners.forget(NodeId(4));
        assert_eq!(core.learners.all(), []);
        core.membership.newest = NodeId(4);
        sent(&mut core);
        on_learn(&mut core, NodeId(4), Epoch(1), learn(9, 9));
        assert_eq!(sent(&mut core), [(4, Body::Removed)]);
        assert_eq!(core.learners.all(), []);
    }

    #[test]
    fn removed_node_is_told_how_its_epoch_ended() {
        let mut core = with_nine();
        core.membership.newest = NodeId(4);
        let mut told = |epoch| {
            on_learn(&mut core, NodeId(4), Epoch(epoch), learn(9, 9));
            let bodies = sent(&mut core).into_iter();
            bodies.map(|(_, body)| body).collect::<Vec<_>>()
        };
        let [(_, entry)] = learned(commands(9..=9, 1));
        assert_eq!(told(0), [Body::Removed, entry]);
        assert_eq!(told(1), [Body::Removed]);
        assert_eq!(core.learners.all(), [], "it is none");
    }

    fn fetch(crc: u32, offset: u64) -> FetchChunk {
        let slot = Slot(5);
        FetchChunk { slot, crc, offset }
    }

    fn chunk(fetch: FetchChunk, bytes: usize) -> [(u64, Body); 1] {
        let FetchChunk { slot, crc, offset } = fetch;
        let bytes = Bytes::from(vec![0; bytes]);
        let chunk = Chunk {
            slot,
            crc,
            offset,
            bytes,
        };
        [(2, Body::Chunk(chunk))]
    }

    #[test]
    fn snapshot_is_served_in_chunks_while_it_exists() {
        let mut core = with_nine();
        let bytes = CHUNK_BYTES_MAX as u64 + 10;
        let meta = SnapshotMeta {
            bytes,
            ..snapshot(5, 1)
        };
        core.acceptor.snapshot_taken(meta, Slot(1));
        for strange in [fetch(1, 0), fetch(0, bytes + 1)] {
            on_fetch_chunk(&mut core, PEER, strange);
            assert_eq!(sent(&mut core), chunk(strange, 0));
        }
        on_fetch_chunk(&mut core, PEER, fetch(0, 0));
        let read = loads(&mut core);
        assert_eq!((read[0].1, read[0].2), (0, CHUNK_BYTES_MAX as u64));
        on_chunk_loaded(&mut core, read[0].0, Bytes::from(vec![0; CHUNK_BYTES_MAX]));
        assert_eq!(sent(&mut core), chunk(fetch(0, 0), CHUNK_BYTES_MAX));
        on_fetch_chunk(&mut core, PEER, fetch(0, CHUNK_BYTES_MAX as u64));
        let read = loads(&mut core);
        assert_eq!((read[0].1, read[0].2), (CHUNK_BYTES_MAX as u64, 10));
        let too_much = Bytes::from(vec![0; CHUNK_BYTES_MAX + 1]);
        on_chunk_loaded(&mut core, read[0].0, too_much);
        assert_eq!(sent(&mut core), chunk(fetch(0, CHUNK_BYTES_MAX as u64), 0));
    }

    #[test]
    fn the_own_log_is_read_from_where_memory_ends() {
        let mut core = with_nine();
        load_own(&mut core, Slot(15));
        let read = loads(&mut core);
        assert_eq!((read[0].1, read[0].2), (11, 15));
        on_chunk_loaded(&mut core, read[0].0, Bytes::new());
        assert_eq!(sent(&mut core), [], "that was no part of a snapshot");
    }
}
