//! `gateway install` and `uninstall` save the users, so that a restart undoes neither.

use gateway_core::telemetry::findings::Finding;
use gateway_fixtures::redis::{Client, ROOT, RedisBed};
use gateway_redis::install::install;
use gateway_redis::uninstall::uninstall;
use lockd_testbed::redis::{CONFIGURATION, start_with_files};

const ACL_FILE: &[&str] = &["--aclfile", "users.acl"];

async fn server(settings: &[&str], file: &str) -> RedisBed {
    let bed = RedisBed::around(start_with_files(settings, &[(file, "")]).unwrap());
    bed.make_root().await;
    bed
}

fn urges_saving(notes: &[Finding]) -> bool {
    notes.iter().any(|note| note.what.contains("not saved"))
}

/// Restarts the server, and returns its reply to an anonymous client's write of a guarded key.
async fn write_after_restart(bed: &mut RedisBed) -> String {
    bed.crash_and_run();
    let mut anybody = Client::connect(bed.direct()).await;
    anybody.ask(&["SET", "orders:1", "x"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_undoes_neither_install_nor_uninstall() {
    let without_config = [ACL_FILE, &["--rename-command", "CONFIG", ""]].concat();
    for (settings, file) in [
        (ACL_FILE, "users.acl"),
        (&without_config, "users.acl"),
        (&[], CONFIGURATION),
    ] {
        let mut bed = server(settings, file).await;
        // This administrator is the user `default`, which the installation disables.
        let notes = install(&bed.redis(), Some("redis://127.0.0.1")).await;
        assert!(!urges_saving(&notes.unwrap()), "{settings:?}");
        let said = write_after_restart(&mut bed).await;
        assert!(said.starts_with("-NOAUTH"), "{settings:?}: {said}");
        assert_eq!(bed.problems().await, Vec::<String>::new());
        let notes = uninstall(&bed.redis(), ROOT).await.unwrap();
        assert!(!urges_saving(&notes), "{notes:?}");
        assert_eq!(write_after_restart(&mut bed).await, "+OK");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_that_cannot_be_saved_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("users.acl");
    std::fs::write(&file, "").unwrap();
    // `CONFIG REWRITE` would succeed on this server, but write no users.
    let bed = server(&["--aclfile", file.to_str().unwrap()], CONFIGURATION).await;
    directory.close().unwrap();
    let notes = install(&bed.redis(), ROOT).await.unwrap();
    assert!(urges_saving(&notes), "{notes:?}");
    assert_eq!(bed.problems().await, Vec::<String>::new());
    let notes = uninstall(&bed.redis(), ROOT).await.unwrap();
    assert!(urges_saving(&notes), "{notes:?}");
}
