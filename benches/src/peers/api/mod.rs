//! The stores of `compare api`. Each has the same cache, Bloom filters and LZ4.

mod fjall;
#[cfg(feature = "rocksdb")]
mod rocksdb;
mod strandline;

use crate::workloads::api::calls::ApiOpener;

/// The stores that this build has. Strandline is first.
pub const STORES: &[ApiOpener] = &[
    strandline::OPENER,
    #[cfg(feature = "rocksdb")]
    rocksdb::OPENER,
    fjall::OPENER,
];
