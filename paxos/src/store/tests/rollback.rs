//! A store that was rolled back to older files is refused; a valid store never is.

use tempfile::TempDir;

use super::*;
use crate::store::Files;
use crate::store::identity::Record;

const MARKER: &str = "marker";

/// Builds a store that has been written to since its backup. Returns both.
fn with_backup() -> (SimFiles, SimFiles) {
    let files = SimFiles::new(1);
    let store = reopen(create(&files), &files);
    store.write(&batch(entries(1..=3, 1))).unwrap();
    store.mark().unwrap();
    let backup = files.snapshot_of_disk(2);
    store.write(&batch(entries(4..=9, 1))).unwrap();
    store.mark().unwrap();
    drop(store);
    (files, backup)
}

fn is_refused(files: &SimFiles) -> bool {
    match open(files) {
        Err(StoreError::Copied { .. } | StoreError::Incomplete { .. }) => true,
        Err(error) => panic!("{error}"),
        Ok(_) => false,
    }
}

#[test]
fn old_files_restored_over_a_store_are_refused() {
    let (files, backup) = with_backup();
    assert!(!is_refused(&files), "nothing was done to it");
    files.restore(&backup);
    assert!(is_refused(&files) && is_refused(&files));
    let (files, _) = with_backup();
    files.unpack(&files.snapshot_of_disk(2));
    assert!(is_refused(&files), "only the birth of its files differs");
}

#[test]
fn operator_can_vouch_for_old_files() {
    let (files, backup) = with_backup();
    files.restore(&backup);
    assert!(is_refused(&files));
    FileStore::adopt_in(&files).unwrap();
    assert!(!is_refused(&files) && !is_refused(&files));
}

/// Replaces the files whose names begin with `prefix` by those of the backup.
fn put_back(files: &SimFiles, backup: &SimFiles, prefix: &str) {
    for name in backup.list().unwrap() {
        if name.starts_with(prefix) {
            files.cut(&name, 0).unwrap();
            let old = backup.contents(&name).unwrap();
            let file = files.open(&name).unwrap();
            crate::store::DataFile::write_all_at(&file, 0, &old).unwrap();
        }
    }
}

#[track_caller]
fn assert_not_adopted(files: &SimFiles, sign: &str) {
    for _ in 0..2 {
        let refused = FileStore::adopt_in(files).unwrap_err().to_string();
        assert!(refused.contains(sign), "{refused}");
        assert!(!refused.contains("adopt-data"), "{refused}");
        assert!(is_refused(files));
    }
}

#[test]
fn a_copy_with_a_short_log_is_not_adopted() {
    let (files, backup) = with_backup();
    let copy = files.restored_copy(3);
    put_back(&copy, &backup, "log");
    assert_not_adopted(&copy, "its log is older");
    put_back(&copy, &files, "log");
    FileStore::adopt_in(&copy).unwrap();
    assert!(!is_refused(&copy));
}

#[test]
fn a_copy_with_an_old_identity_file_is_not_adopted() {
    let (files, backup) = with_backup();
    drop(open(&files).unwrap());
    let copy = files.restored_copy(3);
    put_back(&copy, &backup, "identity");
    assert_not_adopted(&copy, "its identity file is older");
}

#[test]
fn a_copy_without_a_marker_is_adopted_only_with_the_end_of_its_log() {
    let (files, _) = with_backup();
    let names = files.list().unwrap();
    let log = names.iter().find(|it| it.starts_with("log")).unwrap();
    let bytes = files.contents(log).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    for length in (0..used + 1024).step_by(128) {
        let copy = files.restored_copy(3);
        copy.remove(MARKER).unwrap();
        copy.cut(log, length).unwrap();
        let is_whole = length > used.next_multiple_of(512);
        for _ in 0..2 {
            assert_eq!(FileStore::adopt_in(&copy).is_ok(), is_whole, "{length}");
        }
        assert_eq!(is_refused(&copy), !is_whole, "{length}");
    }
}

#[test]
fn a_copy_is_adopted_only_with_its_whole_snapshot() {
    const NAME: &str = "snapshot-00000000000000000005.snap";
    let (files, _) = with_backup();
    let store = open(&files).unwrap();
    let snapshot = Some(take_snapshot(&store, 5, 20_000));
    let compaction = WriteBatch {
        snapshot,
        ..decide(5, 5)
    };
    store.write(&compaction).unwrap();
    drop(store);
    let [whole, short, missing] = [3, 4, 5].map(|seed| files.restored_copy(seed));
    short.cut(NAME, 8_000).unwrap();
    missing.remove(NAME).unwrap();
    for copy in [short, missing] {
        assert_not_adopted(&copy, "its snapshot is missing");
    }
    FileStore::adopt_in(&whole).unwrap();
    assert!(!is_refused(&whole));
}

#[test]
fn a_copy_without_its_identity_file_is_not_called_new() {
    let copy = with_backup().0.restored_copy(3);
    copy.remove("identity").unwrap();
    let refused = FileStore::adopt_in(&copy).unwrap_err().to_string();
    assert!(refused.contains("copy all of it again") && refused.contains("--after-loss"));
}

