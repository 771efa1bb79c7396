//! Runs the tests in `shared` on a local store. They open their stores through `Place`, which
//! `follower` defines for a replicated store.

#[path = "shared/mod.rs"]
mod shared;

use strandline::{Db, Options};

/// Where a store can be opened, again and again.
struct Place(tempfile::TempDir);

impl Place {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn open(&self, options: &Options) -> Db {
        options.open(&self.0).unwrap()
    }

    fn other_nodes(&self) -> Vec<Db> {
        Vec::new()
    }

    /// Returns a handle on the same data that shares as little as possible with `db`.
    fn elsewhere(&self, db: &Db) -> Db {
        db.clone()
    }
}
