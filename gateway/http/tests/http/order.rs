//! The order that an HTTP gateway keeps when the server responds late, never, or only in part:
//! which requests wait, which are refused, and how writes with an unknown outcome are resolved.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gateway_fixtures::http::{
    Act, HttpBed, Origin, Raw, Reply, call, call_until_ready, header, is_problem, plain_with,
    ready, request,
};
use gateway_fixtures::{Running, in_time, ticket, until};
use gateway_http::control::{Question, ask};
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;

#[tokio::test]
async fn newer_holder_waits_for_the_older_ones_response() {
    let go_on = Arc::new(Notify::new());
    let held = Arc::clone(&go_on);
    let origin = Origin::start(move |first| match first {
        "PUT /orders/1 HTTP/1.1" => Act::AnswerLate(Arc::clone(&held)),
        _ => Act::Answer(200),
    });
    let origin = origin.await;
    let bed = HttpBed::before(origin.address);
    let gateway = bed.gateway().await;
    ready(&gateway).await;
    let (old, new) = (ticket("orders/1", 100), ticket("orders/1", 101));
    let at = gateway.address;
    let first = tokio::spawn(async move { call(at, "PUT", "/orders/1", Some(&old), "old").await });
    until(async || origin.requests().iter().any(|text| text.starts_with("PUT"))).await;
    let second =
        tokio::spawn(async move { call(at, "PUT", "/orders/1/x", Some(&new), "new").await });
    // Older tokens are refused as soon as the new one is known, although its request still waits.
    let old = ticket("orders/1", 100);
    until(async || {
        call(at, "PUT", "/orders/1/y", Some(&old), "older")
            .await
            .status
            == 412
    })
    .await;
    // Complete a write under another lock, so that the newer holder's request has had time to reach
    // the server if the gateway wrongly forwarded it.
    let other = ticket("orders/2", 100);
    let free = call(at, "PUT", "/orders/2", Some(&other), "other").await;
    assert_eq!(free.status, 200);
    // Ignore the writes that polled with the older token: those sent before it was refused may have
    // taken effect.
    let effects = || {
        let mut effects = origin.effects();
        effects.retain(|body| body != "older" && body != "other");
        effects
    };
    let before = effects();
    assert!(before.is_empty(), "{before:?}");
    assert!(!second.is_finished());
    go_on.notify_one();
    assert_eq!(first.await.unwrap().status, 204);
    assert_eq!(second.await.unwrap().status, 200);
    assert_eq!(effects(), ["old", "new"]);
}

/// Writes to `orders/1` as a newer holder, and returns the response.
async fn newer(gateway: &Running, token: u64) -> Reply {
    let ticket = ticket("orders/1", token);
    call(
        gateway.address,
        "PUT",
        "/orders/1/new",
        Some(&ticket),
        "new",
    )
    .await
}

/// Settles in-doubt writes as `gateway settle` does, and returns the gateway's answer.
async fn settle(bed: &HttpBed, lock: Option<&str>) -> String {
    let question = Question::Settle(lock.map(str::to_owned));
    let answer = ask(&bed.dir.path().join("gateway.sock"), &question).await;
    format!("{:?}", answer.unwrap())
}

/// Ends the quarantine that a new gateway keeps for the writes of an earlier one.
async fn settle_start(bed: &HttpBed) {
    until(async || settle(bed, None).await == "Settled(1)").await;
}

