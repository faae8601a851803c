//! A stale holder's script or transaction takes effect as a whole or not at all, under both fences.
//! Each of them takes a job from a free queue, and books it on a guarded key.

use gateway_fixtures::redis::{Client, RedisBed, assert_code, command, show};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::start_gateway;
use rustix::process::Signal;

const KEYS: [&str; 3] = ["2", "free:queue", "orders:booked"];
const CALL: &str = "redis.call('lpop', KEYS[1]) return redis.call('rpush', KEYS[2], 'job')";
const TAKE: &[&str] = &["LPOP", "free:queue"];
const BOOK: &[&str] = &["RPUSH", "orders:booked", "job"];
const JOBS: usize = 100;

/// Fills the queue, and returns the script in each form in which a client can send it.
async fn prepare(bed: &RedisBed) -> Vec<Vec<u8>> {
    let mut root = bed.root().await;
    let fill = [&["RPUSH", "free:queue"][..], &["job"; JOBS]].concat();
    assert_eq!(root.ask(&fill).await, format!(":{JOBS}"));
    let mut forms = Vec::new();
    for (name, body) in [
        ("call", CALL.into()),
        ("pcall", CALL.replace("call", "pcall")),
    ] {
        let library = format!(
            "#!lua name={name}\nredis.register_function('{name}', function(KEYS) {body} end)"
        );
        assert_eq!(
            root.ask(&["FUNCTION", "LOAD", &library]).await,
            format!("${name}")
        );
        let digest = root.ask(&["SCRIPT", "LOAD", &body]).await;
        for start in [["EVAL", &body], ["evalsha", &digest[1..]], ["FCALL", name]] {
            forms.push(command(&[&start[..], &KEYS].concat()));
        }
        forms.push(format!("EVAL \"{body}\" {}\r\n", KEYS.join(" ")).into_bytes());
    }
    let long_argument = "x".repeat(100_000);
    forms.push(command(
        &[&["EVAL", CALL][..], &KEYS, &[&long_argument]].concat(),
    ));
    forms
}

/// Asserts that this many jobs are booked, and that all others are still queued.
async fn assert_booked(bed: &RedisBed, booked: usize) {
    let mut root = bed.root().await;
    let queued = root.ask(&["LLEN", "free:queue"]).await;
    let found = (queued, root.ask(&["LLEN", "orders:booked"]).await);
    assert_eq!(found, (format!(":{}", JOBS - booked), format!(":{booked}")));
}

async fn send(client: &mut Client, bytes: &[u8]) -> String {
    client.send(bytes).await;
    client.reply().await
}

