//! The client's log. This is a separate test binary, because it sets the global subscriber.

use std::fs::{File, read_to_string};
use std::time::Duration;

use lockd_client::ClientBuilder;
use lockd_client::protocol::spans::CLIENT_EVENTS;
use lockd_testkit::TestCell;

const TTL: Duration = Duration::from_secs(10);

#[tokio::test]
async fn each_loss_is_logged_once_and_a_change_of_leader_is_no_warning() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let writer = File::options().append(true).open(&file).expect("open");
    let log = tracing_subscriber::fmt().with_env_filter(CLIENT_EVENTS);
    log.with_ansi(false).with_writer(writer).init();
    let assert_logged = |expected: &[(&str, &str)]| {
        let log = read_to_string(&file).expect("readable");
        file.as_file().set_len(0).expect("writable");
        assert_eq!(log.lines().count(), expected.len(), "{log}");
        for (line, (level, text)) in log.lines().zip(expected) {
            assert!(line.contains(level) && line.contains(text), "{log}");
        }
    };
    let cell = TestCell::start().await.expect("a cell");
    let client = cell.client().await.expect("connected");
    let _broken = client.lock("broken").await.expect("free");
    let job = client.lock("job").await.expect("free");
    cell.break_lock("broken").await.expect("held");
    cell.advance(TTL / 2).await;
    assert_logged(&[("WARN", "lost a lock locks=broken")]);

    let overdue = client.lock("limited").at_most(TTL).await.expect("free");
    let timely = client.lock("timely").at_most(TTL).await.expect("free");
    drop(timely);
    cell.advance(2 * TTL).await;
    overdue.release().await.expect_err("too late");
    assert_logged(&[("WARN", "longer than `at_most` allows")]);

    let connect = || cell.client_with(ClientBuilder::connect_in_background);
    let healthy = connect().await.expect("started");
    cell.advance(TTL).await;
    healthy.client().close().await;
    assert_logged(&[]);

    cell.cut(&client);
    cell.advance(3 * TTL).await;
    drop(job);
    cell.heal(&client);
    cell.advance(TTL).await;
    assert_logged(&[
        ("INFO", "lost the connection"),
        ("WARN", "lost the lockd session"),
        ("WARN", "lost a lock locks=job"),
        ("INFO", "reconnected"),
    ]);

    let _closed = client.lock("job").await.expect("free");
    client.client().close().await;
    assert_logged(&[]);

    // Only the test cell's own client still has a session.
    cell.pause_leader().expect("led");
    cell.advance(2 * TTL).await;
    let log = read_to_string(&file).expect("readable");
    assert!(
        log.contains("reconnected") && !log.contains("WARN"),
        "{log}"
    );

    // Without a quorum, a client that connects in the background names the cause once.
    let paused = cell.pause_leader().expect("led");
    let waiting = connect().await.expect("started");
    cell.advance(6 * TTL).await;
    cell.resume(paused);
    cell.advance(TTL).await;
    assert!(waiting.session_id().is_some());
    let log = read_to_string(&file).expect("readable");
    let warnings = Vec::from_iter(log.lines().filter(|line| line.contains("cannot reach")));
    let names_a_node = |line: &str| line.contains("WARN") && line.contains("test-node-");
    assert!(
        matches!(warnings[..], [line] if names_a_node(line)),
        "{log}"
    );
}
