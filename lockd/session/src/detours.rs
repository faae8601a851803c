//! Decides when a client that has found no leader tries other routes. Opens no connection itself.
//!
//! A *detour* is a TCP connection that a follower may relay. It reaches the leader although UDP is
//! dropped, or although the route to the leader's address is cut. But it costs the leader a second
//! handshake, and a leader that is only busy or paused needs fewer of those. So detours start as
//! late as the client's leases allow. With the default TTL, the first one starts 1.3 s after an
//! unanswered renewal.

use std::time::Duration;

use super::time::Time;

/// The first detour starts after the remaining lease divided by this number.
const LEASE_PART: u32 = 8;

/// The shortest time between two detours.
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// The longest time before a detour.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Returns how long a client can afford to wait for a slow node, if its first lease ends at
/// `lease_end`.
pub(super) fn patience(now: Time, lease_end: Time) -> Duration {
    (lease_end.since(now) / LEASE_PART).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// The schedule of the detours in one search for the leader.
#[derive(Debug)]
pub struct Detours {
    due: Time,
    pause: Duration,
    /// The addresses that have had their turn in this round.
    tried: Vec<String>,
    /// The addresses with an attempt in progress.
    pending: Vec<String>,
}

impl Detours {
    /// Creates the schedule of a search that starts now. `lease_end` is when the client's first
    /// lease ends, or [`Time::MAX`].
    #[must_use]
    pub fn new(now: Time, lease_end: Time) -> Detours {
        let patience = patience(now, lease_end);
        Detours {
            due: now.after(patience),
            pause: PAUSE_MIN.max(patience / 3),
            tried: Vec::new(),
            pending: Vec::new(),
        }
    }

    /// Returns when to call [`Detours::start`].
    #[must_use]
    pub fn due(&self) -> Time {
        self.due
    }

    /// Returns which of `addresses`, best first, to dial now. Each has one turn in a round, and at
    /// most one attempt in progress. Each round is slower than the last.
    pub fn start(&mut self, now: Time, mut addresses: Vec<String>) -> Option<String> {
        addresses.retain(|address| !self.pending.contains(address));
        if !addresses.is_empty() && addresses.iter().all(|it| self.tried.contains(it)) {
            self.tried.clear();
            self.pause = PAUSE_MAX.min(self.pause * 2);
        }
        self.due = now.after(self.pause);
        let address = addresses.into_iter().find(|it| !self.tried.contains(it))?;
        self.tried.push(address.clone());
        self.pending.push(address.clone());
        Some(address)
    }

    /// Records that the attempt at `address` has ended without a leader.
    pub fn failed(&mut self, address: &str) {
        self.pending.retain(|pending| pending != address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the attempts of the first five seconds, each with its time in milliseconds.
    fn attempts(lease_ms: u64, failing: &str) -> String {
        let mut detours = Detours::new(Time::default(), Time::from_micros(lease_ms * 1000));
        let mut attempts = Vec::new();
        while detours.due() < Time::from_micros(5_000_000) {
            let now = detours.due();
            if let Some(address) = detours.start(now, ["a", "b", "c"].map(str::to_owned).into()) {
                attempts.push(format!("{address}{}", now.as_micros() / 1000));
                if failing.contains(&address) {
                    detours.failed(&address);
                }
            }
        }
        attempts.join(" ")
    }

    #[test]
    fn a_shorter_lease_tries_each_address_sooner() {
        assert_eq!(attempts(1_000, ""), "a250 b500 c750");
        assert_eq!(attempts(6_000, ""), "a750 b1000 c1250");
        assert_eq!(attempts(600_000, ""), "a2000 b2666 c3333");
    }

    #[test]
    fn only_failed_attempts_are_repeated_and_ever_more_rarely() {
        let expected = "a750 b1000 c1250 a1500 c2000 a2500 c3500 a4500";
        assert_eq!(attempts(6_000, "a c"), expected);
    }
}
