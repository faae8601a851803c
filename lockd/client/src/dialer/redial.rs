//! Overlaps connection attempts to an address that may be a load balancer's. A frozen node behind
//! it accepts a connection and never answers, while the next connection reaches another node.

use std::collections::VecDeque;
use std::time::Duration;

use lockd_runtime::reach::STAGGER;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// Maximum number of pending redials to one address. With the first attempt, which the caller
/// makes and keeps, they are four.
const PENDING_MAX: usize = 3;

/// The longest pause between two redials.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Starts attempts to `addresses` in turn, and returns the first result. The earlier attempts
/// continue meanwhile. `attempt` returns `None` to skip a turn. Never resolves without addresses.
pub(super) async fn until_reached<T, F>(
    addresses: &[String],
    mut attempt: impl FnMut(&str) -> Option<F>,
) -> T
where
    T: Send + 'static,
    F: Future<Output = Option<T>> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut pending = vec![VecDeque::<AbortHandle>::new(); addresses.len()];
    let mut pause = STAGGER;
    // The caller's first attempts go ahead: one for each address, and the last one's TCP fallback.
    let mut due = addresses
        .iter()
        .fold(Instant::now(), |due, _| due + STAGGER)
        + STAGGER;
    for (at, address) in addresses.iter().enumerate().cycle() {
        loop {
            tokio::select! {
                biased;
                Some(joined) = running.join_next() => if let Ok(Some(reached)) = joined {
                    return reached;
                },
                () = sleep_until(due) => break,
            }
        }
        if let Some(next) = attempt(address) {
            let pending = &mut pending[at];
            pending.retain(|attempt| !attempt.is_finished());
            if pending.len() == PENDING_MAX
                && let Some(oldest) = pending.pop_front()
            {
                oldest.abort();
            }
            pending.push_back(running.spawn(next));
            // So many unanswered attempts indicate a busy leader or a slow network. More attempts
            // would add to the load, and would be dropped before they could finish.
            if pending.len() == PENDING_MAX {
                pause = PAUSE_MAX.min(pause * 2);
            }
        }
        due = Instant::now() + pause;
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn earlier_attempt_continues_beside_a_later_one() {
        let second_has_begun = Arc::new(Notify::new());
        let mut count = 0;
        let attempt = |_: &str| {
            count += 1;
            let (number, second_has_begun) = (count, Arc::clone(&second_has_begun));
            Some(async move {
                if number > 1 {
                    second_has_begun.notify_one();
                    return pending().await;
                }
                second_has_begun.notified().await;
                Some(number)
            })
        };
        assert_eq!(until_reached(&["a:1".to_owned()], attempt).await, 1);
    }

    #[tokio::test]
    async fn oldest_attempt_is_dropped_at_the_limit() {
        let mut alive = Vec::new();
        let attempt = |_: &str| {
            let own = Arc::new(());
            alive.push(Arc::downgrade(&own));
            let alive = alive.clone();
            Some(async move {
                let _own = own;
                if alive.len() <= PENDING_MAX {
                    return pending().await;
                }
                tokio::task::yield_now().await;
                Some(alive.iter().map(|it| it.strong_count()).collect::<Vec<_>>())
            })
        };
        let counts = until_reached(&["a:1".to_owned()], attempt).await;
        assert_eq!(counts, [0, 1, 1, 1]);
    }
}
