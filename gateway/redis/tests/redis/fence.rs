//! The fence in Redis: which keys a client may write under which ticket, and what happens when its
//! ticket goes stale.

mod commands;
mod gains;
mod history;
mod installing;
mod modules;
mod neighbours;
mod saving;

use gateway_fixtures::redis::{Client, RedisBed, assert_code, command, show};
use gateway_fixtures::{granted, in_time, ticket, until};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;

fn command_of(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

const SCRIPT: &str = "return redis.call('set', KEYS[1], ARGV[1])";

#[tokio::test(flavor = "multi_thread")]
async fn without_a_ticket_only_free_keys_are_writable() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    bed.root().await.ask(&["SET", "orders:1", "old"]).await;
    let mut app = bed.app(gateway.address).await;
    assert_eq!(app.ask(&["GET", "orders:1"]).await, "$old");
    assert_eq!(app.ask(&["SET", "free:1", "v"]).await, "+OK");
    assert_eq!(app.ask(&["COPY", "orders:1", "free:2"]).await, ":1");
    let first_byte = command_of("BITFIELD orders:1 GET u8 0");
    assert_eq!(app.ask(&first_byte).await, "[:111]");
    let near = command_of("GEORADIUS orders:g 0 0 1 km");
    assert_eq!(app.ask(&near).await, "[]");
    for words in [
        &["SET", "orders:1", "x"][..],
        &["DEL", "free:1", "orders:1"],
        &["RENAME", "free:1", "orders:1"],
        &["EVAL", SCRIPT, "1", "orders:1", "x"],
        &["EVAL", "return redis.call('set', 'orders:1', 'x')", "0"],
        &["GETEX", "orders:1", "EX", "1"],
        &command_of("BITFIELD orders:1 GET u8 0 SET u8 0 1"),
        &["SORT", "free:s", "STORE", "orders:1"],
        &["XREADGROUP", "GROUP", "g", "c", "STREAMS", "orders:1", ">"],
        &command_of("GEORADIUS free:g 0 0 1 km STORE free:1 STORE orders:1"),
        &command_of("GEORADIUSBYMEMBER free:g m 1 km STORE free:1 STORE orders:1"),
        &["SET", "elsewhere", "x"],
        &["SET", "lockd:fence", "x"],
        &["HSET", "lockd:fence", "era", "1"],
    ] {
        assert_code(&app.ask(words).await, "FN002");
    }
    for words in [
        &["FLUSHALL"][..],
        &["FLUSHDB"],
        &["SWAPDB", "0", "1"],
        &["ACL", "LIST"],
    ] {
        assert!(app.ask(words).await.starts_with("-NOPERM"), "{words:?}");
    }
    assert_eq!(app.ask(&["MULTI"]).await, "+OK");
    assert_code(&app.ask(&["SET", "orders:1", "x"]).await, "FN002");
    assert!(app.ask(&["EXEC"]).await.starts_with("-EXECABORT"));
    assert_eq!(app.ask(&["GET", "orders:1"]).await, "$old");
}

