//! Tests of the budget's order, its bound and its timeouts, under a virtual clock.

use std::pin::pin;
use std::task::Waker;

use super::ledger::GRACE;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(15);
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
const MIB: usize = 1 << 20;

/// Returns shares of a new budget, whose shared lane has 96 MiB.
fn shares<const N: usize>() -> [Share; N] {
    let budget = Box::leak(Box::new(Mutex::new(Ledger::new())));
    [(); N].map(|()| Share::of(budget, TIMEOUT))
}

/// Returns a share that has all of the shared lane, the exempt one, and further empty ones.
fn full<const N: usize>() -> (Share, Share, [Share; N]) {
    let [mut busy, mut exempt] = shares();
    assert!(gets(&mut busy, 96) && gets(&mut exempt, 200));
    let others = [(); N].map(|()| Share::of(busy.budget, TIMEOUT));
    (busy, exempt, others)
}

fn whole(mib: usize) -> Claim {
    Claim::whole(mib * MIB)
}

fn in_transaction(mib: usize) -> Claim {
    Claim {
        is_in_transaction: true,
        ..whole(mib)
    }
}

fn need(claim: Claim, awaits_client: bool, transferred: usize) -> Need {
    Need {
        claim,
        awaits_client,
        is_held: false,
        transferred: transferred as u64,
    }
}

fn poll(share: &mut Share, need: Need) -> Poll<Result<(), Shortage>> {
    share.poll(&mut Context::from_waker(Waker::noop()), need)
}

/// Asks for a claim, and returns whether the share has it.
fn claims(share: &mut Share, claim: Claim) -> bool {
    let _ = poll(share, need(claim, false, 0));
    share.granted() == claim.bytes
}

fn gets(share: &mut Share, mib: usize) -> bool {
    claims(share, whole(mib))
}

/// Waits for 16 MiB, and calls `each_second` with the wait's age. Returns the age at its refusal.
async fn refused_after(mut waiter: Share, mut each_second: impl FnMut(usize)) -> Duration {
    let (begun, mut waiting) = (Instant::now(), pin!(waiter.grow_to(whole(16))));
    for second in 0..3600 {
        each_second(second);
        if let Ok(outcome) = tokio::time::timeout(Duration::from_secs(1), &mut waiting).await {
            assert_eq!(outcome, Err(Shortage::NoRoom));
            return begun.elapsed();
        }
    }
    panic!("the wait does not end");
}

#[tokio::test]
async fn only_one_session_exceeds_the_budget() {
    let [mut huge, mut a, mut b, mut c] = shares();
    assert!(gets(&mut huge, 500) && gets(&mut a, 72) && gets(&mut b, 24));
    assert!(!gets(&mut c, 2));
    assert!(gets(&mut huge, 900));
    drop(huge);
    assert!(gets(&mut c, 2));
}

#[tokio::test]
async fn large_messages_do_not_overtake_each_other() {
    let [mut exempt, mut busy, mut first, mut second] = shares();
    assert!(gets(&mut exempt, 200) && gets(&mut busy, 32));
    assert!(!gets(&mut first, 90) && !gets(&mut second, 12) && !busy.try_grow_to(whole(33)));
    // A session that has finished one message is behind the others with its next one.
    assert!(gets(&mut busy, 6) && !gets(&mut busy, 32));
    assert!(gets(&mut first, 90) && !gets(&mut second, 12));
    drop(first);
    assert!(gets(&mut second, 12) && gets(&mut busy, 32));
}

#[tokio::test]
async fn small_messages_pass_a_large_one_without_taking_its_room() {
    let (mut busy, _exempt, [mut large, mut late, mut small @ ..]) = full::<18>();
    assert!(gets(&mut busy, 82) && !gets(&mut large, 16));
    assert!(small.iter_mut().all(|share| gets(share, 1)));
    assert!(!gets(&mut late, 1));
    assert!(gets(&mut busy, 80) && gets(&mut large, 16));
    drop(small);
    assert!(gets(&mut late, 1));
}

#[tokio::test]
async fn messages_that_turn_out_large_leave_room_for_small_ones() {
    let (_busy, _exempt, [mut small, mut growing @ ..]) = full::<30>();
    let undecided = Claim {
        size: Size::Undecided,
        ..whole(1)
    };
    let begun = growing
        .iter_mut()
        .map(|it| claims(it, undecided) && !gets(it, 2));
    assert_eq!(begun.filter(|has_begun| *has_begun).count(), 8);
    assert!(gets(&mut small, 1));
}

