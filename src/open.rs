//! Opens a store. This is the only place that chooses its role and its runtime.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use strandline_disk::{Disk, RealDisk, SimulatedDisk, SyncMethod};
use strandline_engine::Index;
use strandline_engine::monitoring::log_recovery;

use crate::roles::local::journal::PageCache;
use crate::roles::local::{self, Local};
use crate::roles::reader;
#[cfg(feature = "replicated")]
use crate::roles::replica::ReplicatedLog;
use crate::state::directory::check_exists;
use crate::store::{Lifecycle, Store};
#[cfg(feature = "backup")]
use crate::upkeep::backups::Backups;
use crate::upkeep::cleaning::purge;
use crate::writer::Writer;
use crate::{Db, Error, Options, Result};

impl Db {
    /// Opens the store in the directory `path` with the default options. It creates the store if
    /// necessary, and recovers it after a crash.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`], [`Error::Corruption`], [`Error::InvalidArgument`] for an empty path, or
    /// an error of the disk. [`Error::Incompatible`] if the directory holds another kind of store,
    /// another database such as RocksDB, backups, or the remnants of a store whose files are gone.
    pub fn open(path: impl AsRef<Path>) -> Result<Db> {
        Options::default().open(path)
    }

    /// Creates an empty store that exists only in memory, for tests. It has all features of a local
    /// store, and its data is gone once it is closed.
    ///
    /// ```
    /// let db = strandline::Db::temporary()?;
    /// db.put("key", "value")?;
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] if the system refuses a thread.
    pub fn temporary() -> Result<Db> {
        // A checkpoint first tries to link the tables on the real disk, where this path is invalid.
        let path = Path::new("/dev/null/strandline");
        Db::open_on(SimulatedDisk::new(1), path, &Options::default(), |_| PageCache::UNKNOWN)
    }

    /// Opens a local store for writing. `page_cache` is called once the directory exists. Its
    /// result lets recovery tell a killed process from a power cut (see `local::journal`).
    pub(crate) fn open_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: &Options,
        page_cache: impl FnOnce(&Path) -> PageCache,
    ) -> Result<Db> {
        let (engine, journal) = local::recover(Arc::clone(&disk), path, options, page_cache)?;
        let _entered = options.runtime.enter();
        let mut writer = Writer::new(engine, Local::new(journal), options);
        writer.sync_periodically(options.sync_interval)?;
        let writer = Arc::new(writer.in_dir(&disk, path, options)?);

        let engine = writer.engine();
        tracing::error_span!("store", dir = %path.display()).in_scope(|| log_recovery(engine));
        let last = Index(engine.log().last().0);
        let recovered = (!engine.recovery().closed).then(|| writer.positions().of(last));

        // The job that deletes expired keys repeats this after an error.
        let _ = purge::follow_clock(&writer);
        let store = Store::writing(&writer, Lifecycle::new(), disk, path, options)?;
        let db = Db::of(Arc::new(store.resuming(recovered)?));

        #[cfg(feature = "backup")]
        if let Some(plan) = options.backups.clone() {
            let store = db.store();
            let backups = Backups::start(plan, &*store.writer()?, store.location())?;
            store.monitor().keep_backups(backups);
        }
        Ok(db)
    }

    pub(crate) fn open_reader(disk: Arc<dyn Disk>, path: &Path, options: &Options) -> Result<Db> {
        let writer = reader::open(&disk, path, options)?;
        let _entered = options.runtime.enter();
        Ok(Db::of(Arc::new(Store::reading(writer, disk, path, options)?)))
    }

    /// Opens the store of a replica, whose engine its host has recovered.
    #[cfg(feature = "replicated")]
    pub(crate) fn open_replica(
        replica: ReplicatedLog,
        lifecycle: Lifecycle,
        disk: Arc<dyn Disk>,
        path: &Path,
        options: &Options,
    ) -> Result<Db> {
        let _entered = options.runtime.enter();
        let writer = Writer::new(replica.host().engine().clone(), Arc::new(replica), options);
        let writer = Arc::new(writer.in_dir(&disk, path, options)?);
        let store = Store::writing(&writer, lifecycle, disk, path, options)?;
        store.monitor().watch_continuously();
        Ok(Db::of(Arc::new(store)))
    }
}

impl Options {
    /// Opens the store in the directory `path`, creating it if necessary.
    ///
    /// # Errors
    ///
    /// Those of [`Db::open`], [`Error::NotFound`], and [`Error::InvalidArgument`] if an option is out of range.
    pub fn open(&self, path: impl AsRef<Path>) -> Result<Db> {
        if let Some(disk) = crate::api::test_scope::disk_for(path.as_ref()) {
            return (disk.open)(path.as_ref(), self);
        }

        self.validate()?;
        let disk = RealDisk::open(path.as_ref(), Some(SyncMethod::PortableFsync))?;
        self.check_directory(&disk, path.as_ref())?;

        #[cfg(feature = "replicated")]
        if let Some(node) = &self.node {
            return crate::api::replicated::Node::open_store(path.as_ref(), node.clone(), self);
        }

        let mut options = self.with_new_log_id();
        options.engine.wal.defer_preallocation = true;
        if self.is_read_only {
            return Db::open_reader(Arc::new(disk), path.as_ref(), &options);
        }

        let disk = RealDisk::open(path.as_ref(), self.engine.sync_method)?;
        let disk = strandline_engine::with_reserve(Arc::new(disk), path.as_ref());
        Db::open_on(disk, path.as_ref(), &options, PageCache::of)
    }

    /// Fails unless `path` has a store, or these options may create one there.
    pub(crate) fn check_directory(&self, disk: &dyn Disk, path: &Path) -> Result<()> {
        #[cfg(feature = "replicated")]
        let is_of_node = self.node.is_some() || self.stale_replica.is_some();
        #[cfg(not(feature = "replicated"))]
        let is_of_node = false;

        if is_of_node {
            strandline_engine::check_node_directory(disk, path)?;
        } else {
            strandline_engine::check_store_directory(disk, path)?;
        }
        if !self.creates || self.is_read_only {
            check_exists(disk, path)?;
        }
        Ok(())
    }

    /// Returns a copy with a new random ID for the WAL. One `Options` can create many stores, and a
    /// read-only store uses that ID to notice that its directory now holds another one.
    pub(crate) fn with_new_log_id(&self) -> Self {
        let new_log_id = strandline_wal::Options::default().new_log_id;
        self.clone().with_engine(|engine| engine.wal.new_log_id = new_log_id)
    }

    /// Checks the options of a store whose node is given separately.
    #[cfg(feature = "replicated")]
    pub(crate) fn validate_for_replica(&self) -> Result<()> {
        let reason = if self.is_read_only {
            "a replica cannot be opened read-only; use `Options::stale_replica` instead"
        } else if !self.creates {
            "a node creates its directory when it is opened, so its stores cannot forbid that"
        } else if self.node.is_some() {
            "the options of a node's store must not name a node of their own"
        } else {
            return self.validate();
        };
        Err(Error::InvalidArgument(reason.into()))
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if self.sync_interval < Duration::from_millis(1) {
            return Err(Error::InvalidArgument("sync_interval must be at least 1 ms".into()));
        }
        #[cfg(feature = "backup")]
        if let Some(plan) = &self.backups {
            if self.is_read_only {
                return Err(Error::InvalidArgument("a read-only store takes no backups".into()));
            }
            plan.validate()?;
        }
        self.keyspaces.validate()?;
        Ok(self.engine.engine.validate()?)
    }
}
