//! The peers of the WAL: raft-engine and the raw disk.

mod counted_files;
mod disk;
mod raft_engine;

use super::{Peer, strandline};

/// The raw disk, which writes every append separately.
pub const RAW_DISK: Peer = Peer::of(disk::OPENER);

/// Returns the peers for small appends.
pub fn append_peers() -> [Peer; 2] {
    [Peer::of(raft_engine::OPENER), RAW_DISK]
}

/// Returns Strandline's WAL with each fixed sync method.
pub fn sync_methods() -> [Peer; 4] {
    strandline::LOG_BY_SYNC_METHOD.map(Peer::of)
}
