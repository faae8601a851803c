//! Tests of a node whose disk damaged a log entry that the other nodes have only in a snapshot.

use super::cell::{first_membership, settings};
use super::*;
use compaction::Base;
use paxos::message::{Body, Offer};

use crate::limits::COMPACT_RETRY;
use crate::node::compaction::CompactFailure;

const NOW: Time = Time(1_000_000);

const ORIGIN: Ballot = Ballot {
    epoch: Epoch::FIRST,
    round: 1,
    node: paxos::NodeId(2),
};

fn snapshot(slot: u64) -> SnapshotMeta {
    SnapshotMeta {
        slot: Slot(slot),
        origin: ORIGIN,
        membership: first_membership(),
        bytes: 1,
        crc: 0,
    }
}

/// Builds node 1 with ten entries in its log, which make a snapshot due.
fn node(own: Option<SnapshotMeta>) -> Core {
    let config = Config {
        node: paxos::NodeId(1),
        seeds: Vec::new(),
        timing: Timing::default(),
        seed: 1,
    };
    let recovered = Recovered {
        promised: ORIGIN,
        accepted: ORIGIN,
        snapshot: own,
        decided: Slot(10),
        claimed: Slot(10),
        ..Recovered::fresh(first_membership())
    };
    let replica = Replica::new(config, recovered, NOW).expect("a good configuration");
    let mut replay = Replay::at(Slot(10), ORIGIN, None, State::default());
    (replay.entries, replay.bytes) = (10, 1000);
    let settings = Settings {
        compaction: CompactionBounds {
            entries: 10,
            bytes: 1000,
        },
        ..settings(NodeId(1))
    };
    Core::new(settings, replica, replay, NOW)
}

fn turn(core: &mut Core, now: Time) -> Work {
    core.turn(now).expect("not fatal")
}

#[test]
fn next_snapshot_builds_on_the_repairing_one() {
    let cases = [
        (None, CompactFailure::Overtaken),
        (Some(snapshot(2)), CompactFailure::DamagedSnapshot),
    ];
    for (own, failure) in cases {
        let mut core = node(own);
        core.damaged(NOW, Slot(3));
        let work = turn(&mut core, NOW);
        assert!(work.compact.is_some(), "one is being made all the while");
        let mut messages = work.messages.iter();
        let question = messages.find(|(_, message)| matches!(message.body, Body::Learn(_)));
        let helper = question.expect("it asks for the entry").0;
        let offer = Message {
            epoch: Epoch::FIRST,
            body: Body::Offer(Offer { meta: snapshot(8) }),
        };
        core.peer_message(NOW, helper, offer);
        core.chunk_stored(NOW, snapshot(8), 1);
        core.snapshot_ready(NOW, snapshot(8), Box::default());
        let work = turn(&mut core, NOW);
        assert_eq!(work.writes[0].snapshot, Some(snapshot(8)));

        // The snapshot in progress fails, because the store has removed the earlier snapshot on
        // which it was based.
        core.compact_failed(NOW, &failure);
        assert_eq!(core.damage.found, 1, "the entry");
        let later = NOW.plus_micros(COMPACT_RETRY.as_micros() as u64);
        let next = turn(&mut core, later).compact.expect("due again");
        assert!(
            matches!(&next.base, Base::Snapshot(meta) if *meta == snapshot(8)),
            "{:?}",
            next.base
        );
    }
}
