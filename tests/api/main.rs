//! Tests of the public API of the embedded store.

#![allow(clippy::unwrap_used)]

mod basics;
mod changes;
mod directory;
mod full_disk;
mod maintenance;
mod model;
mod transactions;

use strandline::{Db, Iter};
use tempfile::TempDir;

/// Opens a store in a temporary directory, which must outlive it.
fn open() -> (TempDir, Db) {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(&dir).unwrap();
    (dir, db)
}

/// Joins the keys of `pairs` with spaces.
fn keys(pairs: impl Iterator<Item = <Iter as Iterator>::Item>) -> String {
    let keys = pairs.map(|pair| String::from_utf8(pair.unwrap().0).unwrap());
    keys.collect::<Vec<_>>().join(" ")
}
