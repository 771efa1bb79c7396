//! Tests that run unchanged on a local store and on a follower in a cluster of three.
//!
//! `local` and `follower` both include this module, and each defines its own `Place`, which owns
//! the directories. `Place::elsewhere` returns another node's handle in the cluster, and a clone
//! for a local store.

mod arguments;
mod async_scans;
mod basics;
mod changes;
mod closures;
mod commands;
mod cursor;
mod estimates;
mod ingestion;
mod keyspace_options;
mod migrations;
mod properties;
mod renewals;
mod savepoints;
mod scans;
mod schemas;
mod transactions;

use strandline::Db;

use super::Place;

/// Opens a store with the default options. Its place must outlive it.
fn open() -> (Place, Db) {
    let place = Place::new();
    let db = place.open(&Db::options());
    (place, db)
}

/// Runs `work` on another thread, where the closure of a transaction does not cover it.
fn on_other_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}
