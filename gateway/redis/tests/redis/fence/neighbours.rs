//! A first `gateway install` takes no rights from the server's other users, and opens none of their
//! keys to a new one.

use gateway_fixtures::GatewayConfig;
use gateway_fixtures::redis::{Client, ROOT, RedisBed};
use gateway_fixtures::scenarios::commands::expect_gateway;
use lockd_testbed::redis::start_with_files;

use super::command_of;

const LOCKED_OUT: &str = "would lock out its clients";
const READS_ALL: &str = "would read all keys";

/// Starts a server with an administrator and these further lines in its `aclfile`.
fn server(users: &str) -> RedisBed {
    let users = format!("user root on >root ~* &* +@all\n{users}\n");
    let server = start_with_files(&["--aclfile", "users.acl"], &[("users.acl", &users)]);
    RedisBed::around(server.unwrap())
}

#[track_caller]
fn install(bed: &RedisBed, settings: &GatewayConfig, code: i32, words: &str) -> String {
    let arguments = ["install", "--admin", ROOT.unwrap()];
    expect_gateway(&arguments, &settings.write(&bed.dir), code, words)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_stop_lists_all_effects_and_its_remedies_suffice() {
    let bed = server("user default on >shop ~* &* +@all\nuser billing on >b ~card:* +@all");
    let mut root = bed.root().await;
    let before = root.ask(&["ACL", "LIST"]).await;
    let said = install(&bed, &bed.settings(), 1, "Nothing was changed");
    assert!(
        said.contains(LOCKED_OUT) && said.contains(READS_ALL),
        "{said}"
    );
    assert_eq!(root.ask(&["ACL", "LIST"]).await, before);
    for remedy in said.split('`').filter(|it| it.starts_with("ACL SETUSER")) {
        assert_eq!(root.ask(&command_of(remedy)).await, "+OK");
    }
    install(&bed, &bed.settings(), 0, "");
    let said = expect_gateway(&["check"], &bed.config_file(), 0, "");
    assert!(!said.contains("gained"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_user_that_the_configuration_names_keeps_working() {
    let bed = server("user default on >shop ~* &* +@all");
    let mut shop = Client::log_in(bed.direct(), "default", "shop").await;
    let named = "[[redis.app]]\nname = 'default'\npassword = 'shop'";
    install(&bed, &bed.settings().with(named), 0, "");
    assert_eq!(shop.ask(&["SET", "free:1", "x"]).await, "+OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_closes_a_default_user_that_was_enabled_again() {
    let bed = server("user default off");
    install(&bed, &bed.settings(), 0, "");
    let enable = command_of("ACL SETUSER default on nopass ~* +@all");
    assert_eq!(bed.root().await.ask(&enable).await, "+OK");
    install(&bed, &bed.settings(), 0, "");
    assert_eq!(bed.problems().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_user_stops_only_for_keys_that_are_private() {
    let bed = server("user default off\nuser replica on >r +psync +replconf +ping");
    let with_app = |name| format!("[[redis.app]]\nname = '{name}'\npassword = 'x'");
    install(&bed, &bed.settings(), 0, "");
    // Neither the fence's users nor a holder's show that any key is private.
    let gateway = bed.gateway().await;
    let _holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let settings = bed.settings().with(&with_app("web"));
    install(&bed, &settings, 0, "");
    let billing = command_of("ACL SETUSER billing on >b ~card:* +@all");
    assert_eq!(bed.root().await.ask(&billing).await, "+OK");
    install(&bed, &settings, 0, "");
    install(&bed, &settings.with(&with_app("mail")), 1, READS_ALL);
}
