//! A model of a registration that is kept after its transaction, as in MariaDB and Redis.
//!
//! One pooled connection serves borrowers with and without tickets of one lock. Successors are
//! admitted through another gateway, of which the connection's gateway learns nothing. The check of
//! a kept registration and the arrival of its answer are separate steps.

use stateright::{Model, Property};

use crate::verdict::{self, Verdict, always};

const NO_STALE_WRITE: &str = "no write takes effect after a higher token was admitted";
const NO_WRITE_WITHOUT_TICKET: &str = "no borrower writes without a ticket";
const STALE_IS_REFUSED: &str = "a ticket that an admission would refuse is refused when presented";
const HOLDER_IS_SERVED: &str = "the current holder is never refused";
const BORROWER_IS_SPARED: &str = "no connection is ended for a registration that is only kept";
const IS_REUSED: &str = "a kept registration serves a second transaction";

const TOKENS_MAX: u8 = 3;

/// A deliberate bug, which the model checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    ServesTheNextBorrower,
    ForwardsAfterAFailedRelease,
    ServesAnotherTicket,
    ReusesWithoutCheck,
    /// Misses a successor that has raised the mark, and still waits for older writers.
    IgnoresTheMark,
    IgnoresTheEra,
    IgnoresALostRegistration,
    SuccessorSkipsKeptRegistrations,
    EndsIdleConnections,
    ReadsBeforeTheRelease,
}

/// The connection's state in its gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Unregistered,
    Kept(u8),
    Checking(Presentation),
    /// The check has succeeded, and its answer is in flight.
    Confirmed(Presentation),
    Admitting(Presentation),
    Fenced(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Presentation {
    token: u8,
    /// Whether an admission would have refused the token at the time of the presentation.
    was_stale: bool,
}

/// The locks of the connection's open transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Locks {
    #[default]
    None,
    Rows,
    /// The transaction has written, and so has locked its registration too.
    Registration,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    granted: u8,
    admitted: u8,
    mark: u8,
    /// Whether the mark is from an earlier era, so that the lock service must confirm a ticket.
    is_mark_old: bool,
    registration: Option<u8>,
    is_revoked: bool,
    phase: Phase,
    locks: Locks,
    has_reused: bool,
    verdict: Verdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Grant,
    /// A successor raises the mark through another gateway.
    RaiseMark,
    /// The successor revokes lower registrations, which completes its admission.
    Revoke,
    /// The successor ends older holders that may block it.
    ClearWay,
    Sweep,
    /// The fence loses its marks and begins an era, while the connection stays open.
    LoseMarks,
    Present(u8),
    /// The presentation in progress takes its next step.
    Continue,
    Release,
    FailToRelease,
    Read,
    Write,
    Commit,
}

impl World {
    fn refuses(&self, token: u8) -> bool {
        token < self.mark || self.is_mark_old && token != self.granted
    }

    fn accept(&mut self, presentation: Presentation) {
        self.verdict
            .require(STALE_IS_REFUSED, !presentation.was_stale);
        self.phase = Phase::Fenced(presentation.token);
    }

    fn unregister(&mut self) {
        (self.phase, self.registration, self.is_revoked) = (Phase::Unregistered, None, false);
    }

    fn admit(&mut self, presentation: Presentation) {
        let token = presentation.token;
        self.unregister();
        if self.refuses(token) {
            return self
                .verdict
                .require(HOLDER_IS_SERVED, token != self.granted);
        }
        (self.mark, self.is_mark_old, self.registration) = (token, false, Some(token));
        self.admitted = self.admitted.max(token);
        self.accept(presentation);
    }

