//! The file that holds a node's newest cluster map, and its state as a Paxos acceptor. The
//! `Controller` saves it before it uses a new map or answers a proposer.
//!
//! The file holds the same record twice, in different pages, so one bad sector loses nothing. A
//! save overwrites and syncs one copy after the other, so a crash tears at most one. If both
//! copies are lost, so are the acceptor's promises. The node then joins again with a new
//! [`DirectoryId`], and no version of the map names it as an acceptor until it has registered that id.
//!
//! An older copy of the file would bring back broken promises and revoked passwords. Each save
//! therefore raises a [watermark](crate::watermark), and a file that is behind it is refused.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_disk::{Disk, Lock, OpenMode, canary, finish_removals, replace_file, twice};

use super::codec::{self, DecodeError, MESSAGE_LEN_MAX, Value};
use crate::cluster::paxos::{Acceptor, Ballot};
use crate::cluster::{ClusterVersion, DirectoryId};
use crate::ids::NodeId;
use crate::watermark::{self, Watermark};
use crate::{Error, Result};

/// The name of the file in the node's directory.
pub const MAP_FILE: &str = "cluster-map";

/// Keeps a second process out. A node without replicas has no log whose lock would do so.
pub const MAP_LOCK_FILE: &str = "cluster-map.lock";

const PAGE_LEN: usize = 4096;

/// The durable state of a controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) node: NodeId,
    pub(super) directory: DirectoryId,
    /// The cluster map. `Value` is `Box<ClusterMap>`.
    pub(super) map: Value,
    /// The acceptor of the version that follows `map`.
    pub(super) acceptor: Acceptor<Value>,
}

impl Record {
    /// Checks that a program may hold this record. An accepted map counts, because it may be chosen.
    pub(super) fn check_version(&self, supported: ClusterVersion) -> Result<()> {
        let newest = self.acceptor.accepted().map_or(&self.map, |proposal| &proposal.value);
        Ok(supported.check_supports(newest.formats.required)?)
    }

    /// The numbers of the watermark. The first is the directory. The others, compared in order,
    /// rise with each change of the record.
    fn progress(&self) -> [u64; 6] {
        let promised = self.acceptor.promised();
        let has_accepted = self.acceptor.accepted().is_some_and(|one| one.ballot == promised);
        let Ballot { round, node, nonce } = promised;
        [self.directory.0, self.map.version, round, node.0, nonce, has_accepted.into()]
    }

    /// Checks that this record, which was read from `path`, is not behind its `watermark`.
    fn check_current(&self, watermark: &Watermark<6>, path: &Path) -> Result<()> {
        // The watermark of another directory id is left from before the node joined again.
        let is_later = |saved: &[u64; 6]| saved[0] == self.directory.0 && *saved > self.progress();
        let later = watermark.read().filter(is_later);
        let Some([_, version, ..]) = later.filter(|_| !canary!("cluster/outdated-map-accepted"))
        else {
            return Ok(());
        };

        let reason = format!(
            "it holds version {} of the cluster map, and lacks a later save of version {version}; \
             put the current file back; if other nodes are running, you can instead delete it, so \
             that the node fetches the map from them; a server without other nodes keeps its keys \
             with `strandline repair DIR --without-peers`; any other cluster of one can give up the \
             later changes: move away each directory in groups/ with a number above {}, and delete \
             {}",
            self.map.version,
            self.map.last_group,
            watermark::path_of(path).display()
        );
        Err(Error::Outdated { path: path.to_owned(), reason })
    }
}

/// Checks that this program is new enough for the directory of a stopped node. It writes nothing. A
/// directory without a readable map passes.
///
/// # Errors
///
/// [`Error::Version`], or [`Error::Identity`] if the map itself has an unknown format.
pub fn check_cluster_version(disk: &dyn Disk, dir: &Path) -> Result<()> {
    match read(disk, dir) {
        Ok(Some(record)) => record.check_version(ClusterVersion::NEWEST),
        Err(error @ Error::Identity { .. }) => Err(error),
        Ok(None) | Err(_) => Ok(()),
    }
}

