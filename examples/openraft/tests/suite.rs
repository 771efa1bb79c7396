//! Runs openraft's storage test suite on a real disk, and adds crash tests on the simulated one.
#![allow(clippy::unwrap_used)]

mod memory;

use std::path::Path;
use std::sync::Arc;

use memory::{StateMachine, Types};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::{blank_ent, log_id};
use openraft::{RaftLogReader, StorageError, Vote};
use strandline_disk::simulated::Survival;
use strandline_disk::{Disk, RealDisk, SimulatedDisk};
use strandline_openraft::LogStore;
use strandline_wal::Options;

fn options() -> Options {
    Options { segment_size: 1 << 20, preallocated_segments: 1, ..Options::default() }
}

struct Builder;

impl StoreBuilder<Types, LogStore<Types>, StateMachine, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore<Types>, StateMachine), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
        let store = LogStore::open(disk, dir.path(), options()).unwrap();
        Ok((dir, store, StateMachine::default()))
    }
}

#[tokio::test]
async fn the_suite_of_openraft_passes() {
    Suite::test_all(Builder).await.unwrap();
}

/// Opens a store without a background worker. A worker would survive the simulated power cut and
/// could remove files of the next instance.
fn open(disk: &Arc<SimulatedDisk>) -> LogStore<Types> {
    let disk = Arc::clone(disk) as Arc<dyn Disk>;
    let options = Options { background: false, ..options() };
    LogStore::open(disk, Path::new("/raft"), options).unwrap()
}

async fn indexes(store: &mut LogStore<Types>) -> Vec<u64> {
    let entries = store.try_get_log_entries(..).await.unwrap();
    entries.iter().map(|entry| entry.log_id.index).collect()
}

/// Everything that was reported as durable survives a power cut that loses all unsynced data.
#[tokio::test]
async fn durable_entries_survive_a_power_cut() {
    let disk = Arc::new(SimulatedDisk::new(7));
    let disk = &*Box::leak(Box::new(disk));
    disk.set_survival(Survival::of(0));
    let mut store = open(disk);
    let vote = Vote::new(3, 1);
    store.save_vote(&vote).await.unwrap();

    // An entry or a log ID is given by its term, its leader and its index.
    store.blocking_append((0..10).map(|index| blank_ent::<Types>(3, 1, index))).await.unwrap();
    store.truncate_after(Some(log_id::<Types>(3, 1, 7))).await.unwrap();
    store.blocking_append([blank_ent::<Types>(4, 1, 8)]).await.unwrap();
    store.purge(log_id::<Types>(3, 1, 2)).await.unwrap();
    disk.power_cut();
    drop(store);

    let mut store = open(disk);
    assert_eq!(store.read_vote().await.unwrap(), Some(vote));
    assert_eq!(indexes(&mut store).await, [3, 4, 5, 6, 7, 8]);
    let state = store.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(log_id::<Types>(3, 1, 2)));
    assert_eq!(state.last_log_id, Some(log_id::<Types>(4, 1, 8)));
    // A snapshot is ahead of the log.
    store.purge(log_id::<Types>(5, 1, 100)).await.unwrap();
    store.blocking_append([blank_ent::<Types>(5, 1, 101)]).await.unwrap();
    disk.power_cut();
    drop(store);

    let mut store = open(disk);
    assert_eq!(indexes(&mut store).await, [101]);
    assert_eq!(
        store.get_log_state().await.unwrap().last_purged_log_id,
        Some(log_id::<Types>(5, 1, 100))
    );
}

#[tokio::test]
async fn entries_can_be_read_before_they_are_durable() {
    let disk = Arc::new(SimulatedDisk::new(8));

    // Writes now stay in flight until `complete_one` finishes them.
    disk.set_stepped(true);
    let mut store = open(&disk);
    let writer = store.clone();
    let appended = tokio::spawn(async move {
        let mut writer = writer;
        writer.blocking_append((0..3).map(|index| blank_ent::<Types>(1, 1, index))).await
    });
    while indexes(&mut store).await.is_empty() {
        tokio::task::yield_now().await;
    }
    assert_eq!(indexes(&mut store).await, [0, 1, 2]);
    while !appended.is_finished() {
        disk.complete_one();
        tokio::task::yield_now().await;
    }
    appended.await.unwrap().unwrap();
    assert_eq!(indexes(&mut store).await, [0, 1, 2]);
}

#[tokio::test]
async fn a_corrupt_state_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
        LogStore::<Types>::open(disk, dir.path(), options())
    };
    let mut store = open().unwrap();
    store.save_vote(&Vote::new(3, 1)).await.unwrap();
    drop(store);
    let path = dir.path().join("raft-state");
    let mut bytes = std::fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let text = open().err().unwrap().to_string();
    assert!(text.contains("raft-state") && text.contains("checksum"), "{text}");
}

/// Regression test: entries of an earlier term that extended past a snapshot were kept, so the next
/// append did not fit.
#[tokio::test]
async fn entries_of_an_earlier_term_do_not_outlive_a_snapshot() {
    let disk = Arc::new(SimulatedDisk::new(9));
    let disk = &*Box::leak(Box::new(disk));
    let mut store = open(disk);
    store.blocking_append((0..=10).map(|index| blank_ent::<Types>(1, 1, index))).await.unwrap();

    // The snapshot has term 3 at index 8, so entries 9 and 10 of term 1 are stale.
    store.purge(log_id::<Types>(3, 1, 8)).await.unwrap();
    assert_eq!(store.get_log_state().await.unwrap().last_log_id, Some(log_id::<Types>(3, 1, 8)));
    store.blocking_append([blank_ent::<Types>(3, 1, 9)]).await.unwrap();
    drop(store);
    assert_eq!(indexes(&mut open(disk)).await, [9]);
}
