//! Writes at full speed, for long enough that flushes and compactions decide the result.
//!
//! `store` measures an embedded store, and `server` a server or a cluster. A run takes minutes,
//! so each store runs once and has a result of its own, and there are no interleaved rounds.

mod cgroup;
pub mod child;
mod pairs;
pub(crate) mod server;
pub(crate) mod store;
mod timeline;

use crate::measure::tally::f64_of;

fn mib(bytes: u64) -> f64 {
    f64_of(bytes) / f64::from(1 << 20)
}

/// Formats the name of a store, and below it a line for each result that is known.
fn paragraph<const N: usize>(store: &str, results: [(&str, Option<String>); N]) -> String {
    let lines = results
        .into_iter()
        .filter_map(|(name, result)| Some(format!("\n  {name:<12} {}", result?)));
    store.to_owned() + &lines.collect::<String>()
}
