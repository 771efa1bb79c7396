//! Replicas that are interrupted while they prepare or apply an ingestion.
//!
//! An *ingestion* is a bulk load. Its rows are first *staged* in a keyspace of their own through
//! the log. A replica may *prepare* their tables in advance. One last entry adds the tables and
//! drops the staging keyspace, so `has_keyspace(STAGING)` means that this entry is not applied yet.

use std::collections::BTreeSet;
use std::time::Duration;

use strandline_disk::simulated::Random;
use strandline_engine as engine;
use strandline_engine::{Batch, ENTRY_HEADER_LEN, Ingest, IngestSource, KeyspaceId, Worked};
use strandline_replication::{Event, Refusal};

use crate::common::transfers::{cluster_with, leave_behind};
use crate::common::{Cluster, KEYSPACES, command, group_file};

const STAGING: KeyspaceId = KeyspaceId(1);
const ROWS: u64 = 24;

/// A cluster in which all replicas have applied the staged rows of an ingestion.
struct Staged {
    cluster: Cluster,
    leader: u64,
    follower: u64,
}

/// The keys are not in order, so that their tables need a merge.
fn pair(number: u64) -> (Vec<u8>, Vec<u8>) {
    let mut random = Random::new(number);
    let value = (0..100).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    (format!("row {}", number * 7 % ROWS).into_bytes(), value)
}

impl Staged {
    /// With `has_reserve`, the replicas keep a reserve of disk space and report a full disk.
    fn new(has_reserve: bool) -> Self {
        let mut cluster = cluster_with(1, |_| {});
        for id in cluster.ids() {
            cluster.node(id).has_reserve = has_reserve;
            cluster.reopen(id, false);
        }
        let (leader, follower) = cluster.elect_with_follower();
        let mut staged = Self { cluster, leader, follower };

        staged.propose(engine::keyspace_create_entry("staging").unwrap());
        for number in 0..ROWS {
            let (key, value) = pair(number);
            let mut batch = Batch::new();
            batch.put(KeyspaceId::DEFAULT, &key, &value).unwrap();
            staged.propose(engine::stage_batch(STAGING, number, &batch).unwrap().as_entry().into());
        }
        staged.cluster.converge();
        staged
    }

    fn engine(&self, id: u64) -> &engine::Engine {
        self.cluster.replica(id).engine()
    }

    /// Proposes an entry of any kind, and waits until it is committed.
    fn propose(&mut self, entry: Vec<u8>) {
        let Self { cluster, leader, .. } = self;
        cluster.token += 1;
        let token = cluster.token;
        cluster.proposed.insert(token, vec![entry[ENTRY_HEADER_LEN..].to_vec()]);
        cluster.step(*leader, Event::Propose { token, entries: vec![entry] });

        let index = cluster.taken[&token][0].index;
        cluster.until("it is committed", |cluster| cluster.status(*leader).committed.0 >= index);
    }

    /// The state machine counts this command, so the digests show if it is executed twice.
    fn ingest(&mut self) {
        let entry = Ingest { ranges: &[], source: IngestSource::Staged(STAGING) }.encode().unwrap();
        self.propose(command(&[KEYSPACES, &entry[ENTRY_HEADER_LEN..]].concat()));
        self.cluster.rounds(5);
    }

    /// Returns the number of tables on a replica's disk that its state does not use.
    fn unused_tables(&self, id: u64) -> usize {
        while matches!(self.engine(id).work(), Ok(Worked::Done)) {}
        let used = BTreeSet::from_iter(self.engine(id).files().into_values());
        let paths = self.cluster.disk(id).files().into_iter().map(|file| file.path);
        let tables = paths.filter(|path| path.extension() == Some("table".as_ref()));
        tables.filter(|path| path.starts_with(group_file("")) && !used.contains(path)).count()
    }

    fn leave_room(&self, id: u64, len: u64) {
        let disk = self.cluster.disk(id);
        disk.set_capacity(Some(disk.used() + len));
    }

    /// Skips the pause after which a replica retries an ingestion that has lacked space.
    fn end_pause(&mut self, id: u64) {
        self.cluster.disk(id).advance_clock(Duration::from_secs(60));
        self.cluster.rounds(3);
    }

    fn install_snapshot(&mut self) {
        leave_behind(&mut self.cluster, self.leader, self.follower);
        self.cluster.converge();
    }

