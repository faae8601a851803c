//! Records the broken promises in a small model's state, and runs such a model.

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

/// The promises that a run has broken, in sorted order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Verdict(Vec<&'static str>);

impl Verdict {
    pub(crate) fn require(&mut self, property: &'static str, holds: bool) {
        if !holds && let Err(place) = self.0.binary_search(&property) {
            self.0.insert(place, property);
        }
    }

    pub(crate) fn holds(&self, property: &'static str) -> bool {
        !self.0.contains(&property)
    }
}

/// Builds the property that the `verdict` of the caller's `World` never names this promise.
macro_rules! always {
    ($name:ident) => {
        stateright::Property::always($name, |_, world: &World| world.verdict.holds($name))
    };
}
pub(crate) use always;

/// Explores every state, and asserts all properties.
pub(crate) fn assert_sound<M>(model: M)
where
    M: Model<Action: Clone + Debug + PartialEq> + Debug + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
{
    let checker = model.checker().spawn_bfs().join();
    let states = checker.unique_state_count();
    println!("{:?}: {states} distinct states", checker.model());
    checker.assert_properties();
}

/// Asserts that a run breaks the property, and prints that run.
pub(crate) fn assert_breaks<M>(model: M, property: &'static str)
where
    M: Model<Action: Clone + Debug + PartialEq> + Debug + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
{
    let is_broken = HasDiscoveries::AnyOf([property].into());
    let checker = model.checker().finish_when(is_broken).spawn_bfs().join();
    let (model, path) = (checker.model(), checker.discovery(property));
    let path = path.unwrap_or_else(|| panic!("{model:?} keeps the promise: {property}"));
    println!("{model:?}: {:?}", path.into_actions());
}
