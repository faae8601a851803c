//! `gateway install` and `uninstall` save the users, so that a restart undoes neither. They never
//! touch the server's configuration file.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use gateway_core::telemetry::findings::Finding;
use gateway_fixtures::redis::{Client, ROOT, RedisBed};
use gateway_fixtures::scenarios::commands::expect_gateway;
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
    for settings in [ACL_FILE, &without_config] {
        let mut bed = server(settings, "users.acl").await;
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
    let bed = server(&["--aclfile", file.to_str().unwrap()], CONFIGURATION).await;
    directory.close().unwrap();
    let mut root = bed.root().await;
    root.ask(&["ACL", "SETUSER", "default", "off"]).await;
    let arguments = ["install", "--admin", ROOT.unwrap()];
    expect_gateway(&arguments, &bed.config_file(), 1, "cannot be saved");
    assert_eq!(root.ask(&["ACL", "USERS"]).await, "[$default $root]");
    let notes = install(&bed.redis(), ROOT).await.unwrap();
    assert!(urges_saving(&notes), "{notes:?}");
    assert_eq!(bed.problems().await, Vec::<String>::new());
    let notes = uninstall(&bed.redis(), ROOT).await.unwrap();
    assert!(urges_saving(&notes), "{notes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_configuration_file_stays_as_it_is() {
    let content = "user default off\nuser root on >root ~* &* +@all\n";
    let bed = RedisBed::around(start_with_files(&[], &[(CONFIGURATION, content)]).unwrap());
    let run = |words: &[&str], code, said| {
        let arguments = [words, &["--admin", ROOT.unwrap()]].concat();
        expect_gateway(&arguments, &bed.config_file(), code, said);
        let file = bed.server.directory().join(CONFIGURATION);
        assert_eq!(std::fs::read_to_string(file).unwrap(), content);
    };
    run(&["install"], 1, "--users-unsaved");
    let mut root = bed.root().await;
    assert_eq!(root.ask(&["ACL", "USERS"]).await, "[$default $root]");
    run(&["install", "--users-unsaved"], 0, "not saved");
    // An upgrade needs no flag.
    run(&["install"], 0, "not saved");
    run(&["uninstall"], 0, "not saved");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_file_is_private_and_keeps_requirepass() {
    let (password, user) = ("requirepass shop\n", "user root on >root ~* &* +@all\n");
    let files = [(CONFIGURATION, &*format!("{password}{user}"))];
    let mut bed = RedisBed::around(start_with_files(&[], &files).unwrap());
    let settings = bed.settings_for_app("name = 'default'\npassword = 'shop'");
    let (config, home) = (settings.write(&bed.dir), bed.server.directory().to_owned());
    let arguments = ["install", "--admin", ROOT.unwrap()];
    let said = expect_gateway(&arguments, &config, 1, "prints 1");
    let advice = said.lines().find(|line| line.contains("mkdir")).unwrap();
    for (password, printed) in [("wrong", "0\n"), ("root", "1\n")] {
        let mut shell = Command::new("sh");
        shell.args(["-c", advice]).env("REDISCLI_AUTH", password);
        let output = shell.current_dir(&home).output().unwrap();
        assert_eq!(output.stdout, printed.as_bytes(), "{output:?}");
    }
    let line = said.split('`').find(|it| it.starts_with("aclfile "));
    let content = format!("{password}{}\n", line.unwrap());
    std::fs::write(home.join(CONFIGURATION), content).unwrap();
    for is_installed in [false, true] {
        bed.crash_and_run();
        let mut shop = Client::connect(bed.direct()).await;
        assert!(shop.ask(&["GET", "free:1"]).await.starts_with("-NOAUTH"));
        assert_eq!(shop.ask(&["AUTH", "shop"]).await, "+OK");
        assert_eq!(shop.ask(&["SET", "free:1", "x"]).await, "+OK");
        let said = shop.ask(&["SET", "orders:1", "x"]).await;
        assert_eq!(said.starts_with("-NOPERM"), is_installed, "{said}");
        assert!(!expect_gateway(&arguments, &config, 0, "").contains("not saved"));
    }
    let mode = home.join("acl").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}
