//! Keeps the list of the hosts that may be the primary. A failover manager that names them is asked
//! in the background, and is not followed back to a configuration that it has superseded.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Hosts, Topology};
use crate::net::tasks::SpawnBoxed as _;
use crate::net::upstream::CallError;

/// The list of hosts that is in use. It is shared, so that a reload can start from it.
#[derive(Clone, Default)]
pub(crate) struct Listed(Arc<Mutex<Option<Hosts>>>);

impl Listed {
    /// Returns a copy that does not follow later changes.
    pub(crate) fn detached(&self) -> Listed {
        Listed(Arc::new(Mutex::new(self.hosts().clone())))
    }

    fn hosts(&self) -> MutexGuard<'_, Option<Hosts>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
pub(super) struct Listing {
    pub(super) listed: Listed,
    /// The request in flight, if any.
    asking: JoinSet<Result<Hosts, CallError>>,
    /// Whether the last answer was a superseded one.
    is_behind: bool,
}

impl Listing {
    /// Asks for the hosts, and returns the newest list. An answer that takes longer than `patience`
    /// is used by a later call. `is_primary_gone` tells whether the last probes found no primary.
    ///
    /// # Errors
    /// [`CallError`], only if there has never been an answer.
    pub(super) async fn hosts(
        &mut self,
        topology: &Arc<dyn Topology>,
        patience: Duration,
        is_primary_gone: bool,
    ) -> Result<Hosts, CallError> {
        if self.asking.is_empty() {
            let topology = Arc::clone(topology);
            self.asking
                .spawn_boxed(async move { topology.hosts().await });
        }
        let answer = match timeout(patience, self.asking.join_next()).await {
            Ok(Some(Ok(answer))) => answer,
            _ => Err(CallError::Timeout),
        };
        let mut listed = self.listed.hosts();
        let hosts = match (answer, listed.clone()) {
            (answer, None) => answer?,
            (Ok(answer), Some(known)) if !is_superseded(&answer, &known, is_primary_gone) => {
                self.is_behind = false;
                answer
            }
            (answer, Some(known)) => {
                if answer.is_ok() && !std::mem::replace(&mut self.is_behind, true) {
                    tracing::warn!(
                        "the Sentinels that answer have an older configuration than the gateway \
                         has seen, so the gateway ignores them and keeps its current primary; \
                         check that all Sentinels are running and reach each other"
                    );
                }
                Hosts {
                    is_failing_over: answer.is_ok_and(|answer| answer.is_failing_over),
                    ..known
                }
            }
        };
        Ok(listed.insert(hosts).clone())
    }
}

/// Whether an answer is older than the known list, and must be ignored.
///
/// Epochs start again when the Sentinels are set up anew. So a majority of them is believed despite
/// a lower epoch if it names the same primary, or if the known primary no longer accepts writes.
fn is_superseded(answer: &Hosts, known: &Hosts, is_primary_gone: bool) -> bool {
    let (Some(epoch), Some(newest)) = (answer.epoch, known.epoch) else {
        return false;
    };
    let is_reset = epoch.is_of_majority && (answer.all == known.all || is_primary_gone);
    epoch.number < newest.number && !is_reset
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Endpoint;
    use crate::net::topology::Epoch;

    fn view(primary: &str, number: u64, is_of_majority: bool) -> Hosts {
        Hosts {
            epoch: Some(Epoch {
                number,
                is_of_majority,
            }),
            ..vec![Endpoint::new(primary, 1)].into()
        }
    }

    #[test]
    fn a_lower_epoch_counts_only_if_the_sentinels_were_reset() {
        let known = view("new", 5, true);
        for (answer, is_primary_gone, is_ignored) in [
            (view("old", 4, false), false, true),
            (view("old", 4, false), true, true),
            (view("old", 4, true), false, true),
            (view("new", 0, false), false, true),
            (view("new", 0, true), false, false),
            (view("other", 0, true), true, false),
            (view("other", 6, false), false, false),
        ] {
            let found = is_superseded(&answer, &known, is_primary_gone);
            assert_eq!(found, is_ignored, "{answer:?}, {is_primary_gone}");
        }
    }
}
