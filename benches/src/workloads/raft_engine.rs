//! The settings and the entries with which all workloads use raft-engine.

use std::path::Path;

use ::protobuf::well_known_types::BytesValue;
use ::raft_engine::{Config, MessageExt, ReadableSize};

/// The size of a log file, equal to Strandline's segment size.
const FILE_MIB: u64 = 64;
/// The log size above which files are recycled. Opening prefills 1.5 times this amount.
const PURGE_MIB: u64 = 256;

/// Returns the configuration that all workloads start from.
pub(crate) fn config(dir: &Path) -> Config {
    Config {
        dir: dir.to_string_lossy().into_owned(),
        target_file_size: ReadableSize::mb(FILE_MIB),
        purge_threshold: ReadableSize::mb(PURGE_MIB),
        enable_log_recycle: true,
        prefill_for_recycle: true,
        ..Config::default()
    }
}

/// An entry that stores its index in its first eight bytes.
pub(crate) struct Indexed;

impl Indexed {
    /// Returns an entry with the bytes of `value`, of which `index` replaces the first eight.
    pub(crate) fn entry(index: u64, value: &[u8]) -> BytesValue {
        let mut entry = BytesValue::new();
        entry.value = value.to_vec();
        entry.value[..8].copy_from_slice(&index.to_le_bytes());
        entry
    }
}

impl MessageExt for Indexed {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        let head = entry.value.first_chunk().expect("values are longer than an index");
        u64::from_le_bytes(*head)
    }
}
