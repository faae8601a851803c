//! The model instances in which gateways admit tickets in batches, or remove old marks.

use super::{
    BOUNDS, CRASH, CROSSED, RESTART, TWO, atomic, by_pass, instance, lagging, per_transaction,
};
use crate::faults::Fault;
use crate::instance::{Bounds, Instance};
use crate::rules::Rule;

/// Two clients want the first lock, and one wants the second.
const TWO_AND_ONE: &[&[usize]] = &[&[0], &[0], &[1]];

const SWEEP: Bounds = Bounds {
    sweeps: 1,
    returns: 1,
    writes: 1,
    ..BOUNDS
};

pub(super) fn sound() -> Vec<Instance> {
    let pairs = Bounds {
        grants: 3,
        writes: 1,
        ..BOUNDS
    };
    let twice = Bounds { sweeps: 2, ..SWEEP };
    vec![
        batched("batches: two locks", TWO_AND_ONE, pairs),
        by_pass(true, batched("batches: told", TWO_AND_ONE, pairs)),
        batched(
            "batches: a gateway crashes",
            TWO,
            Bounds { writes: 1, ..CRASH },
        ),
        by_pass(
            false,
            instance(
                "batches and a sweep",
                TWO,
                Bounds {
                    batches: 2,
                    ..SWEEP
                },
            ),
        ),
        changing_locks(),
        instance("two sweeps", TWO, twice),
        atomic("atomic: two sweeps", TWO, twice),
        per_transaction(true, "transaction tickets: a sweep", SWEEP),
    ]
}

pub(super) fn large() -> Vec<Instance> {
    let swept = |bounds| Bounds {
        sweeps: 1,
        batches: 1,
        returns: 1,
        writes: 1,
        ..bounds
    };
    vec![
        instance("a sweep, and a gateway crashes", TWO, swept(CRASH)),
        lagging(instance(
            "a sweep, and a replica takes over",
            TWO,
            swept(RESTART),
        )),
    ]
}

pub(super) fn broken() -> Vec<(Instance, &'static str)> {
    let stale = Fault::StaleEffect.property();
    let refused = Fault::ValidHolderRefused.property();
    let swept = |sweeps| instance("sweeps", TWO, Bounds { sweeps, ..SWEEP });
    let batches = |bounds| batched("batches", TWO, bounds);
    vec![
        (swept(1).without(&[Rule::SweepsRaiseTheHorizon]), stale),
        (swept(2).without(&[Rule::SweepsBeginAnEra]), stale),
        (
            swept(1).without(&[Rule::TheHorizonIsReadUnderTheLock]),
            stale,
        ),
        (
            by_pass(true, swept(1)).without(&[Rule::SweepsSpareHolders]),
            refused,
        ),
        (
            batches(SWEEP).without(&[Rule::BatchesRespectTheHorizon]),
            stale,
        ),
        (
            batches(BOUNDS).without(&[Rule::BatchesYieldToWriters]),
            stale,
        ),
        (
            batches(BOUNDS).without(&[Rule::BatchesNameNoLockTwice]),
            stale,
        ),
        (
            changing_locks().without(&[Rule::BrokenBatchLinksAreEnded]),
            refused,
        ),
    ]
}

/// Builds a model instance in which a session presents the tickets of two locks, one after the
/// other.
fn changing_locks() -> Instance {
    let bounds = Bounds {
        grants: 3,
        losses: 1,
        writes: 1,
        ..BOUNDS
    };
    Instance {
        alternates: true,
        ..batched("batches: a session changes its lock", CROSSED, bounds)
    }
}

/// Builds a model instance in which all clients use one gateway, so that their tickets can be
/// admitted in one call.
fn batched(name: &'static str, wants: &'static [&'static [usize]], bounds: Bounds) -> Instance {
    let bounds = Bounds {
        batches: 2,
        ..bounds
    };
    Instance {
        gateways: 1,
        ..instance(name, wants, bounds)
    }
}
