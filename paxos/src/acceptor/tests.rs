//! Unit tests of the acceptor: the entries it takes, its replies, and its writes.

use super::*;
use crate::limits::{OPEN_SLOTS_MAX, PAYLOAD_BYTES_MAX, WINDOW_BYTES_MAX};
use crate::planted::{Planted, plant};
use crate::testing::{ballot, command, commands, membership, recovered, snapshot, stop};
use crate::types::Epoch;

fn fresh() -> Acceptor {
    Acceptor::new(Recovered::fresh(membership(1)))
}

/// Builds an acceptor with a durable log of `entries`, accepted in `round`.
fn with_log(entries: Vec<Entry>, round: u64) -> Acceptor {
    Acceptor::new(recovered(entries, round))
}

fn sync(round: u64, entries: Vec<Entry>, end: u64, decided: u64) -> Sync {
    Sync {
        ballot: ballot(round),
        first: entries.first().map_or(Slot(end + 1), |first| first.slot),
        entries,
        end: Slot(end),
        decided: Slot(decided),
        confirm: ConfirmNumber(0),
    }
}

fn accept(round: u64, first: u64, entries: Vec<Entry>, confirm: u64) -> Accept {
    Accept {
        ballot: ballot(round),
        first: Slot(first),
        entries,
        decided: Slot::NONE,
        confirm: ConfirmNumber(confirm),
    }
}

fn synced(accepted: Option<Accepted>) -> Slot {
    match accepted.expect("an acknowledgement").standing {
        SyncState::Synced { persisted, .. } => persisted,
        SyncState::Unsynced { .. } => panic!("the log has not come under the ballot"),
    }
}

fn unsynced(answer: &Answer) -> (Slot, bool) {
    assert_eq!(answer.durable, None, "nothing is acknowledged");
    let now = answer.now.expect("an answer");
    match now.standing {
        SyncState::Unsynced { received } => (received, now.gap),
        SyncState::Synced { .. } => panic!("the log has come under the ballot"),
    }
}

/// Begins and completes the acceptor's next disk write.
fn write(acceptor: &mut Acceptor) -> WriteBatch {
    let batch = acceptor.begin_write(Time(0)).expect("something to write");
    acceptor.end_write(batch.id);
    batch
}

#[test]
fn complete_log_is_exchanged_in_one_write() {
    let mut acceptor = with_log(commands(1..=3, 1), 1);
    acceptor.promise(ballot(2));
    write(&mut acceptor);
    let part = acceptor.on_sync(sync(2, commands(1..=2, 2), 4, 0));
    assert_eq!(unsynced(&part), (Slot(2), false));
    assert_eq!(acceptor.accepted(), ballot(1));
    assert_eq!(acceptor.log().origin(Slot(1)), Some(ballot(1)));
    let rest = acceptor.on_sync(sync(2, commands(3..=4, 2), 4, 0));
    assert_eq!(synced(rest.durable), Slot(4));
    let batch = write(&mut acceptor);
    assert_eq!(batch.accepted, Some(ballot(2)));
    assert_eq!(batch.truncate_from, Some(Slot(1)));
    assert_eq!(batch.entries, commands(1..=4, 2));
}

#[test]
fn decided_entries_do_not_wait_for_the_whole_sync() {
    let mut acceptor = fresh();
    acceptor.promise(ballot(2));
    let part = acceptor.on_sync(sync(2, commands(1..=3, 1), 4, 2));
    assert_eq!(unsynced(&part), (Slot(3), false));
    assert_eq!(acceptor.take_decided(), commands(1..=2, 1));
}

#[test]
fn sync_truncates_entries_past_the_leaders_log() {
    for last in [command(2, 2), command(2, 1)] {
        let mut acceptor = with_log(commands(1..=9, 1), 1);
        acceptor.promise(ballot(2));
        let answer = acceptor.on_sync(sync(2, vec![command(1, 1), last], 2, 0));
        assert_eq!(synced(answer.durable), Slot(2));
        assert_eq!(acceptor.log().end(), Slot(2));
    }
}

#[test]
fn non_contiguous_sync_is_reported_as_a_gap() {
    let mut acceptor = fresh();
    acceptor.promise(ballot(2));
    let early = acceptor.on_sync(sync(2, commands(3..=4, 2), 4, 0));
    assert_eq!(unsynced(&early), (Slot(0), true));
    let first = acceptor.on_sync(sync(2, commands(1..=1, 2), 4, 0));
    assert_eq!(unsynced(&first), (Slot(1), false));
    let mut other = fresh();
    other.promise(ballot(2));
    let greeting = other.on_accept(accept(2, 1, Vec::new(), 0));
    assert_eq!(unsynced(&greeting), (Slot(0), false));
    let greeting = other.on_accept(accept(2, 2, Vec::new(), 0));
    assert_eq!(unsynced(&greeting), (Slot(0), true));
}

