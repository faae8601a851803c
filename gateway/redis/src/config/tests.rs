//! Tests of the `[redis]` section.

use std::path::Path;

use gateway_core::config::{Config, ConfigError, Kinds};

use super::RedisConfig;
use crate::KIND;

fn parse(text: &str) -> Result<Config, ConfigError> {
    static KINDS: Kinds = &[&KIND];
    Config::parse(Path::new("/etc/gateway/gateway.toml"), text, KINDS)
}

const REDIS: &str = r#"
    listen = "127.0.0.1:0"
    [redis]
    host = "127.0.0.1"
    user = "gw"
    password = "secret"
    free = ["cache:*"]
    [[redis.app]]
    name = "app"
    [[guard]]
    keys = "orders:*"
    lock = "orders/%"
    [[guard]]
    keys = ["item:{id}", "item:{id}:*"]
    lock = "items/{id}"
    [cell]
    client_config = "client.toml"
"#;

#[test]
fn a_server_has_users_free_keys_and_rules() {
    let redis = parse(REDIS)
        .unwrap()
        .upstream
        .get::<RedisConfig>()
        .unwrap()
        .clone();
    assert_eq!(
        (redis.port, redis.users.len(), redis.free.len()),
        (6379, 1, 1)
    );
    assert_eq!(
        redis.guards[1].to_string(),
        "item:{id}, item:{id}:* by items/{id}"
    );
    assert!(redis.users[0].commands.contains(&"-@dangerous".to_owned()));
}

#[test]
fn rules_are_the_same_in_any_order() {
    let rules = |text: &str| {
        let redis = parse(text)
            .unwrap()
            .upstream
            .get::<RedisConfig>()
            .unwrap()
            .clone();
        redis.rules
    };
    let (head, guards) = REDIS.split_once("[[guard]]").unwrap();
    let (first, rest) = guards.split_once("[[guard]]").unwrap();
    let (second, cell) = rest.split_once("[cell]").unwrap();
    let turned = format!("{head}[[guard]]{second}[[guard]]{first}[cell]{cell}");
    assert_eq!(rules(REDIS), rules(&turned));
    for (from, to) in [
        ("cache:*", "c:*"),
        ("orders:*", "order:*"),
        ("orders/%", "o/%"),
    ] {
        assert_ne!(rules(REDIS), rules(&REDIS.replace(from, to)), "{from}");
    }
}

#[test]
fn everything_else_can_be_free() {
    let redis = parse(&REDIS.replace("cache:*", "*"))
        .unwrap()
        .upstream
        .get::<RedisConfig>()
        .unwrap()
        .clone();
    for glob in [
        "[^ilo]*",
        "order[^s]*",
        "orders[^\\:]*",
        "lockd:fence?*",
        "ite",
    ] {
        assert!(redis.free_globs.iter().any(|one| one == glob), "{glob}");
    }
    let rules: String = (0..300)
        .map(|n| format!("[[guard]]\nkeys = \"{n}:some-longer-prefix:*\"\nlock = \"{n}\"\n"))
        .collect();
    let many = parse(&(REDIS.replace("cache:*", "*") + &rules)).unwrap_err();
    assert!(many.to_string().contains("list each prefix"), "{many}");
}

#[test]
fn errors_name_the_invalid_field() {
    for (from, to, named) in [
        ("password = \"secret\"", "", "redis.password"),
        ("name = \"app\"", "name = \"a b\"", "redis.app.name"),
        ("host = \"127.0.0.1\"", "", "redis.host"),
        (
            "host = \"127.0.0.1\"",
            "sentinels = [\"a\"]",
            "redis.master",
        ),
        ("host = \"127.0.0.1\"", "sentinels = []", "redis.sentinels"),
        ("[redis]", "[redis]\nmaster = \"m\"", "redis.sentinels"),
        (
            "[redis]",
            "[redis]\nmaster = \"m\"\nsentinels = [\"a\"]",
            "redis.host",
        ),
        ("name = \"app\"", "name = \"gw\"", "is named twice"),
        (
            "name = \"app\"",
            "name = \"app\"\ncommands = \"~x\"",
            "app.commands",
        ),
        ("cache:*", "cache:{id}", "redis.free"),
        ("cache:*", "orders:*", "may name one key"),
        ("cache:*", "lockd:fence", "the fence's own key"),
        ("cache:*", "orders:eu:*", "may name one key"),
        (
            "keys = \"orders:*\"",
            "keys = \"item:1\"",
            "may name one key",
        ),
        ("keys = \"orders:*\"", "key = \"orders:\"", "guard"),
        ("keys = \"orders:*\"", "keys = \"o:{id}\"", "guard.keys"),
        (
            "user = \"gw\"",
            "user = \"gw\"\ntls = \"verify-full\"",
            "redis.ca",
        ),
    ] {
        assert!(REDIS.contains(from), "{from}");
        let error = parse(&REDIS.replacen(from, to, 1)).unwrap_err().to_string();
        assert!(error.contains(named), "{named}: {error}");
    }
}

#[test]
fn the_data_fence_needs_no_login_and_takes_no_applications() {
    let data = REDIS.replace("[redis]", "[redis]\nfence = \"data\"");
    let error = parse(&data).unwrap_err().to_string();
    assert!(error.contains("redis.app"), "{error}");
    let unused = ["[[redis.app]]", "name = \"app\"", "user = \"gw\""];
    let data = unused.iter().fold(data, |text, it| text.replace(it, ""));
    let redis = parse(&data.replace("password", "#"))
        .unwrap()
        .upstream
        .get::<RedisConfig>()
        .unwrap()
        .clone();
    assert!(redis.is_in_data() && redis.user == "default" && redis.password.is_empty());
    assert!(parse(&data.replace("\"data\"", "\"date\"")).is_err());
}
