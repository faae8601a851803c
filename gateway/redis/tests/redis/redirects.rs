//! Neither fence passes on an order to connect elsewhere, which would take a client past the
//! gateway.

use gateway_fixtures::redis::{Client, RedisBed, command};
use gateway_fixtures::until;
use gateway_redis::install::install;

/// An address as a redirection names it. No client connects to it.
const ELSEWHERE: &str = "elsewhere.invalid:6379";

async fn both_fences() -> [RedisBed; 2] {
    [RedisBed::new().await, RedisBed::in_data(&[]).await]
}

/// Builds a command that the server answers with this error.
fn failing(error: &str) -> Vec<u8> {
    command(&["EVAL", "return {err = ARGV[1]}", "0", error])
}

#[track_caller]
fn assert_replaced(said: &str) {
    assert!(said.starts_with("-MASTERDOWN "), "{said}");
    assert!(!said.contains(':'), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirection_ends_its_session_after_the_other_replies() {
    for bed in both_fences().await {
        let gateway = bed.gateway().await;
        for (order, protocol) in [("MOVED 7", "2"), ("ASK 7", "3"), ("REDIRECT", "3")] {
            for tickets in [&[][..], &[("orders/1", 5)]] {
                let mut app = bed.holder(gateway.address, tickets).await;
                app.ask(&["HELLO", protocol]).await;
                let order = failing(&format!("{order} {ELSEWHERE}"));
                let before = command(&["SET", "free:n", "1"]);
                let behind = command(&["INCR", "free:n"]);
                app.send(&[before, order, behind].concat()).await;
                assert_eq!(app.reply().await, "+OK");
                assert_replaced(&app.reply().await);
                assert_eq!(app.reply().await, ":2");
                assert_eq!(app.reply().await, "closed");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirection_within_a_transactions_reply_is_replaced() {
    for bed in both_fences().await {
        let gateway = bed.gateway().await;
        for (tickets, key) in [(&[][..], "free:n"), (&[("orders/1", 5)], "orders:n")] {
            let mut app = bed.holder(gateway.address, tickets).await;
            assert_eq!(app.ask(&["MULTI"]).await, "+OK");
            app.send(&failing(&format!("MOVED 7 {ELSEWHERE}"))).await;
            assert_eq!(app.reply().await, "+QUEUED");
            assert_eq!(app.ask(&["INCR", key]).await, "+QUEUED");
            let said = app.ask(&["EXEC"]).await;
            let first = said
                .strip_prefix('[')
                .and_then(|it| it.strip_suffix(" :1]"));
            assert_replaced(first.unwrap_or(&said));
            assert_eq!(app.reply().await, "closed");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn values_and_errors_that_resemble_a_redirection_pass() {
    for bed in both_fences().await {
        let gateway = bed.gateway().await;
        let mut app = bed.app(gateway.address).await;
        for error in [
            "ASK your administrator",
            "MOVEDAWAY to:day",
            "ERR ASK 7 a:1",
        ] {
            app.send(&failing(error)).await;
            assert_eq!(app.reply().await, format!("-{error}"));
        }
        let value = format!("-MOVED 7 {ELSEWHERE}\r\n");
        assert_eq!(app.ask(&["ECHO", &value]).await, format!("${value}"));
    }
}

/// The gateway sends a guarded write in its own transaction, and repeats that transaction's error.
#[tokio::test(flavor = "multi_thread")]
async fn a_guarded_write_to_a_migrating_slot_gets_no_address() {
    let ports = lockd_testbed::free_ports(2).unwrap();
    let buses = [ports[0].to_string(), ports[1].to_string()];
    let node = |bus| RedisBed::bare_in_data(&["--cluster-enabled", "yes", "--cluster-port", bus]);
    let (bed, other) = (node(&buses[0]), node(&buses[1]));
    let (mut root, port) = (bed.root().await, other.server.port().to_string());
    root.ask(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await;
    let meet = ["CLUSTER", "MEET", "127.0.0.1", &port, &buses[1]];
    assert_eq!(root.ask(&meet).await, "+OK");
    until(async || root.ask(&["CLUSTER", "INFO"]).await.contains("state:ok")).await;
    install(&bed.redis(), None).await.unwrap();
    let gateway = bed.gateway().await;
    let mut holder = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    let slot = root.ask(&["CLUSTER", "KEYSLOT", "orders:1"]).await;
    let id = other.root().await.ask(&["CLUSTER", "MYID"]).await;
    let migrate = ["CLUSTER", "SETSLOT", &slot[1..], "MIGRATING", &id[1..]];
    until(async || root.ask(&migrate).await == "+OK").await;
    assert!(root.ask(&["GET", "orders:1"]).await.starts_with("-ASK "));
    assert_replaced(&holder.ask(&["SET", "orders:1", "v"]).await);
    assert_eq!(holder.reply().await, "closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_gets_no_subscription_to_maintenance_notifications() {
    let subscribe = ["client", "Maint_Notifications", "on"];
    for bed in both_fences().await {
        let gateway = bed.gateway().await;
        let mut app = Client::connect(gateway.address).await;
        let login = command(&["HELLO", "3", "AUTH", "app", "app"]);
        let name = command(&["CLIENT", "SETNAME", "job"]);
        app.send(&[login, command(&subscribe), name].concat()).await;
        assert!(app.reply().await.contains("$proto :3"));
        // The server's error repeats the subcommand that it has received.
        let said = app.reply().await;
        assert!(
            said.starts_with("-ERR unknown subcommand 'FENCE-"),
            "{said}"
        );
        assert_eq!(app.reply().await, "+OK");
        assert_eq!(app.show(&[("orders/1", 5)]).await, "+OK");
        assert_eq!(app.ask(&subscribe).await, said);
        assert_eq!(app.ask(&["SET", "orders:1", "v"]).await, "+OK");
    }
}
