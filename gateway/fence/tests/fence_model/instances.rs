//! The configurations of the model that the ordinary test run checks, and those that must fail when
//! a safety rule is disabled.

use crate::database::Form;
use crate::faults::Fault;
use crate::instance::{Bounds, Instance};
use crate::rules::{Rule, Rules};

mod batches_and_sweeps;

const BOUNDS: Bounds = Bounds {
    grants: 2,
    writes: 2,
    returns: 0,
    connections: 0,
    hang_ups: 0,
    crashes: 0,
    losses: 0,
    restarts: 0,
    floors: 0,
    rollbacks: 0,
    snapshots: 0,
    batches: 0,
    sweeps: 0,
};

const CRASH: Bounds = Bounds {
    crashes: 1,
    connections: 1,
    losses: 1,
    ..BOUNDS
};

const RESTART: Bounds = Bounds {
    restarts: 1,
    connections: 2,
    losses: 1,
    ..BOUNDS
};

const TWO: &[&[usize]] = &[&[0], &[0]];
const THREE: &[&[usize]] = &[&[0], &[0], &[0]];
/// One client wants both locks, the other only the first.
const CROSSED: &[&[usize]] = &[&[0, 1], &[0]];

fn instance(name: &'static str, wants: &'static [&'static [usize]], bounds: Bounds) -> Instance {
    Instance {
        name,
        form: Form::Rows,
        gateways: 2,
        passes_from: u8::MAX,
        per_transaction: false,
        wants,
        alternates: false,
        bounds,
        synchronous: true,
        forgetful: false,
        spares_admissions: false,
        lively: true,
        rules: Rules::default(),
    }
}

fn atomic(name: &'static str, wants: &'static [&'static [usize]], bounds: Bounds) -> Instance {
    Instance {
        form: Form::Atomic,
        ..instance(name, wants, bounds)
    }
}

/// Puts every gateway of a model instance, or only the second, into transaction mode.
fn by_pass(every: bool, instance: Instance) -> Instance {
    Instance {
        passes_from: u8::from(!every),
        ..instance
    }
}

/// Builds a model instance in which every client, or only the second, presents tickets that last
/// one transaction.
fn per_transaction(every: bool, name: &'static str, bounds: Bounds) -> Instance {
    let bounds = Bounds {
        rollbacks: 1,
        snapshots: 1,
        ..bounds
    };
    Instance {
        per_transaction: true,
        ..by_pass(every, instance(name, TWO, bounds))
    }
}

fn lagging(instance: Instance) -> Instance {
    Instance {
        synchronous: false,
        ..instance
    }
}

pub(crate) fn sound() -> Vec<Instance> {
    let mut instances = vec![
        instance(
            "two holders",
            TWO,
            Bounds {
                writes: 4,
                ..BOUNDS
            },
        ),
        instance("two holders, a gateway crashes", TWO, CRASH),
        three("three holders and gateways", 0),
        instance("the server restarts", TWO, RESTART),
        lagging(instance("a replica that lags takes over", TWO, RESTART)),
        instance(
            "tickets are given back",
            TWO,
            Bounds {
                returns: 1,
                ..CRASH
            },
        ),
        instance(
            "a connection ends and begins",
            TWO,
            Bounds {
                hang_ups: 1,
                connections: 2,
                ..BOUNDS
            },
        ),
        by_pass(
            true,
            instance(
                "told: the floor is raised once",
                TWO,
                Bounds {
                    floors: 1,
                    ..BOUNDS
                },
            ),
        ),
        instance(
            "two locks",
            CROSSED,
            Bounds {
                grants: 3,
                ..BOUNDS
            },
        ),
        by_pass(true, instance("told: a gateway crashes", TWO, CRASH)),
        by_pass(true, instance("told: the server restarts", TWO, RESTART)),
        by_pass(
            true,
            instance(
                "told: two locks",
                CROSSED,
                Bounds {
                    grants: 3,
                    ..BOUNDS
                },
            ),
        ),
        by_pass(
            false,
            instance(
                "both modes: two locks",
                CROSSED,
                Bounds {
                    grants: 3,
                    ..BOUNDS
                },
            ),
        ),
        by_pass(false, three("both modes: three holders and gateways", 0)),
        per_transaction(true, "transaction tickets: a gateway crashes", CRASH),
        per_transaction(false, "transaction and session tickets", BOUNDS),
        atomic("atomic: two holders", TWO, CRASH),
        atomic("atomic: the server restarts", TWO, RESTART),
        lagging(atomic(
            "atomic: a replica that lags takes over",
            TWO,
            RESTART,
        )),
        atomic("atomic: two locks", CROSSED, Bounds { grants: 3, ..CRASH }),
    ];
    instances.extend(batches_and_sweeps::sound());
    instances
}

/// Returns the model instances that the ordinary test run skips, because they take minutes or
/// differ little from its own.
pub(crate) fn large() -> Vec<Instance> {
    let lags = "told: a replica that lags takes over";
    let floor = Bounds {
        returns: 1,
        floors: 1,
        ..CRASH
    };
    let mut instances = vec![
        three("three holders and gateways, one crashes", 1),
        per_transaction(true, "transaction tickets: the server restarts", RESTART),
        instance(
            "a second grant on the same connection",
            TWO,
            Bounds { grants: 3, ..CRASH },
        ),
        instance("the floor is raised", TWO, floor),
        by_pass(true, instance("told: the floor is raised", TWO, floor)),
        by_pass(
            false,
            instance(
                "both modes: a second grant on the same connection",
                TWO,
                Bounds { grants: 3, ..CRASH },
            ),
        ),
        instance(
            "connections end and begin",
            TWO,
            Bounds {
                hang_ups: 2,
                connections: 2,
                ..BOUNDS
            },
        ),
        by_pass(true, lagging(instance(lags, TWO, RESTART))),
        by_pass(
            false,
            instance("both modes: the server restarts", TWO, RESTART),
        ),
    ];
    instances.extend(batches_and_sweeps::large());
    instances
}

fn three(name: &'static str, crashes: u8) -> Instance {
    let bounds = Bounds {
        grants: 3,
        crashes,
        connections: crashes,
        ..BOUNDS
    };
    Instance {
        gateways: 3,
        ..instance(name, THREE, bounds)
    }
}

pub(crate) fn broken() -> Vec<(Instance, &'static str)> {
    let stale = Fault::StaleEffect.property();
    let refused = Fault::ValidHolderRefused.property();
    let behind = Fault::EffectBehindRead.property();
    let two = || instance("two holders", TWO, BOUNDS);
    let again = || {
        instance(
            "granted again",
            TWO,
            Bounds {
                grants: 3,
                ..BOUNDS
            },
        )
    };
    let broken_links = Bounds {
        grants: 3,
        losses: 1,
        returns: 1,
        ..BOUNDS
    };
    let restart = || {
        lagging(instance(
            "a replica that lags",
            TWO,
            Bounds {
                restarts: 1,
                connections: 2,
                writes: 1,
                ..BOUNDS
            },
        ))
    };
    let holders = |bounds| instance("two holders", TWO, bounds);
    let by_pass = || by_pass(true, instance("told: two holders", TWO, BOUNDS));
    let local = || Instance {
        lively: false,
        ..per_transaction(true, "transaction tickets", BOUNDS)
    };
    let missed = Fault::MissedWrite.property();
    let mut instances = vec![
        (local().without(&[Rule::AdmissionsCommitApart]), stale),
        (
            local().without(&[Rule::PassesAreReadFromTheSnapshot]),
            missed,
        ),
        (by_pass().without(&[Rule::WritesLockTheirRows]), stale),
        (by_pass().without(&[Rule::AdvanceWaitsForWriters]), stale),
        (by_pass().without(&[Rule::AdvanceTakesRights]), stale),
        (by_pass().without(&[Rule::LowerTokensAreStale]), stale),
        (two().without(&[Rule::WritesLockTheirRows]), stale),
        (two().without(&[Rule::AdvanceWaitsForWriters]), stale),
        (two().without(&[Rule::AdvanceTakesRights]), stale),
        (two().without(&[Rule::LowerTokensAreStale]), stale),
        (
            instance("two locks", CROSSED, BOUNDS).without(&[Rule::WhatIsStaleIsStaleAsAWhole]),
            stale,
        ),
        (again().without(&[Rule::PresentedWhenIdle]), stale),
        (two().without(&[Rule::HeldUntilAdmitted]), behind),
        (
            holders(broken_links).without(&[Rule::BrokenLinksAreEnded]),
            refused,
        ),
        (released().without(SECOND_LINE_RELEASING), refused),
        (restart().without(&[Rule::EraEndsWithTheServer]), stale),
        (
            Instance {
                forgetful: true,
                ..restart()
            }
            .without(&[Rule::AnswersAreOfTheEra]),
            stale,
        ),
        (restart().without(&[Rule::TheCellIsAskedAfterwards]), stale),
        (
            holders(Bounds {
                floors: 1,
                returns: 1,
                ..BOUNDS
            })
            .without(&[Rule::MarksAreRemovedBelowTheFloor]),
            stale,
        ),
    ];
    instances.extend(batches_and_sweeps::broken());
    instances
}

const SECOND_LINE_RELEASING: &[Rule] = &[
    Rule::BrokenLinksAreEnded,
    Rule::GivingBackNamesTheRegistration,
];

/// Returns model instances that stay safe without one safety rule, because another rule prevents
/// the same fault.
pub(crate) fn second_lines() -> Vec<Instance> {
    vec![
        released().without(&[Rule::GivingBackNamesTheRegistration]),
        released().without(&[Rule::BrokenLinksAreEnded]),
        instance(
            "granted again",
            TWO,
            Bounds {
                grants: 3,
                ..BOUNDS
            },
        )
        .without(&[Rule::OnlyTheClosedAreEvicted]),
    ]
}

fn released() -> Instance {
    Instance {
        spares_admissions: true,
        ..instance(
            "tickets are given back over connections that break",
            TWO,
            Bounds {
                grants: 3,
                losses: 1,
                returns: 1,
                ..BOUNDS
            },
        )
    }
}
