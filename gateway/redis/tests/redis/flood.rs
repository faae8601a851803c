//! Stress test: writers under an old token pipeline plain commands, transactions, scripts and
//! functions while a newer token is admitted, in turn through their own gateway and through another
//! one. None of their writes may take effect once the new holder has been admitted. Against a fence
//! with one rule taken out, the same test has to find such writes, or it would prove nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use gateway_fixtures::flood::length;
use gateway_fixtures::redis::{Client, RedisBed, command};
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{GatewayConfig, in_time};
use lockd_protocol::types::{LockName, Token};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedReadHalf;

/// The minimum number of writes that a default run of the stress test attempts.
const ATTEMPTS: u64 = 100_000;
/// The minimum number of lock handovers in each run of the stress test.
const ROUNDS_MIN: u64 = 6;
/// The maximum number of command batches that a writer has sent without getting their replies.
const PIECES_AHEAD: u64 = 4;
/// The number of lock handovers within which the stress test must detect a deliberately broken
/// fence.
const BROKEN_ROUNDS: u64 = 5000;
const LOCK: &str = "orders/1";
/// A second ticket of the old writers, whose lock never changes holders.
const OTHER: (&str, u64) = ("stock/1", 50);
/// A script that counts its calls, and the calls that follow a write with a higher token. These
/// tokens are small; real ones would not fit a Lua number.
const COUNT: &str = "local k = tonumber(ARGV[1]) \
    local h = tonumber(redis.call('hget', KEYS[1], 'hi') or 0) \
    redis.call('hincrby', KEYS[1], 'n:' .. k, 1) \
    if k < h then redis.call('hincrby', KEYS[1], 'bad', 1) \
    else redis.call('hset', KEYS[1], 'hi', k) end return 1";

#[derive(Default, Debug)]
struct Tally {
    rounds: u64,
    tried: u64,
    refused: u64,
    stale: u64,
    lost: u64,
    slowest: Duration,
}

/// Returns each writer's repeated input, and the number of writes in it.
fn floods(token: u64) -> Vec<(Vec<u8>, u64)> {
    let token = token.to_string();
    let plain = command(&["HINCRBY", "orders:w", &format!("n:{token}"), "1"]);
    let script = command(&["EVAL", COUNT, "1", "orders:w", &token]);
    let function = command(&["FCALL", "count", "1", "orders:w", &token]);
    let (multi, exec) = (command(&["MULTI"]), command(&["EXEC"]));
    let transaction = [&multi[..], &plain, &script, &function, &exec].concat();
    let other = command(&["INCR", "stock:n"]);
    vec![
        (plain.repeat(200), 200),
        (transaction.repeat(40), 120),
        (script.repeat(100), 100),
        (function.repeat(100), 100),
        ([other, plain].concat().repeat(100), 200),
    ]
}

/// Sends the same writes repeatedly until told to stop or the connection ends. Returns the number
/// of refusals, and whether the connection survived.
async fn writer(
    client: Client,
    (bytes, tries): (Vec<u8>, u64),
    stop: Arc<AtomicBool>,
    tried: Arc<AtomicU64>,
) -> (u64, bool) {
    let (from_server, mut to_server) = client.stream.into_split();
    let answered = Arc::new(AtomicU64::new(0));
    let reader = tokio::spawn(read(from_server, Arc::clone(&answered)));
    let piece = [bytes, command(&["PING"])].concat();
    let mut sent = 0;
    while !stop.load(Ordering::Relaxed) && !reader.is_finished() {
        if sent >= answered.load(Ordering::Relaxed) + PIECES_AHEAD {
            tokio::time::sleep(Duration::from_millis(1)).await;
            continue;
        }
        if to_server.write_all(&piece).await.is_err() {
            break;
        }
        sent += 1;
        tried.fetch_add(tries, Ordering::Relaxed);
    }
    let _ = to_server
        .write_all(&command(&["EVAL_RO", "return {ok = 'the end'}", "0"]))
        .await;
    reader.await.unwrap()
}

