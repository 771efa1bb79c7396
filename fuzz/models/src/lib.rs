//! Exhaustive model checks of the distributed protocols, with [stateright](https://docs.rs/stateright).
//!
//! Each module checks every reachable state of a small configuration, and then checks that the same
//! search finds a deliberately seeded bug. Run them with `cargo test -p strandline-models`.
#![cfg(test)]

mod election;
mod founding;
mod in_sync;
mod paxos;
mod reconfiguration;
mod slot_move;

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

/// Checks that the properties of a model hold in every reachable state.
fn check<M>(model: M)
where
    M: Model + Copy + Debug + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().spawn_dfs().join();
    println!("{model:?}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

/// Checks that a model with a bug violates `property`, and prints the shortest way to do so.
fn check_violates<M>(model: M, property: &'static str)
where
    M: Model + Copy + Debug + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().finish_when(HasDiscoveries::AllOf([property].into()));
    let path = checker.spawn_bfs().join().discovery(property);
    let path = path.unwrap_or_else(|| panic!("the bug of {model:?} was not found"));
    println!("{model:?}: {:?}", path.into_actions());
}
