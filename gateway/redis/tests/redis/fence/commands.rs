//! The output and the repairs of `gateway check`, `install` and `fences` on Redis.

use gateway_core::telemetry::findings::Severity;
use gateway_fixtures::redis::{Client, RedisBed};
use gateway_fixtures::scenarios::commands::expect_gateway;
use gateway_fixtures::{run_gateway, start_gateway};
use gateway_redis::check::check;

use super::command_of;

#[tokio::test(flavor = "multi_thread")]
async fn fences_names_the_user_of_each_holder() {
    let bed = RedisBed::new().await;
    // Begin an era in this process, because the gateway process has no lock service.
    let first = bed.gateway().await;
    bed.holder(first.address, &[("stock/1", 1)]).await;
    let file = bed
        .settings()
        .with("metrics = 'unix:metrics'")
        .write(&bed.dir);
    let running = start_gateway(&file);
    let _holder = bed.holder(running.address, &[("orders/1", 5)]).await;
    let (_, text) = run_gateway(&["fences"], &file);
    assert!(text.contains("5  app at 127.0.0.1:"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_say_what_is_missing_and_mend_it() {
    let bed = RedisBed::new().await;
    let file = bed.config_file();
    let (code, text) = run_gateway(&["check"], &file);
    assert!(
        code == Some(0) && text.contains("holds for 3 guard rules"),
        "{text}"
    );
    assert!(
        text.contains("note: the user \"root\" can get around the fence"),
        "{text}"
    );
    let running = bed.gateway().await;
    bed.holder(running.address, &[("orders/1", 5)]).await;
    let (code, text) = run_gateway(&["fences", "--json"], &file);
    assert!(
        code == Some(0) && text.contains(r#""lock":"orders/1","#),
        "{text}"
    );
    assert!(text.contains(r#""token":"5""#), "{text}");
    assert_eq!(
        run_gateway(&["fences", "--highest"], &file),
        (Some(0), "5\n".into())
    );

    let mut root = bed.root().await;
    let stores_twice = command_of("COMMAND GETKEYS GEORADIUS a 0 0 1 m STORE b STORE c");
    let sees_the_last = root.ask(&stores_twice).await == "[$a $c]";
    for (spoil, named) in [
        (
            &["ACL", "SETUSER", "app", "~orders:*", "+set"][..],
            "gets around the fence",
        ),
        (
            &["ACL", "SETUSER", "app", "(+@all ~*)"],
            "gets around the fence",
        ),
        (&["ACL", "SETUSER", "app", "+flushall"], "flushall"),
        (
            &["ACL", "SETUSER", "app", "(+xreadgroup %R~*)"],
            "xreadgroup",
        ),
        // ACL rights under which the server checks the wrong key, and so overlooks the key that is
        // written.
        (
            &["ACL", "SETUSER", "app", "(+georadius %R~* ~free:*)"],
            "georadius",
        ),
        (&["ACL", "SETUSER", "app", "(+sort %R~* ~get)"], "sort"),
        (
            &["ACL", "SETUSER", "app", "(+xreadgroup ~STREAMS)"],
            "xreadgroup",
        ),
        (
            &["ACL", "SETUSER", "app", "clearselectors", "-echo"],
            "may not run ECHO",
        ),
        (&["ACL", "DELUSER", "app"], "there is no user \"app\""),
        (
            &["ACL", "SETUSER", "default", "on", "+@all"],
            "the user \"default\" is on",
        ),
        (
            &["ACL", "SETUSER", "lockd-gateway", "-hset"],
            "may not run HSET",
        ),
        (
            &["ACL", "SETUSER", "lockd-gateway", "off"],
            "may not log in",
        ),
    ] {
        // Valkey checks the key of the last STORE option, so these rights do not bypass the fence
        // there.
        if named == "georadius" && sees_the_last {
            continue;
        }
        assert!(!root.ask(spoil).await.starts_with('-'), "{spoil:?}");
        let (code, text) = run_gateway(&["check"], &file);
        assert!(code == Some(1) && text.contains(named), "{spoil:?}: {text}");
        // `gateway serve` must refuse to start, unless the problem that `check` found is a harmless
        // one.
        if !named.contains("ECHO") && !named.contains("no user") {
            expect_gateway(&["serve"], &file, 1, "gateway check");
        }
        expect_gateway(
            &["install", "--admin", "redis://root:root@127.0.0.1"],
            &file,
            0,
            "3 guard rules",
        );
        let (code, text) = run_gateway(&["check"], &file);
        assert_eq!(code, Some(0), "{text}");
    }
    // The printed commands install the same fence.
    let (_, printed) = run_gateway(&["install", "--print"], &file);
    root.ask(&["ACL", "SETUSER", "app", "+flushall"]).await;
    root.send(printed.as_bytes()).await;
    for line in printed.lines() {
        assert!(!root.reply().await.starts_with('-'), "{line}");
    }
    assert_eq!(run_gateway(&["check"], &file).0, Some(0));
    root.ask(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])
        .await;
    expect_gateway(&["check"], &file, 0, "may evict the fence's key");
    // Without an administrator, the gateway's own user may not give itself rights.
    root.ask(&["ACL", "SETUSER", "lockd-gateway", "-acl|setuser"])
        .await;
    assert_eq!(run_gateway(&["install"], &file).0, Some(1));
    let nobody = lockd_testbed::free_address().unwrap();
    bed.settings_at(nobody).write(&bed.dir);
    assert_eq!(run_gateway(&["serve"], &file).0, Some(3));
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Class {
    Stops,
    Harmless,
    Note,
}

/// This test omits unsupported servers, which `installing` covers, and findings on other nodes,
/// which `redis::topology` covers.
#[tokio::test(flavor = "multi_thread")]
async fn each_finding_has_its_class() {
    use Class::{Harmless, Note, Stops};
    let bed = RedisBed::bare(&[]);
    bed.make_users().await;
    let mut root = bed.root().await;
    root.ask(&command_of("ACL SETUSER tool on >tool ~* +@all"))
        .await;
    let _tool = Client::log_in(bed.direct(), "tool", "tool").await;
    let follow_itself = format!("REPLICAOF 127.0.0.1 {}", bed.server.port());
    for (change, words, class) in [
        ("ACL SETUSER lockd-gateway off", "may not log in", Stops),
        (
            "ACL SETUSER lockd-gateway -acl|setuser",
            "refuses ACL SETUSER",
            Stops,
        ),
        ("ACL SETUSER lockd-gateway -hset", "may not run HSET", Stops),
        (
            "ACL SETUSER lockd-gateway -acl|dryrun",
            "may not look at the fence",
            Stops,
        ),
        (
            "ACL SETUSER app (+set ~orders:*)",
            "\"app\" gets around the fence",
            Stops,
        ),
        ("ACL SETUSER default on +@all", "\"default\" is on", Stops),
        (follow_itself.as_str(), "is a replica", Stops),
        (
            "ACL SETUSER lockd:fence resetchannels &rules:x",
            "other rules",
            Harmless,
        ),
        ("ACL DELUSER app", "there is no user", Harmless),
        (
            "ACL SETUSER app clearselectors -echo",
            "may not run ECHO",
            Harmless,
        ),
        ("PING", "\"root\" can get around", Note),
        ("PING", "forgets its users", Note),
        (
            "ACL SETUSER tool off",
            "connections of the user \"tool\"",
            Note,
        ),
        ("ACL SETUSER lockd-gateway >older", "other passwords", Note),
        ("CONFIG SET maxmemory-policy allkeys-lru", "may evict", Note),
    ] {
        let said = root.ask(&command_of(change)).await;
        assert!(!said.starts_with('-'), "{change}: {said}");
        let findings = check(&bed.redis()).await.unwrap();
        let finding = findings.iter().find(|one| one.what.contains(words));
        let found = finding.map(|one| match (one.severity, one.opens) {
            (_, true) => Stops,
            (Severity::Problem, false) => Harmless,
            (Severity::Note, false) => Note,
        });
        assert_eq!(found, Some(class), "{change}: {findings:?}");
        let stops = findings.iter().any(|one| one.opens);
        assert_eq!(stops, class == Stops, "{change}: {findings:?}");
        root.ask(&["REPLICAOF", "NO", "ONE"]).await;
        bed.make_users_as_root().await;
    }
}
