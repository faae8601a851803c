//! Metadata, watches and elections on a real cell.

use std::sync::Arc;
use std::time::Duration;

use lockd_client::{
    AcquireError, Change, Client, ClientConfig, EventNumber, Holders, MetadataError, Update, Watch,
    WatchError,
};
use lockd_testbed::cell::in_process;
use tokio::task::JoinSet;
// With this trait in scope, `watch.next()` must still call the watch's own method.
use tokio_stream::StreamExt;

use crate::{connect, in_time, leader, operator, until};

/// Expects an event as the next update, and returns its change, lock and metadata.
async fn event(watch: &mut Watch) -> (Change, String, Option<String>) {
    match in_time(watch.next()).await.expect("the watch goes on") {
        Update::Event(event) => {
            let metadata = event.holder.metadata.map(|it| it.value.to_text());
            (event.change, event.holder.lock.to_string(), metadata)
        }
        other => panic!("no event: {other:?}"),
    }
}

fn is(change: Change, lock: &str, metadata: Option<&str>) -> (Change, String, Option<String>) {
    (change, lock.to_owned(), metadata.map(str::to_owned))
}

#[tokio::test]
async fn metadata_lasts_as_long_as_its_grant() {
    let cell = in_process(None).expect("a cell");
    let (a, b) = (connect(&cell).await, operator(&cell).await);
    let guard = a
        .lock("job")
        .metadata("step 1")
        .acquire()
        .await
        .expect("free");
    let first = guard.metadata().await.expect("answered").expect("given");
    assert_eq!(first.value.as_bytes(), b"step 1");
    let second = guard.set_metadata("step 2").await.expect("held");
    assert!(second > first.version);
    let stale = guard.set_metadata_if(first.version, "x").await;
    assert_eq!(stale, Err(MetadataError::OtherVersion { version: second }));
    let third = guard.set_metadata_if(second, "step 3").await.expect("held");
    let seen = b.who("job").await.expect("answered").expect("held");
    let on_it = seen.holders[0].metadata.clone().expect("given");
    assert_eq!(
        (on_it.version, on_it.value.as_bytes()),
        (third, &b"step 3"[..])
    );

    b.break_lock("job", "maintenance", true)
        .await
        .expect("held");
    let next = b.lock("job").acquire().await.expect("free");
    assert_eq!(next.metadata().await, Ok(None), "no predecessor's claim");
    let lost = guard.set_metadata("late").await;
    assert!(matches!(lost, Err(MetadataError::Lost(_))), "{lost:?}");
    assert_eq!(next.metadata().await, Ok(None));
    assert_eq!(guard.metadata().await, Ok(None));
}

#[tokio::test]
async fn metadata_that_is_too_long_is_refused_before_it_is_sent() {
    let cell = in_process(None).expect("a cell");
    let client = connect(&cell).await;
    let long = vec![0; 4097];
    let refused = client.lock("a").metadata(&long).acquire().await;
    assert!(
        matches!(refused, Err(AcquireError::Metadata(_))),
        "{refused:?}"
    );
    let guard = client
        .lock("a")
        .metadata(&long[1..])
        .acquire()
        .await
        .expect("free");
    let refused = guard.set_metadata(&long).await;
    let text = refused.expect_err("too long").to_string();
    assert!(text.contains("4097") && text.contains("4096"), "{text}");
}

#[tokio::test]
async fn watch_is_a_stream_of_updates() {
    let cell = in_process(None).expect("a cell");
    let client = connect(&cell).await;
    let mut watch = client.watch("job");
    let first = in_time(StreamExt::next(&mut watch)).await;
    assert!(matches!(first, Some(Ok(Update::Snapshot(_)))), "{first:?}");

    let changes = watch.take(2).map(|update| match update {
        Ok(Update::Event(event)) => event.change,
        other => panic!("no event: {other:?}"),
    });
    // Nothing but the watch wakes this task.
    let changes = tokio::spawn(changes.collect::<Vec<_>>());
    drop(client.lock("job").await.expect("free"));
    let changes = in_time(changes).await.expect("no panic");
    assert_eq!(changes, [Change::Granted, Change::Released]);
}

#[tokio::test]
async fn stream_of_a_watch_ends_after_its_error() {
    let cell = in_process(None).expect("a cell");
    let mut watch = connect(&cell).await.watch("");
    let items: Vec<_> = in_time((&mut watch).take(2).collect()).await;
    let error = watch.next().await.expect_err("the name is empty");
    assert_eq!(items, [Err(error)]);
}

