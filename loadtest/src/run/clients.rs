//! The client loop: each client acquires and releases locks until it is stopped. In a closed loop
//! the next cycle starts at once; in an open loop, when a request is due.

use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::task::{JoinSet, LocalSet};

use super::choice::Choice;
use super::scene::Scene;
use super::workload::{Shared, acquire, release, schedule};
use crate::driver::{Driver, DriverError, Guard};
use crate::oracle::ClientIndex;

/// How long clients may take to finish their last cycle.
const FINISH_GRACE: Duration = Duration::from_secs(10);

/// Replaces [`FINISH_GRACE`] after an interrupt, when the user is waiting.
const INTERRUPTED_GRACE: Duration = Duration::from_secs(2);

/// Runs one client per driver concurrently with `conductor`, which decides when to start measuring
/// and when to stop ([`Shared::stop`]). Returns the conductor's result and the number of clients
/// that did not finish in time.
pub async fn run_clients<D: Driver + 'static, R>(
    drivers: Vec<D>,
    shared: &Rc<Shared>,
    scene: Rc<Scene>,
    conductor: impl Future<Output = R>,
) -> (R, usize) {
    let tasks = LocalSet::new();
    let mut clients = JoinSet::new();
    for (index, driver) in drivers.into_iter().enumerate() {
        let client = client(
            ClientIndex(index),
            driver,
            Rc::clone(shared),
            Rc::clone(&scene),
        );
        clients.spawn_local_on(client, &tasks);
    }
    let schedule = tasks.spawn_local(schedule(Rc::clone(shared)));
    tasks
        .run_until(async {
            let result = conductor.await;
            shared.stop();
            let finish = async { while clients.join_next().await.is_some() {} };
            let grace = match shared.is_interrupted() {
                true => INTERRUPTED_GRACE,
                false => FINISH_GRACE,
            };
            let _ = tokio::time::timeout(grace, finish).await;
            schedule.abort();
            (result, clients.len())
        })
        .await
}

async fn client<D: Driver>(client: ClientIndex, driver: D, shared: Rc<Shared>, scene: Rc<Scene>) {
    match &*scene {
        Scene::Soak(soak) => soak.hold(client, driver, &shared).await,
        Scene::Expiry(expiry) if client.0 >= shared.plan().workload.others() => {
            expiry.wait(client, driver, &shared).await;
        }
        Scene::FanOut(fan_out) if client.0 >= shared.plan().workload.others() => {
            fan_out.watch(driver, &shared).await;
        }
        Scene::FanOut(fan_out) => fan_out.change(client, driver, &shared).await,
        _ => cycles(client, driver, &shared, &scene).await,
    }
}

async fn cycles<D: Driver>(client: ClientIndex, mut driver: D, shared: &Shared, scene: &Scene) {
    while let Some(mut due) = shared.next_request().await {
        let (choice, think) = shared.next_choice(client);
        if !think.is_zero() {
            tokio::time::sleep(think).await;
            due = Instant::now();
        }
        let cycle = cycle(client, &mut driver, &choice, due, shared, scene);
        if let Err(trouble) = shared.track(cycle).await {
            shared.trouble(client, trouble).await;
        }
    }
    driver.close().await;
}

/// Acquires and releases locks once, for a request that was due at `due`.
async fn cycle<D: Driver>(
    client: ClientIndex,
    driver: &mut D,
    choice: &Choice,
    due: Instant,
    shared: &Shared,
    scene: &Scene,
) -> Result<(), DriverError> {
    shared.measure.borrow_mut().asks(client, due);
    let held = acquire(client, driver, choice, shared).await?;
    shared.measure.borrow_mut().granted(client, due, held.at);
    let done = hold(client, &held.guard, due, shared, scene).await;
    let answer = release(client, driver, held, choice, shared).await?;
    done?;
    answer.count(client, shared);
    Ok(())
}

/// Holds the lock and does the workload's work. Under contention it at least yields, so that other
/// clients see their grants; otherwise overlapping holders could never be detected.
async fn hold<G: Guard>(
    client: ClientIndex,
    guard: &G,
    due: Instant,
    shared: &Shared,
    scene: &Scene,
) -> Result<(), DriverError> {
    if let Scene::Writes(pens) = scene {
        pens.write(client, guard, shared).await?;
        shared.measure.borrow_mut().wrote(due, Instant::now());
    }
    if shared.plan().hold > Duration::ZERO {
        tokio::time::sleep(shared.plan().hold).await;
    } else if shared.plan().workload.is_contended() {
        tokio::task::yield_now().await;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
