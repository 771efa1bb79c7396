//! Tests that run unchanged on a local store and on a follower of three.

mod arguments;
mod basics;
mod changes;
mod commands;
mod cursor;
mod estimates;
mod ingestion;
mod keyspace_options;
mod migrations;
mod properties;
mod renewals;
mod savepoints;
mod transactions;

use strandline::Db;

use super::Place;

/// Opens a store with the default options. Its place must outlive it.
fn open() -> (Place, Db) {
    let place = Place::new();
    let db = place.open(&Db::options());
    (place, db)
}