#[test]
fn staged_entries_are_not_continued_by_another_ballot() {
    let mut acceptor = fresh();
    acceptor.promise(ballot(2));
    let first = acceptor.on_sync(sync(2, commands(1..=2, 2), 5, 0));
    assert_eq!(unsynced(&first), (Slot(2), false));
    acceptor.promise(ballot(3));
    let rest = acceptor.on_sync(sync(3, commands(3..=5, 3), 5, 0));
    assert_eq!(unsynced(&rest), (Slot::NONE, true));
}

#[test]
fn an_accept_for_a_log_of_an_older_ballot_appends_nothing() {
    let mut acceptor = with_log(commands(1..=3, 1), 1);
    acceptor.promise(ballot(2));
    let answer = acceptor.on_accept(accept(2, 4, commands(4..=4, 2), 0));
    assert_eq!(unsynced(&answer).0, Slot(0));
    assert_eq!(acceptor.log().end(), Slot(3));
}

#[test]
fn overlapping_accept_appends_only_new_entries() {
    let mut acceptor = with_log(commands(1..=3, 1), 1);
    let answer = acceptor.on_accept(accept(1, 2, commands(2..=5, 1), 0));
    assert_eq!(synced(answer.durable), Slot(5));
    assert_eq!(write(&mut acceptor).entries, commands(4..=5, 1));
}

#[test]
fn an_accept_that_contradicts_the_log_appends_nothing() {
    let mut acceptor = with_log(commands(1..=3, 1), 1);
    let mut entries = commands(4..=5, 1);
    entries.insert(0, command(3, 0));
    acceptor.on_accept(accept(1, 3, entries, 0));
    assert_eq!(acceptor.log().end(), Slot(3));
}

#[test]
fn accept_after_a_gap_only_reports_the_gap() {
    let mut acceptor = with_log(commands(1..=3, 1), 1);
    let answer = acceptor.on_accept(accept(1, 5, commands(5..=6, 1), 0));
    assert_eq!(answer.durable, None);
    let now = answer.now.expect("at once");
    assert!(now.gap);
    assert_eq!(synced(Some(now)), Slot(3));
    let next = acceptor.on_accept(accept(1, 4, commands(4..=4, 1), 0));
    assert!(!next.durable.expect("no gap").gap);
}

#[test]
fn undecided_entries_are_bounded() {
    let mut acceptor = with_log(Vec::new(), 1);
    for first in (1..=2 * OPEN_SLOTS_MAX).step_by(1024) {
        acceptor.on_accept(accept(1, first, commands(first..=first + 1023, 1), 0));
    }
    assert_eq!(acceptor.log().open_slots(), OPEN_SLOTS_MAX);
}

#[test]
fn confirm_is_echoed_once_before_entries_are_durable() {
    let mut acceptor = with_log(Vec::new(), 1);
    let answer = acceptor.on_accept(accept(1, 1, commands(1..=1, 1), 1));
    assert_eq!(answer.now.expect("an echo").confirm, ConfirmNumber(1));
    assert_eq!(synced(answer.durable), Slot(1));
    let again = acceptor.on_accept(accept(1, 2, commands(2..=2, 1), 1));
    assert_eq!(again.now, None, "it was echoed before");
}

#[test]
fn stop_entry_silences_confirm_echoes() {
    let mut acceptor = with_log(Vec::new(), 1);
    acceptor.on_accept(accept(1, 1, commands(1..=1, 1), 1));
    let answer = acceptor.on_accept(accept(1, 2, vec![stop(2, 1)], 2));
    assert_eq!(answer.now, None);
    assert_eq!(answer.durable.expect("taken").confirm, ConfirmNumber(1));
    let later = acceptor.on_accept(accept(1, 3, Vec::new(), 3));
    assert_eq!(later.now.expect("at once").confirm, ConfirmNumber(1));
}

