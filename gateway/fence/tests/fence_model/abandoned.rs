//! A model of a MariaDB connection that a gateway abandons at a switchover, while its statement
//! runs. The other primary deletes its registration, and that may replicate back. A restart gives
//! the connection's number to a bystander, and on the other server a bystander always has it.
//!
//! The gateway also forgets a connection that a reading of the process list lacks. That reading may
//! be older than the connection, come from the other server, or hide other users' connections.

use stateright::{Model, Property};

use crate::verdict::{self, Verdict, always};

const NO_LATE_WRITE: &str = "the old statement never writes after a successor on its server";
const BYSTANDER_IS_SPARED: &str = "no other connection is killed";
const HANDS_OVER: &str = "a successor is admitted after the registration was lost";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    TrustsRegistrations,
    DoesNotWaitAfterKill,
    IgnoresRestarts,
    KillsOnAnyServer,
    ForgetsOnAnotherServer,
    ReadsAnyServer,
    TrustsPartialReading,
    ReadingOmitsKilled,
    AppliesReadingToLaterEntries,
}

/// The owner of the connection's number on the first server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Owner {
    #[default]
    NotConnected,
    Running,
    Killed,
    Nobody,
    Bystander,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    is_away: bool,
    owner: Owner,
    is_unregistered: bool,
    is_forgotten: bool,
    /// Whether a reading is in flight whose answer will make the gateway forget the connection.
    is_read_as_absent: bool,
    has_successor: bool,
    verdict: Verdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    ConnectAndAbandon,
    Read { sees_all: bool },
    ApplyReading,
    Switch,
    Replicate,
    Restart,
    Write,
    Exit,
    EndAbandoned,
    Admit,
}

#[derive(Debug)]
struct Abandoned(Option<Bug>);

impl Model for Abandoned {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend([true, false].map(|sees_all| Action::Read { sees_all }));
        if world.owner == Owner::NotConnected {
            return actions.push(Action::ConnectAndAbandon);
        }
        let lives = matches!(world.owner, Owner::Running | Owner::Killed);
        let gateway_admits = world.is_forgotten || self.0 == Some(Bug::TrustsRegistrations);
        let fence_admits = !world.is_away && (world.is_unregistered || !lives);
        let possible = [
            (true, Action::Switch),
            (true, Action::Restart),
            (world.is_read_as_absent, Action::ApplyReading),
            (world.is_away, Action::Replicate),
            (lives && !world.is_away, Action::Write),
            (lives, Action::Exit),
            (!world.is_forgotten, Action::EndAbandoned),
            (gateway_admits && fence_admits, Action::Admit),
        ];
        actions.extend(possible.iter().filter(|it| it.0).map(|it| it.1));
    }

    fn next_state(&self, before: &World, action: Action) -> Option<World> {
        let (mut world, has) = (before.clone(), |bug| self.0 == Some(bug));
        match (action, world.owner) {
            (Action::ConnectAndAbandon, _) => (world.owner, world.is_away) = (Owner::Running, true),
            (Action::Read { sees_all }, owner) => {
                world.is_read_as_absent = match owner {
                    Owner::NotConnected => has(Bug::AppliesReadingToLaterEntries),
                    _ if world.is_away => has(Bug::ReadsAnyServer),
                    _ if !sees_all => has(Bug::TrustsPartialReading),
                    Owner::Killed => has(Bug::ReadingOmitsKilled),
                    Owner::Running | Owner::Bystander => false,
                    Owner::Nobody => true,
                };
            }
            (Action::ApplyReading, _) => world.is_forgotten = true,
            (Action::Switch, _) => world.is_away = !world.is_away,
            (Action::Replicate, _) => world.is_unregistered = true,
            (Action::Restart, _) => world.owner = Owner::Bystander,
            (Action::Write, _) => world.verdict.require(NO_LATE_WRITE, !world.has_successor),
            (Action::Exit, _) => world.owner = Owner::Nobody,
            (Action::Admit, _) => world.has_successor = true,
            (Action::EndAbandoned, _) if world.is_away => {
                world
                    .verdict
                    .require(BYSTANDER_IS_SPARED, !has(Bug::KillsOnAnyServer));
                world.is_forgotten = has(Bug::ForgetsOnAnotherServer);
            }
            (Action::EndAbandoned, Owner::Running | Owner::Killed) => {
                (world.owner, world.is_forgotten) = (Owner::Killed, has(Bug::DoesNotWaitAfterKill));
            }
            (Action::EndAbandoned, owner) => {
                let kills = owner == Owner::Bystander && has(Bug::IgnoresRestarts);
                world.verdict.require(BYSTANDER_IS_SPARED, !kills);
                world.is_forgotten = true;
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Abandoned>> {
        vec![
            always!(NO_LATE_WRITE),
            always!(BYSTANDER_IS_SPARED),
            Property::sometimes(HANDS_OVER, |_, it: &World| {
                it.has_successor && it.is_unregistered
            }),
        ]
    }
}

#[test]
fn an_abandoned_connection_ends_before_its_successor_is_admitted() {
    verdict::assert_sound(Abandoned(None));
}

#[test]
fn each_planted_bug_lets_an_abandoned_connection_write_or_kills_another() {
    for (bug, property) in [
        (Bug::TrustsRegistrations, NO_LATE_WRITE),
        (Bug::DoesNotWaitAfterKill, NO_LATE_WRITE),
        (Bug::ForgetsOnAnotherServer, NO_LATE_WRITE),
        (Bug::ReadsAnyServer, NO_LATE_WRITE),
        (Bug::TrustsPartialReading, NO_LATE_WRITE),
        (Bug::ReadingOmitsKilled, NO_LATE_WRITE),
        (Bug::AppliesReadingToLaterEntries, NO_LATE_WRITE),
        (Bug::IgnoresRestarts, BYSTANDER_IS_SPARED),
        (Bug::KillsOnAnyServer, BYSTANDER_IS_SPARED),
    ] {
        verdict::assert_breaks(Abandoned(Some(bug)), property);
    }
}
