//! Runs the tests in `shared` on a follower in a cluster of three. They open their stores through
//! `Place`, which `local` defines for a local store.
//!
//! Each test gets a new cluster. Founding one waits for 0.7 s, and its last leader waits two election
//! timeouts for a successor before it closes. Most tests are shorter than that, so both happen in
//! the background, while other tests run.

#[path = "shared/mod.rs"]
#[allow(clippy::duplicate_mod)]
mod shared;

use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use strandline::{Db, Options};

use crate::cluster::Cluster;
use crate::wait_for;

/// The thread that founds the cluster for the next test.
static FOUNDING: Mutex<Option<JoinHandle<Cluster>>> = Mutex::new(None);
/// The threads that close the clusters of finished tests.
static CLOSING: Mutex<Vec<JoinHandle<()>>> = Mutex::new(Vec::new());

/// Nodes 1 and 2 of a cluster, whose node 3 can be opened again and again.
struct Place {
    others: Vec<Db>,
    cluster: Arc<Cluster>,
}

impl Place {
    fn new() -> Self {
        // A panic while an earlier cluster was closed must not go unnoticed.
        let closed: Vec<_> =
            CLOSING.lock().unwrap().extract_if(.., |thread| thread.is_finished()).collect();
        for thread in closed {
            thread.join().expect("the cluster of an earlier test has failed to close");
        }

        let found = || Cluster::new(3);
        let prepared = FOUNDING.lock().unwrap().replace(thread::spawn(found));
        let cluster = prepared.map_or_else(found, |thread| thread.join().unwrap());
        Self { others: vec![cluster.open(1), cluster.open(2)], cluster: Arc::new(cluster) }
    }

    fn open(&self, options: &Options) -> Db {
        let options = options.clone().replicated(self.cluster.options(3));
        let db = options.open(self.cluster.dir(3)).unwrap();
        let group = db.group().unwrap();

        // If node 3 was elected, make it hand over, and wait until another node leads.
        wait_for(|| match group.status().unwrap().leader? {
            3 => group.transfer_leadership(1).ok().and(None),
            _ => Some(()),
        });
        db
    }

    fn other_nodes(&self) -> Vec<Db> {
        self.others.clone()
    }

    /// Returns a handle on the same data that shares as little as possible with `db`.
    fn elsewhere(&self, _: &Db) -> Db {
        self.others[0].clone()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let nodes = std::mem::take(&mut self.others);
        let cluster = Arc::clone(&self.cluster);
        CLOSING.lock().unwrap().push(thread::spawn(move || {
            // The nodes need their directories until they are closed.
            drop(nodes);
            drop(cluster);
        }));
    }
}
