//! Recovery of a replicated store from a lost majority.

use strandline::{Db, Error};

use crate::cluster::Cluster;
use crate::{keys, wait_for};

/// Regression: the library had no way to recover, so the survivor's data could not be read.
#[test]
fn a_survivor_recovers_all_its_stores() {
    let cluster = Cluster::new(3);
    let open = |id| {
        let node = cluster.node(id);
        let default = node.store("default", &Db::options()).unwrap();
        (node, default)
    };
    let nodes = [1, 2, 3].map(open);
    let orders = nodes.each_ref().map(|(node, _)| node.store("orders", &Db::options()).unwrap());
    for db in [&nodes[0].1, &orders[0]] {
        db.put("old", "").unwrap();
        assert_eq!(keys(db.iter()), "old");
    }
    assert!(!wait_for(|| nodes[0].0.plan_recovery().ok()).is_needed);
    for (node, _) in nodes {
        node.close().unwrap();
    }

    // The other nodes answer with empty disks, which saves waiting for silent ones.
    let _emptied = [2, 3].map(|id| {
        std::fs::remove_dir_all(cluster.dir(id)).unwrap();
        open(id)
    });
    let (node, default) = open(1);
    let orders = node.store("orders", &Db::options()).unwrap();
    let plan = wait_for(|| node.plan_recovery().ok().filter(|plan| plan.silent_nodes.is_empty()));
    assert!(plan.is_needed && plan.rebuilt_stores.len() == 2, "{plan:?}");
    assert!(matches!(node.recover(&[2]), Err(Error::InvalidArgument(_))));

    assert_eq!(node.recover(&[]).unwrap(), plan);
    for db in [default, orders] {
        db.put("new", "").unwrap();
        assert_eq!(keys(db.iter()), "new old");
    }
}
