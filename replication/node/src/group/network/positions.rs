//! Detects that a node's directory has been rolled back, for example to a snapshot of its machine.
//! Such a node has forgotten votes and acknowledged entries, so it must not take part in Raft.
//!
//! A *position* is the version of a node's cluster map, or an index in one of its logs. A *run id*
//! is the random id of one process of a node.
//!
//! 1. At each start, a node records its run id and the positions that it finds on its disk in the
//!    file `starts`.
//! 2. While it runs, it reports the positions that it has durably reached to its peers. They keep
//!    the reports in their file `peer-positions`.
//! 3. When the node asks a peer for a link, the peer answers with the reports of the node's earlier
//!    runs.
//! 4. If a start has found a lower position than an earlier run had reported, the directory was
//!    rolled back, and the node fences itself.
//!
//! `starts` is synced before the node reports a position. `peer-positions` is never synced: an old
//! or damaged copy can miss a rollback, but cannot report one that has not happened.
//!
//! The node's `upkeep` tasks send and save the reports. `Calls` does steps 3 and 4.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::{Error, File, OpenMode, replace_file};
use strandline_replication::cluster::joining::{PeerPositions, Position, Starts};
use strandline_replication::cluster::{ClusterMap, DirectoryId};
use strandline_replication::group::{GroupId, NodeId};
use strandline_replication::{RecoveryStatus, Status};

use crate::platform::disk;
use crate::sync::lock;

const POSITIONS_FILE: &str = "peer-positions";
const STARTS_FILE: &str = "starts";

/// The longest file that is read. The largest cluster needs a tenth of this.
const FILE_LEN_MAX: u64 = 8 << 20;

/// The positions of this node's directory at its starts, and those that the peers have reported.
#[derive(Debug)]
pub(crate) struct Positions {
    /// `None` if the file cannot be created, for example on a full disk.
    file: Option<Arc<dyn File>>,
    peers: Mutex<PeerPositions>,
    is_unsaved: AtomicBool,
    dir: PathBuf,
    starts: Mutex<Starts>,
    /// Held while the file `starts` is written.
    saving: Mutex<()>,
    /// Whether this run has been saved in `starts`. A run that is missing there counts as older
    /// than all recorded starts, so its reports would later look like evidence of a rollback.
    may_report: AtomicBool,
    /// The highest index that a peer has seen, by earlier run, group and directory.
    seen: Mutex<BTreeMap<(u64, u64, DirectoryId), u64>>,
}

impl Positions {
    /// Reads the files in `dir`, and records the start of `run_id`. `map` is the position of the
    /// cluster map that this run has found.
    pub(crate) fn open(dir: &Path, run_id: u64, map: Position) -> Positions {
        let open = |name, mode| disk::open_plain(dir)?.open(&dir.join(name), mode);
        let file = open(POSITIONS_FILE, OpenMode::Write)
            .or_else(|_| open(POSITIONS_FILE, OpenMode::Create));
        let file = file.inspect_err(log_failure).ok();
        let peers = file.as_deref().and_then(|file| PeerPositions::decode(&read(file)));

        let earlier = open(STARTS_FILE, OpenMode::Read).ok();
        let starts = earlier.and_then(|file| Starts::decode(&read(&*file)));

        let positions = Positions {
            file,
            peers: Mutex::new(peers.unwrap_or_default()),
            is_unsaved: AtomicBool::new(false),
            dir: dir.to_owned(),
            starts: Mutex::new(starts.unwrap_or_default()),
            saving: Mutex::default(),
            may_report: AtomicBool::new(false),
            seen: Mutex::default(),
        };
        positions.update_starts(|starts| starts.begin(run_id, map));
        positions
    }

    /// Records the end of a replica's log as it was found on the disk. It can block.
    pub(crate) fn note_opened(&self, group: GroupId, status: &Status) {
        // While a snapshot is being installed, the state is ahead of the log.
        let index = status.last.max(status.applied).0;
        let end = Position { group: group.0, directory: status.directory, index };

        // A replica that knows that it has lost entries records no position. Its log is expected to
        // be shorter, and it restricts its own votes until it has caught up.
        self.update_starts(|starts| starts.open_group(group.0, is_intact(status).then_some(end)));
    }

