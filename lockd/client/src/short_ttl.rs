//! Decides whether a session has missed an answer because its TTL is too short for the network.
//!
//! The client gives up a connection on which Open or a renewal stays unanswered for a third of the
//! lease. If a round trip takes longer than that, every connection ends this way. A frozen node is
//! silent too, so only a measured round trip counts as evidence.

use std::time::Duration;

/// The TTL that the client recommends, in round trips. The client waits a third of the lease for
/// an answer, and an answer needs two round trips: one to the leader, and one between the nodes.
const ROUND_TRIPS_PER_TTL: f64 = 7.0;

/// The settings of a session whose Open or renewal was not answered in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissedAnswer {
    pub(crate) ttl: Duration,
    /// How long the session has waited for the answer.
    pub(crate) patience: Duration,
}

impl MissedAnswer {
    /// Returns the cause and its remedy, if `round_trip` explains the missed answer.
    ///
    /// An answer also needs a round trip between the nodes. So half of the session's patience is
    /// evidence enough if the previous connection has missed an answer too (`is_repeated`).
    pub(crate) fn explain(self, round_trip: Duration, is_repeated: bool) -> Option<String> {
        let limit = self.patience / if is_repeated { 2 } else { 1 };
        (round_trip > limit).then(|| {
            let enough = (round_trip.as_secs_f64() * ROUND_TRIPS_PER_TTL).ceil();
            format!(
                "a round trip takes {}ms, which is too long for a TTL of {:?}; set a TTL of at \
                 least {enough}s",
                round_trip.as_millis(),
                self.ttl
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ttl_is_blamed_only_if_the_round_trip_explains_the_silence() {
        let (ttl, patience) = (Duration::from_secs(1), Duration::from_millis(326));
        let missed = MissedAnswer { ttl, patience };
        let explain = |millis, again| missed.explain(Duration::from_millis(millis), again);
        let text = "a round trip takes 350ms, which is too long for a TTL of 1s; set a TTL of at \
                    least 3s";
        assert_eq!(explain(350, false).as_deref(), Some(text));
        assert_eq!(explain(300, false), None);
        assert!(explain(300, true).is_some());
        assert_eq!(explain(150, true), None);
    }
}
