//! The settings with which a store is opened.

#[cfg(feature = "backup")]
pub(crate) mod backups;
mod keyspaces;
#[cfg(feature = "replicated")]
pub(crate) mod node;

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::runtime::Runtime;
use strandline_engine::EngineOptions;

use self::keyspaces::PerKeyspace;
use crate::{Durability, MemoryBudget};

/// A builder for opening a store. No option is saved, so each can change at the next opening.
///
/// ```
/// use strandline::{Db, Durability, MemoryBudget};
///
/// # let dir = tempfile::tempdir()?;
/// let options = Db::options().memory_budget(MemoryBudget::new(64 << 20));
/// let orders = options.open(dir.path().join("orders"))?;
/// let cache = options.durability(Durability::Memory).open(dir.path().join("cache"))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Options {
    pub(crate) engine: EngineOptions,
    pub(crate) durability: Durability,
    pub(crate) sync_interval: Duration,
    pub(crate) is_read_only: bool,
    pub(crate) creates: bool,
    pub(crate) keyspaces: Arc<PerKeyspace>,
    /// The real one, unless a test opens the store.
    pub(crate) runtime: Runtime,
    #[cfg(feature = "backup")]
    pub(crate) backups: Option<backups::Plan>,
    #[cfg(feature = "replicated")]
    pub(crate) node: Option<node::NodeOptions>,
    #[cfg(feature = "replicated")]
    pub(crate) stale_replica: Option<strandline_engine::GroupId>,
}

/// The size of the first WAL segments. A closed store keeps two, and should take less than 256 KiB.
const SEGMENT_SIZE_MIN: u64 = 96 << 10;

impl Default for Options {
    fn default() -> Self {
        let mut engine = EngineOptions { shrink_on_close: true, ..EngineOptions::default() };
        engine.wal.segment_size_min = SEGMENT_SIZE_MIN;

        Self {
            engine,
            durability: Durability::Disk,
            sync_interval: Duration::from_secs(1),
            is_read_only: false,
            creates: true,
            keyspaces: Arc::default(),
            runtime: Runtime::REAL,
            #[cfg(feature = "backup")]
            backups: None,
            #[cfg(feature = "replicated")]
            node: None,
            #[cfg(feature = "replicated")]
            stale_replica: None,
        }
    }
}

