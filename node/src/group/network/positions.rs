//! Remembers how far the peers' directories have come, so that a rollback of one is noticed.
//!
//! The file `peer-positions` is never synced. It is only evidence about other nodes: an old or
//! damaged copy can miss a rollback, but cannot report one that has not happened.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_replication::cluster::joining::{PeerPositions, Position, find_rollback};
use strandline_replication::cluster::{ClusterMap, DirectoryId};
use strandline_replication::group::{GroupId, NodeId};
use strandline_replication::{RecoveryStatus, Status};

use crate::sync::lock;

const POSITIONS_FILE: &str = "peer-positions";

/// The longest file that is read. The largest cluster needs a tenth of this.
const FILE_LEN_MAX: u64 = 8 << 20;

/// The positions of this node's directory at its start, and those that the peers have reported.
#[derive(Debug)]
pub(crate) struct Positions {
    /// `None` if the file cannot be created, for example on a full disk.
    file: Option<File>,
    peers: Mutex<PeerPositions>,
    is_unsaved: AtomicBool,
    /// The position of the map and of each replica when it was opened.
    at_start: Mutex<Vec<Position>>,
    /// The highest index that a peer has seen in an earlier run, by group and directory.
    seen: Mutex<BTreeMap<(u64, DirectoryId), u64>>,
}

impl Positions {
    /// Reads the peers' positions from `dir`. `map` is the position of this node's map.
    pub(crate) fn open(dir: &Path, map: Position) -> Positions {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(dir.join(POSITIONS_FILE)).inspect_err(log_failure).ok();

        let mut bytes = Vec::new();
        if let Some(file) = &file
            && let Err(error) = file.take(FILE_LEN_MAX).read_to_end(&mut bytes)
        {
            log_failure(&error);
        }

        Positions {
            file,
            peers: Mutex::new(PeerPositions::decode(&bytes).unwrap_or_default()),
            is_unsaved: AtomicBool::new(false),
            at_start: Mutex::new(vec![map]),
            seen: Mutex::default(),
        }
    }

    /// Records the end of a replica's log as it was found on the disk.
    pub(crate) fn note_opened(&self, group: GroupId, status: &Status) {
        let mut at_start = lock(&self.at_start);
        at_start.retain(|position| position.group != group.0);

        // A replica that knows of lost entries has its own rules for them.
        if is_intact(status) {
            let index = status.last.max(status.applied).0;
            at_start.push(Position { group: group.0, directory: status.directory, index });
        }
    }

    /// Records what a peer has seen of this node's earlier runs.
    pub(super) fn note_seen(&self, positions: &[Position]) {
        let mut seen = lock(&self.seen);
        for position in positions {
            let index = seen.entry((position.group, position.directory)).or_default();
            *index = position.index.max(*index);
        }
    }

    pub(super) fn find_rollback(&self) -> Option<String> {
        let seen = lock(&self.seen).clone().into_iter();
        let seen = seen.map(|((group, directory), index)| Position { group, directory, index });
        find_rollback(&lock(&self.at_start), &seen.collect::<Vec<_>>())
    }

    pub(super) fn of_earlier_runs(&self, peer: NodeId, run: u64) -> Vec<Position> {
        lock(&self.peers).before_run(peer, run)
    }

    /// Records a peer's report.
    pub(crate) fn record(&self, peer: NodeId, run: u64, positions: &[Position], map: &ClusterMap) {
        let mut peers = lock(&self.peers);
        peers.record(peer, run, positions);
        peers.retain(map);
        self.is_unsaved.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        self.is_unsaved.load(Ordering::Relaxed)
    }

    /// Writes the peers' positions to the file. It can block.
    pub(crate) fn save(&self) {
        self.is_unsaved.store(false, Ordering::Relaxed);
        let bytes = lock(&self.peers).encode();
        if let Some(file) = &self.file
            && let Err(error) = file.write_all_at(&bytes, 0)
        {
            log_failure(&error);
        }
    }
}

/// Returns the position that a running replica can promise never to fall behind.
pub(crate) fn reached(group: GroupId, status: &Status) -> Option<Position> {
    let index = status.committed.min(status.durable).0;
    is_intact(status).then_some(Position { group: group.0, directory: status.directory, index })
}

fn is_intact(status: &Status) -> bool {
    status.recovery_status == RecoveryStatus::Normal && !status.is_log_corrupt
}

fn log_failure(error: &io::Error) {
    tracing::debug!(%error, "cannot use the file {POSITIONS_FILE}");
}
