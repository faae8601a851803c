//! Stress test in front of a real nginx with WebDAV: writers under an old token pipeline requests,
//! upload slowly and abort uploads while a newer token is admitted. None of their writes may take
//! effect once the new holder has been admitted. If the new holder does not wait for writes in
//! flight, the same test has to find such writes, or it would prove nothing.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use gateway_fixtures::flood::length;
use gateway_fixtures::http::{HttpBed, Raw, call_until_ready, request};
use gateway_fixtures::{Running, in_time, ticket, until};
use lockd_testbed::nginx;

/// The minimum number of writes that a default run of the stress test attempts.
const ATTEMPTS: u64 = 2_000;
/// The minimum number of lock handovers in each run of the stress test.
const ROUNDS_MIN: u64 = 6;
/// Slow writers abort their upload halfway in one of this many rounds.
const BREAKING_OFF: u64 = 6;
/// The number of lock handovers within which the test must detect deliberately broken ordering of
/// writes.
const BROKEN_ROUNDS: u64 = 5000;
const PATH: &str = "/orders/1";
const LOCK: &str = "orders/1";

#[derive(Default, Debug)]
struct Tally {
    rounds: u64,
    tried: u64,
    done: u64,
    refused: u64,
    stale: u64,
    broken_off: u64,
    slowest: Duration,
}

/// The state that the writers of one round share.
struct Flood {
    gateway: SocketAddr,
    token: u64,
    stop: AtomicBool,
    breaks_off: bool,
    tried: AtomicU64,
    done: AtomicU64,
    refused: AtomicU64,
    broken_off: AtomicU64,
}

impl Flood {
    fn count(&self, status: u16) {
        match status {
            200..=299 => &self.done,
            412 => &self.refused,
            _ => return,
        }
        .fetch_add(1, Ordering::Relaxed);
    }

    fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Pipelines several write requests without waiting for their responses.
    async fn pipeline(self: Arc<Flood>) {
        const AHEAD: usize = 8;
        let ticket = ticket(LOCK, self.token);
        let headers = [("Fencing-Token", ticket.as_str())];
        let write = request("PUT", PATH, &headers, &format!("old {}", self.token));
        let mut raw = Raw::connect(self.gateway).await;
        while self.goes_on() {
            self.tried.fetch_add(AHEAD as u64, Ordering::Relaxed);
            raw.send(write.repeat(AHEAD)).await;
            for _ in 0..AHEAD {
                match raw.reply().await {
                    Some(reply) => self.count(reply.status),
                    None => raw = Raw::connect(self.gateway).await,
                }
            }
        }
    }

    /// Sends one half of a body, and the other half after this time.
    async fn upload_slowly(self: Arc<Flood>, pause: Duration) {
        let ticket = ticket(LOCK, self.token);
        let body = format!("old {} {}", self.token, "x".repeat(100_000));
        let (head, tail) = body.split_at(body.len() / 2);
        while self.goes_on() {
            let mut raw = Raw::connect(self.gateway).await;
            self.tried.fetch_add(1, Ordering::Relaxed);
            raw.send(format!(
                "PUT {PATH} HTTP/1.1\r\nHost: g\r\nFencing-Token: {ticket}\r\n\
                 Content-Length: {}\r\n\r\n{head}",
                body.len()
            ))
            .await;
            tokio::time::sleep(pause).await;
            if self.breaks_off && !self.goes_on() {
                self.broken_off.fetch_add(1, Ordering::Relaxed);
                return;
            }
            raw.send(tail).await;
            if let Some(reply) = raw.reply().await {
                self.count(reply.status);
            }
        }
    }
}

/// Reads the file that the test's clients write to, directly from disk.
fn content(file: &PathBuf) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

