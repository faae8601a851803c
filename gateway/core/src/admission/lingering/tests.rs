//! Tests which waits extend a login, and for how long.

use std::cell::Cell;

use super::*;
use crate::net::upstream::CallError;

fn bounds(seconds: u64) -> Bounds {
    Bounds {
        peer: Peer::Process { uid: 0, pid: None },
        patience: Patience::of_seconds(15, seconds),
        primary: Arc::default(),
        waiting: Waiting::default(),
        connections: 8,
        server_connections: 4,
    }
}

/// Returns the seconds after which a timeout of 15 s ends `work` and the endless wait after it.
async fn times_out_after(work: impl Future<Output = ()>) -> u64 {
    let begun = Instant::now();
    let admission = pin!(async {
        work.await;
        pending::<()>().await;
    });
    timeout(Duration::from_secs(15), admission)
        .await
        .unwrap_err();
    begun.elapsed().as_secs()
}

async fn linger(pauses: u32) {
    for _ in 0..pauses {
        pause(&TicketSet::default()).await;
    }
}

async fn await_server(seconds: u64) {
    let _turn = ServerTurn::begin();
    sleep(Duration::from_secs(seconds) + LINGERING_PAUSE / 2).await;
}

async fn stalled_login(bounds: &Bounds, seconds: u64) -> u64 {
    scope(bounds.clone(), times_out_after(await_server(seconds))).await
}

#[tokio::test(start_paused = true)]
async fn lingering_connections_extend_a_login_only_to_its_limit() {
    for (limit, pauses, seconds) in [
        (600, 0, 15),
        (600, 101, 65),
        (600, 9999, 600),
        (0, 9999, 15),
    ] {
        let login = scope(bounds(limit), times_out_after(linger(pauses)));
        assert_eq!(login.await, seconds, "{limit} s, {pauses} pauses");
    }
    assert_eq!(times_out_after(linger(9999)).await, 15);
}

#[tokio::test(start_paused = true)]
async fn only_a_long_turn_of_the_server_extends_a_login_and_only_to_its_limit() {
    for (limit, stall, seconds) in [(600, 1, 15), (600, 50, 65), (600, 9999, 600), (0, 9999, 15)] {
        assert_eq!(stalled_login(&bounds(limit), stall).await, seconds);
    }
    assert_eq!(times_out_after(await_server(9999)).await, 15);
}

#[tokio::test(start_paused = true)]
async fn a_failed_login_knows_why_it_was_not_extended() {
    for (limit, stall, why) in [
        (600, 1, None),
        (600, 50, None),
        (600, 9999, Some(GiveUp::StallTimeout)),
        (0, 9999, Some(GiveUp::TurnedOff)),
    ] {
        let login = scope(bounds(limit), async {
            times_out_after(await_server(stall)).await;
            why_not_extended()
        });
        assert_eq!(login.await, why, "{limit} s, a stall of {stall} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_primary_extends_a_login_only_if_it_is_stalled() {
    let bounds = bounds(600);
    bounds.primary.lose("it does not answer");
    assert_eq!(stalled_login(&bounds, 50).await, 15);
    bounds.primary.note_stall(true);
    assert_eq!(stalled_login(&bounds, 50).await, 65);
}

#[tokio::test(start_paused = true)]
async fn a_login_outwaits_a_missing_primary_for_the_whole_stall_timeout() {
    for limit in [0, 20, 600] {
        let (bounds, begun) = (bounds(limit), Instant::now());
        bounds.primary.lose("it does not answer");
        bounds.primary.note_stall(true);
        scope(bounds.clone(), outwait(&bounds.primary)).await;
        assert_eq!(begun.elapsed().as_secs(), limit);
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_logins_take_a_quarter_of_the_connections() {
    let bounds = bounds(600);
    for (is_stalled, expected) in [(false, [15, 15, 65]), (true, [15, 65, 65])] {
        bounds.primary.note_stall(is_stalled);
        let login = || stalled_login(&bounds, 50);
        let mut seconds: [u64; 3] = tokio::join!(login(), login(), login()).into();
        seconds.sort_unstable();
        assert_eq!(seconds, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_call_that_a_stall_has_failed_is_repeated() {
    let coded = |code| CallError::coded("no", code);
    let still_running = CallError::StillRunning {
        connection: "7".into(),
        statement: "KILL 7".into(),
    };
    for (error, is_behind_writer, is_repeated) in [
        (CallError::Timeout, true, true),
        (still_running, true, true),
        (coded(1205), false, true),
        (coded(1205), true, false),
        (coded(1290), false, false),
    ] {
        let error = Cell::new(Some(error));
        let login = scope(bounds(600), async {
            note_writer(is_behind_writer);
            repeat(|| async { error.take().map_or(Ok(()), Err) }).await
        });
        assert_eq!(login.await.is_ok(), is_repeated);
    }
}