/// Counts refusals and answered command batches until the writer has finished or the connection
/// ends.
async fn read(mut from_server: OwnedReadHalf, answered: Arc<AtomicU64>) -> (u64, bool) {
    let (mut refused, mut buffer, mut lines) = (0, vec![0; 64 * 1024], Vec::new());
    loop {
        let Ok(count @ 1..) = from_server.read(&mut buffer).await else {
            return (refused, false);
        };
        lines.extend_from_slice(&buffer[..count]);
        let whole = lines
            .iter()
            .rposition(|&byte| byte == b'\n')
            .map_or(0, |end| end + 1);
        for line in lines[..whole].split(|&byte| byte == b'\n') {
            match line {
                b"+PONG\r" => drop(answered.fetch_add(1, Ordering::Relaxed)),
                b"+the end\r" => return (refused, true),
                _ => refused += u64::from(line.starts_with(b"-FENCED ")),
            }
        }
        lines.drain(..whole);
    }
}

/// Runs rounds until `attempts` writes have been tried, or a stale one has taken effect. `breaking`
/// is the configuration of the newer holders' gateway.
async fn flood(
    mut bed: RedisBed,
    attempts: u64,
    rounds: u64,
    breaking: Option<&GatewayConfig>,
) -> Tally {
    let grant = (LockName::new(OTHER.0).unwrap(), Token(OTHER.1));
    bed.cell.granted.insert(grant);
    if !bed.is_in_data() {
        return race(&bed, &bed.settings(), attempts, rounds, breaking).await;
    }
    // Delay writes on their way to Redis. The gateway reads the watch keys before each write, so
    // only a delayed write tests the server's own refusal.
    let stall = Stall::start(bed.direct()).await;
    let settings = bed.settings_at(stall.address);
    tokio::select! {
        tally = race(&bed, &settings, attempts, rounds, breaking) => tally,
        () = stall.stutter("orders:w", Duration::from_millis(15)) => unreachable!(),
    }
}

/// Runs the stress test, with `settings` as the configuration of the old writers' gateway.
async fn race(
    bed: &RedisBed,
    settings: &GatewayConfig,
    attempts: u64,
    rounds: u64,
    breaking: Option<&GatewayConfig>,
) -> Tally {
    // The gateway sweeps old marks during a long run. This interval makes it sweep in short runs.
    let sweep = Some(Duration::from_millis(500));
    let one = bed
        .gateway_of(settings, |it| it.sweep_interval = sweep)
        .await;
    let other = match breaking {
        Some(settings) => bed.gateway_of(settings, |_| {}).await,
        None => bed.gateway().await,
    };
    let mut root = bed.root().await;
    let library =
        format!("#!lua name=l\nredis.register_function('count', function(KEYS, ARGV) {COUNT} end)");
    root.ask(&["FUNCTION", "LOAD", "REPLACE", &library]).await;
    let mut tally = Tally::default();
    let tried = Arc::new(AtomicU64::new(0));
    while tally.rounds < rounds
        && (breaking.is_none() || tally.stale == 0)
        && (tally.rounds < ROUNDS_MIN || tried.load(Ordering::Relaxed) < attempts)
    {
        let old = 100 + 2 * tally.rounds;
        let through_other = breaking.is_some() || tally.rounds % 2 == 1;
        let of_new = if through_other {
            other.address
        } else {
            one.address
        };
        tally.rounds += 1;
        let stop = Arc::new(AtomicBool::new(false));
        let mut writers = Vec::new();
        for flood in floods(old) {
            let client = bed.holder(one.address, &[(LOCK, old), OTHER]).await;
            writers.push(tokio::spawn(writer(
                client,
                flood,
                stop.clone(),
                tried.clone(),
            )));
        }
        let field = format!("n:{old}");
        in_time(async { while root.ask(&["HGET", "orders:w", &field]).await == "nil" {} }).await;
        tokio::time::sleep(Duration::from_millis(tally.rounds % 10)).await;
        let begun = Instant::now();
        let mut holder = bed.holder(of_new, &[(LOCK, old + 1)]).await;
        tally.slowest = tally.slowest.max(begun.elapsed());
        // No old write may appear after the new holder's admission.
        let before = number(&holder.ask(&["HGET", "orders:w", &field]).await);
        let token = (old + 1).to_string();
        let said = holder.ask(&["EVAL", COUNT, "1", "orders:w", &token]).await;
        if breaking.is_none() {
            assert_eq!(said, ":1", "the valid holder was refused");
        }
        let seen = tried.load(Ordering::Relaxed);
        let more = async {
            while tried.load(Ordering::Relaxed) < seen + 2000 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(5), more).await;
        stop.store(true, Ordering::Relaxed);
        for writer in writers {
            let (refused, kept) = writer.await.unwrap();
            tally.refused += refused;
            tally.lost += u64::from(!kept);
        }
        let said = holder.ask(&["EVAL", COUNT, "1", "orders:w", &token]).await;
        if breaking.is_none() {
            assert_eq!(said, ":1", "the valid holder was refused");
        }
        let after = number(&root.ask(&["HGET", "orders:w", &field]).await);
        let bad = number(&root.ask(&["HGET", "orders:w", "bad"]).await);
        tally.stale = tally.stale.max(bad) + (after - before);
        if tally.stale > 0 {
            break;
        }
    }
    tally.tried = tried.load(Ordering::Relaxed);
    tally
}

