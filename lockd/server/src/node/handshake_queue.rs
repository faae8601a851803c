//! Limits and orders the TLS handshakes of clients.
//!
//! After a failover all clients connect to one node, and a handshake costs as much as many
//! requests. So the leader runs a limited number at once, in order of arrival. A client notices
//! that its leader is gone when it renews, so the first to arrive has the least lease time left. A
//! follower refuses most clients, because it could only redirect them.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{FOLLOWERS_GUESTS_MAX, HANDSHAKE_QUEUE_MAX, HANDSHAKE_WAIT_MAX};

const SECOND: Duration = Duration::from_secs(1);

/// The queue of connections that wait for their handshake, with their arrival times.
#[derive(Debug)]
pub(super) struct HandshakeQueue<T>(VecDeque<(Instant, T)>);

impl<T> Default for HandshakeQueue<T> {
    fn default() -> HandshakeQueue<T> {
        HandshakeQueue(VecDeque::new())
    }
}

impl<T> HandshakeQueue<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a connection. Evicts and returns the oldest one if the queue is full.
    pub(super) fn join(&mut self, now: Instant, newcomer: T) -> Option<T> {
        self.0.push_back((now, newcomer));
        let too_many = self.0.len() > HANDSHAKE_QUEUE_MAX;
        too_many.then(|| self.0.pop_front().map(|(_, oldest)| oldest))?
    }

    /// Removes and returns the next connection, and all connections that have waited too long.
    pub(super) fn next(&mut self, now: Instant) -> (Option<T>, Vec<T>) {
        let is_late = |(since, _): &(Instant, T)| now.duration_since(*since) > HANDSHAKE_WAIT_MAX;
        let late = self.0.partition_point(is_late);
        let late = self.0.drain(..late).map(|(_, one)| one).collect();
        (self.0.pop_front().map(|(_, oldest)| oldest), late)
    }
}

/// Limits the rate at which a follower accepts connections.
#[derive(Debug, Default)]
pub(super) struct Guests {
    /// The start of the rate limiter's current one-second window, and the connections seen in it.
    second: Option<(Instant, usize)>,
}

impl Guests {
    pub(super) fn admits(&mut self, now: Instant) -> bool {
        let running = |(since, _): &(Instant, usize)| now.duration_since(*since) < SECOND;
        let (since, count) = self.second.filter(running).unwrap_or((now, 0));
        self.second = Some((since, count + 1));
        count < FOLLOWERS_GUESTS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_fifo_and_drops_timed_out_entries() {
        let mut queue = HandshakeQueue::default();
        let start = Instant::now();
        for one in 1..=4 {
            let since = start + HANDSHAKE_WAIT_MAX * one / 2;
            assert_eq!(queue.join(since, one), None);
        }
        let now = start + HANDSHAKE_WAIT_MAX * 2;
        assert_eq!(queue.next(now), (Some(2), vec![1]));
        assert_eq!(queue.next(now), (Some(3), vec![]));
        assert_eq!(queue.next(now), (Some(4), vec![]));
        assert!(queue.is_empty());
    }

    #[test]
    fn follower_limits_connections_per_second() {
        let (mut guests, start) = (Guests::default(), Instant::now());
        for second in 0..3 {
            let now = start + SECOND * second;
            let admitted = (0..1000).filter(|_| guests.admits(now)).count();
            assert_eq!(admitted, FOLLOWERS_GUESTS_MAX);
        }
    }

    #[test]
    fn full_queue_evicts_the_oldest() {
        let mut queue = HandshakeQueue::default();
        let now = Instant::now();
        for one in 0..HANDSHAKE_QUEUE_MAX {
            assert_eq!(queue.join(now, one), None);
        }
        assert_eq!(queue.join(now, HANDSHAKE_QUEUE_MAX), Some(0));
    }
}