#[tokio::test(flavor = "multi_thread")]
async fn fn002_tells_no_ticket_from_tickets_of_other_locks() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let write = ["SET", "orders:1", "x"];
    let said = bed.app(gateway.address).await.ask(&write).await;
    assert!(said.ends_with("and has none"), "{said}");
    let tickets = ["a", "b", "c", "d", "e"].map(|lock| (lock, 5));
    let mut holder = bed.holder(gateway.address, &tickets).await;
    let said = holder.ask(&write).await;
    assert_code(&said, "FN002");
    let others = r#"has only tickets of other locks: "a", "b", "c", "d", ..."#;
    assert!(said.ends_with(others), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_covers_only_the_keys_of_its_lock() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let mut app = bed
        .holder(gateway.address, &[("orders/1", 5), ("items/7", 6)])
        .await;
    for words in [
        &["SET", "orders:1", "x"][..],
        &["SET", "orders:anything", "x"],
        &["EVAL", SCRIPT, "1", "orders:1", "x"],
        &["SET", "item:7", "x"],
        &["SET", "item:7:part", "x"],
        &["RENAME", "orders:anything", "item:7:moved"],
        &["SET", "free:1", "x"],
    ] {
        assert_eq!(app.ask(words).await, "+OK", "{words:?}");
    }
    assert_eq!(app.ask(&["SUNIONSTORE", "orders:u", "stock:s"]).await, ":0");
    // XREADGROUP declares that it only reads its key, but writes it.
    let group = |key| ["XGROUP", "CREATE", key, "g", "$", "MKSTREAM"];
    assert_eq!(app.ask(&group("orders:x")).await, "+OK");
    assert_eq!(bed.root().await.ask(&group("stock:x")).await, "+OK");
    let take = |key| ["XREADGROUP", "GROUP", "g", "c", "STREAMS", key, ">"];
    assert_eq!(app.ask(&take("orders:x")).await, "nil");
    assert_code(&app.ask(&take("stock:x")).await, "FN002");
    for key in [
        "stock:1",
        "item:8",
        "item:71",
        "item:",
        "elsewhere",
        "lockd:fence",
    ] {
        assert_code(&app.ask(&["SET", key, "x"]).await, "FN002");
    }
    // A lock whose name only resembles the one that the guard rule requires covers nothing.
    for lock in ["orders", "orders2/1", "items/7:part", "items/", "a/b"] {
        let mut other = bed.holder(gateway.address, &[(lock, 7)]).await;
        for key in ["orders:1", "item:7", "item:7:part"] {
            assert_code(&other.ask(&["SET", key, "y"]).await, "FN002");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_holder_stays_connected_but_cannot_write() {
    let bed = RedisBed::new().await;
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    let mut old = bed.holder(one.address, &[("orders/1", 5)]).await;
    assert_eq!(old.ask(&["SET", "orders:1", "old"]).await, "+OK");
    let mut queued = bed.holder(one.address, &[("orders/1", 5)]).await;
    queued.ask(&["MULTI"]).await;
    assert_eq!(queued.ask(&["SET", "orders:1", "queued"]).await, "+QUEUED");
    assert_eq!(queued.ask(&["GET", "orders:1"]).await, "+QUEUED");
    let mut blocked = bed.holder(one.address, &[("orders/1", 5)]).await;
    blocked.send(&command(&["BLPOP", "orders:jobs", "0"])).await;
    blocked.send(&command(&["SET", "orders:1", "behind"])).await;
    let mut root = bed.root().await;
    until(async || root.ask(&["CLIENT", "LIST"]).await.contains("cmd=blpop")).await;

    let mut new = bed.holder(two.address, &[("orders/1", 6)]).await;
    assert_eq!(new.ask(&["RPUSH", "orders:jobs", "job"]).await, ":1");
    assert_eq!(new.ask(&["SET", "orders:1", "new"]).await, "+OK");
    let said = old.ask(&["SET", "orders:1", "late"]).await;
    assert_code(&said, "FN001");
    assert!(
        said.contains("\"orders/1\" was shown with token 5, the fence needs 6"),
        "{said}"
    );
    assert_code(
        &old.ask(&["EVAL", SCRIPT, "1", "orders:1", "x"]).await,
        "FN001",
    );
    assert_eq!(old.ask(&["SET", "free:1", "x"]).await, "+OK");
    assert_code(&queued.ask(&["EXEC"]).await, "FN001");
    assert!(blocked.reply().await.starts_with("-UNBLOCKED"));
    assert_code(&blocked.reply().await, "FN001");
    assert_eq!(root.ask(&["LLEN", "orders:jobs"]).await, ":1");
    assert_eq!(root.ask(&["GET", "orders:1"]).await, "$new");
    // The old holder's ticket stays stale, but a newer one is admitted.
    assert_code(&old.show(&[("orders/1", 5)]).await, "FN001");
    assert_eq!(old.show(&[("orders/1", 7)]).await, "+OK");
    assert_eq!(old.ask(&["SET", "orders:1", "again"]).await, "+OK");
    assert_code(&new.ask(&["SET", "orders:1", "x"]).await, "FN001");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_during_an_admission_is_reported_stale() {
    let bed = RedisBed::new().await;
    let (one, two) = (bed.gateway().await, bed.gateway().await);
    let (mut old, mut new) = (bed.app(one.address).await, bed.app(two.address).await);
    for token in (5..205).step_by(2) {
        assert_eq!(old.show(&[("orders/1", token)]).await, "+OK");
        let first_refusal = async {
            loop {
                let said = old.ask(&["SET", "orders:1", "old"]).await;
                if said != "+OK" {
                    return said;
                }
            }
        };
        let admission = async { assert_eq!(new.show(&[("orders/1", token + 1)]).await, "+OK") };
        let (said, ()) = tokio::join!(in_time(first_refusal), admission);
        assert_code(&said, "FN001");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_holder_keeps_its_apps_free_keys() {
    let bed = RedisBed::new().await;
    let settings = bed.settings_for_app("name = 'web'\npassword = 'web'");
    bed.install(&settings).await;
    let (one, two) = (bed.gateway().await, bed.gateway_of(&settings, |_| {}).await);
    let mut old = bed.holder(one.address, &[("orders/1", 5)]).await;
    let mut new = Client::log_in(two.address, "web", "web").await;
    assert_eq!(new.show(&[("orders/1", 6)]).await, "+OK");
    assert_eq!(old.ask(&["SET", "free:1", "x"]).await, "+OK");
    assert_eq!(old.ask(&["COPY", "orders:1", "free:2"]).await, ":0");
    assert_code(&old.ask(&["SET", "orders:1", "x"]).await, "FN001");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_carries_all_of_its_tickets_or_none() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let mut both = bed
        .holder(gateway.address, &[("orders/1", 5), ("stock/1", 6)])
        .await;
    assert_eq!(
        both.ask(&["MSET", "orders:1", "a", "stock:1", "a"]).await,
        "+OK"
    );
    bed.holder(gateway.address, &[("orders/1", 7)]).await;
    let said = both.ask(&["SET", "stock:1", "b"]).await;
    assert_code(&said, "FN001");
    assert!(said.contains("orders/1"), "{said}");
    assert_eq!(both.show(&[("stock/1", 6)]).await, "+OK");
    assert_eq!(both.ask(&["SET", "stock:1", "b"]).await, "+OK");
    assert_code(&both.ask(&["SET", "orders:1", "b"]).await, "FN002");
    // Newer holders of a lock that the session has dropped do not affect the session.
    bed.holder(gateway.address, &[("orders/1", 8)]).await;
    assert_eq!(both.ask(&["SET", "stock:1", "c"]).await, "+OK");
    assert_eq!(both.ask(&["FENCE", "TICKET"]).await, "+OK");
    assert_code(&both.ask(&["SET", "stock:1", "d"]).await, "FN002");
    assert_eq!(both.show(&[("stock/1", 6)]).await, "+OK");
    assert_code(
        &both.show(&[("stock/1", 6), ("orders/1", 7)]).await,
        "FN001",
    );
    assert_code(&both.ask(&["SET", "stock:1", "d"]).await, "FN002");
    assert_code(
        &both.ask(&["FENCE", "TICKET", "lk1.nonsense"]).await,
        "FN003",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tickets_are_answered_in_order_in_every_state() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let text = ticket("orders/1", 5);
    let ours = ["FENCE", "TICKET", text.as_str()];
    // Send a ticket in one packet with earlier commands and with later ones that depend on it.
    let mut app = bed.app(gateway.address).await;
    let set = command(&["SET", "orders:1", "v"]);
    let get = command(&["GET", "orders:1"]);
    app.send(&[get.clone(), set.clone(), command(&ours), set.clone(), get].concat())
        .await;
    assert_eq!(app.reply().await, "nil");
    assert_code(&app.reply().await, "FN002");
    for wanted in ["+OK", "+OK", "$v"] {
        assert_eq!(app.reply().await, wanted);
    }
    // A ticket inside MULTI aborts the transaction, like any refused command.
    app.ask(&["MULTI"]).await;
    assert_code(&app.ask(&ours).await, "FN005");
    assert!(app.ask(&["EXEC"]).await.starts_with("-EXECABORT"));
    assert_code(&app.ask(&["SET", "orders:1", "v"]).await, "FN002");
    assert_eq!(app.ask(&ours).await, "+OK");
    assert_code(&app.ask(&["FENCE"]).await, "FN005");
    assert_code(&app.ask(&["FENCE", "OFF"]).await, "FN005");
    // A ticket gets no reply after `CLIENT REPLY OFF` or `SKIP`.
    app.send(&command(&["CLIENT", "REPLY", "OFF"])).await;
    app.send(&command(&ours)).await;
    assert_eq!(app.ask(&["CLIENT", "REPLY", "ON"]).await, "+OK");
    assert_code(&app.ask(&["SET", "orders:1", "v"]).await, "FN002");
    app.send(&command(&["CLIENT", "REPLY", "SKIP"])).await;
    app.send(&command(&ours)).await;
    assert_eq!(app.ask(&["PING"]).await, "+PONG");
    // A ticket that is sent after a blocking command is not admitted until that command has
    // finished.
    app.send(
        &[
            command(&["BLPOP", "free:q", "0"]),
            command(&ours),
            set.clone(),
        ]
        .concat(),
    )
    .await;
    // The gateway sends ECHO behind the blocked command, and later an unknown command as well.
    let mut root = bed.root().await;
    let text_of_echo = "0".repeat(32);
    let echo = command(&["ECHO", &text_of_echo]).len();
    let unknown = command(&[&format!("FENCE-{text_of_echo}")]).len();
    // Accept both sizes of the server's query buffer: Valkey 9 takes ECHO out of it if ECHO arrives
    // together with BLPOP.
    let queued = [echo + unknown, unknown].map(|bytes| format!(" qbuf={bytes} "));
    until(async || {
        let clients = root.ask(&["CLIENT", "LIST"]).await;
        let mut blocked = clients.lines().filter(|line| line.contains("cmd=blpop"));
        blocked.any(|line| queued.iter().any(|bytes| line.contains(bytes)))
    })
    .await;
    root.ask(&["RPUSH", "free:q", "x"]).await;
    for wanted in ["[$free:q $x]", "+OK", "+OK"] {
        assert_eq!(app.reply().await, wanted);
    }
    // Switch to RESP3, in which push messages arrive between the replies.
    app.ask(&["HELLO", "3"]).await;
    app.ask(&["CLIENT", "TRACKING", "ON"]).await;
    app.ask(&["GET", "orders:1"]).await;
    assert_eq!(app.ask(&ours).await, "+OK");
    assert_eq!(app.ask(&["GET", "free:none"]).await, "nil");
    // Send everything and half-close, as `nc -N` does, then wait for the replies.
    let mut file = bed.app(gateway.address).await;
    let (get, back) = (command(&["GET", "orders:1"]), command(&["FENCE", "TICKET"]));
    let all = [&command(&ours)[..], &set, &get, &back, &set];
    file.send(&all.concat()).await;
    file.stream.shutdown().await.unwrap();
    for wanted in ["+OK", "+OK", "$v", "+OK"] {
        assert_eq!(file.reply().await, wanted);
    }
    assert_code(&file.reply().await, "FN002");
    assert_eq!(file.reply().await, "closed");
    // Three cases follow: a client that has not logged in, a subscriber, and a new login, which
    // drops the session's tickets.
    let mut nobody = Client::connect(gateway.address).await;
    assert!(nobody.ask(&ours).await.starts_with("-NOAUTH"));
    assert!(nobody.ask(&["GET", "x"]).await.starts_with("-NOAUTH"));
    assert_eq!(nobody.ask(&["AUTH", "app", "app"]).await, "+OK");
    let mut listener = bed.app(gateway.address).await;
    listener.ask(&["SUBSCRIBE", "c"]).await;
    assert!(listener.ask(&ours).await.starts_with("-ERR Can't execute"));
    assert_eq!(listener.ask(&["PING"]).await, "[$pong $]");
    let mut again = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    assert_eq!(again.ask(&["AUTH", "app", "app"]).await, "+OK");
    assert_code(&again.ask(&["SET", "orders:1", "v"]).await, "FN002");
    assert_eq!(again.ask(&ours).await, "+OK");
    assert_eq!(again.ask(&["SET", "orders:1", "v"]).await, "+OK");
    let mut root = Client::log_in(gateway.address, "root", "root").await;
    assert_code(&root.ask(&ours).await, "FN005");
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_keep_their_last_digit() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    for token in [
        (1 << 53) - 1,
        1 << 53,
        (1 << 53) + 1,
        (1 << 53) + 2,
        i64::MAX as u64 - 1,
    ] {
        let mut old = bed.holder(gateway.address, &[("orders/1", token)]).await;
        assert_eq!(old.ask(&["SET", "orders:1", "old"]).await, "+OK");
        let mut new = bed
            .holder(gateway.address, &[("orders/1", token + 1)])
            .await;
        assert_code(&old.ask(&["SET", "orders:1", "late"]).await, "FN001");
        assert_eq!(new.ask(&["SET", "orders:1", "new"]).await, "+OK");
        assert_code(&old.show(&[("orders/1", token)]).await, "FN001");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server_asks_the_lock_service() {
    for persistent in [false, true] {
        let settings: &[&str] = if persistent {
            &["--appendonly", "yes"]
        } else {
            &[]
        };
        let mut bed = RedisBed::with(settings).await;
        bed.cell = granted(&[("orders/1", 6)], 100);
        let gateway = bed.gateway().await;
        // The gateway asks the cell even in the fence's first era, because the server's earlier
        // state is unknown.
        let mut app = bed.app(gateway.address).await;
        assert_code(&app.show(&[("orders/1", 5)]).await, "FN001");
        assert_eq!(app.show(&[("orders/1", 6)]).await, "+OK");
        assert_eq!(app.show(&[("stock/1", 101)]).await, "+OK");
        bed.crash_and_run();
        bed.make_users().await;
        assert_eq!(app.ask(&["PING"]).await, "closed");
        let mut app = bed.app(gateway.address).await;
        assert_code(&app.show(&[("orders/1", 5)]).await, "FN001");
        assert_eq!(app.show(&[("orders/1", 6)]).await, "+OK");
        assert_eq!(app.ask(&["SET", "orders:1", "v"]).await, "+OK");
        // A token above the era's horizon needs no query to the cell.
        assert_eq!(app.show(&[("orders/1", 150)]).await, "+OK");
        // A token at the horizon that the cell does not grant is stale, also on a persistent
        // server.
        assert_code(&app.show(&[("stock/1", 100)]).await, "FN001");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_fence_fails_closed_and_is_recreated() {
    let mut bed = RedisBed::new().await;
    bed.cell = granted(&[("orders/1", 6)], 100);
    let gateway = bed.gateway().await;
    let mut old = bed.holder(gateway.address, &[("stock/1", 205)]).await;
    let mut root = bed.root().await;
    assert_eq!(root.ask(&["FLUSHALL"]).await, "+OK");
    // The fence has lost its list of admitted connections, so all of them are closed.
    let mut new = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    assert_eq!(old.ask(&["SET", "stock:1", "late"]).await, "closed");
    assert_eq!(new.ask(&["SET", "orders:1", "v"]).await, "+OK");
    assert_eq!(root.ask(&["DEL", "lockd:fence"]).await, ":1");
    assert_code(&new.show(&[("orders/1", 5)]).await, "FN001");
    // A ticket is refused if its lock's mark in Redis is damaged: the fence fails closed.
    assert_eq!(new.ask(&["PING"]).await, "closed");
    root.ask(&["HSET", "lockd:fence", "m:orders/9", "nonsense"])
        .await;
    let mut app = bed.app(gateway.address).await;
    let said = app.show(&[("orders/9", 300)]).await;
    assert_code(&said, "FN004");
    assert!(said.contains("damaged"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_or_paused_gateway_does_no_harm() {
    let bed = RedisBed::new().await;
    let file = bed.config_file();
    let two = bed.gateway().await;
    // Make the first admission through an in-process gateway: it needs a fresh token, and the
    // gateway process has no lock service to get one from.
    bed.holder(two.address, &[("orders/1", 1)]).await;
    let killed = gateway_fixtures::start_gateway(&file);
    let stopped = gateway_fixtures::start_gateway(&file);
    let mut first = bed.holder(killed.address, &[("orders/1", 5)]).await;
    let mut root = bed.root().await;
    let mark = root.ask(&["HGET", "lockd:fence", "m:orders/1"]).await;
    let left = mark.split_once('=').unwrap().1.to_owned();
    let flood = command(&["INCR", "orders:n"]).repeat(2000);
    first.send(&flood).await;
    killed.signal(Signal::KILL);
    let mut second = bed.holder(two.address, &[("orders/1", 6)]).await;
    let before = root.ask(&["GET", "orders:n"]).await;
    assert_eq!(second.ask(&["SET", "orders:1", "second"]).await, "+OK");
    assert_eq!(root.ask(&["GET", "orders:n"]).await, before);

    let mut third = bed.holder(stopped.address, &[("orders/1", 7)]).await;
    third.send(&flood).await;
    stopped.signal(Signal::STOP);
    third.send(&flood).await;
    let mut fourth = bed.holder(two.address, &[("orders/1", 8)]).await;
    let before = root.ask(&["GET", "orders:n"]).await;
    assert_eq!(fourth.ask(&["SET", "orders:1", "fourth"]).await, "+OK");
    stopped.signal(Signal::CONT);
    let mut said = String::new();
    for _ in 0..4000 {
        said = third.reply().await;
    }
    assert_code(&said, "FN001");
    assert_eq!(root.ask(&["GET", "orders:n"]).await, before);
    // The killed gateway's leftover user is removed once the server reports that no client uses it.
    in_time(async {
        while root.ask(&["ACL", "USERS"]).await.contains(&left) {
            let sweeper = bed.gateway().await;
            bed.holder(sweeper.address, &[("stock/1", 9)]).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registration_ends_with_its_connection() {
    let bed = RedisBed::new().await;
    let gateway = bed.gateway().await;
    let holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let mut root = bed.root().await;
    assert!(
        root.ask(&["HGET", "lockd:fence", "m:orders/1"])
            .await
            .contains("=fence:app:")
    );
    drop(holder);
    until(async || {
        !root
            .ask(&["HGET", "lockd:fence", "m:orders/1"])
            .await
            .contains('=')
    })
    .await;
    assert!(!root.ask(&["ACL", "USERS"]).await.contains("fence:app:"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_user_can_be_an_application() {
    let bed = RedisBed::bare(&[]);
    let settings = bed.settings_for_app("name = 'default'");
    let mut anybody = Client::connect(bed.direct()).await;
    assert_eq!(
        anybody
            .ask(&["ACL", "SETUSER", "root", "on", ">root", "~*", "+@all"])
            .await,
        "+OK"
    );
    bed.install(&settings).await;
    let running = bed.gateway_of(&settings, |_| {}).await;
    let mut app = Client::connect(running.address).await;
    assert_code(&app.ask(&["SET", "orders:1", "x"]).await, "FN002");
    app.send(&show(&[("orders/1", 5)])).await;
    assert_eq!(app.reply().await, "+OK");
    assert_eq!(app.ask(&["SET", "orders:1", "x"]).await, "+OK");
}