    /// Checks that the replicas agree, have the rows, and that `id` has no table left over.
    fn check(&mut self, id: u64) {
        self.cluster.converge();
        self.cluster.rounds(30);
        self.propose(command(b"later"));
        self.cluster.converge();

        for (key, value) in (0..ROWS).map(pair) {
            assert_eq!(self.engine(id).get(KeyspaceId::DEFAULT, &key).unwrap().unwrap()[..], value);
        }
        assert!(!self.engine(id).has_keyspace(STAGING) && !self.cluster.status(id).lacks_room);
        assert_eq!(self.unused_tables(id), 0);
    }
}

/// Regression test: a full disk during an ingestion stopped the replica. Each iteration leaves 6
/// KiB more room, so that the disk fills at a later step, until the ingestion fits.
#[test]
fn a_replica_without_room_for_an_ingestion_recovers_by_itself() {
    for is_prepared in [false, true] {
        for room in (0..).step_by(6 << 10) {
            let mut staged = Staged::new(false);
            let id = staged.follower;
            if is_prepared {
                staged.engine(id).prepare_ingestion(STAGING).unwrap();
            }
            staged.leave_room(id, room);
            if let Err(error) = staged.engine(id).prepare_ingestion(STAGING) {
                assert!(error.is_full() && staged.unused_tables(id) == 0);
            }

            staged.ingest();
            staged.end_pause(id);
            assert!(staged.cluster.node(id).stopped.is_none());
            if !staged.cluster.status(id).lacks_room {
                assert!(room > 0 && !staged.engine(id).has_keyspace(STAGING));
                break;
            }
            assert!(staged.engine(id).flush().unwrap_err().is_full());

            // Background work must not apply the entry without the replica's knowledge.
            staged.cluster.disk(id).set_capacity(None);
            while staged.engine(id).work().unwrap() == Worked::Done {}
            assert!(staged.engine(id).has_keyspace(STAGING));

            staged.propose(command(b"behind the ingestion"));
            staged.end_pause(id);
            staged.check(id);
        }
    }
}

#[test]
fn a_replica_that_waits_for_room_counts_as_full() {
    for is_leader in [false, true] {
        let mut staged = Staged::new(true);
        let leader = staged.leader;
        let id = if is_leader { leader } else { staged.follower };
        staged.cluster.disk(id).set_full(true);
        staged.ingest();

        // After a failed attempt has removed its tables, the disk itself has room for other writes.
        staged.cluster.disk(id).set_full(false);
        staged.engine(id).reserve().unwrap().measure();
        staged.cluster.rounds(30);
        if is_leader {
            let token = staged.cluster.propose(leader, &[b"more"]);
            assert_eq!(staged.cluster.refusal(leader, token), Some(Refusal::DiskFull));
        } else {
            assert!(staged.cluster.status(leader).peers.iter().any(|peer| peer.is_disk_full));
        }

        staged.end_pause(id);
        staged.check(id);
    }
}

#[test]
fn a_snapshot_or_a_restart_ends_the_wait_for_room() {
    for restarts in [false, true] {
        let mut staged = Staged::new(false);
        let id = staged.follower;
        staged.engine(id).prepare_ingestion(STAGING).unwrap();
        staged.leave_room(id, 6 << 10);
        staged.ingest();
        assert!(staged.cluster.status(id).lacks_room && staged.unused_tables(id) > 0);

        staged.cluster.disk(id).set_capacity(None);
        if restarts {
            staged.cluster.reopen(id, true);
        } else {
            staged.install_snapshot();
        }
        staged.check(id);
    }
}

#[test]
fn a_snapshot_or_a_restart_after_the_preparation_leaks_no_table() {
    let interruptions: [fn(&mut Staged); 3] = [
        |staged| staged.cluster.reopen(staged.follower, false),
        |staged| staged.cluster.reopen(staged.follower, true),
        Staged::install_snapshot,
    ];

    for interrupt in interruptions {
        for misses_commit in [false, true] {
            let mut staged = Staged::new(false);
            let id = staged.follower;
            staged.engine(id).prepare_ingestion(STAGING).unwrap();
            assert!(staged.unused_tables(id) > 0);

            if misses_commit {
                staged.cluster.isolate(id);
                staged.ingest();
                interrupt(&mut staged);
                staged.cluster.heal();
            } else {
                interrupt(&mut staged);
                staged.ingest();
            }
            staged.check(id);
        }
    }
}
