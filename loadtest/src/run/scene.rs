//! Workloads that do more than, or something other than, acquire-release cycles.

pub mod expiry;
pub mod fan_out;
pub mod holders;
pub mod route;
pub mod soak;
pub mod special;
pub mod table;
pub mod writes;

use std::time::{Duration, Instant};

use expiry::Expiry;
use fan_out::FanOut;
use soak::Soak;
use writes::Pens;

/// Timeout for all clients to become ready for the measurement.
pub const READY_WITHIN: Duration = Duration::from_secs(120);

/// Interval between polls of the clients' progress.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// The workload-specific state of a round.
pub enum Scene {
    Cycles,
    /// A workload in which every client writes through a gateway while it holds its lock.
    Writes(Pens),
    Soak(Soak),
    /// A workload in which many sessions die while other clients wait for their locks.
    Expiry(Expiry),
    /// A workload in which many clients watch one lock.
    FanOut(FanOut),
}

impl Scene {
    /// Waits until the measurement can begin. Returns false on timeout.
    pub async fn until_ready(&self) -> bool {
        let is_ready = || match self {
            Scene::Cycles | Scene::Writes(_) | Scene::Expiry(_) => true,
            Scene::Soak(soak) => soak.is_ready(),
            Scene::FanOut(fan_out) => fan_out.is_ready(),
        };
        let begun = Instant::now();
        while !is_ready() && begun.elapsed() < READY_WITHIN {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        is_ready()
    }
}