#[tokio::test]
async fn an_in_doubt_write_blocks_holders_until_settled() {
    let late = Arc::new(Notify::new());
    let of_server = Arc::clone(&late);
    let origin = Origin::start(move |first| match first {
        "PUT /orders/1 HTTP/1.1" => Act::CutAndActLate(Arc::clone(&of_server)),
        "PUT /orders/1/accepted HTTP/1.1" => Act::Answer(202),
        "PUT /orders/1/garbage HTTP/1.1" => Act::Say("\0\0\0\0\r\n\r\n"),
        "PUT /orders/1/length HTTP/1.1" => {
            Act::Say("HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n")
        }
        "PUT /orders/1/half HTTP/1.1" => Act::Say("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nx"),
        _ => Act::Answer(200),
    });
    let origin = origin.await;
    let bed = HttpBed::before(origin.address).with("settle = \"never\"");
    let gateway = bed.gateway().await;
    // A new gateway does not serve at once, because an earlier gateway's writes may still be in
    // flight.
    let reply = newer(&gateway, 99).await;
    is_problem(&reply, 503, "an earlier gateway");
    settle_start(&bed).await;
    for (at, path) in [
        "/orders/1",
        "/orders/1/accepted",
        "/orders/1/half",
        "/orders/1/garbage",
        "/orders/1/length",
    ]
    .iter()
    .enumerate()
    {
        let token = 100 + 10 * at as u64;
        let old = ticket("orders/1", token);
        let mut raw = Raw::connect(gateway.address).await;
        raw.send(request("PUT", path, &[("Fencing-Token", &old)], "old"))
            .await;
        let reply = raw.reply().await;
        if *path == "/orders/1" {
            is_problem(&reply.unwrap(), 504, "is not known");
        }
        let reply = newer(&gateway, token + 1).await;
        is_problem(&reply, 503, &format!("under token {token} is not known"));
        assert!(reply.body.contains("gateway settle"), "{reply:?}");
        // The write with an unknown outcome does not delay the holders of other locks.
        let other = ticket("orders/2", token);
        let free = call(gateway.address, "PUT", "/orders/2", Some(&other), "other").await;
        assert_eq!(free.status, 200, "{free:?}");
        late.notify_one();
        assert_eq!(settle(&bed, Some("orders/2")).await, "Settled(0)");
        assert_eq!(settle(&bed, Some("orders/1")).await, "Settled(1)");
        assert_eq!(newer(&gateway, token + 1).await.status, 200);
    }
}

#[tokio::test]
async fn a_timed_out_response_is_cut_off_for_the_client() {
    for begun in [
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n",
        "HTTP/1.0 200 OK\r\n\r\nabc",
    ] {
        let origin = Origin::start(move |_| Act::Begin(begun)).await;
        let settings = "settle = \"1ms\"\nanswer_timeout = \"300ms\"";
        let bed = HttpBed::before(origin.address).with(settings);
        let gateway = bed.gateway().await;
        let held = ticket("orders/1", 100);
        let headers = [("Fencing-Token", held.as_str()), ("Connection", "close")];
        let write = request("PUT", "/orders/1", &headers, "x");
        let answer = in_time(async {
            loop {
                let mut raw = Raw::connect(gateway.address).await;
                raw.send(&write).await;
                let mut answer = Vec::new();
                // Ignore read errors: the gateway may close or reset the connection.
                let _ = raw.stream.read_to_end(&mut answer).await;
                let answer = String::from_utf8(answer).unwrap();
                // Retry on 503, and on 504, which means that the machine stalled and the gateway
                // timed out before the response began.
                if !answer.starts_with("HTTP/1.1 503") && !answer.starts_with("HTTP/1.1 504") {
                    break answer;
                }
            }
        })
        .await;
        assert!(answer.contains("\r\n3\r\nabc\r\n"), "{answer}");
        assert!(
            !answer.contains("\r\n0\r\n"),
            "a part as the whole: {answer}"
        );
    }
}

/// Starts a server that cuts off `PUT /orders/1`, and applies that write once it is notified.
async fn late_origin() -> (Origin, Arc<Notify>) {
    let late = Arc::new(Notify::new());
    let of_server = Arc::clone(&late);
    let origin = Origin::start(move |first| match first {
        "PUT /orders/1 HTTP/1.1" => Act::CutAndActLate(Arc::clone(&of_server)),
        _ => Act::Answer(200),
    });
    (origin.await, late)
}

#[tokio::test]
async fn a_long_settle_time_keeps_a_late_write_in_order() {
    let (origin, late) = late_origin().await;
    let bed = HttpBed::before(origin.address).with("settle = \"1h\"");
    let gateway = bed.gateway().await;
    settle_start(&bed).await;
    let old = ticket("orders/1", 100);
    call(gateway.address, "PUT", "/orders/1", Some(&old), "old").await;
    is_problem(
        &newer(&gateway, 101).await,
        503,
        "under token 100 is not known",
    );
    late.notify_one();
    until(async || !origin.effects().is_empty()).await;
    assert_eq!(settle(&bed, Some("orders/1")).await, "Settled(1)");
    assert_eq!(newer(&gateway, 101).await.status, 200);
    assert_eq!(origin.effects(), ["old", "new"]);
}