    fn write(&mut self) {
        if let Some(token) = self.registration.filter(|_| !self.is_revoked) {
            self.locks = Locks::Registration;
            self.verdict.require(NO_STALE_WRITE, token >= self.admitted);
            self.verdict
                .require(NO_WRITE_WITHOUT_TICKET, self.phase == Phase::Fenced(token));
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Kept(Option<Bug>);

impl Kept {
    fn has(self, bug: Bug) -> bool {
        self.0 == Some(bug)
    }

    fn present(self, world: &mut World, token: u8) {
        let was_stale = world.refuses(token);
        let presentation = Presentation { token, was_stale };
        world.phase = match world.phase {
            Phase::Kept(kept) if kept == token || self.has(Bug::ServesAnotherTicket) => {
                Phase::Checking(presentation)
            }
            _ => Phase::Admitting(presentation),
        };
    }

    fn check(self, world: &mut World, presentation: Presentation) {
        let token = world.registration.unwrap_or(presentation.token);
        let is_registered = world.registration.is_some() && !world.is_revoked;
        let is_current = (is_registered || self.has(Bug::IgnoresALostRegistration))
            && (world.mark == token || self.has(Bug::IgnoresTheMark))
            && (!world.is_mark_old || self.has(Bug::IgnoresTheEra));
        world.phase = Phase::Admitting(presentation);
        if is_current || self.has(Bug::ReusesWithoutCheck) {
            world
                .verdict
                .require(HOLDER_IS_SERVED, is_registered || token != world.granted);
            world.phase = Phase::Confirmed(presentation);
        }
    }
}

impl Model for Kept {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        let is_kept = matches!(world.phase, Phase::Kept(_));
        let forwards = matches!(world.phase, Phase::Unregistered | Phase::Fenced(_));
        let forwards_with = |bug| forwards || is_kept && self.has(bug);
        let is_writing = world.locks == Locks::Registration;
        let is_older = world.registration.is_some_and(|token| token < world.mark);
        let may_block = world.locks != Locks::None || self.has(Bug::EndsIdleConnections);
        let all = [
            (world.granted < TOKENS_MAX, Action::Grant),
            (true, Action::RaiseMark),
            (!is_writing, Action::Revoke),
            (is_older && may_block, Action::ClearWay),
            (true, Action::Sweep),
            (!is_writing, Action::LoseMarks),
            (true, Action::Continue),
            (is_kept, Action::Release),
            (is_kept, Action::FailToRelease),
            (forwards_with(Bug::ReadsBeforeTheRelease), Action::Read),
            (forwards_with(Bug::ServesTheNextBorrower), Action::Write),
            (forwards, Action::Commit),
        ];
        actions.extend(all.iter().filter(|it| it.0).map(|it| it.1));
        if (is_kept || forwards) && world.locks == Locks::None {
            actions.extend((1..=world.granted).map(Action::Present));
        }
    }

    fn next_state(&self, before: &World, action: Action) -> Option<World> {
        let mut world = before.clone();
        let is_kept = matches!(world.phase, Phase::Kept(_));
        match (action, world.phase) {
            (Action::Grant, _) => world.granted += 1,
            (Action::RaiseMark, _) => (world.mark, world.is_mark_old) = (world.granted, false),
            (Action::Revoke, _) => {
                let is_checked = matches!(world.phase, Phase::Confirmed(_));
                let skips =
                    (is_kept || is_checked) && self.has(Bug::SuccessorSkipsKeptRegistrations);
                world.is_revoked |= !skips && world.registration.is_some_and(|it| it < world.mark);
                world.admitted = world.admitted.max(world.mark);
            }
            (Action::ClearWay, phase) => {
                world
                    .verdict
                    .require(BORROWER_IS_SPARED, matches!(phase, Phase::Fenced(_)));
                world.unregister();
                world.locks = Locks::None;
            }
            (Action::Sweep, _) => world.is_mark_old = true,
            (Action::LoseMarks, _) => {
                (world.mark, world.is_mark_old, world.registration) = (0, true, None);
            }
            (Action::Present(token), _) => self.present(&mut world, token),
            (Action::Continue, Phase::Checking(it)) => self.check(&mut world, it),
            (Action::Continue, Phase::Admitting(it)) => world.admit(it),
            (Action::Continue, Phase::Confirmed(it)) => {
                world.has_reused = true;
                world.accept(it);
            }
            (Action::Release, _) => world.unregister(),
            (Action::FailToRelease, _) if self.has(Bug::ForwardsAfterAFailedRelease) => {
                world.phase = Phase::Unregistered;
            }
            (Action::Continue | Action::FailToRelease, _) => return None,
            (Action::Read, _) => world.locks = world.locks.max(Locks::Rows),
            (Action::Write, _) => world.write(),
            (Action::Commit, Phase::Fenced(token)) => {
                (world.phase, world.locks) = (Phase::Kept(token), Locks::None);
            }
            (Action::Commit, _) => world.locks = Locks::None,
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Kept>> {
        vec![
            always!(NO_STALE_WRITE),
            always!(NO_WRITE_WITHOUT_TICKET),
            always!(STALE_IS_REFUSED),
            always!(HOLDER_IS_SERVED),
            always!(BORROWER_IS_SPARED),
            Property::sometimes(IS_REUSED, |_, world: &World| world.has_reused),
        ]
    }
}

#[test]
fn a_kept_registration_serves_only_its_current_ticket() {
    verdict::assert_sound(Kept(None));
}

#[test]
fn each_planted_bug_breaks_a_kept_registration() {
    for (bug, property) in [
        (Bug::ServesTheNextBorrower, NO_WRITE_WITHOUT_TICKET),
        (Bug::ForwardsAfterAFailedRelease, NO_WRITE_WITHOUT_TICKET),
        (Bug::ServesAnotherTicket, STALE_IS_REFUSED),
        (Bug::ReusesWithoutCheck, STALE_IS_REFUSED),
        (Bug::IgnoresTheMark, STALE_IS_REFUSED),
        (Bug::IgnoresTheEra, STALE_IS_REFUSED),
        (Bug::IgnoresALostRegistration, HOLDER_IS_SERVED),
        (Bug::SuccessorSkipsKeptRegistrations, NO_STALE_WRITE),
        (Bug::EndsIdleConnections, BORROWER_IS_SPARED),
        (Bug::ReadsBeforeTheRelease, BORROWER_IS_SPARED),
    ] {
        verdict::assert_breaks(Kept(Some(bug)), property);
    }
}
