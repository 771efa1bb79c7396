//! The state that all handles of a store share, and whether they may still use it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Read, View};
use strandline_wal::disk::Disk;
use strandline_wal::pool::Job;

use crate::commit::journal::{Journal, PageCache};
use crate::commit::purge;
use crate::commit::queue::Queue;
use crate::commit::writer::{Log, Writer};
use crate::write::{Done, Write, closure};
use crate::{Durability, Error, Options, Result, Value};

/// The most async transactions of a store that are retried at once. Each has a thread, which mostly
/// waits for an fsync that they share.
const RETRY_THREADS_MAX: usize = 32;

/// The right to start a thread for an async transaction. Dropping it passes it on.
pub(crate) struct RetryPermit(async_channel::Receiver<()>);

impl Drop for RetryPermit {
    fn drop(&mut self) {
        self.0.try_recv().expect("each permit has put an item into the channel");
    }
}

/// An open store. Dropping it stops its background work and closes it.
pub(crate) struct Store {
    queue: Arc<Queue>,
    writer: Arc<Writer>,
    /// The job that deletes expired keys.
    purger: Option<Job>,
    lifecycle: Arc<Lifecycle>,
    durability: Durability,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// A store under a crash test starts no threads, so that its I/O happens in the same order in
    /// every run.
    has_threads: bool,
    /// Holds one item for each [`RetryPermit`].
    retries: (async_channel::Sender<()>, async_channel::Receiver<()>),
}

impl Store {
    /// Opens a store that is not replicated.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: &Options,
        page_cache: impl FnOnce(&Path) -> PageCache,
    ) -> Result<Self> {
        let foreign = || {
            let expected = "a store that is not replicated".into();
            let found = "the directory of a server or a replicated store".into();
            Err(strandline_wal::Error::Foreign { path: path.into(), expected, found }.into())
        };

        // This comes first, because recovery would remove a replica's evidence of lost entries.
        if is_of_node(&*disk, path)? {
            return foreign();
        }
        engine::Db::refuse_incomplete_restore(&*disk, path)?;
        let engine = engine::Db::open_on_disk(Arc::clone(&disk), path, options.engine.clone())?;
        if !engine.machine_state().is_empty() {
            // The next flush would discard that state, and the keys may have the server's encoding.
            return foreign();
        }

        let is_deterministic = !options.engine.background;
        let journal =
            Journal::recover(Arc::clone(&disk), path, &engine, page_cache(path), is_deterministic)?;
        let log = if options.is_read_only { Log::ReadOnly } else { Log::Local(journal.into()) };
        Self::new(engine, log, disk, path, options)
    }

    pub(crate) fn new(
        engine: engine::Db,
        log: Log,
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: &Options,
    ) -> Result<Self> {
        let writer = Arc::new(Writer::new(engine, log, options)?);
        Ok(Self {
            purger: options.engine.background.then(|| purge::start(&writer)).transpose()?,
            queue: Arc::new(Queue::new(Arc::clone(&writer))),
            writer,
            lifecycle: Arc::new(Lifecycle::new()),
            durability: options.durability,
            disk,
            dir: dir.into(),
            has_threads: options.engine.background,
            retries: async_channel::bounded(RETRY_THREADS_MAX),
        })
    }

    pub(crate) fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.lifecycle
    }

    /// Returns the writer, unless the store is closed or belongs to the parent process.
    pub(crate) fn writer(&self) -> Result<&Writer> {
        self.lifecycle.check().map(|()| &*self.writer)
    }

    /// Returns this node's engine, under the same condition as [`writer`](Self::writer).
    pub(crate) fn engine(&self) -> Result<&engine::Db> {
        self.writer().map(Writer::engine)
    }

    /// Returns the engine once it has every write that was acknowledged before the call.
    pub(crate) fn current(&self) -> Result<&engine::Db> {
        let writer = self.writer()?;
        writer.catch_up()?;
        Ok(writer.engine())
    }

    /// Waits like [`current`](Self::current), but does not block.
    pub(crate) async fn catch_up_async(&self) -> Result<()> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.writer()?.replica() {
            return replica.catch_up_async().await;
        }
        self.lifecycle.check()
    }

    pub(crate) async fn retry_permit(&self) -> RetryPermit {
        self.retries.0.send(()).await.expect("the store holds the receiver");
        RetryPermit(self.retries.1.clone())
    }

    /// Returns the latest value of a row. This is cheaper than taking a view.
    pub(crate) fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        match self.current()?.get(keyspace, key)? {
            None => self.check_keyspace(keyspace).map(|()| None),
            value => Ok(value),
        }
    }

    /// Returns the time by which keys expire. A crash test has its disk's clock, to be repeatable.
    pub(crate) fn now_ms(&self) -> u64 {
        match self.simulated_disk().filter(|_| self.writer.check_writable().is_ok()) {
            Some(disk) => disk.now().as_millis() as u64,
            None => self.writer.now_ms(),
        }
    }

    pub(crate) fn wake_purger(&self) {
        self.purger.iter().for_each(Job::wake);
    }

    /// Returns a view with every write that was acknowledged before the call.
    pub(crate) fn view(&self) -> Result<Arc<View>> {
        Ok(Arc::new(self.current()?.view()))
    }

    /// Returns the index of the last applied entry. This works on a closed store too.
    pub(crate) fn applied(&self) -> engine::Index {
        self.writer.engine().applied()
    }

    pub(crate) fn durability(&self) -> Durability {
        self.durability
    }

    pub(crate) fn simulated_disk(&self) -> Option<&Arc<dyn Disk>> {
        (!self.has_threads).then_some(&self.disk)
    }

    #[cfg_attr(not(feature = "backup"), expect(dead_code))]
    pub(crate) fn location(&self) -> (&dyn Disk, &Path) {
        (&*self.disk, &self.dir)
    }

    pub(crate) fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        self.writer()?.check_keyspace(keyspace)
    }

    /// Fails if `view` lacks a keyspace that has been dropped. One that was created later is empty.
    pub(crate) fn check_keyspace_in(&self, view: &View, keyspace: KeyspaceId) -> Result<()> {
        if view.has_keyspace(keyspace) { Ok(()) } else { self.check_keyspace(keyspace) }
    }

    /// This works on a closed store too.
    #[cfg(feature = "replicated")]
    pub(crate) fn is_replicated(&self) -> bool {
        self.writer.is_replicated()
    }

    /// Commits a write after all async writes that were submitted before it.
    pub(crate) fn commit(&self, write: Write) -> Result<Done> {
        let writer = self.writer()?;
        // The queue may be waiting for this thread's turn to end.
        if self.queue.is_empty() || writer.has_turn() {
            return writer.finish(writer.append(Arc::new(write))?);
        }
        self.queue.submit(write)?.wait()
    }

    pub(crate) async fn commit_async(&self, write: Write) -> Result<Done> {
        // A closure that blocks on this future may have the turn for which the queue would wait.
        if !self.has_threads || closure::is_running() && self.writer()?.has_turn() {
            return self.commit(write);
        }
        self.lifecycle.check()?;
        self.queue.submit(write)?.outcome().await
    }

    pub(crate) fn close(&self) -> Result<()> {
        self.lifecycle.close()?;
        self.purger.iter().for_each(Job::stop);
        let closed = self.writer.close();
        self.queue.stop();
        closed
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if self.lifecycle.is_forked() {
            // The files belong to the parent, and the threads do not exist in this process.
            std::mem::forget((Arc::clone(&self.queue), Arc::clone(&self.writer)));
            std::mem::forget(self.purger.take());
            return;
        }
        self.purger.iter().for_each(Job::stop);
        self.queue.stop();
    }
}