#[tokio::test]
async fn a_short_settle_time_lets_a_late_write_land() {
    let (origin, late) = late_origin().await;
    let bed = HttpBed::before(origin.address).with("settle = \"1s\"");
    let gateway = bed.gateway().await;
    ready(&gateway).await;
    let (old, new) = (ticket("orders/1", 100), ticket("orders/1", 101));
    let begun = Instant::now();
    call(gateway.address, "PUT", "/orders/1", Some(&old), "old").await;
    let reply = call_until_ready(gateway.address, "PUT", "/orders/1/new", &new, "new").await;
    assert_eq!(reply.status, 200);
    assert!(
        begun.elapsed() >= Duration::from_secs(1),
        "the quarantine ended early"
    );
    late.notify_one();
    until(async || origin.effects().len() == 2).await;
    assert_eq!(origin.effects(), ["new", "old"]);
}

#[tokio::test]
async fn only_a_disconnect_mid_request_leaves_a_doubt() {
    let go_on = Arc::new(Notify::new());
    let held = Arc::clone(&go_on);
    let origin = Origin::start(move |first| match first {
        "PUT /orders/1 HTTP/1.1" => Act::AnswerLate(Arc::clone(&held)),
        _ => Act::Answer(200),
    });
    let origin = origin.await;
    let bed = HttpBed::before(origin.address).with("settle = \"1h\"");
    let gateway = bed.gateway().await;
    settle_start(&bed).await;
    let old = ticket("orders/1", 100);
    let mut raw = Raw::connect(gateway.address).await;
    raw.send(request(
        "PUT",
        "/orders/1",
        &[("Fencing-Token", &old)],
        "whole",
    ))
    .await;
    until(async || origin.requests().iter().any(|text| text.contains("whole"))).await;
    drop(raw);
    go_on.notify_one();
    // The gateway still received the response, so the write's outcome is known.
    assert_eq!(newer(&gateway, 101).await.status, 200);

    let mut raw = Raw::connect(gateway.address).await;
    let half = ticket("orders/1", 101);
    let seen = origin.bytes();
    raw.send(format!(
        "PUT /orders/1/half HTTP/1.1\r\nHost: g\r\nFencing-Token: {half}\r\n\
         Content-Length: 100\r\n\r\nhalf"
    ))
    .await;
    until(async || origin.bytes() != seen).await;
    drop(raw);
    let refused = in_time(async {
        loop {
            // The newer holder waits until the gateway notices that the client has gone.
            let reply = newer(&gateway, 102).await;
            if reply.status == 503 {
                break reply;
            }
        }
    })
    .await;
    is_problem(&refused, 503, "under token 101 is not known");
    let seconds: u64 = header(&refused.head, "retry-after")
        .unwrap()
        .parse()
        .unwrap();
    assert!((3540..=3600).contains(&seconds), "{seconds}");
    assert_eq!(settle(&bed, Some("orders/1")).await, "Settled(1)");
    assert_eq!(newer(&gateway, 102).await.status, 200);
}

#[tokio::test]
async fn a_write_that_was_never_sent_leaves_no_doubt() {
    let (origin, bed, gateway) = plain_with("settle = \"1ms\"", "").await;
    let server = origin.address;
    drop(origin);
    until(async || tokio::net::TcpStream::connect(server).await.is_err()).await;
    let old = ticket("orders/1", 100);
    let reply = call(gateway.address, "PUT", "/orders/1", Some(&old), "x").await;
    is_problem(&reply, 502, "cannot connect");
    let question = Question::Fences;
    let socket = bed.dir.path().join("gateway.sock");
    let lanes = ask(&socket, &question).await.unwrap();
    let lanes = serde_json::to_string(&lanes).unwrap();
    let lane = r#"{"lock":"orders/1","token":"100","unanswered":0,"doubts":0}"#;
    assert!(lanes.contains(lane), "{lanes}");
}
