//! With watch keys as the fence, the gateway finds the written keys of every command, and keeps
//! clients away from the fence's own keys.

use gateway_fixtures::redis::{RedisBed, assert_code};

use super::{WATCH_KEY, check};

/// Arguments in which `#` stands for a key. Each write command of Redis fits one of these.
const FORMS: &[&str] = &[
    "#",
    "# #",
    "# # #",
    "# # # #",
    "# # # # #",
    "# # # # # # # #",
    "2 # # LEFT",
    "1 2 # # LEFT",
    "2 # # # #",
    "# 2 # #",
    "# STORE #",
    "# SET u8 0 1",
    "# 0 0 1 m STOREDIST #",
    "# m 1 m STORE #",
    "CREATE # g 0",
    "GROUP g c STREAMS # # > >",
];

#[tokio::test(flavor = "multi_thread")]
async fn every_key_that_the_server_calls_written_needs_a_ticket() {
    let bed = RedisBed::in_data(&[]).await;
    let (gateway, mut root) = (bed.gateway().await, bed.root().await);
    let mut app = bed.app(gateway.address).await;
    let listing = ["COMMAND", "LIST", "FILTERBY", "ACLCAT", "write"];
    let names = root.ask(&listing).await.replace(['[', ']', '$'], "");
    let names = names.split(' ').map(|name| name.split('|').next().unwrap());
    let mut refused = 0;
    for name in names.chain(["eval", "evalsha", "fcall"]) {
        for form in FORMS {
            let places = form.matches('#').count();
            let keys = (0..places).map(|at| format!("free:{at}"));
            let line = keys.fold(format!("{name} {form}"), |it, key| {
                it.replacen('#', &key, 1)
            });
            let question = format!("COMMAND GETKEYSANDFLAGS {line}");
            let flags = root.ask(&question.split(' ').collect::<Vec<_>>()).await;
            for key in (0..places).map(|at| format!("free:{at}")) {
                let has = |flag: &str| flags.contains(&format!("${key} [+{flag}"));
                if ["RW", "OW", "RM"].into_iter().any(has) {
                    let line = line.replace(&key, "orders:1");
                    let said = app.ask(&line.split(' ').collect::<Vec<_>>()).await;
                    let is_forbidden = said.starts_with("-NOPERM the gateway");
                    assert!(is_forbidden || said.contains("FN002"), "{line}: {said}");
                    refused += 1;
                }
            }
        }
    }
    assert!(refused > 500, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn fn002_tells_no_ticket_from_the_ticket_of_another_lock() {
    let bed = RedisBed::in_data(&[]).await;
    let gateway = bed.gateway().await;
    let write = ["SET", "orders:1", "x"];
    let said = bed.app(gateway.address).await.ask(&write).await;
    assert!(said.ends_with("and has none"), "{said}");
    let mut holder = bed.holder(gateway.address, &[("a", 5)]).await;
    let said = holder.ask(&write).await;
    assert_code(&said, "FN002");
    assert!(said.ends_with(r#"other locks: "a""#), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_keys_are_closed_even_if_all_others_are_free() {
    let bed = RedisBed::hosted(&[]).await;
    let settings = bed.settings().with_server("free = ['*']");
    bed.root().await.ask(&["FLUSHALL"]).await;
    let gateway = bed.gateway_of(&settings, |_| {}).await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 7)]).await;
    check(&mut holder, "SET any 1; SET lockd:other 1", "+OK +OK").await;
    for key in [WATCH_KEY, "lockd:fence"] {
        let attempts = format!(
            "DEL any2 {key}; EXPIRE {key} 1; RENAME any {key}; COPY any {key} REPLACE; \
             MOVE {key} 1; EVAL return 1 {key}"
        );
        check(&mut holder, &attempts, &["FN002"; 6].join(" ")).await;
    }
    let wholesale = "FLUSHALL; FLUSHDB; SWAPDB 0 1; NO.SUCH x; MULTI; FLUSHALL; EXEC";
    let refused = "-NOPERM -NOPERM -NOPERM -NOPERM +OK -NOPERM -EXECABORT";
    check(&mut holder, wholesale, refused).await;
    holder.send(b"\"D\\x45L\" 'lockd:fence'\r\n").await;
    assert_code(&holder.reply().await, "FN002");
    check(&mut holder, "EXISTS lockd:fence any", ":2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_input_disconnects_after_earlier_replies() {
    let bed = RedisBed::hosted(&[]).await;
    let gateway = bed.gateway().await;
    for (input, words) in [
        ("*1\r\n$x\r\nSET orders:1 a\r\n", "invalid length"),
        ("SET orders:1 \"a\r\n", "unbalanced quotes"),
    ] {
        let mut app = bed.app(gateway.address).await;
        app.send(format!("PING\r\n{input}").as_bytes()).await;
        assert_eq!(app.reply().await, "+PONG");
        let said = app.reply().await;
        assert!(said.contains(words), "{said}");
        assert_eq!(app.reply().await, "closed");
    }
}
