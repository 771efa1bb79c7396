//! The store of a standalone server, together with the state of `REPLICAOF`.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use strandline_disk::{Disk, RealDisk};
use strandline_engine::{EngineOptions, Error, Index, Result};
use strandline_node::GroupHandle;
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_replication::cluster::DEFAULT_DATABASE;
use strandline_replication::group::Failure;

use super::link_state::LinkState;
use super::read_failures::ReadFailures;
use super::replicas::Replicas;
use super::state_file::StateFile;
use super::{ReplicationState, full_sync, ownership, state};
use crate::core::stores::{Role, admission_flags};
use crate::core::{Core, Store};

/// The only store of a standalone server. Code for `REPLICAOF` takes this type, so it cannot run on
/// a cluster node. It dereferences to the [`Store`].
#[derive(Debug)]
pub struct StandaloneStore {
    store: Arc<Store>,
    state: Arc<PrimaryOrReplica>,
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
    pub fn open(dir: &Path, options: EngineOptions) -> Result<Self> {
        let disk = RealDisk::open(dir, options.sync_method)?;
        Self::open_on(strandline_engine::with_reserve(Arc::new(disk), dir), dir, options)
    }

    /// Opens a standalone store in `dir` on `disk`.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open).
    pub fn open_on(disk: Arc<dyn Disk>, dir: &Path, options: EngineOptions) -> Result<Self> {
        ownership::refuse_cluster_directory(&*disk, dir)?;
        let restored = ownership::check_restored(&*disk, dir)?;
        ownership::check_directory(&*disk, dir)?;
        let mut file = StateFile::open(disk.clone(), dir, state::random_id())?;
        full_sync::remove_replaced_store(&file, dir)?;
        let redis = Arc::new(Shared::default());
        let group =
            GroupHandle::open_local(disk.clone(), dir, options, RedisMachine::new(redis.clone()))?;
        full_sync::install_staged(&mut file, group.engine())?;
        if let Some(layout) = restored {
            // The file marks the directory as standalone, so it can no longer found a cluster.
            file.save(file.get().clone())?;
            layout.forget(dir)?;
        } else if group.engine().log().last().0 > 0 {
            file.must_exist()?;
        }

        let state = Arc::new(PrimaryOrReplica {
            replication: ReplicationState::new(file),
            replicas: Replicas::default(),
            read_failures: ReadFailures::default(),
            dir: dir.into(),
        });
        let role = state.clone();
        let store = Store::new(group, redis, DEFAULT_DATABASE.to_owned(), role, disk, dir.into());
        Ok(Self { store: Arc::new(store), state })
    }

    /// The store itself.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The primary that this node follows, if any, and the commands that it refuses as a result.
    pub fn replication(&self) -> &ReplicationState {
        &self.state.replication
    }

    /// The `REPLICAOF` replicas of this node.
    pub fn replicas(&self) -> &Replicas {
        &self.state.replicas
    }

    /// Disconnects the subscribers of this node and of its replicas, because it may have missed
    /// messages of its primary. They would otherwise not know.
    pub fn end_subscriptions(&self) {
        self.replication().message_gaps.fetch_add(1, Ordering::Relaxed);
        self.redis().broker.cut_off();
    }

    /// Recomputes which commands are refused because of the replication state. It is called after
    /// each change of that state and several times a second.
    pub fn refresh_admission(&self, core: &Core) {
        let replication = self.replication();
        // The disk may still be full.
        let _ = replication.save_deferred();

        let config = core.config();
        let wanted = config.min_replicas_to_write;
        let lag_s = config.min_replicas_max_lag;
        let serves_stale = config.replica_serve_stale_data;
        drop(config);

        let is_replica = replication.admission_flags() & admission_flags::READ_ONLY != 0;
        let replicas = self.replicas();
        let is_alone = !is_replica
            && wanted > 0
            && lag_s > 0
            && replicas.responsive(Duration::from_secs(lag_s)) < wanted;
        replication.set(admission_flags::NO_REPLICAS, is_alone);
        // A primary is also read-only during a failover, but its data is not stale.
        let is_stale = replication.follows().is_some()
            && !serves_stale
            && !matches!(replication.link(), LinkState::Up { .. });
        replication.set(admission_flags::STALE, is_stale);
    }
}

/// Tells the store what `REPLICAOF` lets it do.
#[derive(Debug)]
struct PrimaryOrReplica {
    replication: ReplicationState,
    replicas: Replicas,
    read_failures: ReadFailures,
    dir: PathBuf,
}

impl Role for PrimaryOrReplica {
    fn admission_flags(&self) -> u8 {
        self.replication.admission_flags()
    }

    fn may_clean_up(&self, store: &Store) -> bool {
        let role = &self.replication;

        // A restarted primary can still become a replica of its successor as long as it has
        // appended nothing, so it waits a while for a sign that it has none.
        let newest = role.history().newest();
        let is_unused = newest.is_some_and(|newest| newest.first.0 > store.engine().log().last().0);
        // On a full disk, clients may be unable to write before housekeeping has freed space.
        let must_wait = is_unused && role.awaits_replica() && !store.is_disk_full();
        let blocking = admission_flags::READ_ONLY | admission_flags::NO_TIMELINE;
        !must_wait && role.admission_flags() & blocking == 0
    }

    fn hold(&self) -> Option<MutexGuard<'_, ()>> {
        Some(self.replication.appending())
    }

    fn is_copy(&self) -> bool {
        self.replication.follows().is_some()
    }

    fn copies_of(&self, index: Index) -> usize {
        self.replicas.having(index)
    }

    fn origin_of(&self, _: &Store, index: Index) -> Option<String> {
        self.replication.history().at(index).map(|timeline| format!("{:x}", timeline.id))
    }

    fn removes_stores(&self) -> bool {
        false
    }

    fn forwards_writes(&self) -> bool {
        false
    }

    fn can_read_after(&self, _: &Failure) -> bool {
        true
    }

    fn report_read_failure(&self, error: &Error) {
        self.read_failures.report(error, &self.dir);
    }
}
