//! Tests of the settings that all gateways share.

mod advice;
mod encryption;

use std::path::Path;

use gateway_core::config::{Config, ConfigError};
use gateway_core::limits::GUARD_RULES_MAX;
use lockd_runtime::files;

use crate::kinds::KINDS;

const POSTGRES: &str = r#"
        listen = "127.0.0.1:0"
        [postgres]
        url = "postgres://gw:secret@db.example:5433/shop"
        [[guard]]
        table = "public.orders"
        lock = "orders/%"
        [cell]
        client_config = "client.toml"
    "#;

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(Path::new("/etc/gateway/gateway.toml"), text, KINDS)
}

fn stall_timeout(lines: &str) -> (u64, Option<&'static str>) {
    let config = parse(&format!("{lines}{POSTGRES}")).unwrap();
    (config.stall_timeout.as_secs(), config.stall_timeout_off_by)
}

#[test]
fn without_a_stall_timeout_another_timeout_turns_the_long_waits_off() {
    assert_eq!(stall_timeout(""), (600, None));
    assert_eq!(stall_timeout("drain_timeout = '1s'"), (600, None));
    for key in ["handshake_timeout", "admission_timeout"] {
        assert_eq!(stall_timeout(&format!("{key} = '15s'")), (0, Some(key)));
        assert_eq!(stall_timeout(&format!("{key} = '1s'")), (0, Some(key)));
    }
}

#[test]
fn a_stall_timeout_applies_beside_other_timeouts() {
    for (lines, seconds) in [
        ("stall_timeout = '2m'", 120),
        ("stall_timeout = 'off'", 0),
        ("stall_timeout = '10m'\nadmission_timeout = '5s'", 600),
        ("stall_timeout = 'off'\nhandshake_timeout = '1s'", 0),
    ] {
        assert_eq!(stall_timeout(lines), (seconds, None), "{lines}");
    }
}