#[tokio::test]
async fn watch_reports_a_snapshot_then_every_change() {
    let cell = in_process(None).expect("a cell");
    let (a, b) = (connect(&cell).await, operator(&cell).await);
    let held = a.lock("s/1").metadata("one").acquire().await.expect("free");
    let mut watch = b.watch_prefix("s/");
    let Update::Snapshot(state) = in_time(watch.next()).await.expect("begins") else {
        panic!("the first one is the state");
    };
    assert_eq!(state.holders.len(), 1);
    assert_eq!(state.holders[0].token, held.token());

    let other = a.lock("s/2").acquire().await.expect("free");
    drop(a.lock("t").acquire().await.expect("free"));
    held.set_metadata("two").await.expect("held");
    let other = other.downgrade().await.expect("exclusive");
    held.release().await.expect("held");
    b.break_lock("s/2", "why", true).await.expect("held");
    drop(other);
    for expected in [
        is(Change::Granted, "s/2", None),
        is(Change::MetadataSet, "s/1", Some("two")),
        is(Change::Downgraded, "s/2", None),
        is(Change::Released, "s/1", Some("two")),
        is(Change::Broken, "s/2", None),
    ] {
        assert_eq!(event(&mut watch).await, expected);
    }
    assert_eq!(watch.try_next(), Ok(None));

    let closing = connect(&cell).await;
    let lock = closing.lock("s/3").acquire().await.expect("free");
    assert_eq!(event(&mut watch).await, is(Change::Granted, "s/3", None));
    closing.close().await;
    assert_eq!(event(&mut watch).await, is(Change::Released, "s/3", None));
    drop(lock);
}

#[tokio::test]
async fn watch_has_no_gap_when_the_leader_dies() {
    let mut cell = in_process(None).expect("a cell");
    let (a, b) = (connect(&cell).await, connect(&cell).await);
    let mut watch = b.watch_prefix("job/");
    assert!(matches!(
        in_time(watch.next()).await,
        Ok(Update::Snapshot(_))
    ));
    let mut tokens = Vec::new();
    for n in 0..60 {
        if n == 20 || n == 40 {
            let old = leader(&a).await;
            cell.stop_node(old);
        }
        if n == 30 {
            (0..cell.len()).for_each(|node| cell.start_node(node).expect("starts again"));
        }
        let guard = a
            .lock(format!("job/{n}"))
            .acquire()
            .await
            .expect("a leader");
        tokens.push(guard.token());
        guard.release().await.expect("held");
    }
    let mut last = EventNumber(0);
    let mut seen = Vec::new();
    while seen.len() < 60 {
        match in_time(watch.next()).await.expect("the watch goes on") {
            Update::Event(event) => {
                assert!(event.number > last, "{event:?} after {last}");
                last = event.number;
                if event.change == Change::Granted {
                    seen.push(event.holder.token);
                }
            }
            other => panic!("nothing was missed: {other:?}"),
        }
    }
    assert_eq!(seen, tokens);
}

#[tokio::test]
async fn a_client_that_only_watches_reports_trouble_until_the_outage_ends() {
    let mut cell = in_process(None).expect("a cell");
    let config = ClientConfig::load(cell.client_config()).expect("readable");
    let nodes = config.nodes.clone();
    let builder = Client::builder().config(config).without_session();
    let connecting = builder.connect_timeout(Duration::from_secs(60)).connect();
    let watcher = connecting.await.expect("the cell runs");
    let mut watch = watcher.watch("job");
    in_time(watch.next()).await.expect("a snapshot");

    (0..cell.len()).for_each(|node| cell.stop_node(node));
    let names_all = |trouble: String| nodes.iter().all(|node| trouble.contains(node));
    until(async || watcher.trouble().is_some_and(names_all)).await;

    // One node stays down, so that new connections alone cannot clear the recorded failures.
    (1..cell.len()).for_each(|node| cell.start_node(node).expect("starts again"));
    until(async || watcher.trouble().is_none()).await;
    let _guard = connect(&cell).await.lock("job").await.expect("free");
    assert_eq!(event(&mut watch).await, is(Change::Granted, "job", None));
}