impl Options {
    /// Sets when writes are acknowledged. The default is [`Durability::Disk`]. A batch or a
    /// transaction can override it. A replicated store always waits for a majority of the disks.
    ///
    /// At [`Durability::Memory`], a write survives the death of the process, but not a power cut
    /// before the next sync.
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = durability;
        self
    }

    /// Sets how often writes at [`Durability::Memory`] are synced. A power cut loses at most the
    /// writes of one interval plus the time of a sync. It must be at least 1 ms. The default is
    /// 1 second.
    pub fn sync_interval(mut self, interval: Duration) -> Self {
        self.sync_interval = interval;
        self
    }

    /// Limits the memory of memtables, caches and WAL buffers. Stores that are opened with clones
    /// of one budget share it. Without a budget, a busy store uses up to about 640 MiB.
    pub fn memory_budget(mut self, budget: MemoryBudget) -> Self {
        self.engine.engine.memory_budget = Some(budget);
        self
    }

    /// Sets the size at which a memtable is flushed to a table, from 1 byte to 2 GiB. The default
    /// is 64 MiB. A memory budget or a volume of less than 8 GiB may lower it, and a store with
    /// little data uses as little as half.
    pub fn memtable_size(mut self, bytes: usize) -> Self {
        self.engine.engine.memtable_size = bytes;
        self
    }

    /// Sets the bytes per second at which the store verifies its files in the background; see
    /// [`Db::corruption`](crate::Db::corruption). The stores of a process share this rate. The
    /// default is 1 MiB, and 0 turns scrubbing off.
    pub fn scrub_rate(mut self, bytes_per_second: u64) -> Self {
        self.engine.scrub_bytes_per_second = bytes_per_second;
        self
    }

    /// Limits compaction to this many bytes per second, so that it leaves the disk and the
    /// processors to other work. The limit must be at least 1,024. By default there is none, and
    /// 0 removes it.
    ///
    /// The bytes are those of the keys and values that compaction reads, before compression, plus
    /// 32 for each key. It writes no more than it reads. Each store, and each replica, has a limit
    /// of its own. It includes [`compact_range`](crate::Keyspace::compact_range) and
    /// [`erase_deleted`](crate::Db::erase_deleted), but not flushes.
    ///
    /// **The limit gives way** while so much compaction is pending that the store
    /// [slows writers down](crate::ThrottleCause), or would do so if no table were corrupt. It also
    /// gives way while more than 40% of the bytes of large values are overwritten or deleted, while
    /// a slow merge keeps many replaced files on disk, and while the disk is nearly full. A limit
    /// that is too low for your writes therefore never stops them. It keeps the store at about the
    /// space that it takes under the heaviest load, and slows reads.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let db = strandline::Db::options().compaction_rate(20 << 20).open(&dir)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn compaction_rate(mut self, bytes_per_second: u64) -> Self {
        self.engine.engine.compaction_rate = (bytes_per_second > 0).then_some(bytes_per_second);
        self
    }

    /// Keeps at least the latest `count` commits in the WAL, so that a
    /// [change feed](crate::Db::changes) can fall that far behind. With the default of 0, commits
    /// can be trimmed as soon as they are flushed. Retained commits take their own size on disk,
    /// and each fsync adds up to 4 KiB.
    ///
    /// A replicated store logs a commit of more than 2 MiB as one entry for each MiB. Each entry
    /// counts, and a feed needs all of them. A replica also keeps no more than its
    /// `retention_bytes`, and less on a nearly full disk. Its archiver may then need a new backup.
    pub fn retain_commits(mut self, count: u64) -> Self {
        self.engine.retained_entries = count;
        self
    }

    /// Sets whether [`open`](Self::open) creates a store that does not exist, which is the default.
    /// Otherwise it fails with [`Error::NotFound`](crate::Error::NotFound), and creates no
    /// directory either.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let opened = strandline::Db::options().create(false).open(dir.path().join("typo"));
    /// assert!(matches!(opened, Err(strandline::Error::NotFound { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn create(mut self, creates: bool) -> Self {
        self.creates = creates;
        self
    }

    /// Opens an existing store without changing any file, which also works on a read-only file
    /// system. Writes fail with [`Error::ReadOnly`](crate::Error::ReadOnly).
    ///
    /// Any number of readers can share a directory with each other and with its writer. A reader
    /// sees every write that was acknowledged before it was opened, and later ones after
    /// [`Db::catch_up`](crate::Db::catch_up). Until then, the files that it has open keep their
    /// space on the disk.
    ///
    /// If a key's time to live has ended since then, the reader first looks in the writer's files
    /// for a renewal. That blocks like `catch_up`, also in an async read, but changes no other
    /// read. If the writer has also changed the key's value, the read fails with
    /// [`Error::Unavailable`](crate::Error::Unavailable) until you catch up.
    ///
    /// A reader holds its tables open, so that it can read them after the writer has removed them.
    /// It uses up to a quarter of the process's file descriptors for that, and at most 8,192. After
    /// catching up it can hold twice as many. A read of any further table fails once the writer has
    /// removed it.
    pub fn read_only(mut self, is_read_only: bool) -> Self {
        self.is_read_only = is_read_only;
        self
    }

    /// Makes the store keep its own [backups](crate::api::operating::backup) in `target`. Needs the
    /// feature `backup`.
    ///
    /// The store takes a backup every `retention.every`, counted from the newest one in the target.
    /// In between it archives new commits about every 5 seconds, and once more when it closes. Any
    /// moment of the last `retention.keep` intervals can be restored, and older backups are
    /// deleted.
    ///
    /// If the target fails, the store keeps working, reports that in its
    /// [health](crate::Db::health), and catches up when the target returns. Closing waits for the
    /// target for up to 8 seconds, and only logs a failure.
    ///
    /// In a cluster, give every node the same arguments. One node at a time uploads, and another
    /// takes over if that one is down or makes no progress, but not if it gets errors from the
    /// target. The option of one store covers all open stores of its node.
    ///
    /// ```
    /// use std::time::Duration;
    /// use strandline::backup::{self, Point, Retention, Target};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let [data, url, copy] = ["data", "backups", "copy"].map(|name| dir.path().join(name));
    /// # let url = url.to_str().unwrap();
    /// let target = Target::open(url)?;
    /// let week = Retention { every: Duration::from_secs(24 * 3600), keep: 7 };
    /// let db = strandline::Db::options().backups(target.clone(), week).open(&data)?;
    /// db.put("tide", "high")?;
    /// db.close()?;
    ///
    /// backup::restore(&target, &copy, &Point::Latest)?;
    /// assert!(strandline::Db::open(&copy)?.contains_key("tide")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Opening fails with [`Error::InvalidArgument`](crate::Error::InvalidArgument) if the interval
    /// is less than a second, `keep` is 0, or the store is read-only. A
    /// [crash test or a cluster test](crate::testing) uses a simulated target in place of `target`.
    #[cfg(feature = "backup")]
    pub fn backups(
        mut self,
        target: strandline_backup::Target,
        retention: strandline_backup::Retention,
    ) -> Self {
        self.backups = Some(backups::Plan { target, retention });
        self
    }

    /// Makes the store one replica of a [replicated store](crate::api::replicated). Needs the
    /// feature `replicated`.
    ///
    /// Each replica keeps the replies to every node's commands in flight, to answer retries, and up
    /// to about 1 MiB of earlier ones. They are removed when the node closes the store or writes
    /// after a restart, or once it has not written for two hours while others have.
    #[cfg(feature = "replicated")]
    pub fn replicated(mut self, node: node::NodeOptions) -> Self {
        self.node = Some(node);
        self
    }

    /// Opens one replica in a node's directory [read-only](Self::read_only), without the other
    /// nodes. Use this to read or [copy](crate::Db::checkpoint) the data of a lone survivor. `id`
    /// is the store's [`Status::id`](crate::api::replicated::Status::id), which is 1 for the store
    /// `default`. Needs the feature `replicated`.
    ///
    /// The data is consistent, but **may be stale**. Its last writes may also be ones that were
    /// never acknowledged, and that the cluster discards. It has the positions of the cluster, but
    /// no change feed.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let [data, rescued] = ["data", "rescued"].map(|name| dir.path().join(name));
    /// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    /// # let node = strandline::replicated::NodeOptions::new(&address, &address).init(true);
    /// # let db = strandline::Db::options().replicated(node).open(&data)?;
    /// # db.put("key", "value")?;
    /// # db.close()?;
    /// let survivor = strandline::Db::options().stale_replica(1).open(&data)?;
    /// survivor.checkpoint(&rescued)?;
    /// assert!(strandline::Db::open(&rescued)?.contains_key("key")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg(feature = "replicated")]
    pub fn stale_replica(mut self, id: u64) -> Self {
        self.stale_replica = Some(strandline_engine::GroupId(id));
        self.read_only(true)
    }

    /// Changes settings of the engine and the WAL, for the project's fuzzer and benchmarks.
    #[doc(hidden)]
    pub fn with_engine(mut self, change: impl FnOnce(&mut EngineOptions)) -> Self {
        change(&mut self.engine);
        self
    }
}
