//! Runs the installed fence's own SQL on a real server, in all schedules with at most one
//! preemption.
//!
//! Each call of the fence is one transaction, so reordering whole calls cannot show a race inside
//! them. These tests rewrite the routines of a private server to pause between their statements
//! (`pauses`). An old holder's login, its successor's and a sweep (`actors`) then advance one pause
//! at a time (`scheduler`), in each order that `search` lists. `TESTING.md` has the limits.

mod actors;
mod dialect;
mod mariadb;
mod pauses;
mod postgres;
mod scheduler;
mod search;

use std::collections::BTreeSet;

use gateway_fixtures::in_time;

use self::actors::{Fault, Marks, Scene, Seen};
use self::dialect::{Dialect, Link, Mistake};
use self::search::Search;

const SINGLE: Scene = Scene {
    marks: Marks::Trusted,
    is_batched: false,
    old_binds: true,
    old_releases: false,
    has_sweep: true,
};
const BATCHED: Scene = Scene {
    is_batched: true,
    old_releases: true,
    ..SINGLE
};
const DOUBTED: Scene = Scene {
    marks: Marks::Doubted,
    old_releases: true,
    ..SINGLE
};
const LOST: Scene = Scene {
    marks: Marks::Lost,
    ..BATCHED.without_sweep()
};
const UNBOUND: Scene = Scene {
    old_binds: false,
    ..SINGLE.without_sweep()
};
const UNBOUND_BATCHED: Scene = Scene {
    is_batched: true,
    ..UNBOUND
};

#[tokio::test]
async fn stale_write_needs_a_planted_mistake_in_postgresql() {
    Box::pin(check::<postgres::Postgres>()).await;
}

#[tokio::test]
async fn stale_write_needs_a_planted_mistake_mariadb_only() {
    Box::pin(check::<mariadb::Mariadb>()).await;
}

async fn check<D: Dialect>() {
    let database = Box::pin(D::start()).await;
    let (routines, tables) = (database.routines().await, database.tables().await);
    let define = async |name: &str, source: &str| {
        let source = pauses::insert(name, source, &tables, D::PAUSE);
        database.control().ask(&D::without_timing(&source)).await;
    };
    for (name, source) in &routines {
        define(name, source).await;
    }
    let mut gateways = Vec::new();
    for _ in actors::NAMES {
        gateways.push(database.gateway().await);
    }

    let mut seen = BTreeSet::new();
    for scene in [SINGLE, BATCHED, DOUBTED, LOST, UNBOUND, UNBOUND_BATCHED] {
        seen.extend(assert_safe(&database, &gateways, scene).await);
    }
    assert_eq!(seen, Seen::ALL.into(), "the search has missed a situation");

    let mut missed = Vec::new();
    for mistake in D::MISTAKES {
        let source = &routines[mistake.routine];
        define(mistake.routine, &mistake.plant(source)).await;
        if !finds(&database, &gateways, mistake).await {
            missed.push(mistake);
        }
        define(mistake.routine, source).await;
    }
    assert!(missed.is_empty(), "no stale write with {missed:#?}");
}

/// Runs all schedules of a scene, and returns the situations that they have reached.
async fn assert_safe(database: &impl Dialect, gateways: &[Link], scene: Scene) -> BTreeSet<Seen> {
    let (mut search, mut seen) = (Search::new(), BTreeSet::new());
    let (mut count, mut steps, mut races) = (0, 0, 0);
    while let Some(mut schedule) = search.take() {
        match in_time(actors::run(database, gateways, scene, &mut schedule)).await {
            Ok(reached) => seen.extend(reached),
            Err(fault) => panic!("{fault} in {scene:?}, after these steps:\n{schedule}"),
        }
        count += 1;
        match schedule.has_race() {
            true => races += 1,
            false => steps += schedule.len(),
        }
        search.branch_from(schedule);
    }
    println!("{scene:?}: {count} schedules; {races} with a race, the others with {steps} steps");
    // With fewer schedules, the routines have lost many of their pauses. An old holder that does
    // not bind needs no eviction, which saves many.
    let least = match (scene.has_sweep, scene.old_binds) {
        (true, _) => 200,
        (false, true) => 50,
        (false, false) => 15,
    };
    assert!(count >= least, "{scene:?}: {count} schedules");
    let in_each = BTreeSet::from([Seen::OldWrote, Seen::OldRefused, Seen::OldKilled]);
    assert!(seen.is_superset(&in_each), "{scene:?}: only {seen:?}");
    seen
}

/// Whether a repeatable schedule leads to a stale write. Other faults do not count, because SQL
/// that is merely broken causes them too.
async fn finds(database: &impl Dialect, gateways: &[Link], mistake: &Mistake) -> bool {
    let (mut search, mut count) = (Search::new(), 0);
    while let Some(mut schedule) = search.take() {
        let run = actors::run(database, gateways, mistake.scene, &mut schedule);
        count += 1;
        if in_time(run).await == Err(Fault::StaleWrite) && !schedule.has_race() {
            let Mistake { routine, right, .. } = mistake;
            println!("{routine} without `{right}`: a stale write in schedule {count}");
            return true;
        }
        search.branch_from(schedule);
    }
    false
}
