//! Tests of the public API of the embedded store.

#![allow(clippy::unwrap_used)]

mod backups;
mod basics;
mod changes;
mod cluster;
mod cluster_test;
mod commands;
mod crash_test;
mod damage;
mod directory;
mod earlier_versions;
mod erasure;
mod feed_positions;
mod follower;
mod forming;
mod full_disk;
#[cfg(target_os = "linux")]
mod host;
mod ingestion;
mod key_order;
mod key_shapes;
mod local;
mod maintenance;
mod model;
mod monitoring;
mod outdated_files;
mod prefix_filter;
#[path = "../../replication/node/tests/integration/relay.rs"]
mod relay;
mod replicated;
mod salvage;
mod scheduled_backups;
mod space;
mod types;
mod unknown_fields;
mod value_shapes;
mod waiting;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use strandline::{Db, Iter};
use tempfile::TempDir;

use waiting::{PATIENCE, wait_for};

/// Returns every file below `path` with its bytes.
fn contents(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| contents(&entry.unwrap().path())).collect(),
        Err(_) => [(path.to_owned(), std::fs::read(path).unwrap())].into(),
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Opens a store in a temporary directory, which must outlive it.
fn open() -> (TempDir, Db) {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(&dir).unwrap();
    (dir, db)
}

/// Joins the keys of `pairs` with spaces.
fn keys(pairs: impl Iterator<Item = <Iter as Iterator>::Item>) -> String {
    let keys = pairs.map(|pair| String::from_utf8(pair.unwrap().0).unwrap());
    keys.collect::<Vec<_>>().join(" ")
}