/// Runs one handover: starts old writers, admits a new holder, and watches the file afterwards.
/// With `bypass`, the new holder writes to that server as soon as the gateway refuses the old
/// token.
async fn round(gateway: &Running, bypass: Option<SocketAddr>, file: &PathBuf, tally: &mut Tally) {
    let token = 100 + 2 * tally.rounds;
    tally.rounds += 1;
    let flood = Arc::new(Flood {
        gateway: gateway.address,
        token,
        stop: AtomicBool::new(false),
        breaks_off: bypass.is_none() && tally.rounds.is_multiple_of(BREAKING_OFF),
        tried: AtomicU64::new(0),
        done: AtomicU64::new(0),
        refused: AtomicU64::new(0),
        broken_off: AtomicU64::new(0),
    });
    // Wait until the previous round's aborted writes have settled.
    call_until_ready(gateway.address, "PUT", PATH, &ticket(LOCK, token), "first").await;
    let mut writers = Vec::new();
    for pause in [3, 10, 30, 100].map(Duration::from_millis) {
        writers.push(tokio::spawn(Arc::clone(&flood).pipeline()));
        writers.push(tokio::spawn(Arc::clone(&flood).upload_slowly(pause)));
    }
    in_time(async {
        while flood.done.load(Ordering::Relaxed) < 20 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    tokio::time::sleep(Duration::from_millis(tally.rounds % 10)).await;
    if flood.breaks_off {
        // Stop the old writers while some of them are in the middle of sending a body.
        flood.stop.store(true, Ordering::Relaxed);
    }
    let begun = Instant::now();
    let (new, body) = (ticket(LOCK, token + 1), format!("new {}", token + 1));
    if bypass.is_some() {
        let (address, new) = (gateway.address, new.clone());
        writers.push(tokio::spawn(async move {
            call_until_ready(address, "GET", PATH, &new, "").await;
        }));
        until(async || flood.refused.load(Ordering::Relaxed) > 0).await;
    }
    let address = bypass.unwrap_or(gateway.address);
    let reply = call_until_ready(address, "PUT", PATH, &new, &body).await;
    assert!(
        (200..300).contains(&reply.status),
        "the valid holder was refused: {reply:?}"
    );
    tally.slowest = tally.slowest.max(begun.elapsed());
    // The new holder's write has succeeded, so no old writer may change the file from now on.
    let seen = flood.tried.load(Ordering::Relaxed);
    let patience = Instant::now() + Duration::from_secs(10);
    loop {
        if content(file) != body {
            tally.stale += 1;
            break;
        }
        let enough = flood.tried.load(Ordering::Relaxed) >= seen + 200;
        if enough || flood.breaks_off || Instant::now() > patience {
            break;
        }
        tokio::time::sleep(Duration::from_micros(200)).await;
    }
    flood.stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    tally.stale += u64::from(content(file) != body);
    tally.tried += flood.tried.load(Ordering::Relaxed);
    tally.done += flood.done.load(Ordering::Relaxed);
    tally.refused += flood.refused.load(Ordering::Relaxed);
    tally.broken_off += flood.broken_off.load(Ordering::Relaxed);
}

/// Runs rounds until `attempts` writes have been tried, or a stale one has taken effect.
async fn flood(skips_drain: bool, attempts: u64, rounds: u64) -> Tally {
    let server = nginx::start().unwrap_or_else(|error| panic!("{error}"));
    let address = SocketAddr::from(([127, 0, 0, 1], server.port()));
    let bed = HttpBed::before(address).with("settle = \"2s\"");
    let gateway = bed.gateway().await;
    let file = nginx::files(&server).join("orders/1");
    let mut tally = Tally::default();
    while tally.stale == 0
        && tally.rounds < rounds
        && (tally.rounds < ROUNDS_MIN || tally.tried < attempts)
    {
        round(&gateway, skips_drain.then_some(address), &file, &mut tally).await;
    }
    tally
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_below_a_token_takes_effect_once_it_is_admitted() {
    let attempts = length(ATTEMPTS);
    let tally = flood(false, attempts, u64::MAX).await;
    eprintln!("{tally:?}");
    assert_eq!(tally.stale, 0);
    assert!(tally.tried >= attempts && tally.refused > 0, "{tally:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_drain_the_flood_finds_stale_writes() {
    let tally = flood(true, u64::MAX, BROKEN_ROUNDS).await;
    eprintln!("without the drain: {tally:?}");
    assert!(tally.stale > 0);
}
