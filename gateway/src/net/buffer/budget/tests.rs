//! Tests of the budget's order, its bound and its timeouts, under a virtual clock.

use std::task::Waker;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(15);

/// Returns shares of a budget of 100 bytes.
fn shares<const N: usize>() -> [Share; N] {
    let budget = Box::leak(Box::new(Mutex::new(Ledger::new(100))));
    [(); N].map(|()| Share::of(budget, TIMEOUT))
}

fn need(bytes: usize, awaits_client: bool, transferred: usize) -> Need {
    Need {
        bytes,
        awaits_client,
        transferred: transferred as u64,
    }
}

fn poll(share: &mut Share, need: Need) -> Poll<Result<(), Shortage>> {
    share.poll(&mut Context::from_waker(Waker::noop()), need)
}

/// Asks for a total of `bytes`, and returns whether the share has them.
fn gets(share: &mut Share, bytes: usize) -> bool {
    let _ = poll(share, need(bytes, false, 0));
    share.held() == bytes
}

#[tokio::test]
async fn only_one_session_exceeds_the_budget() {
    let [mut huge, mut a, mut b, mut c] = shares();
    assert!(gets(&mut huge, 500) && gets(&mut a, 60) && gets(&mut b, 40));
    assert!(!gets(&mut c, 1));
    assert!(gets(&mut huge, 900));
    drop(huge);
    assert!(gets(&mut c, 1));
}

#[tokio::test]
async fn small_messages_do_not_overtake_a_large_one() {
    let [mut exempt, mut busy, mut large, mut small] = shares();
    assert!(gets(&mut exempt, 200) && gets(&mut busy, 50));
    assert!(!gets(&mut large, 90) && !gets(&mut small, 20) && !busy.try_grow_to(51));
    // A session that has finished one message is behind the others with its next one.
    assert!(gets(&mut busy, 10) && !gets(&mut busy, 50));
    assert!(gets(&mut large, 90) && !gets(&mut small, 20));
    drop(large);
    assert!(gets(&mut small, 20) && gets(&mut busy, 50));
}

#[tokio::test]
async fn sessions_that_grow_in_steps_all_finish_within_the_bound() {
    let (mut growing, mut rounds) = (Vec::from(shares::<30>()), 0);
    while !growing.is_empty() {
        growing.retain_mut(|share| !gets(share, share.held() + 10) || share.held() < 80);
        assert!(growing.iter().map(Share::held).sum::<usize>() <= 100 + 80);
        rounds += 1;
        assert!(rounds <= 30 * 8, "the sessions wait for each other");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_at_the_timeout_and_leaves_the_queue() {
    let [mut exempt, mut busy, mut late, mut next] = shares();
    assert!(gets(&mut exempt, 200) && gets(&mut busy, 50));
    let begun = Instant::now();
    assert_eq!(late.grow_to(60).await, Err(Shortage::NoRoom));
    assert_eq!(begun.elapsed(), TIMEOUT);
    assert!(next.try_grow_to(50));
}

#[tokio::test(start_paused = true)]
async fn a_client_loses_its_memory_only_if_it_stalls_while_others_wait() {
    let [
        mut exempt,
        mut paused,
        mut dripping,
        mut slow,
        mut served,
        mut waiter,
    ] = shares();
    assert!(gets(&mut exempt, 200));
    for share in [&mut paused, &mut dripping, &mut slow, &mut served] {
        assert!(gets(share, 25));
    }
    let mut verdicts = |step: usize| {
        [
            poll(&mut paused, need(25, true, 0)),
            poll(&mut dripping, need(25, true, step)),
            poll(&mut slow, need(25, true, step * RELAY_BUFFER_BYTES)),
            poll(&mut served, need(25, false, 0)),
        ]
    };
    for step in 0..3 {
        assert_eq!(verdicts(step), [Poll::Pending; 4]);
        sleep(TIMEOUT).await;
    }
    assert!(!gets(&mut waiter, 1));
    let stalled = Poll::Ready(Err(Shortage::Stalled));
    let expected = [stalled, stalled, Poll::Pending, Poll::Pending];
    assert_eq!(verdicts(3), expected);
}