#[test]
fn promise_forgets_earlier_confirm_rounds() {
    let mut acceptor = with_log(Vec::new(), 1);
    acceptor.on_accept(accept(1, 1, Vec::new(), 7));
    acceptor.promise(ballot(2));
    let answer = acceptor.on_accept(accept(2, 1, Vec::new(), 0));
    assert_eq!(answer.now.expect("at once").confirm, ConfirmNumber(0));
}

#[test]
fn a_write_carries_ballots_that_changed_and_no_others() {
    let mut acceptor = fresh();
    acceptor.promise(ballot(1));
    acceptor.on_sync(sync(1, commands(1..=1, 1), 1, 0));
    let first = write(&mut acceptor);
    assert_eq!(first.promised, Some(ballot(1)));
    assert_eq!(first.accepted, Some(ballot(1)));
    acceptor.on_accept(accept(1, 2, commands(2..=2, 1), 0));
    let second = write(&mut acceptor);
    assert_eq!((second.promised, second.accepted), (None, None));
}

#[test]
fn stop_is_stored_as_decided_with_the_next_epoch() {
    let mut acceptor = with_log(Vec::new(), 1);
    let entries = vec![command(1, 1), stop(2, 1)];
    let decided = Slot(2);
    acceptor.on_accept(Accept {
        decided,
        ..accept(1, 1, entries, 0)
    });
    assert_eq!(acceptor.stopped(), None, "it is not durable");
    assert!(acceptor.is_stopping());
    assert_eq!(write(&mut acceptor).decided, Slot(1));
    let (slot, next) = acceptor.stopped().cloned().expect("durable now");
    assert_eq!(slot, Slot(2));
    acceptor.enter_epoch(&next);
    let batch = write(&mut acceptor);
    assert_eq!((batch.decided, batch.membership), (Slot(2), Some(next)));
}

/// After the disk lost an old entry, the entries to learn again may span several epochs, with their
/// stop entries.
#[test]
fn stop_entry_of_an_earlier_epoch_is_ignored() {
    let floor = Ballot::floor(Epoch(2));
    let damaged = Recovered {
        promised: floor,
        accepted: floor,
        claimed: Slot(3),
        ..Recovered::fresh(membership(2))
    };
    let open = Acceptor::new(Recovered {
        entries: vec![command(1, 1), stop(2, 1)],
        ..damaged.clone()
    });
    assert_eq!(open.log().stop(), None);
    let mut acceptor = Acceptor::new(damaged);
    acceptor.learn(vec![command(1, 1), stop(2, 1), command(3, 1)]);
    assert_eq!(acceptor.log().stop(), None);
    assert!(!acceptor.is_stopping());
    assert_eq!(acceptor.log().decided(), Slot(3));
}

#[test]
fn undecided_stop_entry_survives_a_restart() {
    let acceptor = with_log(vec![command(1, 1), stop(2, 1)], 1);
    assert_eq!(acceptor.log().stop(), Some(Slot(2)));
}

#[test]
fn an_acceptor_learns_no_faster_than_its_disk_writes() {
    let mut acceptor = fresh();
    acceptor.learn(commands(1..=OPEN_SLOTS_MAX + 10, 1));
    assert_eq!(acceptor.log().end(), Slot(OPEN_SLOTS_MAX));
    assert!(!acceptor.has_room_to_learn());
    write(&mut acceptor);
    assert!(acceptor.has_room_to_learn());
}

#[test]
fn acceptor_learns_at_most_one_write_of_bytes() {
    let mut acceptor = fresh();
    let payload = bytes::Bytes::from(vec![0; PAYLOAD_BYTES_MAX]);
    while acceptor.has_room_to_learn() {
        let slot = acceptor.log().end().next();
        let entry = Entry::new(slot, ballot(1), EntryKind::Command, payload.clone());
        acceptor.learn(vec![entry]);
    }
    let entries = write(&mut acceptor).entries;
    let bytes = entries.len() * PAYLOAD_BYTES_MAX;
    assert!((WINDOW_BYTES_MAX..2 * WINDOW_BYTES_MAX).contains(&bytes));
    assert!(acceptor.has_room_to_learn());
}

#[test]
fn matching_snapshot_keeps_later_entries() {
    let mut acceptor = with_log(commands(1..=9, 1), 1);
    acceptor.install_snapshot(snapshot(5, 1));
    assert_eq!(acceptor.log().decided(), Slot(5));
    assert_eq!(acceptor.log().end(), Slot(9));
    assert_eq!(
        acceptor.log().first(),
        Slot(6),
        "no earlier entry is served"
    );
    assert!(!write(&mut acceptor).restart);
}