#[tokio::test]
async fn open_transactions_take_turns_in_their_reserve() {
    let (_busy, _exempt, [mut outside, mut first, mut second]) = full();
    assert!(!gets(&mut outside, 2));
    assert!(claims(&mut first, in_transaction(16)) && !claims(&mut second, in_transaction(16)));
    drop(first);
    assert!(claims(&mut second, in_transaction(16)) && !gets(&mut outside, 2));
}

#[tokio::test]
async fn sessions_that_grow_in_steps_all_finish_within_the_bound() {
    let (mut growing, mut rounds) = (Vec::from(shares::<30>()), 0);
    while !growing.is_empty() {
        growing.retain_mut(|share| {
            !gets(share, share.granted() / MIB + 4) || share.granted() < 32 * MIB
        });
        assert!(growing.iter().map(Share::granted).sum::<usize>() <= (96 + 32) * MIB);
        rounds += 1;
        assert!(rounds <= 30 * 8, "the sessions wait for each other");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_if_nothing_moves_and_leaves_the_queue() {
    let (mut busy, _exempt, [mut late, mut next]) = full();
    assert!(gets(&mut busy, 64));
    let begun = Instant::now();
    assert_eq!(late.grow_to(whole(40)).await, Err(Shortage::NoRoom));
    assert_eq!(begun.elapsed(), TIMEOUT + GRACE);
    assert!(next.try_grow_to(whole(32)));
}

#[tokio::test(start_paused = true)]
async fn a_wait_lasts_while_a_message_ahead_advances_or_is_held() {
    for is_held in [false, true] {
        let (mut busy, _exempt, [waiter]) = full();
        let waited = refused_after(waiter, |second| {
            let buffers = if is_held { 0 } else { second.min(1000) / 10 };
            let mut need = need(whole(96), false, buffers * RELAY_BUFFER_BYTES);
            need.is_held = is_held && second <= 1000;
            assert!(poll(&mut busy, need).is_pending());
        });
        assert_eq!(waited.await.as_secs(), 1016, "held: {is_held}");
    }
}

#[tokio::test(start_paused = true)]
async fn neither_a_drip_nor_small_messages_prolong_a_wait() {
    let (mut busy, _exempt, [waiter, mut small]) = full();
    let waited = refused_after(waiter, |second| {
        assert!(poll(&mut busy, need(whole(96), false, 100 * second)).is_pending());
        assert!(gets(&mut small, 1) && gets(&mut small, 0));
    });
    assert_eq!(waited.await, TIMEOUT + GRACE);
}

#[tokio::test(start_paused = true)]
async fn a_stall_extends_a_wait_up_to_the_stall_timeout() {
    let off = Duration::ZERO;
    // A stall counts for three more seconds, and the timeout then begins again.
    for (stall_timeout, stall_ends, refused_at) in [
        (STALL_TIMEOUT, 9999, 600),
        (STALL_TIMEOUT, 100, 118),
        (off, 9999, 16),
    ] {
        let (_busy, _exempt, [waiter]) = full();
        let primary = Arc::new(Primary::default());
        let waiter = waiter.outwaiting(&primary, stall_timeout);
        let stall = |second| primary.note_stall((5..stall_ends).contains(&second));
        assert_eq!(refused_after(waiter, stall).await.as_secs(), refused_at);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_the_gateway_does_not_end_a_wait() {
    let (_busy, _exempt, [mut waiter]) = full();
    assert!(poll(&mut waiter, need(whole(16), false, 0)).is_pending());
    sleep(4 * TIMEOUT).await;
    assert!(poll(&mut waiter, need(whole(16), false, 0)).is_pending());
}

#[tokio::test(start_paused = true)]
async fn a_client_loses_its_memory_only_if_it_stalls_while_others_wait_for_it() {
    let [mut exempt, mut small, mut waiter, mut other, mut large @ ..] = shares::<8>();
    assert!(gets(&mut exempt, 200) && large.iter_mut().all(|share| gets(share, 16)));
    assert!(gets(&mut other, 32) && gets(&mut small, 1));
    let [paused, dripping, slow, served] = &mut large;
    let mut verdicts = |step: usize| {
        [
            poll(paused, need(whole(16), true, 0)),
            poll(dripping, need(whole(16), true, step)),
            poll(slow, need(whole(16), true, step * RELAY_BUFFER_BYTES)),
            poll(served, need(whole(16), false, 0)),
            poll(&mut small, need(whole(1), true, 0)),
        ]
    };
    for step in 0..3 {
        assert_eq!(verdicts(step), [Poll::Pending; 5]);
        sleep(TIMEOUT).await;
    }
    assert!(!gets(&mut waiter, 2));
    let (stalled, kept) = (Poll::Ready(Err(Shortage::Stalled)), Poll::Pending);
    assert_eq!(verdicts(3), [stalled, stalled, kept, kept, kept]);
}