    fn update_starts(&self, change: impl FnOnce(&mut Starts)) {
        // The `links` thread also locks `starts`, and must not wait for the disk. So the file is
        // written from a copy, and `saving` keeps an older copy from overwriting a newer one.
        let _saving = lock(&self.saving);
        let bytes = {
            let mut starts = lock(&self.starts);
            change(&mut starts);
            starts.encode()
        };

        let disk = disk::open_plain(&self.dir);
        match disk.and_then(|disk| replace_file(&*disk, &self.dir.join(STARTS_FILE), &bytes)) {
            Ok(()) => self.may_report.store(true, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "a rollback of this directory may go unnoticed"),
        }
    }

    pub(crate) fn may_report(&self) -> bool {
        self.may_report.load(Ordering::Relaxed)
    }

    /// Records what a peer has seen of this node's earlier runs.
    pub(super) fn note_seen(&self, positions: &[(u64, Position)]) {
        let mut seen = lock(&self.seen);
        for (run_id, position) in positions {
            let index = seen.entry((*run_id, position.group, position.directory)).or_default();
            *index = position.index.max(*index);
        }
    }

    /// Describes the evidence that this node's directory was rolled back, if there is any.
    pub(super) fn find_rollback(&self) -> Option<String> {
        let seen = lock(&self.seen).clone().into_iter();
        let seen = seen.map(|((run_id, group, directory), index)| {
            (run_id, Position { group, directory, index })
        });
        lock(&self.starts).find_rollback(&seen.collect::<Vec<_>>())
    }

    /// Returns what `peer` has reported in runs other than `run_id`, each position with its run id.
    pub(super) fn of_earlier_runs(&self, peer: NodeId, run_id: u64) -> Vec<(u64, Position)> {
        lock(&self.peers).before_run(peer, run_id)
    }

    /// Records a peer's report.
    pub(crate) fn record(
        &self,
        peer: NodeId,
        run_id: u64,
        positions: &[Position],
        map: &ClusterMap,
    ) {
        let mut peers = lock(&self.peers);
        peers.record(peer, run_id, positions);
        peers.retain(map);
        self.is_unsaved.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        self.is_unsaved.load(Ordering::Relaxed)
    }

    /// Writes the peers' positions to the file. It can block.
    pub(crate) fn save(&self) {
        // Clear the flag first, so that a report that arrives during the write causes another.
        self.is_unsaved.store(false, Ordering::Relaxed);
        let bytes = lock(&self.peers).encode();
        if let Some(file) = &self.file
            && let Err(error) = file.write_at(&bytes, 0)
        {
            log_failure(&error);
        }
    }
}

/// Returns the position that a running replica reports: its last entry that is both committed and
/// durable. An uncommitted entry may be truncated, and one that is not durable may be lost in a
/// crash. Either would look like a rollback. Returns `None` if the log is not intact.
pub(crate) fn reached(group: GroupId, status: &Status) -> Option<Position> {
    let index = status.committed.min(status.durable).0;
    is_intact(status).then_some(Position { group: group.0, directory: status.directory, index })
}

fn is_intact(status: &Status) -> bool {
    status.recovery_status == RecoveryStatus::Normal && !status.is_log_corrupt
}

/// Returns the bytes that can be read. A record that is cut short fails its checksum.
fn read(file: &dyn File) -> Vec<u8> {
    let mut bytes = vec![0; file.len().unwrap_or(0).min(FILE_LEN_MAX) as usize];
    let len = file.read_at(&mut bytes, 0).inspect_err(log_failure).unwrap_or(0);
    bytes.truncate(len);
    bytes
}

fn log_failure(error: &Error) {
    tracing::debug!(%error, "cannot use a file with positions");
}
