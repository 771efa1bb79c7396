//! The peers of the embedded store.

mod fjall;
mod lmdb;
mod redb;
#[cfg(feature = "rocksdb")]
mod rocksdb;
mod sled;

use super::Peer;
use crate::workloads::embedded::MapOpener;
use crate::workloads::writes::Opener;

#[cfg(feature = "rocksdb")]
const ROCKSDB: Result<(Opener, MapOpener), &str> = Ok((rocksdb::OPENER, rocksdb::MAP));
#[cfg(not(feature = "rocksdb"))]
const ROCKSDB: Result<(Opener, MapOpener), &str> =
    Err("build with `--features rocksdb` (needs libclang and a C++ compiler)");

/// Returns the peers for concurrent durable puts.
pub fn put_peers() -> [Peer; 5] {
    [
        Peer::durable(fjall::OPENER),
        Peer::durable(redb::OPENER),
        Peer::durable(lmdb::OPENER),
        Peer { name: "rocksdb", durable: true, opener: ROCKSDB.map(|(opener, _)| opener) },
        Peer { durable: false, ..Peer::durable(sled::OPENER) },
    ]
}

/// Returns the peers for the single-threaded workloads, which choose a durability for each write.
pub fn map_peers() -> [Peer<MapOpener>; 3] {
    [
        Peer { name: fjall::MAP.name, durable: true, opener: Ok(fjall::MAP) },
        Peer { name: redb::MAP.name, durable: true, opener: Ok(redb::MAP) },
        Peer { name: "rocksdb", durable: true, opener: ROCKSDB.map(|(_, opener)| opener) },
    ]
}
