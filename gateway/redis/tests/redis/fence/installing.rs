//! `gateway install` on a live server: it disturbs no holder and no other gateway, and changes
//! nothing where it refuses.

use std::sync::atomic::{AtomicBool, Ordering};

use gateway_fixtures::redis::{Client, ROOT, RedisBed, assert_code};
use gateway_fixtures::{GatewayConfig, run_gateway};
use gateway_redis::check::check;
use gateway_redis::install::install;

use super::command_of;

/// Asserts that `install` refuses with these words, and leaves the users as they were.
pub(super) async fn assert_refused(bed: &RedisBed, settings: &GatewayConfig, words: &str) {
    let mut root = bed.root().await;
    let before = root.ask(&["ACL", "LIST"]).await;
    let error = install(&bed.redis_of(settings), ROOT).await.unwrap_err();
    let error = error.to_string();
    let is_unchanged = error.to_lowercase().contains("nothing was changed");
    assert!(error.contains(words) && is_unchanged, "{error}");
    assert_eq!(root.ask(&["ACL", "LIST"]).await, before);
}

/// Asserts that both `install` and `check` name the reason why a server is not supported.
async fn assert_unsupported(bed: &RedisBed, words: &str) {
    assert_refused(bed, &bed.settings(), words).await;
    let findings = check(&bed.redis()).await.unwrap();
    assert!(
        findings[0].what.contains(words) && findings[0].opens,
        "{findings:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_node_is_refused() {
    let port = lockd_testbed::free_ports(1).unwrap()[0].to_string();
    let bed = RedisBed::bare(&["--cluster-enabled", "yes", "--cluster-port", &port]);
    bed.make_root().await;
    assert_unsupported(&bed, "Redis Cluster").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_refused_and_not_locked_out() {
    let settings = ["--repl-diskless-sync-delay", "0"];
    let (primary, replica) = (RedisBed::bare(&settings), RedisBed::bare(&settings));
    primary.make_root().await;
    replica.make_root().await;
    replica.follow(&primary).await;
    assert_unsupported(&replica, "is a replica").await;
    let locked_out = "a replica logs in as \"default\"";
    assert_refused(&primary, &primary.settings(), locked_out).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_acl_setuser_is_refused() {
    let users = tempfile::NamedTempFile::new().unwrap();
    let rights = "~* &* +@all -acl|setuser";
    let lines = format!("user default on nopass {rights}\nuser root on >root {rights}\n");
    std::fs::write(users.path(), lines).unwrap();
    let file = ["--aclfile", users.path().to_str().unwrap()];
    assert_unsupported(&RedisBed::bare(&file), "hosted Redis").await;
    let without_acl = [&file[..], &["--rename-command", "ACL", ""]].concat();
    assert_unsupported(&RedisBed::bare(&without_acl), "hosted Redis").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fence_works_without_config() {
    let bed = RedisBed::with(&["--rename-command", "CONFIG", ""]).await;
    assert_eq!(bed.problems().await, Vec::<String>::new());
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    assert_eq!(old.ask(&["SET", "orders:1", "old"]).await, "+OK");
    bed.holder(gateway.address, &[("orders/1", 6)]).await;
    assert_code(&old.ask(&["SET", "orders:1", "late"]).await, "FN001");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misspelt_command_changes_nothing() {
    let bed = RedisBed::bare(&[]);
    bed.make_root().await;
    let settings =
        bed.settings_for_app("name = 'app'\npassword = 'app'\ncommands = '+@all -flushal'");
    assert_refused(&bed, &settings, "-flushal").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_gateways_password_stays_valid() {
    let bed = RedisBed::new().await;
    let other = bed.settings().with_server("password = 'another'");
    let notes = bed.install(&other).await;
    let is_noted = notes.iter().any(|it| it.what.contains("other passwords"));
    assert!(is_noted, "{notes:?}");
    for settings in [bed.settings(), other] {
        let gateway = bed.gateway_of(&settings, |_| {}).await;
        bed.holder(gateway.address, &[("orders/1", 5)]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_installs_abort_no_write() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let configs = [bed.redis(), bed.redis_of(&bed.settings_with_invoices())];
    let is_done = AtomicBool::new(false);
    let installs = async {
        // Alternate between two sets of guard rules, switching in every second round.
        for round in 0..10 {
            let config = &configs[round / 2 % 2];
            let (one, two) = tokio::join!(install(config, ROOT), install(config, ROOT));
            one.and(two).unwrap();
        }
        is_done.store(true, Ordering::SeqCst);
    };
    let writes = async {
        let mut count = 0;
        while !is_done.load(Ordering::SeqCst) {
            count += 1;
            assert_eq!(holder.ask(&["INCR", "orders:n"]).await, format!(":{count}"));
        }
    };
    tokio::join!(Box::pin(installs), writes);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_rules_restore_no_revoked_rights() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let both = [("orders/1", 5), ("stock/1", 5)];
    let mut stale = bed.holder(gateway.address, &both).await;
    let mut current = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    let mut released = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    assert_eq!(released.ask(&["FENCE", "TICKET"]).await, "+OK");
    // Simulate a holder's user from an earlier release, whose gateway would release its tickets
    // under the old guard rules.
    let mut root = bed.root().await;
    let mut earlier = Client::connect(bed.direct()).await;
    root.ask(&command_of("ACL SETUSER fence:app:1:ff on >pw ~* +@all"))
        .await;
    assert_eq!(earlier.ask(&["AUTH", "fence:app:1:ff", "pw"]).await, "+OK");

    let settings = bed.settings_with_invoices();
    bed.install(&settings).await;
    assert_eq!(earlier.ask(&["PING"]).await, "closed");
    assert_eq!(current.ask(&["SET", "orders:1", "x"]).await, "+OK");
    assert_code(&released.ask(&["SET", "orders:1", "x"]).await, "FN002");
    for key in ["orders:1", "stock:1"] {
        assert_code(&stale.ask(&["SET", key, "x"]).await, "FN001");
    }
    let reloaded = bed.gateway_of(&settings, |_| {}).await;
    bed.holder(reloaded.address, &[("orders/1", 7)]).await;
    assert_code(&current.ask(&["SET", "orders:1", "x"]).await, "FN001");
}

/// Only Valkey 9.1 and newer have database limits. On other servers all databases stay open.
#[tokio::test(flavor = "multi_thread")]
async fn a_users_database_limit_is_kept() {
    let bed = RedisBed::bare(&[]);
    bed.make_root().await;
    let mut root = bed.root().await;
    let limit = command_of("ACL SETUSER app on >app +@all ~* &* db=1");
    let is_limited = root.ask(&limit).await == "+OK";
    bed.make_users_as_root().await;
    assert_eq!(bed.problems().await, Vec::<String>::new());
    let gateway = bed.gateway().await;
    let mut app = bed.app(gateway.address).await;
    let assert_limit = async |app: &mut Client| {
        let said = app.ask(&["SELECT", "2"]).await;
        assert_eq!(said.starts_with("-NOPERM"), is_limited, "{said}");
        assert_eq!(app.ask(&["SELECT", "1"]).await, "+OK");
        assert_eq!(app.ask(&["SET", "free:1", "x"]).await, "+OK");
    };
    assert_limit(&mut app).await;
    assert_eq!(app.show(&[("orders/1", 5)]).await, "+OK");
    assert_limit(&mut app).await;
    // Revoke the application's ticket through a gateway whose configuration does not list that
    // application.
    let settings = bed.settings_for_app("name = 'web'\npassword = 'web'");
    bed.install(&settings).await;
    let other = bed.gateway_of(&settings, |_| {}).await;
    let mut web = Client::log_in(other.address, "web", "web").await;
    assert_eq!(web.show(&[("orders/1", 6)]).await, "+OK");
    assert_limit(&mut app).await;
    assert_eq!(app.ask(&["FENCE", "TICKET"]).await, "+OK");
    assert_limit(&mut app).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uninstall_names_a_connected_gateway() {
    let bed = RedisBed::new().await;
    let uninstall = ["uninstall", "--admin", ROOT.unwrap()];
    let (code, said) = run_gateway(&uninstall, &bed.config_file());
    assert!(code == Some(0) && !said.contains("connected"), "{said}");
    install(&bed.redis(), ROOT).await.unwrap();
    let gateway = bed.gateway().await;
    let _holder = bed.holder(gateway.address, &[("orders/1", 7)]).await;
    let (code, said) = run_gateway(&uninstall, &bed.config_file());
    let is_noted = said.contains("still connected (lockd-gateway at 127.0.0.1)");
    assert!(code == Some(0) && is_noted, "{said}");
}