#[derive(Debug)]
pub(super) struct MapFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    record: Record,
    /// The length of each copy, if both are known to be durable. It is `None` until the first save,
    /// and after a save has failed.
    copy_len: Option<usize>,
    watermark: Watermark<6>,
    _lock: Box<dyn Lock>,
}

impl MapFile {
    /// Reads the file. Returns `None` if it is missing or lost.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        supported: ClusterVersion,
    ) -> Result<Option<MapFile>> {
        let _lock = lock(&*disk, dir)?;
        let Some(record) = read(&*disk, dir)? else { return Ok(None) };
        record.check_version(supported)?;
        let path = dir.join(MAP_FILE);
        let watermark = Watermark::open(&*disk, &path);
        record.check_current(&watermark, &path)?;
        let mut file =
            MapFile { disk, dir: dir.to_owned(), record, copy_len: None, watermark, _lock };

        // The record may have come from the page cache after a failed or missing sync, and one of
        // its copies may be damaged. Writing it again settles both, but a full disk must not keep
        // the node from starting.
        match file.save(file.record.clone()) {
            Err(error) if error.is_full() => file.settle_in_place()?,
            saved => saved?,
        }
        Ok(Some(file))
    }

    /// Creates the file, or replaces a lost one.
    pub(super) fn create(disk: Arc<dyn Disk>, dir: &Path, record: Record) -> Result<MapFile> {
        let _lock = lock(&*disk, dir)?;
        let watermark = Watermark::open(&*disk, &dir.join(MAP_FILE));
        let mut file =
            MapFile { disk, dir: dir.to_owned(), record, copy_len: None, watermark, _lock };
        file.save(file.record.clone())?;
        Ok(file)
    }

    /// Makes both copies hold the record that was read, without using free space. An interrupted
    /// save may have left the second one older, and corruption of the first would then bring it back.
    fn settle_in_place(&self) -> Result<()> {
        // Sync before writing. Once a write or a sync has failed, a later sync proves nothing about
        // the record that was read.
        let path = self.dir.join(MAP_FILE);
        self.disk.open(&path, OpenMode::Write)?.sync()?;

        // An intact copy of this record gets the same bytes again, so a torn write cannot harm it.
        match overwrite(&*self.disk, &path, &encode(&self.record)) {
            // A copy-on-write file system needs space even for that.
            Err(error) if error.is_full() => {}
            written => written?,
        }
        finish_removals(&*self.disk, &self.dir)?;
        Ok(self.disk.sync_dir(&self.dir)?)
    }

    pub(super) fn get(&self) -> &Record {
        &self.record
    }

    /// Makes `record` durable. After an error the old record stays in effect. The disk then holds
    /// either of the two, which is safe because the caller has told no peer about the new one.
    pub(super) fn save(&mut self, record: Record) -> Result<()> {
        if self.copy_len.is_some() && record == self.record {
            return Ok(());
        }

        // An acceptor that forgets a promise lets Paxos choose two maps for one version. The
        // canary bypasses the assertion, so the simulator must detect the two maps itself.
        let old = &self.record;
        assert!(record.map.version >= old.map.version, "the saved map never goes back");
        assert!(
            record.map.version > old.map.version
                || record.acceptor.promised() >= old.acceptor.promised()
                || canary!("cluster/promise-broken"),
            "an acceptor keeps its promise until the next version is chosen"
        );

        let copy = encode(&record);

        // Overwriting changes no metadata, and is several times cheaper than replacing the file. It
        // relies on the other copy, so the file is replaced unless both are known to be intact.
        let path = self.dir.join(MAP_FILE);
        if self.copy_len.take() == Some(copy.len()) {
            overwrite(&*self.disk, &path, &copy)?;
        } else {
            replace_file(&*self.disk, &path, &copy.repeat(2))?;
        }

        self.watermark.write(record.progress());
        self.record = record;
        self.copy_len = Some(copy.len());
        Ok(())
    }

    /// Whether both copies are known to hold the record.
    pub(super) fn is_settled(&self) -> bool {
        self.copy_len.is_some()
    }
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn Lock>> {
    disk.create_dir_all(dir)?;
    Ok(disk.lock(&dir.join(MAP_LOCK_FILE))?)
}

