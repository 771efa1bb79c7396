//! The peers of the WAL: raft-engine and the raw disk.

mod counted_files;
mod disk;
mod fio;
pub(crate) mod raft_engine;

use super::{Peer, strandline};

/// Returns the peers for small appends.
pub fn append_peers() -> [Peer; 2] {
    [Peer::of(raft_engine::OPENER), Peer::of(disk::OPENER)]
}

/// Returns the raw disk, written by this program and by fio.
pub fn raw_disks() -> [Peer; 2] {
    [Peer::of(disk::OPENER), Peer::program(fio::OPENER, "fio is not installed")]
}

/// Returns Strandline's WAL with each fixed sync method.
pub fn sync_methods() -> [Peer; 4] {
    strandline::LOG_BY_SYNC_METHOD.map(Peer::of)
}
