//! A model of switchovers between two servers that replicate no marks and never restart, with one
//! lock and a gateway in front of each server.
//!
//! Neither gateway ever sees the other server accept writes, and either may be paused at any point.
//! Probes overlap, and their answers arrive late and in any order. The production code decides
//! when a gateway's term begins and ends. A session's write is held until the lock service has
//! confirmed its token, and that answer can arrive in a later term.

use std::time::Duration;

use lockd_fence::continuity::{Continuity, Term};
use stateright::{Checker, HasDiscoveries, Model, Property};

const NO_STALE_WRITE: &str = "no write takes effect after a higher token was admitted";
const HOLDER_IS_SERVED: &str = "the current holder is never refused";
const HOLDER_CONTINUES: &str = "an open session writes again after a rollback";
const TERM_LASTS: &str = "a late answer never ends a term";

/// One tick of the model's clock. A probe is still valid at the next tick, and the handover wait
/// takes two ticks.
const TICK: Duration = Duration::from_millis(600);

/// The time at which the model starts, with the first gateway's term in effect.
const START: u8 = 2;

/// The most answers in flight, besides those of probes that are answered at once.
const SLOW_PROBES_MAX: u32 = 2;

/// A deliberate bug in the gateway, which the model checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    TrustsMarksAtStart,
    KeepsHorizonInNewTerm,
    SkipsOpenSessions,
    WritesWithoutTerm,
    /// Lengthens a probe's lifetime by its latency. The other gateway does not wait any longer.
    CountsFromTheAnswer,
    /// Takes an answer for that of the newest probe in flight.
    CountsFromTheNewestRequest,
    SkipsHandoverWait,
    EndsAllSessionsInNewTerm,
    /// Counts the lock service's answer for the term in which it arrives.
    TrustsLateConfirmation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Session {
    token: u8,
    /// The term in which the session's token was last checked.
    term: Term,
    /// Whether the session is admitted; false while its admission is in flight to the server.
    is_admitted: bool,
    /// The term of a confirmation for which the session's next write is held.
    confirmed_in: Option<Term>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Gateway {
    continuity: Continuity,
    /// The request times of the probes whose answers are in flight, as a set of bits. Each has
    /// found the server writable.
    probes: u16,
    /// The request time of the newest probe, only with [`Bug::CountsFromTheNewestRequest`].
    newest_request: u8,
    horizon: Option<(Term, u8)>,
    session: Option<Session>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    now: u8,
    /// The number of switchovers so far. Its parity is the server that accepts writes.
    switchovers: u8,
    has_restarted: bool,
    granted: u8,
    /// The highest token that either server has admitted.
    admitted: u8,
    marks: [u8; 2],
    gateways: [Gateway; 2],
    stale_write: bool,
    holder_refused: bool,
    holder_continued: bool,
    term_ended_early: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Tick,
    Switch,
    Grant,
    /// The model's first gateway finds the second server in recovery, before that server's first
    /// promotion.
    SeeStandby,
    /// The first gateway is replaced by a new process.
    Restart,
    Probe(usize),
    /// The first gateway sends a probe whose answer arrives at any later time.
    ProbeSlowly,
    /// The first gateway sends a probe that is never answered, or finds the server read-only.
    ProbeInVain,
    /// The answer to the first gateway's probe of this tick arrives.
    ReceiveAnswer(u8),
    Present(usize, u8),
    Admit(usize),
    Write(usize),
}

#[derive(Clone, Copy)]
struct Failback {
    ticks: u8,
    switchovers: u8,
    /// Whether the first gateway sends probes while an answer is in flight.
    overlaps: bool,
    bug: Option<Bug>,
}

fn time(tick: u8) -> Duration {
    TICK * u32::from(tick)
}

impl World {
    fn is_writable(&self, server: usize) -> bool {
        usize::from(self.switchovers % 2) == server
    }
}

impl Failback {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn saw_writable(self, world: &mut World, at: usize, asked: u8) {
        let newest_request = world.gateways[at].newest_request;
        let (continuity, now) = (&mut world.gateways[at].continuity, time(world.now));
        if self.has(Bug::SkipsHandoverWait) {
            continuity.saw_no_rival(now);
        }
        let asked = match self.bug {
            Some(Bug::CountsFromTheAnswer) => now,
            _ => time(asked.max(newest_request)),
        };
        continuity.saw_writable(asked, now);
    }

    /// Returns whether a token is above the term's horizon, or still granted.
    fn check(self, world: &mut World, at: usize, term: Term, token: u8) -> bool {
        let horizon = &mut world.gateways[at].horizon;
        let keeps = self.has(Bug::KeepsHorizonInNewTerm);
        let kept = horizon.filter(|(of, _)| *of == term || keeps);
        let trusts = self.has(Bug::TrustsMarksAtStart) && world.has_restarted && horizon.is_none();
        let drawn = if trusts { 0 } else { world.granted };
        let (_, horizon) = *horizon.insert(kept.unwrap_or((term, drawn)));
        token > horizon || token == world.granted
    }

    fn write(self, world: &mut World, at: usize) -> Option<()> {
        let gateway = world.gateways[at];
        let session = gateway.session.filter(|it| it.is_admitted)?;
        let term = gateway.continuity.term(time(world.now));
        let term = term.or(self.has(Bug::WritesWithoutTerm).then_some(session.term))?;
        let checked_in = match session.confirmed_in {
            Some(_) if self.has(Bug::TrustsLateConfirmation) => term,
            asked_in => asked_in.unwrap_or(session.term),
        };
        let is_new = checked_in != session.term;
        if term != checked_in && !self.has(Bug::SkipsOpenSessions) {
            let is_valid = self.check(world, at, term, session.token);
            if !is_valid || self.has(Bug::EndsAllSessionsInNewTerm) {
                world.holder_refused |= session.token == world.granted;
                world.gateways[at].session = None;
                return Some(());
            }
            world.gateways[at].session = Some(Session {
                term: Term::default(),
                confirmed_in: Some(term),
                ..session
            });
            return Some(());
        }
        world.gateways[at].session = Some(Session {
            term,
            confirmed_in: None,
            ..session
        });
        if world.is_writable(at) && world.marks[at] == session.token {
            world.stale_write |= session.token < world.admitted;
            world.holder_continued |= is_new && world.switchovers == 2;
        }
        Some(())
    }
}

impl Model for Failback {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World {
            now: START,
            ..World::default()
        };
        for tick in 0..=START {
            let continuity = &mut world.gateways[0].continuity;
            continuity.saw_writable(time(tick), time(tick));
        }
        // In the initial state, the model's first gateway has set its horizon before any token was
        // granted.
        let term = world.gateways[0].continuity.term(time(START));
        world.gateways[0].horizon = term.map(|term| (term, 0));
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        let probes = world.gateways[0].probes;
        let is_free = |at: usize| self.overlaps || world.gateways[at].probes == 0;
        let may_probe =
            world.switchovers == 0 && is_free(0) && probes.count_ones() < SLOW_PROBES_MAX;
        let global = [
            (world.now < START + self.ticks, Action::Tick),
            (world.switchovers < self.switchovers, Action::Switch),
            (world.granted < 2, Action::Grant),
            (world.switchovers == 0, Action::SeeStandby),
            (
                !world.has_restarted && world.switchovers == 2,
                Action::Restart,
            ),
            (may_probe, Action::ProbeSlowly),
            (
                self.has(Bug::CountsFromTheNewestRequest),
                Action::ProbeInVain,
            ),
        ];
        actions.extend(global.iter().filter(|it| it.0).map(|it| it.1));
        let in_flight = (START..=world.now).filter(|tick| probes & 1 << tick != 0);
        actions.extend(in_flight.map(Action::ReceiveAnswer));
        for at in 0..2 {
            if world.is_writable(at) && is_free(at) {
                actions.push(Action::Probe(at));
            }
            actions.extend((1..=world.granted).map(|token| Action::Present(at, token)));
            actions.extend([Action::Admit(at), Action::Write(at)]);
        }
    }

    fn next_state(&self, before: &World, action: Action) -> Option<World> {
        let (mut world, now) = (before.clone(), before.now);
        match action {
            Action::Tick => world.now += 1,
            Action::Switch => world.switchovers += 1,
            Action::Grant => world.granted += 1,
            Action::SeeStandby => world.gateways[0].continuity.saw_no_rival(time(now)),
            Action::Restart => {
                (world.gateways[0], world.has_restarted) = (Gateway::default(), true)
            }
            Action::Probe(at) => self.saw_writable(&mut world, at, now),
            Action::ProbeSlowly => world.gateways[0].probes |= 1 << now,
            Action::ProbeInVain => world.gateways[0].newest_request = now,
            Action::ReceiveAnswer(asked) => {
                world.gateways[0].probes &= !(1 << asked);
                let term = |world: &World| world.gateways[0].continuity.term(time(now));
                self.saw_writable(&mut world, 0, asked);
                world.term_ended_early |= term(before).is_some() && term(&world) != term(before);
            }
            Action::Present(at, token) => {
                let term = world.gateways[at].continuity.term(time(now))?;
                let is_valid = self.check(&mut world, at, term, token);
                world.holder_refused |= !is_valid && token == world.granted;
                world.gateways[at].session = is_valid.then_some(Session {
                    token,
                    term,
                    is_admitted: false,
                    confirmed_in: Some(term),
                });
            }
            Action::Admit(at) => {
                let session = world.gateways[at].session.as_mut()?;
                if session.is_admitted || !before.is_writable(at) || session.token < world.marks[at]
                {
                    return None;
                }
                session.is_admitted = true;
                world.marks[at] = session.token;
                world.admitted = world.admitted.max(session.token);
            }
            Action::Write(at) => self.write(&mut world, at)?,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Failback>> {
        vec![
            Property::always(NO_STALE_WRITE, |_, world: &World| !world.stale_write),
            Property::always(HOLDER_IS_SERVED, |_, world: &World| !world.holder_refused),
            Property::always(TERM_LASTS, |_, world: &World| !world.term_ended_early),
            Property::sometimes(HOLDER_CONTINUES, |_, world: &World| world.holder_continued),
        ]
    }
}

fn explore(ticks: u8, switchovers: u8, overlaps: bool, bug: Option<Bug>) -> impl Checker<Failback> {
    let model = Failback {
        ticks,
        switchovers,
        overlaps,
        bug,
    };
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures);
    checker.spawn_bfs().join()
}

#[test]
fn no_order_of_events_lets_a_stale_write_follow_a_rollback() {
    let checker = explore(5, 3, false, None);
    println!("{} distinct states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn overlapping_probes_let_no_stale_write_follow_a_rollback() {
    let checker = explore(4, 2, true, None);
    println!("{} distinct states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn each_planted_bug_breaks_a_rollback() {
    for (bug, property) in [
        (Bug::TrustsMarksAtStart, NO_STALE_WRITE),
        (Bug::KeepsHorizonInNewTerm, NO_STALE_WRITE),
        (Bug::SkipsOpenSessions, NO_STALE_WRITE),
        (Bug::WritesWithoutTerm, NO_STALE_WRITE),
        (Bug::CountsFromTheAnswer, NO_STALE_WRITE),
        (Bug::CountsFromTheNewestRequest, NO_STALE_WRITE),
        (Bug::SkipsHandoverWait, NO_STALE_WRITE),
        (Bug::TrustsLateConfirmation, NO_STALE_WRITE),
        (Bug::EndsAllSessionsInNewTerm, HOLDER_IS_SERVED),
    ] {
        let path = explore(4, 2, false, Some(bug)).discovery(property);
        let path = path.unwrap_or_else(|| panic!("{bug:?}: nothing breaks"));
        println!("{bug:?}: {:?}", path.into_actions());
    }
}
