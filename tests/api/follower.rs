//! Runs the tests in `shared` on a follower in a cluster of three. They open their stores through
//! `Place`, which `local` defines for a local store.

#[path = "shared/mod.rs"]
#[allow(clippy::duplicate_mod)]
mod shared;

use strandline::{Db, Options};

use crate::cluster::Cluster;
use crate::wait_for;

/// Nodes 1 and 2 of a cluster, whose node 3 can be opened again and again.
struct Place {
    others: [Db; 2],
    cluster: Cluster,
}

impl Place {
    fn new() -> Self {
        let cluster = Cluster::new(3);
        Self { others: [1, 2].map(|id| cluster.open(id)), cluster }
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
        self.others.to_vec()
    }

    /// Returns a handle on the same data that shares as little as possible with `db`.
    fn elsewhere(&self, _: &Db) -> Db {
        self.others[0].clone()
    }
}
