//! The store of a standalone server, together with the state of `REPLICAOF`.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use strandline_engine::{DbOptions, Result};
use strandline_node::Group;
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_replication::cluster::DEFAULT_DATABASE;
use strandline_wal::disk::{Disk, RealDisk};

use super::replication::replicas::Replicas;
use super::replication::state_file::StateFile;
use super::replication::{ReplicationState, full_sync, state};
use super::{Store, ownership};

/// The only store of a standalone server. Code for `REPLICAOF` takes this type, so it cannot run on
/// a cluster node. It dereferences to the [`Store`].
#[derive(Debug)]
pub struct StandaloneStore {
    store: Arc<Store>,
    replication: Arc<ReplicationState>,
    replicas: Replicas,
}

impl Deref for StandaloneStore {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.store
    }
}

impl StandaloneStore {
    /// Opens a standalone store in `dir`.
    ///
    /// # Errors
    ///
    /// If the directory is in use, corrupt, unreadable, a cluster node's, or in an unknown format.
    pub fn open(dir: &Path, options: DbOptions) -> Result<Self> {
        let disk = RealDisk::open(dir, options.sync_method)?;
        Self::open_on(strandline_engine::with_reserve(Arc::new(disk), dir), dir, options)
    }

    /// Opens a standalone store in `dir` on `disk`.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open).
    pub fn open_on(disk: Arc<dyn Disk>, dir: &Path, options: DbOptions) -> Result<Self> {
        ownership::refuse_cluster_directory(&*disk, dir)?;
        let restored = ownership::check_restored(&*disk, dir)?;
        let mut file = StateFile::open(disk.clone(), dir, state::random_id())?;
        full_sync::remove_replaced_store(&file, dir)?;
        let redis = Arc::new(Shared::default());
        let group =
            Group::open_local(disk.clone(), dir, options, RedisMachine::new(redis.clone()))?;
        full_sync::install_staged(&mut file, group.db())?;
        if let Some(layout) = restored {
            // The file marks the directory as standalone, so it can no longer found a cluster.
            file.save(file.get().clone())?;
            layout.forget(dir)?;
        } else if group.db().log().last().0 > 0 {
            file.must_exist()?;
        }

        let replication = Arc::new(ReplicationState::new(file));
        let store = Store::new(group, redis, DEFAULT_DATABASE.to_owned(), disk, dir.to_path_buf());
        let store = Arc::new(store.with_role(replication.clone()));
        Ok(Self { store, replication, replicas: Replicas::default() })
    }

    /// The store itself.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The primary that this node follows, if any, and the commands that it refuses as a result.
    pub fn replication(&self) -> &ReplicationState {
        &self.replication
    }

    /// The `REPLICAOF` replicas of this node.
    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }
}