#[test]
fn an_adopted_store_still_knows_the_length_of_its_log() {
    let (files, backup) = with_backup();
    let copy = files.restored_copy(3);
    FileStore::adopt_in(&copy).unwrap();
    put_back(&copy, &backup, "log");
    let refused = open(&copy).unwrap_err().to_string();
    assert!(refused.contains("its log is older"), "{refused}");
}

#[test]
fn inherited_birth_time_does_not_refuse_a_store() {
    let (files, _) = with_backup();
    files.inherit_births();
    for _ in 0..3 {
        let store = open(&files).unwrap();
        store.write(&promise(store.starts())).unwrap();
        store.mark().unwrap();
    }
}

#[test]
fn cut_or_restarted_log_still_fits_its_marker() {
    let (files, _) = with_backup();
    let store = open(&files).unwrap();
    store.mark().unwrap();
    let cut = WriteBatch {
        promised: Some(ballot(7)),
        accepted: Some(ballot(7)),
        truncate_from: Some(Slot(4)),
        ..batch(Vec::new())
    };
    store.write(&cut).unwrap();
    let store = reopen(store, &files);
    store.mark().unwrap();
    let snapshot = WriteBatch {
        snapshot: Some(take_snapshot(&store, 40, 1000)),
        restart: true,
        decided: Slot(40),
        ..batch(Vec::new())
    };
    store.write(&snapshot).unwrap();
    drop(store);
    assert!(!is_refused(&files) && !is_refused(&files));
}

#[test]
fn a_log_that_ends_before_its_marker_is_refused() {
    for lost in ["log", "identity"] {
        let (files, backup) = with_backup();
        // Open the store once more, so that its count of starts is higher than the backup's.
        drop(open(&files).unwrap());
        put_back(&files, &backup, lost);
        assert!(open(&files).is_err(), "{lost}");
    }
}

#[test]
fn unusable_marker_is_ignored() {
    let (files, _) = with_backup();
    let whole = files.contents(MARKER).unwrap();
    let mut other_version = whole.clone();
    other_version[8] += 1;
    let crc = crc32c::crc32c(&other_version[8..]);
    other_version[4..8].copy_from_slice(&crc.to_le_bytes());
    for marker in [Vec::new(), vec![0; 60], whole[..30].to_vec(), other_version] {
        files.put(MARKER, marker);
        assert!(!is_refused(&files));
    }
    files.remove(MARKER).unwrap();
    assert!(!is_refused(&files));
}

#[test]
fn marker_left_by_a_crash_does_not_refuse_a_store() {
    for seed in 0..30 {
        for after in 0..8 {
            let files = SimFiles::new(seed);
            let store = reopen(create(&files), &files);
            store.write(&batch(entries(1..=3, 1))).unwrap();
            files.stop_after(after);
            let _ = store.mark();
            drop(store);
            files.crash();
            assert!(!is_refused(&files), "{seed} {after}");
        }
    }
}

#[test]
fn full_disk_keeps_the_last_marker() {
    let (files, _) = with_backup();
    let store = open(&files).unwrap();
    let used = |name: &String| files.contents(name).unwrap().len() as u64;
    files.set_capacity(files.list().unwrap().iter().map(used).sum());
    let full = store.mark().unwrap_err();
    assert!(matches!(full, StoreError::Full { .. }) && !full.is_of_device());
    drop(store);
    assert!(!is_refused(&files));
    files.set_capacity(u64::MAX);
    assert!(!is_refused(&files));
}

#[test]
fn store_used_by_a_release_without_markers_opens() {
    let (files, _) = with_backup();
    let mut record = Record::read(&files).unwrap();
    record.count_start(&files, 1).unwrap();
    let moved = files.restored_copy(3);
    Record::read(&moved).unwrap().adopt(&moved).unwrap();
    assert!(!is_refused(&moved));
    assert!(!is_refused(&files));
}

#[test]
fn real_directory_refuses_a_restore_but_not_a_chmod() {
    use std::os::unix::fs::PermissionsExt;

    let directory = TempDir::new().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| directory.path().join(name));
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        for file in std::fs::read_dir(from).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    };
    drop(FileStore::create(&data, IDENTITY, &membership()).unwrap());
    let store = FileStore::open(&data, CELL, NODE).unwrap();
    std::fs::create_dir(&backup).unwrap();
    copy(&data, &backup);
    // Keep the first marker file open, so that no later one can reuse its inode.
    let _first_marker = std::fs::File::open(data.join("marker")).unwrap();
    store.write(&batch(entries(1..=3, 1))).unwrap();
    store.mark().unwrap();
    drop(store);
    for file in std::fs::read_dir(&data).unwrap() {
        let path = file.unwrap().path();
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o600)).unwrap();
    }
    drop(FileStore::open(&data, CELL, NODE).unwrap());
    copy(&backup, &data);
    let refused = FileStore::open(&data, CELL, NODE).unwrap_err();
    assert!(matches!(refused, StoreError::Copied { .. }), "{refused}");
    assert!(refused.to_string().contains("its marker"), "{refused}");
}
