//! An instance of the model: the possible events and their bounds.

use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model};

use crate::database::Form;
use crate::faults::{Fault, LIVE};
use crate::rules::{Rule, Rules};

/// The number of times that each kind of event may still occur in the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Bounds {
    pub(crate) grants: u8,
    pub(crate) writes: u8,
    pub(crate) returns: u8,
    /// The number of connections that clients may open in addition to their first.
    pub(crate) connections: u8,
    pub(crate) hang_ups: u8,
    pub(crate) crashes: u8,
    /// The number of replies that may be lost on their way to a gateway.
    pub(crate) losses: u8,
    pub(crate) restarts: u8,
    pub(crate) floors: u8,
    pub(crate) rollbacks: u8,
    pub(crate) snapshots: u8,
    pub(crate) batches: u8,
    /// The number of eras that the cleanup of old marks may begin. Marks can be removed at any time
    /// after the first.
    pub(crate) sweeps: u8,
}

/// One configuration of the model, whose states the checker explores.
#[derive(Clone, Debug)]
pub(crate) struct Instance {
    pub(crate) name: &'static str,
    pub(crate) form: Form,
    pub(crate) gateways: u8,
    /// Gateways from this index on run in transaction mode, as in front of a pooler.
    pub(crate) passes_from: u8,
    /// Clients of gateways in transaction mode present tickets for one transaction.
    pub(crate) per_transaction: bool,
    /// For each client, the locks that it acquires together.
    pub(crate) wants: &'static [&'static [usize]],
    /// A client acquires its locks one per grant, in turn, rather than all together.
    pub(crate) alternates: bool,
    pub(crate) bounds: Bounds,
    /// Acknowledged commits survive a restart of the database. Otherwise a lagging replica may take
    /// over.
    pub(crate) synchronous: bool,
    /// At the start the server may have forgotten marks, and no gateway has begun an era.
    pub(crate) forgetful: bool,
    /// The gateways' own database connections break only while tickets are being released, never
    /// during an admission.
    pub(crate) spares_admissions: bool,
    /// Also checks in every state that the newest holder can still be admitted.
    pub(crate) lively: bool,
    pub(crate) rules: Rules,
}

/// The header of the table whose rows [`Instance::check`] prints.
pub(crate) const TABLE_HEAD: &str = "\
| instance | distinct states | generated | depth | seconds |
|---|---|---|---|---|";

/// The result of checking one configuration of the model.
pub(crate) struct Outcome {
    pub(crate) states: usize,
    /// The violated property, and the shortest path to the violation.
    pub(crate) broken: Option<(&'static str, Vec<String>)>,
}

impl Instance {
    pub(crate) fn without(mut self, rules: &'static [Rule]) -> Instance {
        self.rules = Rules { off: rules };
        self
    }

    /// Explores all states of the model, and stops at the first violated guarantee.
    pub(crate) fn check(self, threads: usize) -> Outcome {
        let (started, name) = (Instant::now(), self.name);
        let checker = self
            .checker()
            .threads(threads)
            .finish_when(HasDiscoveries::AnyFailures)
            .spawn_bfs()
            .join();
        println!(
            "| {name} | {} | {} | {} | {:.1} |",
            checker.unique_state_count(),
            checker.state_count(),
            checker.max_depth(),
            started.elapsed().as_secs_f64(),
        );
        let discoveries = checker.discoveries();
        let properties = Fault::ALL.into_iter().map(Fault::property).chain([LIVE]);
        let broken = properties.into_iter().find_map(|property| {
            let path = discoveries.get(property)?.clone();
            let steps = path.into_actions();
            let by_pass = steps.iter().map(|action| format!("{action:?}")).collect();
            Some((property, by_pass))
        });
        Outcome {
            states: checker.unique_state_count(),
            broken,
        }
    }
}
