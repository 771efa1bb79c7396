//! Writes through a handle whose keyspace changes its name before they reach the log.

use strandline_engine::{KeyspaceId, Rename, Renaming};

use super::*;
use crate::commit::binding::Binding;
use crate::fixture::wait_until;

/// Regression: a write carried only the names that its own node knew, so the replicas missed a
/// swap under a later one.
#[test]
fn a_write_of_a_lagging_node_is_judged_by_all_names_that_its_keyspace_has_had() {
    // A new group gives these numbers to `draft` and `standby`.
    let [own, standby] = [2, 3].map(KeyspaceId);
    let first = Rename { keyspace: own, from: "live", to: "standby" };
    let second = Some(Rename { keyspace: standby, from: "standby", to: "live" });
    let swap = Renaming { first, second }.encode().unwrap();
    let reuse = engine::keyspace_create_entry("draft").unwrap();

    for (later, replaced) in [(None, None), (Some(reuse), None), (Some(swap), Some("live"))] {
        let group = Group::open(&SimulatedDisk::new(1));
        let db = &group.log.db;
        let created = ["draft", "standby"].map(|name| db.create_keyspace(name).unwrap());
        assert_eq!(created, [own, standby]);
        let process = group.start_process(1);
        process.execute(b"opens the session");

        let mut batch = engine::Batch::new();
        batch.put(own, b"key", b"").unwrap();
        let mut write = Write::durable(Action::Batch(batch));
        write.bindings.insert(Binding::new(db, own, "draft").unwrap());
        *lock(&group.held) = Some(Vec::new());
        let ticket = process.0.push(Arc::new(write), |_| ()).unwrap();
        process.0.send();
        wait_until(|| lock(&group.held).as_ref().is_some_and(|held| !held.is_empty()));

        let first = Rename { keyspace: own, from: "draft", to: "live" };
        let rename = Renaming { first, second: None }.encode().unwrap();
        for entry in std::iter::once(rename).chain(later) {
            db.wait(db.append(&[&entry], engine::Durability::Disk).unwrap()).unwrap();
        }
        let held = lock(&group.held).take().unwrap();
        for Proposal { entries, waiter } in held {
            group.log.propose(&Vec::from_iter(entries.iter().map(Vec::as_slice)), waiter);
        }

        let refused = ticket.wait().err().map(|error| match error {
            Error::KeyspaceReplaced { name } => name,
            other => panic!("{other:?}"),
        });
        assert_eq!(refused.as_deref(), replaced);
        assert_eq!(db.get(own, b"key").unwrap().is_none(), replaced.is_some());
    }
}