/// Returns whether a node of a cluster has used the directory. The names are those of
/// `strandline_replication`, on which the library depends only with the feature `replicated`.
pub(crate) fn is_of_node(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    Ok(disk.exists(&dir.join("cluster-map"))?
        || disk.exists(&engine::group_dir(dir).join("hard-state"))?)
}

/// The number of forks between the first store's process and this one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Whether a store was closed, and whether this is still the process that opened it.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    forks: u64,
    is_closed: AtomicBool,
}

impl Lifecycle {
    pub(crate) fn new() -> Self {
        count_forks();
        Self { forks: FORKS.load(Ordering::Relaxed), is_closed: AtomicBool::new(false) }
    }

    pub(crate) fn is_forked(&self) -> bool {
        FORKS.load(Ordering::Relaxed) != self.forks
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.is_forked() {
            return Err(Error::Forked);
        }
        if self.is_closed.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        Ok(())
    }

    /// Marks the store as closed. Closing twice is harmless.
    pub(crate) fn close(&self) -> Result<()> {
        if self.is_forked() {
            return Err(Error::Forked);
        }
        self.is_closed.store(true, Ordering::SeqCst);
        Ok(())
    }
}

/// Makes each later `fork` increment [`FORKS`] in the child. Comparing process ids instead would
/// add a system call to every read.
#[allow(unsafe_code)]
fn count_forks() {
    extern "C" fn in_child() {
        FORKS.fetch_add(1, Ordering::Relaxed);
    }

    static REGISTERED: Once = Once::new();
    REGISTERED.call_once(|| {
        // SAFETY: the handler only increments an atomic, which is allowed in a forked child.
        let code = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        assert_eq!(code, 0, "there is memory for a fork handler");
    });
}