async fn queue_transaction(client: &mut Client) {
    assert_eq!(client.ask(&["MULTI"]).await, "+OK");
    assert_eq!(client.ask(TAKE).await, "+QUEUED");
    assert_eq!(client.ask(BOOK).await, "+QUEUED");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_script_or_transaction_takes_no_job() {
    for bed in [RedisBed::new().await, RedisBed::in_data(&[]).await] {
        let scripts = prepare(&bed).await;
        let (one, two) = (bed.gateway().await, bed.gateway().await);
        let mut old = bed.holder(one.address, &[("orders/1", 5)]).await;
        for script in &scripts {
            assert!(send(&mut old, script).await.starts_with(':'));
        }
        queue_transaction(&mut old).await;
        bed.holder(two.address, &[("orders/1", 6)]).await;
        let said = old.ask(&["EXEC"]).await;
        assert_booked(&bed, scripts.len()).await;
        assert_code(&said, "FN001");
        for script in &scripts {
            let said = send(&mut old, script).await;
            assert_booked(&bed, scripts.len()).await;
            assert_code(&said, "FN001");
        }
        assert_eq!(old.ask(&["MULTI"]).await, "+OK");
        assert_eq!(old.ask(TAKE).await, "+QUEUED");
        assert_code(&old.ask(BOOK).await, "FN001");
        assert!(old.ask(&["EXEC"]).await.starts_with("-EXECABORT"));
        assert_booked(&bed, scripts.len()).await;

        assert_eq!(old.ask(&["INCR", "free:n"]).await, ":1");
        assert_eq!(old.ask(&["EVAL_RO", "return 7", "0"]).await, ":7");
        assert_eq!(old.ask(&["FENCE", "TICKET"]).await, "+OK");
        let free = ["EVAL", "return redis.call('incr', KEYS[1])", "1", "free:n"];
        assert_eq!(old.ask(&free).await, ":2");
        assert_eq!(old.show(&[("orders/1", 7)]).await, "+OK");
        queue_transaction(&mut old).await;
        assert!(old.ask(&["EXEC"]).await.starts_with("[$job :"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_behind_a_refused_ticket_takes_no_job() {
    for bed in [RedisBed::new().await, RedisBed::in_data(&[]).await] {
        let scripts = prepare(&bed).await;
        let gateway = bed.gateway().await;
        let former = bed.holder(gateway.address, &[("orders/1", 5)]).await;
        bed.holder(gateway.address, &[("orders/1", 6)]).await;
        // The data fence sees the script's guarded key, for which the connection has no ticket.
        let code = if bed.is_in_data() { "FN002" } else { "FN001" };
        for mut old in [former, bed.app(gateway.address).await] {
            let pipeline = [show(&[("orders/1", 5)]), scripts.concat()].concat();
            assert_code(&send(&mut old, &pipeline).await, "FN001");
            for _ in &scripts {
                let said = old.reply().await;
                assert_booked(&bed, 0).await;
                assert_code(&said, code);
            }
            assert_eq!(old.ask(&["SET", "free:1", "x"]).await, "+OK");
            assert_eq!(old.ask(&["MULTI"]).await, "+OK");
            assert_eq!(old.ask(TAKE).await, "+QUEUED");
            assert_code(&send(&mut old, &scripts[0]).await, code);
            assert!(old.ask(&["EXEC"]).await.starts_with("-EXECABORT"));
            assert_booked(&bed, 0).await;
            assert_eq!(old.ask(&["FENCE", "TICKET"]).await, "+OK");
            assert_eq!(old.ask(&["EVAL", "return 7", "0"]).await, ":7");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_refuses_the_whole_while_the_holders_gateway_is_paused() {
    for bed in [RedisBed::new().await, RedisBed::in_data(&[]).await] {
        let scripts = prepare(&bed).await;
        let two = bed.gateway().await;
        // The first admission needs a lock service, which the gateway process does not have.
        bed.holder(two.address, &[("orders/1", 1)]).await;
        for (token, is_script) in [(5, false), (7, true)] {
            let stall = Stall::start(bed.direct()).await;
            let file = bed.settings_at(stall.address).write(&bed.dir);
            let paused = start_gateway(&file);
            let mut old = bed.holder(paused.address, &[("orders/1", token)]).await;
            let (last, word) = match is_script {
                true => (scripts[4].clone(), "pcall"),
                false => {
                    queue_transaction(&mut old).await;
                    (command(&["EXEC"]), "EXEC")
                }
            };
            stall.hold(word);
            old.send(&last).await;
            stall.holds_one().await;
            paused.signal(Signal::STOP);
            bed.holder(two.address, &[("orders/1", token + 1)]).await;
            stall.release().await;
            paused.signal(Signal::CONT);
            let said = old.reply().await;
            assert_booked(&bed, 0).await;
            assert_code(&said, "FN001");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_rules_give_a_stale_holder_no_script_back() {
    let bed = RedisBed::new().await;
    let scripts = prepare(&bed).await;
    let gateway = bed.gateway().await;
    let mut stale = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let mut released = bed.holder(gateway.address, &[("orders/1", 6)]).await;
    assert_eq!(released.ask(&["FENCE", "TICKET"]).await, "+OK");
    assert_eq!(released.ask(&["PING"]).await, "+PONG");
    let settings = bed.settings_with_invoices();
    bed.install(&settings).await;
    assert_code(&send(&mut stale, &scripts[0]).await, "FN001");
    assert_booked(&bed, 0).await;
    assert_eq!(released.ask(&["EVAL", "return 7", "0"]).await, ":7");
}
