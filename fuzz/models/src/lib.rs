//! Exhaustive model checks of the distributed protocols, with [stateright](https://docs.rs/stateright).
//!
//! This crate has the checks that the models share. The models are in `tests/protocols/`, except
//! that of slot moves, which is `server/simulator/tests/slot_move.rs`.

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

/// Checks that the properties of a model hold in every reachable state.
pub fn check<M>(model: M)
where
    M: Model + Copy + Debug + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().spawn_dfs().join();
    println!("{model:?}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

/// Checks that a model with a bug violates `property`, and prints the shortest way to do so. The
/// search stops at the first violations, because a later one could be a mere consequence of those.
pub fn check_violates<M>(model: M, property: &'static str)
where
    M: Model + Copy + Debug + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    find_violation(model, property, HasDiscoveries::AnyFailures);
}

/// Searches until `until` holds, and checks that `property` has been violated by then.
pub fn find_violation<M>(model: M, property: &'static str, until: HasDiscoveries)
where
    M: Model + Copy + Debug + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().finish_when(until).spawn_bfs().join();
    let path = checker.discovery(property).unwrap_or_else(|| {
        let found: Vec<_> = checker.discoveries().into_keys().collect();
        panic!("{model:?} does not violate {property:?}; the search found {found:?}")
    });
    println!("{model:?}: {:?}", path.into_actions());
}