fn number(said: &str) -> u64 {
    said.trim_start_matches(['$', ':']).parse().unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_below_a_token_takes_effect_once_it_is_admitted() {
    assert_sound(RedisBed::new().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_fence_refuses_every_stale_write_of_a_flood() {
    assert_sound(RedisBed::hosted(&[]).await).await;
}

/// Breaks the fence on purpose: the server's `WATCH` is replaced by a command that has no effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_finds_stale_writes_without_watch() {
    let renamed = "--rename-command WATCH UNUSED --rename-command TOUCH WATCH";
    let bed = RedisBed::hosted(&renamed.split(' ').collect::<Vec<_>>()).await;
    let settings = bed.settings();
    let tally = flood(bed, u64::MAX, BROKEN_ROUNDS, Some(&settings)).await;
    eprintln!("{tally:?}");
    assert!(tally.stale > 0);
}

async fn assert_sound(bed: RedisBed) {
    let attempts = length(ATTEMPTS);
    let tally = flood(bed, attempts, u64::MAX, None).await;
    eprintln!("{tally:?}");
    assert_eq!(tally.stale, 0);
    assert!(tally.tried >= attempts && tally.refused > 0, "{tally:?}");
    assert_eq!(tally.lost, 0, "a connection was lost");
}

/// The newer holders' gateway resets an older holder to the rights of an application without a
/// ticket. Here those include the old holder's keys, so it can still write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_taking_rights_away_the_flood_finds_stale_writes() {
    let bed = RedisBed::new().await;
    let without_orders = "
        redis.free = ['free:*', 'orders:*']
        guard = [
          { keys = 'stock:*', lock = 'stock/%' },
          { keys = ['item:{id}', 'item:{id}:*'], lock = 'items/{id}' },
        ]";
    let settings = bed.settings().without("guard").with(without_orders);
    // Delete the server's record of the installed guard rules. Otherwise the gateway with the
    // changed rules would admit no holder.
    let mut root = bed.root().await;
    assert_eq!(root.ask(&["ACL", "DELUSER", "lockd:fence"]).await, ":1");
    let tally = flood(bed, u64::MAX, BROKEN_ROUNDS, Some(&settings)).await;
    eprintln!("{tally:?}");
    assert!(tally.stale > 0);
}
