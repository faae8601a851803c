//! The model instances in which gateways forward remembered passes.

use super::{BOUNDS, lagging, per_transaction};
use crate::faults::Fault;
use crate::instance::{Bounds, Instance};
use crate::rules::Rule;

const RESTART: Bounds = Bounds {
    restarts: 1,
    connections: 1,
    writes: 1,
    ..BOUNDS
};

const SWEEP: Bounds = Bounds {
    sweeps: 1,
    returns: 1,
    writes: 1,
    ..BOUNDS
};

pub(super) fn sound() -> Vec<Instance> {
    vec![
        remembering("remembered passes: two holders", BOUNDS),
        remembering("remembered passes: a new era", RESTART),
        lagging(remembering("remembered passes: a failover", RESTART)),
        remembering("remembered passes: a sweep", SWEEP),
    ]
}

pub(super) fn broken() -> Vec<(Instance, &'static str)> {
    let accepted = Fault::StaleAccepted.property();
    let refused = Fault::ValidHolderRefused.property();
    let trusting = |it: Instance| it.without(&[Rule::RememberedPassesAreConfirmed]);
    // With one grant, no newer holder can be the cause of the fault.
    let alone = |name, bounds| {
        remembering(
            name,
            Bounds {
                grants: 1,
                ..bounds
            },
        )
    };
    vec![
        (trusting(remembering("a newer holder", BOUNDS)), accepted),
        (trusting(alone("a sweep", SWEEP)), accepted),
        (trusting(alone("a new era", RESTART)), refused),
        (trusting(lagging(alone("a failover", RESTART))), refused),
        (
            alone("a new era", RESTART).without(&[Rule::WrongGuessesAreRolledBack]),
            refused,
        ),
    ]
}

/// Builds an instance in which only a presentation with a remembered pass takes a snapshot.
fn remembering(name: &'static str, bounds: Bounds) -> Instance {
    let mut instance = per_transaction(true, name, bounds);
    (instance.bounds.guesses, instance.bounds.snapshots) = (1, 0);
    instance
}
