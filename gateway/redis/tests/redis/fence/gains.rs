//! `gateway install` gives an existing user no further right, and `gateway check` names the rights
//! that a user has gained.

use gateway_fixtures::GatewayConfig;
use gateway_fixtures::redis::{ROOT, RedisBed};
use gateway_redis::check::check;
use gateway_redis::install::{self, install};
use gateway_redis::uninstall::uninstall;

use super::command_of;
use super::installing::assert_refused;

async fn server() -> RedisBed {
    let bed = RedisBed::bare(&[]);
    bed.make_root().await;
    bed
}

async fn set_user(bed: &RedisBed, rules: &str) {
    let line = format!("ACL SETUSER {rules}");
    assert_eq!(bed.root().await.ask(&command_of(&line)).await, "+OK");
}

/// Returns the configuration, with these lines in the application's section.
fn with(bed: &RedisBed, lines: &str) -> GatewayConfig {
    bed.settings_for_app(&format!("name = 'app'\npassword = 'app'\n{lines}"))
}

async fn gains(bed: &RedisBed, settings: &GatewayConfig) -> Vec<String> {
    let found = check(&bed.redis_of(settings)).await.unwrap();
    assert!(!found.iter().any(|it| it.opens), "{found:?}");
    let texts = found.into_iter().map(|it| it.what);
    texts.filter(|what| what.contains("gained")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn install_refuses_each_kind_of_gain() {
    let bed = server().await;
    for (rules, gain) in [
        ("on ~free:* ~orders:* &* +@all", "read all keys"),
        ("on %W~* &* +@all", "read all keys"),
        ("on %R~* +strlen (+@all &* ~free:*)", "read all keys"),
        (
            "on %R~* ~orders:* ~stock:* ~item:* &* +@all",
            "write free:*",
        ),
        ("on %R~* ~free:* ~orders:1* &* +@all", "write orders:*"),
        ("on ~* &jobs:* +@all", "use the channels *"),
        ("on ~* &* +@all -keys", "run keys"),
        ("on ~* &* +@all -script|flush", "run script|flush"),
        ("on ~* &* +@all -select +select|0", "run select"),
        ("off ~* &* +@all", "log in"),
    ] {
        set_user(&bed, &format!("app reset >app {rules}")).await;
        assert_refused(&bed, &bed.settings(), gain).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_that_gains_nothing_is_accepted() {
    let bed = server().await;
    for (rules, lines) in [
        ("~* &* +@all", ""),
        ("%R~* ~free:* ~orders:* ~stock:* ~item:* &* +@all", ""),
        ("~* &jobs:* +@all", "channels = [\"jobs:1:*\"]"),
        ("%R~* +@read", "commands = \"+@read\""),
        (
            "~* +get +set +client",
            "commands = \"+set +client|setname\"",
        ),
        ("(~* &* +@all)", ""),
    ] {
        set_user(&bed, &format!("app reset on >app {rules}")).await;
        let settings = with(&bed, lines);
        let installed = install(&bed.redis_of(&settings), ROOT).await;
        installed.unwrap_or_else(|error| panic!("{rules}: {error}"));
        assert_eq!(
            gains(&bed, &settings).await,
            Vec::<String>::new(),
            "{rules}"
        );
        uninstall(&bed.redis_of(&settings), ROOT).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_remedies_in_the_refusal_let_install_pass() {
    let bed = server().await;
    set_user(&bed, "app on >app ~stock:* &stock:* +@all -@dangerous").await;
    let error = install(&bed.redis(), ROOT).await.unwrap_err().to_string();
    let (mut lines, mut grants) = (Vec::new(), Vec::new());
    for quoted in error.split('`').skip(1).step_by(2) {
        match quoted.strip_prefix("ACL SETUSER ") {
            Some(grant) => grants.push(grant),
            None => lines.push(quoted),
        }
    }
    assert_eq!((lines.len(), grants.len()), (2, 1), "{error}");
    set_user(&bed, grants[0]).await;
    let settings = with(&bed, &lines.join("\n"));
    bed.install(&settings).await;
    let mut app = bed.app(bed.direct()).await;
    assert_eq!(app.ask(&["PUBLISH", "stock:1", "x"]).await, ":0");
    for words in [&["PUBLISH", "logins", "x"][..], &["KEYS", "*"]] {
        assert!(app.ask(words).await.starts_with("-NOPERM"), "{words:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_that_joins_an_installed_fence_gains_nothing_either() {
    let bed = RedisBed::new().await;
    set_user(&bed, "web on >web ~web:* &* +@all").await;
    let settings = bed.settings_for_app("name = 'web'\npassword = 'web'");
    assert_refused(&bed, &settings, "the user \"web\" would gain").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_printed_installation_can_get_further_rules() {
    let bed = server().await;
    let mut root = bed.root().await;
    for line in install::text(&bed.redis()).lines() {
        root.send(format!("{line}\r\n").as_bytes()).await;
        assert!(!root.reply().await.starts_with('-'), "{line}");
    }
    let settings = bed.settings_with_invoices();
    bed.install(&settings).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_names_the_gains_of_an_earlier_installation() {
    let bed = server().await;
    set_user(&bed, "app on >app ~* &* +@all").await;
    bed.make_users_as_root().await;
    set_user(&bed, "lockd:before:on:app resetkeys ~free:* resetchannels").await;
    // An upgrade must not fail because of rights that the user already has.
    bed.make_users_as_root().await;
    let narrower = with(&bed, "channels = []");
    let said = gains(&bed, &narrower).await.concat();
    for gain in ["\"app\"", "read all keys", "write orders:*", "channels *"] {
        assert!(said.contains(gain), "{said}");
    }
    bed.install(&narrower).await;
    set_user(&bed, "lockd:before:on:app ~*").await;
    assert_eq!(gains(&bed, &narrower).await, Vec::<String>::new());
}