#[test]
fn conflicting_snapshot_drops_later_entries() {
    for (entries, round) in [(commands(1..=9, 1), 2), (commands(1..=3, 1), 1)] {
        let mut acceptor = with_log(entries, 1);
        acceptor.install_snapshot(snapshot(5, round));
        assert_eq!(acceptor.log().end(), Slot(5));
        assert_eq!(acceptor.damaged(), None);
        let batch = write(&mut acceptor);
        assert!(batch.restart && batch.entries.is_empty());
    }
}

/// Builds an acceptor whose disk lost slot 2 of four.
fn damaged() -> Acceptor {
    Acceptor::new(Recovered {
        promised: ballot(1),
        accepted: ballot(1),
        entries: commands(1..=1, 1),
        claimed: Slot(4),
        ..Recovered::fresh(membership(1))
    })
}

#[test]
fn damage_after_a_snapshot_survives_its_install() {
    let mut acceptor = damaged();
    acceptor.install_snapshot(snapshot(3, 1));
    assert_eq!(acceptor.damaged(), Some(Slot(4)));
    assert!(!write(&mut acceptor).restart);
    let mut acceptor = damaged();
    acceptor.install_snapshot(snapshot(4, 1));
    assert_eq!(acceptor.damaged(), None);
    assert!(write(&mut acceptor).restart);
}

/// A snapshot contradicts the readable part of a damaged log, and the node then learns more.
fn learn_after_a_contradicting_snapshot() -> Vec<Entry> {
    let mut acceptor = Acceptor::new(Recovered {
        promised: ballot(1),
        accepted: ballot(1),
        entries: commands(1..=3, 1),
        claimed: Slot(5),
        ..Recovered::fresh(membership(1))
    });
    acceptor.tighten(crate::limits::Bounds {
        tail_cache_entries: 0,
        ..Default::default()
    });
    acceptor.install_snapshot(snapshot(2, 2));
    acceptor.learn(commands(3..=3, 2));
    write(&mut acceptor).entries
}

#[test]
fn contradicting_snapshot_replaces_a_damaged_log() {
    assert_eq!(learn_after_a_contradicting_snapshot(), commands(3..=3, 2));
}

#[test]
#[should_panic(expected = "what was not written yet is in memory")]
fn planted_damaged_log_forgets_an_unwritten_entry() {
    let _planted = plant(Some(Planted::ContradictedTailKept));
    learn_after_a_contradicting_snapshot();
}

#[test]
fn acceptor_serves_no_fetch_after_a_truncation_or_a_restart() {
    let fetch = Fetch {
        ballot: ballot(5),
        accepted: ballot(2),
        first: Slot(3),
        last: Slot(3),
    };
    let mut acceptor = with_log(commands(1..=3, 2), 2);
    acceptor.promise(ballot(5));
    acceptor.learn(commands(1..=1, 2));
    assert!(acceptor.still_serves(&fetch), "a decision changes no entry");
    acceptor.learn(commands(2..=3, 3));
    assert!(!acceptor.still_serves(&fetch));
    let restarted = Acceptor::new(Recovered {
        promised: ballot(5),
        ..recovered(commands(1..=3, 2), 2)
    });
    assert!(!restarted.still_serves(&fetch));
}

/// A follower of ballot 2 has learnt entries of ballot 1 in slots 1 and 2, and lost the first. Its
/// leader sends its own entry for that slot. Returns the log after the rest is read again.
fn refill_before_a_learnt_entry() -> Vec<Entry> {
    let mut acceptor = Acceptor::new(Recovered {
        claimed: Slot(2),
        ..recovered(Vec::new(), 2)
    });
    acceptor.on_accept(accept(2, 1, commands(1..=1, 2), 0));
    if let Some(batch) = acceptor.begin_write(Time(0)) {
        acceptor.end_write(batch.id);
    }
    acceptor.reread(ballot(2), &commands(2..=2, 1));
    acceptor.log().suffix(Slot(1))
}

#[test]
fn undecided_entry_is_not_put_before_stored_ones() {
    assert_eq!(refill_before_a_learnt_entry(), []);
}

#[test]
fn planted_refill_splices_two_logs() {
    let _planted = plant(Some(Planted::SplicedRepair));
    let spliced = [command(1, 2), command(2, 1)];
    assert_eq!(refill_before_a_learnt_entry(), spliced);
}