#[tokio::test]
async fn slow_watcher_gets_a_resync() {
    let cell = in_process(None).expect("a cell");
    let (a, b) = (connect(&cell).await, connect(&cell).await);
    let mut watch = b.watch("busy");
    let mut holders = Holders::default();
    holders.apply(&in_time(watch.next()).await.expect("begins"));
    // Make far more changes than a watch's queue of updates can hold.
    let guard = a.lock("busy").acquire().await.expect("free");
    let guard = Arc::new(guard);
    let mut changes = JoinSet::new();
    for n in 0..1500 {
        let guard = Arc::clone(&guard);
        changes.spawn(async move { guard.set_metadata(format!("{n}")).await.expect("held") });
    }
    assert_eq!(changes.join_all().await.len(), 1500);
    guard.set_metadata("last").await.expect("held");
    // The answer follows the events on the watcher's connection, so they have filled its queue by
    // then. Reading the watch earlier could keep the queue from overflowing.
    b.who("busy").await.expect("answered");
    let mut resyncs = 0;
    loop {
        let update = in_time(watch.next()).await.expect("the watch goes on");
        resyncs += usize::from(matches!(update, Update::Resync(_)));
        holders.apply(&update);
        let metadata = holders.iter().next().and_then(|it| it.metadata.as_ref());
        if metadata.is_some_and(|it| it.value.as_bytes() == b"last") {
            break;
        }
    }
    assert_eq!(resyncs, 1, "it was told that something is missing");
    drop(guard);
    assert_eq!(
        event(&mut watch).await,
        is(Change::Released, "busy", Some("last"))
    );
}

#[tokio::test]
async fn refused_watch_reports_the_reason() {
    let cell = in_process(None).expect("a cell");
    let client = connect(&cell).await;
    let bad = client.watch("a\nb").next().await;
    assert!(matches!(bad, Err(WatchError::Name(_))), "{bad:?}");
    let bad = client.watch_prefix("x".repeat(300)).next().await;
    assert!(matches!(bad, Err(WatchError::Refused(_))), "{bad:?}");
    let mut watches = Vec::new();
    for _ in 0..1024 {
        watches.push(client.watch_prefix(""));
    }
    for watch in &mut watches {
        assert!(matches!(
            in_time(watch.next()).await,
            Ok(Update::Snapshot(_))
        ));
    }
    let refused = client.watch("a").next().await;
    let text = refused.expect_err("too many").to_string();
    assert!(text.contains("1024 watches"), "{text}");
    watches.truncate(1000);
    let again = client.watch("a").next().await;
    assert!(matches!(again, Ok(Update::Snapshot(_))), "{again:?}");
}

#[tokio::test]
async fn observer_sees_terms_in_order() {
    let mut cell = in_process(None).expect("a cell");
    let (a, b) = (connect(&cell).await, connect(&cell).await);
    let election = b.election("leader");
    assert_eq!(election.leader().await, Ok(None));
    let mut observer = election.observe();
    assert_eq!(in_time(observer.next()).await, Ok(None));
    let first = a
        .election("leader")
        .campaign("one")
        .await
        .expect("nobody else");
    let seen = observer
        .next()
        .await
        .expect("goes on")
        .expect("somebody leads");
    assert_eq!((seen.token, &seen.value[..]), (first.token(), &b"one"[..]));
    assert!(first.ticket().is_some());

    let second = tokio::spawn(async move { election.campaign("two").await });
    let old = leader(&a).await;
    cell.stop_node(old);
    let version = first.proclaim("one, again").await.expect("it leads still");
    let seen = observer
        .next()
        .await
        .expect("goes on")
        .expect("somebody leads");
    assert_eq!(
        (seen.version, &seen.value[..]),
        (version, &b"one, again"[..])
    );
    first.resign().await.expect("it led to the end");
    let second = second.await.expect("no panic").expect("its turn");
    loop {
        let seen = in_time(observer.next()).await.expect("goes on");
        assert!(
            seen.as_ref()
                .is_none_or(|seen| seen.token >= second.token())
        );
        if seen.is_some_and(|seen| seen.token == second.token()) {
            break;
        }
    }
    let asked = a.election("leader").leader().await.expect("answered");
    assert_eq!(asked.map(|asked| asked.token), Some(second.token()));
}

#[tokio::test]
async fn a_watch_outlives_its_client_and_keeps_no_session_open() {
    let cell = in_process(None).expect("a cell");
    let (a, b) = (connect(&cell).await, connect(&cell).await);
    let mut watch = b.watch("job");
    assert!(matches!(
        in_time(watch.next()).await,
        Ok(Update::Snapshot(_))
    ));
    let session = b.session_id().expect("open");
    drop(b);
    until(async || {
        !a.sessions()
            .await
            .expect("answered")
            .iter()
            .any(|it| it.session == session)
    })
    .await;
    drop(a.lock("job").acquire().await.expect("free"));
    assert_eq!(event(&mut watch).await, is(Change::Granted, "job", None));
    assert_eq!(event(&mut watch).await, is(Change::Released, "job", None));
}
