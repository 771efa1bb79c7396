//! Recovery of a replicated store from a lost majority.

use strandline::replicated::protocol::{self, Session, Snapshot};
use strandline::{Db, Error};
use strandline_disk::SimulatedDisk;
use strandline_engine as engine;
use strandline_engine::{Changes, Entry, Index, KeyspaceId};
use strandline_replication::group::{Completion, LogId, Machine, ReplyBuffer, Tag};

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

    // The survivor starts first. A peer that still waits to dial it again would drop its answer,
    // and the plan would wait for a timeout.
    let (node, default) = open(1);
    let orders = node.store("orders", &Db::options()).unwrap();

    // The other nodes answer with empty disks, which saves waiting for silent ones.
    let _emptied = [2, 3].map(|id| {
        std::fs::remove_dir_all(cluster.dir(id)).unwrap();
        open(id)
    });
    let plan = wait_for(|| node.plan_recovery().ok().filter(|plan| plan.silent_nodes.is_empty()));
    assert!(plan.is_needed && plan.rebuilt_stores.len() == 2, "{plan:?}");
    assert!(matches!(node.recover(&[2]), Err(Error::InvalidArgument(_))));

    assert_eq!(node.recover(&[]).unwrap(), plan);
    for db in [default, orders] {
        db.put("new", "").unwrap();
        assert_eq!(keys(db.iter()), "new old");
    }
}

/// The state of one replica, to which entries are applied directly.
struct Replica {
    db: engine::Db,
    applier: Box<dyn Machine>,
    last: Index,
}

impl Replica {
    fn new() -> Self {
        let options = engine::DbOptions { background: false, ..Default::default() };
        let db = engine::Db::open_on_disk(SimulatedDisk::new(1), "/db".as_ref(), options).unwrap();
        let applier = protocol::applier();
        db.create_keyspace(applier.keyspaces()[0].0).unwrap();
        Self { db, applier, last: Index(0) }
    }

    fn apply(&mut self, entries: &[Vec<u8>]) -> Completion {
        let mut replies = Vec::new();
        for entry in entries {
            self.last = Index(self.last.0 + 1);
            let (view, mut batch) = (self.db.view(), engine::Batch::new());
            let entry = Entry::decode(self.last, entry).unwrap();
            let reply = ReplyBuffer { bytes: &mut replies, format: 0 };
            self.applier.apply(&entry, &mut Changes::new(&view, &mut batch), reply).unwrap();

            if !batch.is_empty() {
                let appended = self.db.append(&[batch.as_entry()], engine::Durability::Disk);
                self.db.wait(appended.unwrap()).unwrap();
            }
        }
        let (executed, last) = (entries.len() as u64, LogId { index: self.last, term: 0 });
        Completion { tag: Tag::default(), replies, executed, last, failure: None }
    }

    fn open_session(&mut self, owner: u32) -> Session {
        let mut session = Session::new(owner);
        let done = self.apply(&[session.opening_entry().unwrap()]);
        session.finish_opening(&done);
        session
    }

    /// Puts each of `keys` in one round. Returns whether the round must be given up.
    fn put(&mut self, session: &mut Session, keys: &[&str]) -> bool {
        let encode = |(position, key): (u64, &&str)| {
            let mut batch = engine::Batch::new();
            batch.put(KeyspaceId::DEFAULT, key.as_bytes(), b"").unwrap();
            let body = Snapshot::new(self.db.view()).write(&[], &[], &batch).unwrap();
            [session.entry_prefix(position, 0), body].concat()
        };
        let entries: Vec<_> = (0..).zip(keys).map(encode).collect();

        session.begin_round();
        session.finish_attempt(&self.apply(&entries)).unwrap().1
    }
}

/// Regression: the whole round was sent again in a new session, so `second` was written twice.
#[test]
fn a_round_is_not_repeated_if_a_session_with_the_same_id_has_executed_part_of_it() {
    // The entry that opened this session is lost, and another session gets its index.
    let mut lost = Replica::new().open_session(1);
    let mut replica = Replica::new();
    let mut other = replica.open_session(2);
    assert!(!replica.put(&mut other, &["other"]));

    assert!(replica.put(&mut lost, &["first", "second"]));
    let has = |key: &[u8]| replica.db.get(KeyspaceId::DEFAULT, key).unwrap().is_some();
    assert!(!has(b"first") && has(b"second"));
    assert!(lost.give_up());

    // A round of which nothing was executed is simply sent again.
    assert!(!replica.put(&mut other, &["refused"]));
    assert!(other.opening_entry().is_some() && !other.may_be_executed());
}