#[test]
fn leader_refills_the_damaged_entries_in_one_write() {
    let mut acceptor = damaged();
    let answer = acceptor.on_accept(accept(1, 1, commands(1..=3, 1), 0));
    let standing = SyncState::Synced {
        persisted: Slot(1),
        received: Slot(3),
    };
    assert_eq!(answer.now.map(|now| now.standing), Some(standing));
    assert!(answer.durable.is_none() && acceptor.begin_write(Time(0)).is_none());
    let answer = acceptor.on_accept(accept(1, 4, commands(4..=5, 1), 0));
    assert_eq!(synced(answer.durable), Slot(5));
    assert_eq!(write(&mut acceptor).entries, commands(2..=5, 1));
}

#[test]
fn new_log_replaces_damaged_entries() {
    let mut acceptor = damaged();
    acceptor.promise(ballot(2));
    let answer = acceptor.on_sync(sync(2, commands(1..=2, 2), 2, 0));
    assert_eq!(synced(answer.durable), Slot(2));
    assert_eq!(acceptor.damaged(), None);
    assert_eq!(write(&mut acceptor).truncate_from, Some(Slot(1)));
}

#[test]
fn reread_entries_must_match_the_accepted_log() {
    let back = commands(3..=4, 1);
    let mended = |round: u64| {
        let mut acceptor = damaged();
        acceptor.learn(vec![command(1, 1), command(2, 1)]);
        if round > 0 {
            write(&mut acceptor);
        }
        acceptor.reread(ballot(round), &back);
        acceptor.log().end()
    };
    assert_eq!(mended(1), Slot(4));
    assert_eq!(mended(2), Slot(2), "of another ballot");
    assert_eq!(mended(0), Slot(2), "and not written");
    let mut acceptor = damaged();
    acceptor.reread(ballot(1), &back);
    assert_eq!(acceptor.log().end(), Slot(1), "slot 2 is missing");
    let mut broken = command(2, 1);
    broken.crc ^= 1;
    acceptor.reread(ballot(1), &[broken]);
    assert_eq!(acceptor.log().end(), Slot(1), "slot 2 is damaged");
    acceptor.reread(ballot(1), &commands(2..=6, 1));
    assert_eq!(acceptor.log().end(), Slot(4), "no more was accepted");
    assert_eq!(acceptor.durable().clean_end(), Slot(4));
    let mut writing = damaged();
    writing.promise(ballot(2));
    writing.reread(ballot(1), &commands(2..=4, 1));
    assert_eq!(writing.log().end(), Slot(1), "something is to be written");
}

/// Builds an acceptor with a new snapshot that its store has not recorded yet.
fn with_news_of_a_snapshot() -> Acceptor {
    let mut acceptor = with_log(Vec::new(), 1);
    let (decided, entries) = (Slot(5), commands(1..=5, 1));
    acceptor.on_accept(Accept {
        decided,
        ..accept(1, 1, entries, 0)
    });
    write(&mut acceptor);
    acceptor.snapshot_taken(snapshot(4, 1), Slot(3));
    acceptor
}

#[test]
fn repair_write_contains_only_entries() {
    let mut acceptor = with_news_of_a_snapshot();
    acceptor.repair(command(2, 1));
    acceptor.repair(command(6, 1));
    acceptor.repair(command(3, 1));
    let batch = write(&mut acceptor);
    assert_eq!(batch.entries, commands(3..=3, 1), "slots of the kept log");
    assert_eq!((batch.keep_from, batch.snapshot), (Slot::NONE, None));
    assert_eq!(batch.decided, Slot(5));
    let batch = write(&mut acceptor);
    assert_eq!(batch.keep_from, Slot(3));
    assert_eq!(batch.snapshot, Some(snapshot(4, 1)));
}

#[test]
fn planted_repair_cuts_entries_without_a_snapshot() {
    let mut acceptor = with_news_of_a_snapshot();
    let _planted = plant(Some(Planted::RepairCuts));
    acceptor.repair(command(3, 1));
    let batch = write(&mut acceptor);
    assert_eq!((batch.keep_from, batch.snapshot), (Slot(3), None));
}

#[test]
#[should_panic(expected = "a promise only rises")]
fn lowering_a_promise_stops_the_process() {
    let mut acceptor = with_log(Vec::new(), 2);
    acceptor.promise(ballot(1));
}

#[test]
#[should_panic(expected = "epochs only rise")]
fn entering_an_epoch_twice_stops_the_process() {
    let mut acceptor = fresh();
    acceptor.enter_epoch(&membership(2));
    acceptor.enter_epoch(&membership(2));
}