#[test]
fn an_unusable_stall_timeout_is_refused() {
    for (lines, named) in [
        ("stall_timeout = 'never'", "\"off\""),
        ("stall_timeout = '10M'", "ambiguous"),
        (
            "stall_timeout = '1m'\nadmission_timeout = '4s'",
            "`admission_timeout`",
        ),
        (
            "stall_timeout = '1m'\nhandshake_timeout = '4s'",
            "`handshake_timeout`",
        ),
    ] {
        let error = parse(&format!("{lines}{POSTGRES}"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("stall_timeout") && error.contains(named),
            "{error}"
        );
    }
}

#[test]
fn only_sql_servers_have_a_stall_timeout() {
    let store = "\nlisten = '1'\n[store]\ndata = 'd'\n[[guard]]\nkey = 'a'\nlock = 'a'\n\
                 [cell]\nclient_config = 'client.toml'";
    let error = parse(&format!("stall_timeout = 'off'{store}")).unwrap_err();
    assert!(
        error.to_string().contains("stall_timeout: applies only"),
        "{error}"
    );
    let config = parse(&format!("admission_timeout = '15s'{store}")).unwrap();
    assert_eq!(config.stall_timeout_off_by, None);
}

#[test]
fn errors_name_the_invalid_field() {
    for (from, to, named) in [
        ("listen =", "lisen =", "lisen"),
        ("lock = \"orders/%\"", "lock = \"a%b\"", "guard.lock"),
        (
            "table = \"public.orders\"",
            "table = \"a.b.c\"",
            "guard.table",
        ),
        ("table = ", "key = ", "guard"),
        (
            "url = \"postgres://gw:secret@db.example:5433/shop\"",
            "host = \"h\"",
            "database",
        ),
        ("url = \"postgres:", "url = \"http:", "postgres.url"),
        (
            "[postgres]",
            "[postgres]\ntls = \"verify-full\"",
            "postgres.ca",
        ),
        (
            "[postgres]",
            "[postgres]\npassword_file = \"none\"",
            "postgres.password_file",
        ),
        (
            "[postgres]",
            "[store]\ndata = \"d\"\n[postgres]",
            "exactly one",
        ),
        (
            "listen",
            "handshake_timeout = \"soon\"\nlisten",
            "handshake_timeout",
        ),
        (
            "listen",
            "sweep_interval = \"0s\"\nlisten",
            "sweep_interval",
        ),
        ("listen", "threads = 0\nlisten", "threads"),
        ("listen", "metrics = \"localhost\"\nlisten", "metrics"),
        ("listen", "socket_mode = \"rw\"\nlisten", "socket_mode"),
        ("client_config = \"client.toml\"", "", "client_config"),
        ("listen", "policy = \"perhaps\"\nlisten", "policy"),
    ] {
        assert!(POSTGRES.contains(from), "{from}");
        let error = parse(&POSTGRES.replacen(from, to, 1))
            .unwrap_err()
            .to_string();
        assert!(error.contains(named), "{named}: {error}");
        assert!(error.contains("gateway.toml"), "{error}");
    }
}

#[test]
fn errors_never_quote_a_secret() {
    let url = "url = \"postgres://gw:secret@db.example:5433/shop\"";
    for (line, named) in [
        ("password = \"s3cr\"et\"", "line 4, `password`"),
        ("password = \"s3cret", "line 4, `password`"),
        ("password = 's3cret' 's3cret'", "line 4, `password`"),
        ("pasword = \"s3cret\"", "unknown field `pasword`"),
        ("password = 53", "line 4, `password`: expected a string"),
        ("password = { s3cret = 53 }", "expected a string"),
        ("url = \"postgres://gw:s3cret@53@h/d\"", "%40"),
        ("url = \"postgres://h:5432/d?user=gw@corp\"", "%40"),
        ("url = \"postgres://gw:s3cret@h:53x/d\"", "port"),
    ] {
        let error = parse(&POSTGRES.replacen(url, line, 1))
            .unwrap_err()
            .to_string();
        assert!(error.contains(named), "{line}: {error}");
        assert!(
            !error.contains("s3cr") && !error.contains("53"),
            "{line}: {error}"
        );
    }
}

#[test]
fn a_secret_in_place_of_a_section_is_not_quoted() {
    for line in [
        "postgres = 'postgres://gw:4711@db/shop'",
        "mysql = { user = 'gw', password = 4711 }",
    ] {
        let error = parse(&format!("listen = '1'\n{line}")).unwrap_err();
        let error = error.to_string();
        assert!(
            error.contains("line 2") && !error.contains("4711"),
            "{error}"
        );
    }
}

#[test]
fn rules_are_limited_in_number_and_one_to_a_table() {
    let rule = "[[guard]]\ntable = \"public.orders\"\nlock = \"a\"\n";
    let twice = format!("{POSTGRES}\n{rule}");
    assert!(parse(&twice).unwrap_err().to_string().contains("two rules"));
    let many = format!("{POSTGRES}\n{}", rule.repeat(GUARD_RULES_MAX));
    assert!(
        parse(&many)
            .unwrap_err()
            .to_string()
            .contains("more than 1000")
    );
}
/// Extracts the expected keys from the parser's error about an unknown key.
fn known_keys(problem: &str) -> Vec<&str> {
    let (_, known) = problem.split_once("expected").expect(problem);
    known.split('`').skip(1).step_by(2).collect()
}

#[test]
fn every_key_of_every_configuration_is_in_the_manual() {
    let manual = include_str!("../../../docs/reference/configuration.md");
    let mut problems = Vec::new();
    for section in [
        "",
        "[tls]",
        "[postgres]",
        "[postgres.pooler]",
        "[mysql]",
        "[redis]",
        "[[redis.app]]",
        "[store]",
        "[http]",
        "[[guard]]",
        "[cell]",
        "[locks]",
    ] {
        let text = format!("{section}\nunknown = 1\n");
        problems.push(parse(&text).expect_err(section).to_string());
    }
    for section in ["", "[[member]]", "[snapshot]", "[scrub]", "[quota]"] {
        let text = format!("{section}\nunknown = 1\n");
        let node = files::parse::<lockd_server::node::config::NodeConfig>(&text);
        problems.push(node.expect_err(section));
    }
    for problem in &problems {
        let known = known_keys(problem);
        assert!(!known.is_empty(), "{problem}");
        for key in known {
            let (named, section) = (format!("`{key}`"), format!("{key}]"));
            let is_there = manual.contains(&named) || manual.contains(&section);
            assert!(is_there, "{key}: {problem}");
        }
    }
}