/// Returns one copy of `record`, padded to whole pages.
fn encode(record: &Record) -> Vec<u8> {
    let mut copy = codec::encode(record);
    copy.resize(copy.len().next_multiple_of(PAGE_LEN), 0);
    copy
}

/// Overwrites both copies. `read` prefers the first, so it must never be older than the second. The
/// first is synced before the second is touched, so a crash leaves one intact.
fn overwrite(disk: &dyn Disk, path: &Path, copy: &[u8]) -> Result<()> {
    let file = disk.open(path, OpenMode::Write)?;
    for offset in [0, copy.len() as u64] {
        file.write_at(copy, offset)?;
        file.sync()?;
    }
    Ok(())
}

/// Returns the first intact copy, or `None` if there is none.
fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Record>> {
    let path = dir.join(MAP_FILE);
    // `twice` retries a call once if the file is unreadable.
    let file = match twice(|| disk.open(&path, OpenMode::Read)) {
        Err(error) if error.is_not_found() => return Ok(None),
        file => file?,
    };
    let half = twice(|| file.len())? / 2;
    let mut copy = vec![0; usize::try_from(half).unwrap_or(usize::MAX).min(MESSAGE_LEN_MAX)];
    for offset in [0, half] {
        match twice(|| file.read_at(&mut copy, offset)) {
            Err(error) if error.is_unreadable() => continue,
            read => read?,
        };
        match codec::decode(&copy) {
            Ok(record) => return Ok(Some(record)),
            Err(DecodeError::Damaged) => {}
            // The checksum is right, so another version of the program wrote the file.
            Err(error) => {
                let reason = format!(
                    "cannot read {}, because {error}; use the program that wrote it",
                    path.display()
                );
                return Err(Error::Identity { reason });
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::{Fault, Survival};

    use super::*;
    use crate::cluster::ClusterMap;
    use crate::cluster::nodes::NodeList;

    /// Returns a record that differs from the others in its directory id, and has several sectors.
    fn record(serial: u64) -> Record {
        let host = serial.to_string().repeat(60);
        let peers: Vec<_> = (1..=20).map(|id| format!("{id}={host}:{id}")).collect();
        let map = ClusterMap::founding(&NodeList::parse_peers(1, &peers.join(",")).unwrap());
        Record {
            node: NodeId(1),
            directory: DirectoryId(serial),
            map: Box::new(map),
            acceptor: Acceptor::default(),
        }
    }

    /// Returns a disk on which record 2 has been saved, after record 1, and the open file.
    fn saved(seed: u64, dir: &Path) -> (Arc<SimulatedDisk>, MapFile) {
        let disk = SimulatedDisk::new(seed);
        let mut file = MapFile::create(disk.mount(), dir, record(1)).unwrap();
        file.save(record(2)).unwrap();
        (disk, file)
    }

    fn corrupt_copy(disk: &SimulatedDisk, dir: &Path, copy: u64) {
        let len = u64::try_from(encode(&record(2)).len()).unwrap();
        disk.flip_bit(&dir.join(MAP_FILE), copy * len * 8 + 100);
    }

    #[test]
    fn a_crash_while_one_copy_is_corrupt_never_brings_back_an_older_record() {
        let (dir, mut losses) = (Path::new("/node"), 0);
        for seed in 0..120 {
            let (disk, mut file) = saved(seed, dir);

            // The seed chooses the corrupt copy, and the disk operation at which the power fails.
            // The file may be lost altogether, but record 1 must never return.
            corrupt_copy(&disk, dir, seed % 2);
            // Each unsynced change survives with a probability of 500 in 1,000.
            disk.set_survival(Survival::of(500));
            disk.fail_at(disk.operations() + 1 + seed / 2 % 6, Fault::PowerCut);
            let is_saved = file.save(record(3)).is_ok();
            disk.clear_faults();
            disk.restart();
            disk.power_cut();

            let found = MapFile::open(disk.mount(), dir, ClusterVersion::FIRST)
                .unwrap()
                .map(|file| file.record);
            losses += usize::from(found.is_none());
            let is_old_or_lost = found.as_ref().is_none_or(|found| *found == record(2));
            assert!(found == Some(record(3)) || !is_saved && is_old_or_lost, "seed {seed}");
        }
        assert!(losses > 0, "no crash tore the only intact copy");
    }

    #[test]
    fn a_file_that_lacks_only_a_promise_is_refused() {
        let dir = Path::new("/node");
        let (disk, mut file) = saved(1, dir);
        let mut promised = record(2);
        promised.acceptor.prepare(Ballot { round: 1, node: NodeId(2), nonce: 7 });
        file.save(promised).unwrap();
        drop(file);

        replace_file(&*disk, &dir.join(MAP_FILE), &encode(&record(2)).repeat(2)).unwrap();
        let refused = MapFile::open(disk.mount(), dir, ClusterVersion::FIRST).unwrap_err();
        assert!(matches!(refused, Error::Outdated { .. }), "{refused}");
    }

    /// Regression: on a full disk the second copy stayed older than the record that the node used.
    #[test]
    fn an_interrupted_save_is_completed_on_a_full_disk() {
        let dir = Path::new("/node");
        let (disk, file) = saved(1, dir);
        drop(file);

        // Stage a save of record 3 that has written only the first copy.
        disk.corrupt(&dir.join(MAP_FILE), 0, &encode(&record(3)));
        disk.set_full(true);

        let open =
            || MapFile::open(disk.mount(), dir, ClusterVersion::FIRST).unwrap().unwrap().record;
        assert_eq!(open(), record(3));
        corrupt_copy(&disk, dir, 0);
        assert_eq!(open(), record(3));
    }

    #[test]
    fn an_unsynced_rename_becomes_durable_on_a_full_disk() {
        let dir = Path::new("/node");
        let (disk, _) = saved(1, dir);
        replace_file(&*disk, &dir.join("new"), &encode(&record(3)).repeat(2)).unwrap();
        disk.rename(&dir.join("new"), &dir.join(MAP_FILE)).unwrap();

        disk.set_full(true);
        let file = MapFile::open(disk.mount(), dir, ClusterVersion::FIRST).unwrap().unwrap();
        assert_eq!(file.record, record(3));

        disk.power_cut_losing(0..u64::MAX);
        assert_eq!(read(&*disk, dir).unwrap(), Some(record(3)));
    }

    #[test]
    fn an_unsynced_record_becomes_durable_on_a_disk_too_full_to_overwrite() {
        let dir = Path::new("/node");
        let mut tolerated = 0;
        for (seed, operation) in (0..8).flat_map(|seed| (1..30).map(move |at| (seed, at))) {
            let (disk, _) = saved(seed, dir);
            let file = disk.open(&dir.join(MAP_FILE), OpenMode::Write).unwrap();
            file.write_at(&encode(&record(3)), 0).unwrap();

            disk.set_full(true);
            disk.fail_at(disk.operations() + operation, Fault::Enospc);
            let opened = MapFile::open(disk.mount(), dir, ClusterVersion::FIRST);
            if opened.is_ok() && disk.counters().faults == 1 {
                tolerated += 1;
                disk.power_cut_losing(0..u64::MAX);
                assert_eq!(read(&*disk, dir).unwrap(), Some(record(3)), "{seed}, {operation}");
            }
        }
        assert!(tolerated > 0);
    }

    #[test]
    fn a_fault_at_any_point_of_a_save_leaves_the_old_record_or_the_new_one() {
        let dir = Path::new("/node");

        // Each of the five faults is tried at each of the next six disk operations.
        for (seed, fault) in (0..200).zip(Fault::ALL.into_iter().cycle()) {
            let disk = SimulatedDisk::new(seed);
            let mut file = MapFile::create(disk.mount(), dir, record(0)).unwrap();
            file.save(record(1)).unwrap();

            disk.fail_at(disk.operations() + 1 + seed / 5 % 6, fault);
            let is_saved = file.save(record(2)).is_ok();
            disk.clear_faults();
            disk.restart();
            disk.power_cut();

            let found = read(&*disk.mount(), dir).unwrap().expect("one copy is intact");
            assert!(found == record(2) || !is_saved && found == record(1), "seed {seed}");
        }
    }
}
