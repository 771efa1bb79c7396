//! The embedded stores with which `compare engine` and `compare sustained` compare Strandline.

mod fjall;
mod lmdb;
mod redb;
#[cfg(feature = "rocksdb")]
pub(super) mod rocksdb;

use super::{Peer, strandline};
use crate::workloads::embedded::MapOpener;
use crate::workloads::writes::Opener;

/// The ways to open RocksDB: for puts, as a map, and as a map with its default settings.
#[cfg(feature = "rocksdb")]
const ROCKSDB: Result<(Opener, MapOpener, MapOpener), &str> =
    Ok((rocksdb::OPENER, rocksdb::MAP, rocksdb::MAP_WITH_DEFAULTS));
#[cfg(not(feature = "rocksdb"))]
const ROCKSDB: Result<(Opener, MapOpener, MapOpener), &str> =
    Err("build with `--features rocksdb` (see benches/README.md)");

/// Returns the peers for concurrent durable puts.
pub fn put_peers() -> [Peer; 4] {
    [
        Peer::of(fjall::OPENER),
        Peer::of(redb::OPENER),
        Peer::of(lmdb::OPENER),
        Peer { name: "rocksdb", opener: ROCKSDB.map(|(opener, ..)| opener) },
    ]
}

/// Returns the peers for the workloads that choose a durability for each write.
pub fn map_peers() -> [Peer<MapOpener>; 3] {
    [
        Peer { name: fjall::MAP.name, opener: Ok(fjall::MAP) },
        Peer { name: redb::MAP.name, opener: Ok(redb::MAP) },
        Peer { name: "rocksdb", opener: ROCKSDB.map(|(_, opener, _)| opener) },
    ]
}

/// Returns the stores of the sustained load, including Strandline.
pub fn sustained() -> [Peer<MapOpener>; 3] {
    [
        Peer { name: strandline::MAP.name, opener: Ok(strandline::MAP) },
        Peer { name: "rocksdb", opener: ROCKSDB.map(|(.., opener)| opener) },
        Peer { name: fjall::MAP.name, opener: Ok(fjall::MAP) },
    ]
}
