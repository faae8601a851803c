//! Lets a ticket on an open connection wait for a stalled primary. Admits nobody.
//!
//! A pool's clients notice the end of a stall before the gateway's probes do. Without this wait,
//! each would be refused in that moment.

use lockd_fence::refusal::Refusal;
use tokio::time::{Instant, timeout};

use super::lingering::STALL_REASON;
use super::patience::{Patience, StalledTicket};
use crate::limits::LINGERING_PAUSE;
use crate::net::topology::Primary;

/// Waits until the same primary is back. The caller must still check the fence, and check the
/// ticket against a failback.
pub(super) async fn outwait(primary: &Primary, patience: Patience) -> Result<(), Refusal> {
    let (begun, changes) = (Instant::now(), primary.changes());
    loop {
        // A change is counted before the new primary is announced, so read these two in this order.
        let (changed, is_back) = (primary.changed(), primary.absence().is_none());
        let verdict = patience.for_ticket(StalledTicket {
            waited: begun.elapsed(),
            has_outage: primary.outage().is_some(),
            has_primary_changed: primary.changes() != changes,
        });
        if let Err(why) = verdict {
            let cause = primary.absence().unwrap_or_else(|| STALL_REASON.into());
            let reason = format!("{cause}; the ticket has stopped waiting, because {why}");
            return Err(Refusal::Unavailable(reason));
        }
        if is_back {
            return Ok(());
        }
        drop(timeout(LINGERING_PAUSE, changed).await);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the second at which a wait ends, and its refusal, if `event` happens at 5 s.
    async fn end_after(event: fn(&Primary)) -> (u64, String) {
        let (primary, begun) = (Primary::default(), Instant::now());
        primary.record(Some("a"));
        primary.lose("it does not answer");
        primary.note_stall(true);
        let (outcome, ()) = tokio::join!(outwait(&primary, Patience::of_seconds(15, 600)), async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            event(&primary);
        });
        let refusal = outcome.err().map(|it| it.to_string());
        (begun.elapsed().as_secs(), refusal.unwrap_or_default())
    }

    fn answer(primary: &Primary, server: &str) {
        primary.note_stall(false);
        primary.record(Some(server));
        primary.regain();
    }

    #[tokio::test(start_paused = true)]
    async fn a_ticket_continues_when_its_stalled_primary_is_back() {
        assert_eq!(end_after(|it| answer(it, "a")).await, (5, String::new()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_ticket_is_refused_after_a_change_an_outage_or_the_admission_timeout() {
        for ((at, refusal), second, reason) in [
            (end_after(|it| answer(it, "b")).await, 5, "replaced"),
            (
                end_after(|it| it.note_stall(false)).await,
                8,
                "no reachable primary",
            ),
            (end_after(|_| {}).await, 15, "`admission_timeout`"),
        ] {
            assert!(
                at == second && refusal.contains(reason),
                "{at} s: {refusal}"
            );
        }
    }
}
