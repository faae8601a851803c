//! Decides whether a login, a held session or a ticket may keep waiting. Reads no clock and no
//! shared state: `lingering`, `hold` and `stalled_ticket` collect the facts, and act on the result.
//!
//! **Logins and held sessions wait up to `stall_timeout`, and a ticket on an open connection waits
//! up to `admission_timeout`.** `stall_timeout` only extends the other timeouts, and never shortens
//! them. No decision here admits a ticket or releases any input.

use std::time::Duration;

use crate::limits::{HOLD_ANSWERING_MAX, STALLED_LOGINS_DIVISOR, UNCONFIRMED_MAX};

/// The configured limits of a gateway's waits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    pub(super) handshake_timeout: Duration,
    pub(super) admission_timeout: Duration,
    /// Zero if the longer waits are off.
    pub(super) stall_timeout: Duration,
}

/// The reason why a wait ends. Its text follows "because" in the log and in refusals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum GiveUp {
    #[error("`stall_timeout` is off")]
    TurnedOff,
    #[error("`stall_timeout` has passed")]
    StallTimeout,
    #[error("`admission_timeout` has passed")]
    AdmissionTimeout,
    #[error("there is no reachable primary")]
    NoPrimary,
    #[error("the server was restarted or replaced")]
    PrimaryChanged,
    #[error("waiting logins have used up their share of the server's `max_connections`")]
    ServerFull,
    #[error("waiting logins have used up their share of the gateway's `connections`")]
    GatewayFull,
    #[error("its client has left")]
    ClientLeft,
    #[error("other clients of the server may need its row locks")]
    BlocksOthers,
}

/// The state of a login that meets a stall.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StalledLogin {
    pub(super) waited: Duration,
    /// Whether the primary is missing for another reason than a stall.
    pub(super) has_outage: bool,
    /// The demand for the server's connections, if the login needs a new place among them.
    pub(super) in_server: Option<Demand>,
    /// The demand for the gateway's connections, if the login needs a new place among them.
    pub(super) in_gateway: Option<Demand>,
}

/// The number of other logins that wait, and the connection limit that they count against.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    pub(super) waiting: usize,
    pub(super) connections: usize,
}

/// The state of one wait of an open session.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeldSession {
    pub(super) waited: Duration,
    /// The part of `waited` in which the server answered, and others may have needed the rows.
    answered: Duration,
    pub(super) has_client_left: bool,
}

/// The state of a ticket that was presented on an open connection while the primary was stalled.
#[derive(Clone, Copy, Debug)]
pub(super) struct StalledTicket {
    pub(super) waited: Duration,
    /// Whether the primary is missing for another reason than a stall.
    pub(super) has_outage: bool,
    pub(super) has_primary_changed: bool,
}

impl Patience {
    /// Decides whether a stall may restart a login's timeouts.
    pub(super) fn for_login(self, login: StalledLogin) -> Result<(), GiveUp> {
        if login.has_outage {
            return Err(GiveUp::NoPrimary);
        }
        self.check_age(login.waited)?;
        if login.in_server.is_some_and(Demand::exceeds_share) {
            return Err(GiveUp::ServerFull);
        }
        if login.in_gateway.is_some_and(Demand::exceeds_share) {
            return Err(GiveUp::GatewayFull);
        }
        Ok(())
    }

    /// Decides whether a session stays held.
    pub(super) fn for_session(self, session: HeldSession) -> Result<(), GiveUp> {
        // A client may send its last statement and close, so EOF does not end a short wait.
        if session.waited < self.admission_timeout {
            return Ok(());
        }
        if session.has_client_left {
            return Err(GiveUp::ClientLeft);
        }
        self.check_age(session.waited)?;
        if session.answered >= HOLD_ANSWERING_MAX {
            return Err(GiveUp::BlocksOthers);
        }
        Ok(())
    }

    /// Decides whether a ticket's admission may still begin. It gets no longer wait, because its
    /// transaction may keep row locks, and the relay does not notice a departed client meanwhile.
    pub(super) fn for_ticket(self, ticket: StalledTicket) -> Result<(), GiveUp> {
        if ticket.has_primary_changed {
            return Err(GiveUp::PrimaryChanged);
        }
        if ticket.has_outage {
            return Err(GiveUp::NoPrimary);
        }
        if ticket.waited >= self.admission_timeout {
            return Err(GiveUp::AdmissionTimeout);
        }
        Ok(())
    }

    /// Returns the time from a login's start to the last restart of its timeouts. The shorter one
    /// then ends at `stall_timeout`. By default that is the admission's, which gives a reason.
    pub(super) fn last_restart(self) -> Duration {
        let shorter = self.admission_timeout.min(self.handshake_timeout);
        self.stall_timeout.saturating_sub(shorter)
    }

