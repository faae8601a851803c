//! The fence in Redis over a server's life: earlier state, restarts, backups, restores, and the
//! advice in refusals.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;

use gateway_core::net::upstream::InstallError;
use gateway_core::telemetry::findings::Severity;
use gateway_fixtures::redis::{
    Client, INVOICES, RedisBed, assert_code, command, run, with_first_rule,
};
use gateway_fixtures::{GatewayConfig, granted, in_time, until};
use gateway_redis::{check, install, uninstall};
use lockd_testbed::redis::start_with_files;

/// Repeats a command until it gets the wanted reply.
#[track_caller]
fn until_reply(address: SocketAddr, words: &[&str], wanted: &str) -> impl Future<Output = ()> {
    until(async move || {
        let mut client = Client::log_in_or_not(address, "app", "app").await;
        client.ask(words).await == wanted
    })
}

/// Returns the error that a refused client gets. Retries if the client was closed without one, as
/// happens to clients that were connected when the problem was found.
#[track_caller]
fn reply_to(address: SocketAddr, words: &[&str]) -> impl Future<Output = String> {
    in_time(async move {
        loop {
            let mut client = Client::connect(address).await;
            let said = client.ask(words).await;
            if said != "closed" {
                assert_eq!(client.reply().await, "closed");
                return said;
            }
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_refused_if_a_restart_loses_the_users() {
    let mut bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed.app(gateway.address).await;
    assert_eq!(app.ask(&["SET", "free:1", "v"]).await, "+OK");
    let gateways_own = install::text(&bed.redis());
    let port = bed.server.port().to_string();
    for (keeps_own_user, is_replica) in [(false, false), (true, true), (true, false)] {
        bed.crash_and_run();
        let mut anybody = Client::connect(bed.direct()).await;
        if is_replica {
            // The gateway must refuse clients on a replica that has lost the fence's users too,
            // because no check would run at its promotion.
            let of_nobody = ["REPLICAOF", "127.0.0.1", &port];
            assert_eq!(anybody.ask(&of_nobody).await, "+OK");
        }
        if keeps_own_user {
            let first = gateways_own.lines().next().unwrap();
            anybody.send(format!("{first}\r\n").as_bytes()).await;
            assert_eq!(anybody.reply().await, "+OK");
        }
        let said = reply_to(gateway.address, &["SET", "orders:1", "late"]).await;
        assert_code(&said, "FN004");
        assert!(said.contains("gateway install"), "{said}");
        assert_eq!(anybody.ask(&["EXISTS", "orders:1"]).await, ":0");
    }
    bed.make_users().await;
    until_reply(gateway.address, &["SET", "free:1", "v"], "+OK").await;
    let mut late = Client::connect(gateway.address).await;
    assert!(late.ask(&["GET", "free:1"]).await.starts_with("-NOAUTH"));
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_acl_changes_stop_the_service() {
    let bed = RedisBed::new().await;
    let gateway = Arc::new(bed.make_gateway(&bed.settings(), |_| {}));
    let running = run(Arc::clone(&gateway)).await;
    let mut app = bed.app(running.address).await;
    gateway_redis::look_again(&gateway).await.unwrap();
    assert_eq!(app.ask(&["PING"]).await, "+PONG");
    let mut root = bed.root().await;
    for opened in [
        &["ACL", "SETUSER", "default", "on", "+@all"][..],
        &["ACL", "SETUSER", "app", "(+set ~orders:*)"],
    ] {
        assert_eq!(root.ask(opened).await, "+OK");
        gateway_redis::look_again(&gateway).await.unwrap();
        // Poll until the connection is closed, because another task ends the session.
        until(async || app.ask(&["PING"]).await == "closed").await;
        assert_code(&reply_to(running.address, &["PING"]).await, "FN004");
        bed.make_users_as_root().await;
        until_reply(running.address, &["PING"], "+PONG").await;
        app = bed.app(running.address).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_from_before_the_fence_lose_their_rights() {
    let mut bed = RedisBed::new().await;
    *bed.own_server() = lockd_testbed::redis::start(&[]).unwrap();
    let mut old = Client::connect(bed.direct()).await;
    assert_eq!(old.ask(&["SET", "orders:1", "early"]).await, "+OK");
    let mut waiting = Client::connect(bed.direct()).await;
    waiting.send(&command(&["BLPOP", "orders:jobs", "0"])).await;
    let mut other = Client::connect(bed.direct()).await;
    until(async || other.ask(&["CLIENT", "LIST"]).await.contains("cmd=blpop")).await;
    bed.make_users().await;
    let said = old.ask(&["SET", "orders:1", "late"]).await;
    assert!(said == "closed" || said.starts_with("-NOPERM"), "{said}");
    assert!(waiting.reply().await.starts_with("-UNBLOCKED"));
    let mut root = bed.root().await;
    assert_eq!(root.ask(&["GET", "orders:1"]).await, "$early");
    assert_eq!(bed.problems().await, Vec::<String>::new());

    // The first release left `default` switched off, but with its rights and connections.
    drop((old, waiting, other));
    let set_default = async |root: &mut Client, rules: &[&str]| {
        let words = [&["ACL", "SETUSER", "default"], rules].concat();
        assert_eq!(root.ask(&words).await, "+OK");
    };
    set_default(&mut root, &["on", "clearselectors", "+@all"]).await;
    let mut old = Client::connect(bed.direct()).await;
    assert_eq!(old.ask(&["PING"]).await, "+PONG");
    set_default(&mut root, &["off"]).await;
    // A connection that has only pinged looks like one that has not logged in, and stops nothing.
    for (words, stops) in [(&["PING"][..], false), (&["GET", "orders:1"], true)] {
        old.ask(words).await;
        let found = check::check(&bed.redis()).await.unwrap();
        let is_named = found[0]
            .what
            .contains("connections of the user \"default\"");
        assert!(
            is_named && found[0].severity == Severity::Problem,
            "{found:?}"
        );
        assert_eq!(found[0].opens, stops);
    }
    bed.make_users_as_root().await;
    let said = old.ask(&["SET", "orders:1", "late"]).await;
    assert!(said == "closed" || said.starts_with("-NOPERM"), "{said}");
    assert_eq!(bed.problems().await, Vec::<String>::new());
}

/// Restores an older value of the fence's key or an older ACL file, or deletes all keys.
#[tokio::test(flavor = "multi_thread")]
async fn deletes_and_restores_do_not_lower_marks() {
    let users = tempfile::NamedTempFile::new().unwrap();
    let mut bed = RedisBed::with(&["--aclfile", users.path().to_str().unwrap()]).await;
    let mut root = bed.root().await;
    for (old, restored) in [(200, "key"), (300, "nothing"), (400, "users")] {
        let new = old + 1;
        bed.cell = granted(&[("orders/1", old)], 1000);
        let of_old = bed.gateway().await;
        let mut first = bed.holder(of_old.address, &[("orders/1", old)]).await;
        assert_eq!(root.ask(&["ACL", "SAVE"]).await, "+OK");
        let copy = ["COPY", "lockd:fence", "saved", "REPLACE"];
        assert_eq!(root.ask(&copy).await, ":1");
        bed.cell = granted(&[("orders/1", new)], 1000);
        let gateway = Arc::new(bed.make_gateway(&bed.settings(), |_| {}));
        let of_new = run(Arc::clone(&gateway)).await;
        bed.holder(of_new.address, &[("orders/1", new)]).await;
        match restored {
            "key" => {
                let back = ["COPY", "saved", "lockd:fence", "REPLACE"];
                assert_eq!(root.ask(&back).await, ":1");
            }
            "nothing" => assert_eq!(root.ask(&["FLUSHALL"]).await, "+OK"),
            _ => {
                assert_eq!(root.ask(&["ACL", "LOAD"]).await, "+OK");
                root = bed.root().await;
                gateway_redis::look_again(&gateway).await.unwrap();
            }
        }
        let said = first.ask(&["SET", "orders:1", "late"]).await;
        assert!(
            said == "closed" || said.starts_with("-FENCED"),
            "{restored}: {said}"
        );
        let mut again = bed.app(of_new.address).await;
        assert_code(&again.show(&[("orders/1", old)]).await, "FN001");
        assert_eq!(again.show(&[("orders/1", new)]).await, "+OK");
        assert_eq!(root.ask(&["EXISTS", "orders:1"]).await, ":0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_by_way_of_replication_ends_no_holder() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let mut root = bed.root().await;
    let before = root.ask(&["INFO", "replication"]).await;
    let file = bed.dir.path().join("backup.rdb");
    let port = bed.server.port().to_string();
    let backup = Command::new("redis-cli")
        .args([
            "-h",
            "127.0.0.1",
            "-p",
            &port,
            "--user",
            "root",
            "--pass",
            "root",
            "--rdb",
        ])
        .arg(&file)
        .output()
        .unwrap();
    assert!(
        backup.status.success() && file.metadata().unwrap().len() > 0,
        "{backup:?}"
    );
    let number = |info: &str| {
        let mut lines = info.lines().map(str::to_owned);
        lines.find(|line| line.starts_with("master_replid:"))
    };
    let after = root.ask(&["INFO", "replication"]).await;
    assert_ne!(
        number(&before),
        number(&after),
        "the server has no new number"
    );
    bed.holder(gateway.address, &[("stock/1", 5)]).await;
    assert_eq!(holder.ask(&["SET", "orders:1", "after"]).await, "+OK");
}

/// The ACL rules that the first release gave the test's application user.
const FIRST_RELEASE: &str = "-@all +@all -@admin -@dangerous +info +keys +sort +role +restore \
    -flushall -flushdb -acl -config|set -pfmerge -@write +echo +client|id +acl|whoami %R~* &* \
    (+@all -@admin -@dangerous +info +keys +sort +role +restore -flushall -flushdb -acl -pfmerge \
    -xreadgroup &* %R~* ~free:*) (-@all +xreadgroup ~free:*) (-@all +eval +evalsha +fcall ~*)";

#[tokio::test(flavor = "multi_thread")]
async fn the_first_releases_fence_is_upgraded_with_marks() {
    let mut bed = RedisBed::new().await;
    bed.cell = granted(&[("orders/1", 6)], 1000);
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    // The first release had no seals, and left `default` its rights.
    let mut root = bed.root().await;
    root.ask(&["HDEL", "lockd:fence", "seal", "rules"]).await;
    root.ask(&["ACL", "DELUSER", "lockd:fence"]).await;
    let start = ["ACL", "SETUSER", "app", "resetkeys", "clearselectors"];
    let rules: Vec<&str> = start.into_iter().chain(FIRST_RELEASE.split(' ')).collect();
    assert_eq!(root.ask(&rules).await, "+OK");
    root.ask(&["ACL", "SETUSER", "default", "+@all"]).await;

    bed.make_users_as_root().await;
    assert_eq!(bed.problems().await, Vec::<String>::new());
    assert_eq!(holder.ask(&["SET", "orders:1", "v"]).await, "+OK");
    // The marks alone must suffice for an admission, because this lock service would confirm no
    // token.
    bed.cell = granted(&[], 1000);
    let gateway = bed.gateway().await;
    let mut app = bed.app(gateway.address).await;
    let said = app.show(&[("orders/1", 5)]).await;
    assert!(said.contains("the fence needs 6"), "{said}");
    assert_eq!(app.show(&[("orders/1", 6)]).await, "+OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn installing_leaves_an_administrator() {
    let mut bed = RedisBed::new().await;
    *bed.own_server() = lockd_testbed::redis::start(&[]).unwrap();
    let install = async |admin| install::install(&bed.redis(), Some(admin)).await;
    let refused = install("redis://127.0.0.1").await;
    assert!(
        matches!(&refused, Err(InstallError::Missing(text)) if text.contains("the only user")),
        "{refused:?}"
    );
    let mut anybody = Client::connect(bed.direct()).await;
    assert_eq!(anybody.ask(&["ACL", "USERS"]).await, "[$default]");
    let words = [
        "ACL", "SETUSER", "boss", "on", ">a b%c", "~*", "&*", "+@all",
    ];
    assert_eq!(anybody.ask(&words).await, "+OK");
    for admin in [
        "redis://127.0.0.1",
        "redis://boss:a%20b%25c@h",
        "redis://boss:a b%c@h",
    ] {
        let left_to_do = install(admin).await.unwrap();
        let remedy = left_to_do[0].remedy.as_deref().unwrap();
        assert!(remedy.contains("ACL SAVE"), "{left_to_do:?}");
    }
    // `install` accepts an unencoded password in the administrator's URL, even if it looks like a
    // percent escape.
    let mut boss = Client::log_in(bed.direct(), "boss", "a b%c").await;
    boss.ask(&["ACL", "SETUSER", "boss", "resetpass", ">%41"])
        .await;
    install("redis://boss:%41@h").await.unwrap();
}

async fn access(root: &mut Client) -> Vec<String> {
    let mut users = Vec::new();
    let names = root.ask(&["ACL", "USERS"]).await;
    for name in names.trim_matches(['[', ']']).split(' ') {
        let name = name.trim_start_matches('$');
        let rules = root.ask(&["ACL", "GETUSER", name]).await;
        // Ignore the flag `sanitize-payload`, which a new user has and `default` does not. It does
        // not affect the user's rights.
        users.push(format!(
            "{name}: {}",
            rules.replace(" $sanitize-payload", "")
        ));
    }
    users
}

#[tokio::test(flavor = "multi_thread")]
async fn uninstalling_gives_everything_back() {
    let mut bed = RedisBed::new().await;
    let with_file = start_with_files(&["--aclfile", "users.acl"], &[("users.acl", "")]);
    *bed.own_server() = with_file.unwrap();
    let mut root = Client::connect(bed.direct()).await;
    for user in [
        &["root", "on", ">root", "~*", "&*", "+@all"][..],
        &[
            "app",
            "on",
            ">old",
            "~a:*",
            "%R~b:*",
            "&c",
            "+@all",
            "-debug",
            "(+get ~c)",
            "(+@all ~* &*)",
        ],
        &["default", ">extra"],
    ] {
        assert_eq!(
            root.ask(&[&["ACL", "SETUSER"][..], user].concat()).await,
            "+OK"
        );
    }
    let mut root = bed.root().await;
    let before = access(&mut root).await;
    // Install more than once, as an operator does after each change of the configuration.
    for _ in 0..2 {
        bed.make_users_as_root().await;
    }
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let admin = Some("redis://root:root@h");
    let left = uninstall::uninstall(&bed.redis(), admin).await.unwrap();
    assert!(left.is_empty(), "{left:?}");
    assert_eq!(access(&mut root).await, before);
    assert_eq!(root.ask(&["DBSIZE"]).await, ":0");
    assert_eq!(holder.ask(&["PING"]).await, "closed");
    assert_code(&reply_to(gateway.address, &["PING"]).await, "FN004");

    // The first release did not record the users' earlier state.
    bed.make_users_as_root().await;
    for name in ["app", "default"] {
        for before in ["on", "off", "absent"] {
            let kept = format!("lockd:before:{before}:{name}");
            root.ask(&["ACL", "DELUSER", &kept]).await;
        }
    }
    bed.make_users_as_root().await;
    let left = uninstall::uninstall(&bed.redis(), admin).await.unwrap();
    assert_eq!(left.len(), 2, "{left:?}");
    for finding in left {
        root.send(format!("{}\r\n", finding.remedy.unwrap()).as_bytes())
            .await;
        assert_eq!(root.reply().await, "+OK");
    }
    let mut app = Client::log_in(bed.direct(), "app", "app").await;
    assert_eq!(app.ask(&["SET", "orders:1", "x"]).await, "+OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_says_which_setting_lets_it_pass() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed.app(gateway.address).await;
    let mut said = Vec::new();
    for (words, advice) in [
        (
            &["SET", "session:1", "x"][..],
            "unless `free` in [redis] lists the key",
        ),
        (&["FLUSHDB"], "delete by pattern (SCAN, then UNLINK)"),
        (
            &["CLIENT", "LIST"],
            "+restore +client|list\" for \"app\" in [[redis.app]]",
        ),
        (&["CONFIG", "SET", "a", "b"], "ask an administrator"),
    ] {
        let refusal = app.ask(words).await;
        assert!(refusal.contains(advice), "{words:?}: {refusal}");
        said.push(refusal);
    }
    // The refused command works once the configuration is changed as its error message advises.
    let (_, line) = said[2].split_once("set commands = \"").unwrap();
    let (commands, _) = line.split_once('"').unwrap();
    let keys = format!("name = 'app'\npassword = 'app'\ncommands = '{commands}'");
    let settings = bed.settings_for_app(&keys);
    bed.install(&settings).await;
    let gateway = bed.gateway_of(&settings, |_| {}).await;
    let mut app = bed.app(gateway.address).await;
    assert!(app.ask(&["CLIENT", "LIST"]).await.starts_with("$id="));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_with_other_rules_admits_no_holder() {
    let bed = RedisBed::new().await;
    let fewer = bed.settings().with_server("free = ['*']");
    let more = with_first_rule(INVOICES, &fewer);
    let problems = async |settings: &GatewayConfig| {
        let found = check::check(&bed.redis_of(settings)).await.unwrap();
        found.iter().any(|one| one.severity == Severity::Problem)
    };
    bed.install(&fewer).await;
    let one = bed.gateway_of(&fewer, |_| {}).await;
    let mut before = bed.holder(one.address, &[("stock/1", 5)]).await;
    assert_eq!(before.ask(&["SET", "invoice:1", "free"]).await, "+OK");

    bed.install(&more).await;
    assert!(problems(&fewer).await && !problems(&more).await);
    // After guard rules are added, a connected holder can still write its own keys, but not the
    // newly guarded ones, even after it releases its ticket.
    assert_code(&before.ask(&["SET", "invoice:1", "late"]).await, "FN002");
    assert_eq!(before.ask(&["SET", "stock:1", "still"]).await, "+OK");
    assert_eq!(before.ask(&["FENCE", "TICKET"]).await, "+OK");
    assert_code(&before.ask(&["SET", "invoice:1", "late"]).await, "FN002");
    let two = bed.gateway_of(&more, |_| {}).await;
    let mut holder = bed.holder(two.address, &[("invoices/1", 6)]).await;
    assert_eq!(holder.ask(&["SET", "invoice:1", "new"]).await, "+OK");
    let mut app = bed.app(one.address).await;
    let said = app.show(&[("stock/1", 7)]).await;
    assert_code(&said, "FN004");
    assert!(
        said.contains("reload") && said.contains("gateway install"),
        "{said}"
    );
    assert_code(&app.ask(&["SET", "invoice:1", "x"]).await, "FN002");
    // Writes that need no ticket continue, and so do holders when the same rules are installed
    // again.
    assert_eq!(app.ask(&["SET", "session:1", "x"]).await, "+OK");
    bed.install(&more).await;
    assert_eq!(holder.ask(&["SET", "invoice:1", "newer"]).await, "+OK");

    bed.install(&fewer).await;
    assert!(problems(&more).await && !problems(&fewer).await);
    assert_eq!(holder.ask(&["SET", "invoice:1", "free"]).await, "+OK");
    let mut other = bed.app(two.address).await;
    assert_code(&other.show(&[("invoices/1", 6)]).await, "FN004");
    assert_eq!(app.show(&[("stock/1", 7)]).await, "+OK");

    // The first release did not record which rules it had installed.
    let mut root = bed.root().await;
    root.ask(&["HDEL", "lockd:fence", "seal", "rules"]).await;
    root.ask(&["ACL", "DELUSER", "lockd:fence"]).await;
    assert!(!problems(&fewer).await);
    let mut app = bed.app(one.address).await;
    assert_eq!(app.show(&[("stock/1", 7)]).await, "+OK");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_unguarded_keys_can_be_free() {
    let bed = RedisBed::new().await;
    let carts = "[[guard]]\nkeys = \"user:{id}:cart\"\nlock = \"carts/{id}\"\n";
    let settings = bed.settings().with_server("free = ['*']");
    let settings = with_first_rule(carts, &settings);
    bed.install(&settings).await;
    let gateway = bed.gateway_of(&settings, |_| {}).await;
    let mut app = bed.app(gateway.address).await;
    for key in [
        "user:7",
        "user:7:name",
        "session:1",
        "orders",
        "order:1",
        "Stock:1",
        "é",
        "lockd:fences",
        "i",
    ] {
        assert_eq!(app.ask(&["SET", key, "x"]).await, "+OK", "{key}");
    }
    for key in [
        "user:7:cart",
        "orders:1",
        "orders:",
        "stock:1",
        "item:7",
        "lockd:fence",
    ] {
        assert_code(&app.ask(&["SET", key, "x"]).await, "FN002");
    }
    // A word such as `get` can be an option or a key name, and the server's ACL check may mistake
    // one for the other.
    let sort = "return redis.call('sort', 'l', 'store', 'get', 'store', 'stock:1')";
    assert_code(&app.ask(&["EVAL", sort, "0"]).await, "FN002");
    for line in [
        "SORT l STORE get STORE stock:1",
        "SORT l STORE Limit ASC STORE stock:1",
        "XREADGROUP COUNT 1 GROUP g streams STREAMS stock:s >",
        "XREADGROUP COUNT 1 GROUP g streams count 5 STREAMS stock:s >",
        "XREADGROUP GROUP g c GROUP Streams c NoAck STREAMS stock:s >",
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        assert_code(&app.ask(&words).await, "FN002");
    }
    for key in ["jobs", "streams:1", "countdown", "stream", "gro"] {
        let group = ["XGROUP", "CREATE", key, "g", "$", "MKSTREAM"];
        assert_eq!(app.ask(&group).await, "+OK");
        let take = ["XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">"];
        assert_eq!(app.ask(&take).await, "nil", "{key}");
    }
    let sort = ["SORT", "stock:l", "STORE", "session:2"];
    assert_eq!(app.ask(&sort).await, ":0");
    assert_eq!(app.show(&[("items/7", 5), ("carts/7", 5)]).await, "+OK");
    let set = ["MSET", "item:7", "x", "user:7:cart", "x", "session:1", "x"];
    assert_eq!(app.ask(&set).await, "+OK");
    assert_code(&app.ask(&["SET", "item:8", "x"]).await, "FN002");
}
