//! Limits the warnings about refused connections, because a refused program keeps reconnecting.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// The period to which the two limits below apply.
const PERIOD: Duration = Duration::from_secs(10);
const WARNINGS_PER_HOST: u32 = 10;
const HOSTS_MAX: usize = 64;

thread_local! {
    /// A node accepts all its connections on one thread.
    static WARNINGS: RefCell<Warnings> = RefCell::default();
}

/// Counts a failed handshake, and returns whether to log it.
pub(super) fn is_due(address: SocketAddr) -> bool {
    WARNINGS.with_borrow_mut(|warnings| warnings.count(Instant::now(), address.ip()))
}

#[derive(Default)]
struct Warnings {
    period_ends: Option<Instant>,
    hosts: BTreeMap<IpAddr, u32>,
}

impl Warnings {
    fn count(&mut self, now: Instant, host: IpAddr) -> bool {
        if self.period_ends.is_none_or(|end| end <= now) {
            self.period_ends = Some(now + PERIOD);
            self.hosts.clear();
        }
        if self.hosts.len() == HOSTS_MAX && !self.hosts.contains_key(&host) {
            return false;
        }
        let count = self.hosts.entry(host).or_default();
        *count = count.saturating_add(1);
        *count <= WARNINGS_PER_HOST
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_host_neither_floods_the_log_nor_hides_another() {
        let (mut warnings, now) = (Warnings::default(), Instant::now());
        let mut is_logged = |now, host| warnings.count(now, IpAddr::from([127, 0, 0, host]));
        assert_eq!((0..1_000).filter(|_| is_logged(now, 0)).count(), 10);
        assert_eq!((1..=255).filter(|host| is_logged(now, *host)).count(), 63);
        assert!(is_logged(now + PERIOD, 0));
    }
}
