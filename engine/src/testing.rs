//! Helpers that the tests of several modules share.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_disk::{Disk, OpenMode};

use crate::types::cursor::Cursor;
use crate::{
    Batch, Checkpoint, CheckpointInstall, Direction, Index, InstallProgress, KeyspaceId, Range,
    Read, Result, Tree,
};

pub(crate) const KEYSPACE: KeyspaceId = KeyspaceId::DEFAULT;

/// The directory into which checkpoints are copied.
pub(crate) const STAGING: &str = "/staging";

/// The contents of one keyspace.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The full key, the index and the value of a cell.
pub(crate) type OwnedCell = (Vec<u8>, Index, Vec<u8>);

/// Returns a key. Those below 10,000 sort like their numbers.
pub(crate) fn key(number: u64) -> Vec<u8> {
    format!("key{number:04}").into_bytes()
}

/// Returns a batch of one put.
pub(crate) fn batch(key: &[u8], value: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.put(KEYSPACE, key, value).unwrap();
    batch
}

/// Returns a range with any kind of bounds, in either direction.
pub(crate) fn random_range(random: &mut Random, key: fn(&mut Random) -> Vec<u8>) -> Range {
    let [start, end] = [(); 2].map(|()| match random.below(3) {
        0 => Bound::Unbounded,
        1 => Bound::Included(key(random)),
        _ => Bound::Excluded(key(random)),
    });
    let direction = if random.chance(500) { Direction::Forward } else { Direction::Backward };
    Range { start, end, direction }
}

/// Scans a range.
pub(crate) fn collect(
    read: &dyn Read,
    keyspace: KeyspaceId,
    range: &Range,
) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let pairs = read.range(keyspace, range.clone());
    pairs.map(|pair| pair.map(|(key, value)| (key, value.to_vec()))).collect()
}

/// Returns the result that a scan of `pairs` must have.
pub(crate) fn select(pairs: &Pairs, range: &Range) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut selected: Vec<_> = pairs.clone().into_iter().collect();
    selected.retain(|(key, _)| range.contains(key));
    if range.direction == Direction::Backward {
        selected.reverse();
    }
    selected
}

/// Returns the cells that `cursor` passes from one end to the other, in sort order.
pub(crate) fn walk(cursor: &mut dyn Cursor, direction: Direction) -> Vec<OwnedCell> {
    let is_forward = direction == Direction::Forward;
    if is_forward { cursor.first() } else { cursor.seek_before(&[0xff], Index(0)) }.unwrap();

    let mut cells = Vec::new();
    while let Some(cell) = cursor.cell() {
        cells.push((cell.key.to_vec(), cell.index, cursor.value().to_vec()));
        if is_forward { cursor.next() } else { cursor.prev() }.unwrap();
    }
    if !is_forward {
        cells.reverse();
    }
    cells
}

/// Runs `call` on another thread and fails the test if it hangs.
pub(crate) fn returns<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(call()));
    receiver.recv_timeout(std::time::Duration::from_secs(60)).expect("it returns")
}

/// Writes the files of a checkpoint to [`STAGING`], as the receiver of a snapshot does.
pub(crate) fn stage(disk: &dyn Disk, checkpoint: &Checkpoint) -> Result<()> {
    let staging = Path::new(STAGING);
    disk.create_dir_all(staging)?;
    for (place, file) in checkpoint.files().into_iter().enumerate() {
        let path = staging.join(&file.name);
        if disk.exists(&path)? {
            disk.remove(&path)?;
        }
        let bytes = checkpoint.read(place, 0, file.len as usize).unwrap().unwrap();
        let file = disk.open(&path, OpenMode::Create)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
    }
    Ok(disk.sync_dir(staging)?)
}

/// Stages a checkpoint and links its tables, ready to be installed.
pub(crate) fn prepare_install(tree: &Tree, checkpoint: &Checkpoint) -> Result<CheckpointInstall> {
    stage(&*tree.storage.disk, checkpoint)?;
    let mut install = tree.begin_install(Path::new(STAGING))?;
    let mut checked = BTreeSet::new();
    while !matches!(tree.continue_install(&mut install, &mut checked)?, InstallProgress::All) {}
    Ok(install)
}

/// Lists all tables and value files that are not staged, including obsolete ones.
pub(crate) fn tables(disk: &SimulatedDisk) -> Vec<PathBuf> {
    let mut paths: Vec<_> = disk.files().into_iter().map(|file| file.path).collect();
    paths.retain(|path| !path.starts_with(STAGING) && path.extension() == Some("table".as_ref()));
    paths
}

/// Cancels the planned faults, and restarts the disk after its crash or else after a power cut.
pub(crate) fn restart(disk: &SimulatedDisk) {
    disk.clear_faults();
    if disk.restart().is_none() {
        disk.power_cut();
    }
}

/// Enables the canary (injected bug) named by an environment variable. The tests must then fail:
/// `STRANDLINE_CANARY=engine/compaction-drops-needed cargo test -p strandline-engine -- --include-ignored`.
pub(crate) fn switch_on_canary() {
    #[cfg(any(feature = "canary", debug_assertions))]
    if let Ok(name) = std::env::var("STRANDLINE_CANARY") {
        strandline_disk::canary::switch_on(&name);
    }
}

/// Returns the seeds for a random test: `usual`, or the one in `STRANDLINE_SEED`.
pub(crate) fn seeds(usual: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let chosen = std::env::var("STRANDLINE_SEED").map(|seed| seed.parse::<u64>().unwrap());
    chosen.map_or(usual, |seed| seed..seed + 1)
}

/// Returns the step between the cases that a sweep tries: `full` with `STRANDLINE_EXHAUSTIVE=1`,
/// and otherwise `thinned`.
pub(crate) fn sweep_stride(full: usize, thinned: usize) -> usize {
    if std::env::var("STRANDLINE_EXHAUSTIVE").is_ok_and(|value| value == "1") {
        full
    } else {
        thinned
    }
}
