//! The settings, stores and golden files that the unit tests share.

use std::path::Path;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use strandline_disk::Disk;
use strandline_engine::{
    Batch, Changes, Engine, EngineOptions, Entry, KeyspaceId, Result, StateMachine,
};

use crate::cluster::elected::Elected;
use crate::config::{Config, Origin};
use crate::core::Core;
use crate::replicaof::store::StandaloneStore;
use crate::replicaof::store::state_file::StateFile;

/// The directory of a node on a simulated disk.
pub(crate) fn dir() -> &'static Path {
    Path::new("/node")
}

/// Returns the defaults, changed by `settings` of the form `name=value,name=value`.
pub(crate) fn config(settings: &str) -> Config {
    let mut config = Config::default();
    for (name, value) in settings.split(',').filter_map(|pair| pair.split_once('=')) {
        config.set(name, value, Origin::Command).expect(settings);
    }
    config
}

/// Returns the core of a cluster node that has no cluster yet.
pub(crate) fn core(settings: &str) -> Arc<Core> {
    Arc::new(Core::new(Arc::new(Elected), None, None, config(settings)))
}

/// Returns options with which a few writes fill a segment of the log.
fn small_segments() -> EngineOptions {
    let mut options = EngineOptions::default();
    options.wal.segment_size = 256 << 10;
    options.wal.group_size_max = 16 << 10;
    options
}

pub(crate) fn standalone_store(disk: Arc<dyn Disk>) -> StandaloneStore {
    StandaloneStore::open_on(disk, dir(), small_segments()).expect("the store opens")
}

/// Opens the replication state of a node that gets the id 7 if it has none.
pub(crate) fn state_file(disk: Arc<dyn Disk>) -> Result<StateFile> {
    StateFile::open(disk, dir(), 7)
}

/// Opens an engine that has no threads, and takes only batches.
pub(crate) fn engine(disk: Arc<dyn Disk>) -> Result<Engine> {
    /// The engine applies batches itself.
    struct NoCommands;

    impl StateMachine for NoCommands {
        fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
            panic!("there are only batches")
        }
    }

    let options = EngineOptions { background: false, ..small_segments() };
    Engine::open_with(disk, dir(), options, Box::new(NoCommands))
}

/// Returns a batch that puts one key.
pub(crate) fn put(keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.put(keyspace, key, value).expect("the key and the value fit");
    batch
}

/// Asserts that each sample of this `kind` is read as a `T` and written back unchanged. A line of
/// `golden`, which is in `testdata/format/`, has the kind, a space and the sample.
///
/// A field that was renamed or removed needs a new version of the peer protocol. A new field only
/// needs a default, and is added to the samples.
#[track_caller]
pub(crate) fn assert_json<T: Serialize + DeserializeOwned>(golden: &str, kind: &str) {
    let lines = golden.lines().filter_map(|line| line.split_once(' '));
    let samples: Vec<&str> = lines.filter(|line| line.0 == kind).map(|line| line.1).collect();
    assert!(!samples.is_empty(), "there is no sample of {kind}");

    for sample in samples {
        let value: T = serde_json::from_str(sample).expect(sample);
        assert_eq!(serde_json::to_string(&value).expect(sample), sample);
    }
}
