//! Recovery of a replicated store from a lost majority.

use strandline::replicated::protocol::{self, Session, Setback, Snapshot};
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
        let done = self.apply(&[session.begin_opening(0).unwrap()]);
        session.finish_attempt(done);
        session
    }

    /// Puts each of `keys` in one attempt. Returns how many have a final reply.
    fn put(&mut self, session: &mut Session, keys: &[&str]) -> usize {
        let encode = |(prefix, key): (Vec<u8>, &&str)| {
            let mut batch = engine::Batch::new();
            batch.put(KeyspaceId::DEFAULT, key.as_bytes(), b"").unwrap();
            let body = Snapshot::new(self.db.view()).write(&[], &[], None, &batch).unwrap();
            [prefix, body].concat()
        };
        let prefixes = session.begin_attempt(0, keys.len());
        let entries: Vec<_> = prefixes.into_iter().zip(keys).map(encode).collect();
        session.finish_attempt(self.apply(&entries)).len()
    }
}

/// Regression: the whole attempt was sent again in a new session, so `second` was written twice.
#[test]
fn an_attempt_is_not_repeated_if_a_session_with_the_same_id_has_executed_part_of_it() {
    // The entry that opened this session is lost, and another session gets its index.
    let mut lost = Replica::new().open_session(1);
    let mut replica = Replica::new();
    let mut other = replica.open_session(2);
    assert_eq!(replica.put(&mut other, &["other"]), 1);

    assert_eq!(replica.put(&mut lost, &["first", "second"]), 0);
    let has = |key: &[u8]| replica.db.get(KeyspaceId::DEFAULT, key).unwrap().is_some();
    assert!(!has(b"first") && has(b"second"));
    assert_eq!((lost.setback(), lost.uncertain()), (Some(&Setback::Forgotten), 2));

    // An attempt of which nothing was executed is simply sent again.
    assert_eq!(replica.put(&mut other, &["refused"]), 0);
    other.resume();
    assert!(other.begin_opening(1).is_some());
}
