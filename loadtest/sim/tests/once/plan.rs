//! The schedule and the faults of one seed. They stay within the limits that the manual states.

use std::ops::Range;

use lockd_protocol::Millis;
use lockd_protocol::client::runs::Timestamp;
use lockd_session::once::Calendar;
use paxos::sim::Dice;

pub(crate) const SECOND: u64 = 1_000;
pub(crate) const MINUTE: u64 = 60 * SECOND;

/// The command's default TTL.
pub(crate) const TTL: Millis = Millis(2 * MINUTE);

/// More ticks than the record keeps.
pub(crate) const TICKS: u64 = 16;

/// The longest fault that must cause no error.
pub(crate) const MILD_MAX: u64 = 20 * SECOND;

/// The time after its start at which a long run is killed.
pub(crate) const LONG_RUN: u64 = 61 * MINUTE;

/// A fault, which strikes during one step of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The command and its job die.
    Crash,
    /// The command and its job stand still, while their clock advances.
    Freeze,
    /// The command's requests take effect, but it gets no answers.
    LostAnswers,
    /// The command's requests do not reach the cell.
    LostRequests,
    /// The cell answers nobody, and then restarts all leases, as a new leader does.
    Outage,
    /// `lockd lock` waits for the job's lock, and holds it.
    PlainHolder,
}

impl Fault {
    pub(crate) const ALL: [Fault; 6] = [
        Fault::Crash,
        Fault::Freeze,
        Fault::LostAnswers,
        Fault::LostRequests,
        Fault::Outage,
        Fault::PlainHolder,
    ];
}

/// A calendar of all multiples of an interval.
#[derive(Debug)]
pub(crate) struct Multiples(pub(crate) u64);

impl Calendar for Multiples {
    fn at_or_before(&self, time: Timestamp) -> Option<Timestamp> {
        Some(Timestamp(time.0 - time.0 % self.0))
    }

    fn after(&self, time: Timestamp) -> Option<Timestamp> {
        self.at_or_before(Timestamp(time.0 + self.0))
    }

    fn is_due(&self, _: Timestamp) -> bool {
        true
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Host {
    pub(crate) name: &'static str,
    /// How far the host's wall clock is behind the true time.
    pub(crate) clock_behind: u64,
    /// Whether the host's command has `--cron` instead of `--every`.
    pub(crate) has_calendar: bool,
    /// Whether the command's local checks fail.
    pub(crate) has_fault: bool,
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) every: u64,
    pub(crate) hosts: [Host; 3],
    /// The value of `--attempts` on the hosts that have a calendar.
    pub(crate) attempts: u8,
    /// The tick whose first run is killed after [`LONG_RUN`].
    pub(crate) long_tick: Option<u64>,
    /// The bound on a command's lateness, by its host's clock.
    pub(crate) lateness: u64,
    /// The probability of a fault at each step.
    pub(crate) faults_per_mille: u64,
    /// The probability of a job that fails or overruns.
    pub(crate) failures_per_mille: u64,
    /// The probability that a deploy takes the lock around a tick.
    pub(crate) deploys_per_mille: u64,
    /// The time until which the cell declines to record a start, as if the lock had been lost.
    pub(crate) declines_until: u64,
}

impl Plan {
    pub(crate) fn draw(dice: &mut Dice) -> Plan {
        // Each interval with the lateness that it tolerates, in minutes.
        let (every, tolerated) = dice.pick(&[(1, 1), (2, 1), (5, 3), (20, 10), (24 * 60, 11)]);
        let every = every * MINUTE;
        let skew = dice.pick(&[0, 50, 5 * SECOND, 3 * every]);
        let (calendars, faulty) = (dice.pick(&[0, 500, 1_000]), dice.pick(&[0, 500]));
        let hosts = ["a", "b", "c"].map(|name| Host {
            name,
            clock_behind: dice.below(skew),
            has_calendar: dice.per_mille(calendars),
            has_fault: dice.per_mille(faulty),
        });
        let tolerated = hosts.iter().map(|host| match host.has_calendar {
            true => every - (every / 12).min(30 * SECOND),
            false => tolerated * MINUTE,
        });
        let faults_per_mille = dice.pick(&[0, 10, 30, 100]);
        // Many attempts would push a slow clock's tick out of the record of ten runs.
        let is_flaky = skew < every && dice.per_mille(200);
        Plan {
            every,
            hosts,
            attempts: dice.pick(&[1, 2, 2, 3]),
            long_tick: (every > 2 * LONG_RUN).then(|| dice.below(TICKS)),
            lateness: dice.pick(&[0, 100, tolerated.min().unwrap_or_default()]),
            faults_per_mille,
            failures_per_mille: if is_flaky { 500 } else { faults_per_mille },
            declines_until: dice.pick(&[0, 0, 0, 10 * SECOND]),
            deploys_per_mille: dice.pick(&[0, 0, 300]),
        }
    }

    /// Draws the time of a deploy. Many end just as a head start or the commands' patience does.
    pub(crate) fn deploy_at(&self, tick: u64, dice: &mut Dice) -> Range<u64> {
        let (due, patience) = (tick * self.every, patience(self.every));
        let any = dice.between(10 * SECOND, patience);
        let end = dice.pick(&[20 * SECOND, patience - 5 * SECOND, any]) - dice.below(100);
        due + dice.pick(&[0, 5 * SECOND])..due + end
    }

    pub(crate) fn length_of(&self, fault: Fault, dice: &mut Dice) -> u64 {
        let longest = match fault {
            Fault::Freeze => TICKS * self.every,
            _ => 7 * MINUTE,
        };
        let bound = dice.pick(&[MILD_MAX, TTL.0 + MILD_MAX, longest]);
        dice.between(bound / 2, bound)
    }
}

/// Returns how long a command tries to serve its tick, according to the manual.
pub(crate) fn patience(every: u64) -> u64 {
    every.min(5 * MINUTE)
}