    /// Fails if a wait of this age has reached `stall_timeout`.
    pub(super) fn check_age(self, waited: Duration) -> Result<(), GiveUp> {
        match self.stall_timeout {
            Duration::ZERO => Err(GiveUp::TurnedOff),
            limit if waited >= limit => Err(GiveUp::StallTimeout),
            _ => Ok(()),
        }
    }
}

impl Demand {
    fn exceeds_share(self) -> bool {
        self.waiting >= self.connections.div_ceil(STALLED_LOGINS_DIVISOR)
    }
}

impl HeldSession {
    /// Records the age of the wait, and whether the server has answered since the last call.
    pub(super) fn advance(&mut self, waited: Duration, is_answering: bool) {
        if is_answering {
            // A gateway that was paused knows nothing about the server during that time.
            self.answered += waited.saturating_sub(self.waited).min(UNCONFIRMED_MAX);
        }
        self.waited = waited;
    }
}

#[cfg(test)]
impl Patience {
    pub(super) fn of_seconds(admission_timeout: u64, stall_timeout: u64) -> Patience {
        Patience {
            handshake_timeout: crate::limits::HANDSHAKE_TIMEOUT_DEFAULT,
            admission_timeout: Duration::from_secs(admission_timeout),
            stall_timeout: Duration::from_secs(stall_timeout),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::GiveUp::*;
    use super::*;

    const NEVER: u64 = u64::MAX;

    /// Returns the second at which a hold ends, and the reason.
    fn end(patience: Patience, answers_after: u64, leaves_at: u64) -> (u64, GiveUp) {
        let mut session = HeldSession::default();
        let end = (1..9999).find_map(|at| {
            session.advance(Duration::from_secs(at), at > answers_after);
            session.has_client_left = at >= leaves_at;
            Some((at, patience.for_session(session).err()?))
        });
        end.unwrap()
    }

    #[test]
    fn a_hold_ends_at_the_stall_timeout_or_earlier_if_the_server_answers() {
        let patience = Patience::of_seconds(15, 600);
        assert_eq!(end(patience, NEVER, NEVER), (600, StallTimeout));
        assert_eq!(end(patience, 0, NEVER), (40, BlocksOthers));
        assert_eq!(end(patience, 300, NEVER), (340, BlocksOthers));
        assert_eq!(end(patience, 590, NEVER), (600, StallTimeout));
    }

    #[test]
    fn no_hold_ends_before_the_admission_timeout() {
        let seconds = Patience::of_seconds;
        assert_eq!(end(seconds(15, 0), NEVER, NEVER), (15, TurnedOff));
        assert_eq!(end(seconds(15, 10), NEVER, NEVER), (15, StallTimeout));
        assert_eq!(end(seconds(600, 0), 0, NEVER), (600, TurnedOff));
        assert_eq!(end(seconds(90, 600), 0, NEVER), (90, BlocksOthers));
    }

    #[test]
    fn a_departed_client_gets_no_longer_wait() {
        let patience = Patience::of_seconds(15, 600);
        assert_eq!(end(patience, NEVER, 1), (15, ClientLeft));
        assert_eq!(end(patience, NEVER, 100), (100, ClientLeft));
    }

    #[test]
    fn a_pause_of_the_gateway_counts_only_towards_the_stall_timeout() {
        let (patience, mut session) = (Patience::of_seconds(15, 600), HeldSession::default());
        session.advance(Duration::from_secs(100), true);
        assert_eq!(patience.for_session(session), Ok(()));
        session.advance(Duration::from_secs(600), true);
        assert_eq!(patience.for_session(session), Err(StallTimeout));
    }

    #[test]
    fn a_long_admission_timeout_does_not_shorten_a_logins_wait() {
        let patience = Patience::of_seconds(600, 600);
        assert_eq!(
            patience.last_restart() + patience.handshake_timeout,
            patience.stall_timeout
        );
    }

    #[test]
    fn each_end_of_a_logins_wait_has_its_reason() {
        let (patience, login) = (Patience::of_seconds(15, 600), StalledLogin::default());
        let demand = |waiting| {
            Some(Demand {
                waiting,
                connections: 8,
            })
        };
        let waited = Duration::from_secs(600);
        for (login, verdict) in [
            (
                StalledLogin {
                    in_server: demand(1),
                    in_gateway: demand(1),
                    ..login
                },
                Ok(()),
            ),
            (
                StalledLogin {
                    in_server: demand(2),
                    ..login
                },
                Err(ServerFull),
            ),
            (
                StalledLogin {
                    in_gateway: demand(2),
                    ..login
                },
                Err(GatewayFull),
            ),
            (
                StalledLogin {
                    has_outage: true,
                    ..login
                },
                Err(NoPrimary),
            ),
            (StalledLogin { waited, ..login }, Err(StallTimeout)),
        ] {
            assert_eq!(patience.for_login(login), verdict, "{login:?}");
        }
        assert_eq!(Patience::of_seconds(15, 0).for_login(login), Err(TurnedOff));
    }
}
