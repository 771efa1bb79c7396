//! Opening a store, which is also its crash recovery:
//!
//! 1. Open the WAL. This locks the directory, and finds the last durable entry.
//! 2. Open the tree. This replays the manifest, and removes the files that a crash has left behind.
//! 3. Restore the state machine to the flushed index.
//! 4. Apply the entries after that index. A replica applies none until it learns its commit index.
//! 5. Install the hook through which the WAL reports durable entries, and start the background
//!    jobs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use strandline_disk::pool::JobClass;
use strandline_disk::{Disk, RealDisk, canary};
use strandline_wal::{Error as WalError, Lsn, Options as WalOptions, Recovery, Wal};

use super::directory::has_had_log;
use super::{Commit, Engine, EngineOptions, Inner, space};
use crate::engine::background::Background;
use crate::engine::commit::{Committer, NO_LIMIT, panicked};
use crate::engine::ingest::needed_tables;
use crate::engine::throttle::Throttle;
use crate::{
    Changes, Entry, Error, GroupId, Index, MemoryBudget, Result, StateMachine, Tree, Worked,
};

/// The file that marks a store directory as incomplete while a backup is restored or a checkpoint
/// is written into it.
pub const RESTORING_FILE: &str = "RESTORING";

/// The state machine of a store that holds only batches.
struct Batches;

impl StateMachine for Batches {
    fn apply(&mut self, entry: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
        let reason = format!(
            "kind {} at index {}: this directory was written by a server, open it with one",
            entry.header.kind.0, entry.index
        );
        Err(Error::malformed("entry", reason))
    }

    fn has_commands(&self) -> bool {
        false
    }
}

/// Returns the directory of the first group inside the store directory `dir`.
pub fn group_dir(dir: &Path) -> PathBuf {
    GroupId::FIRST.dir(dir)
}

/// Returns the directory of the first group's WAL inside the store directory `dir`.
pub fn log_dir(dir: &Path) -> PathBuf {
    GroupId::FIRST.log_dir(dir)
}

/// Returns the directory of the first group's tables and manifest inside the store directory `dir`.
pub fn state_dir(dir: &Path) -> PathBuf {
    GroupId::FIRST.state_dir(dir)
}

impl Engine {
    /// Opens the store in `dir`, creating it if it does not exist. Only entries that were not
    /// flushed are replayed, so the time to open does not grow with the size of the store.
    ///
    /// # Errors
    ///
    /// If the directory is locked by another process, is corrupt, belongs to another program, has a
    /// newer format, or cannot be read.
    pub fn open(dir: &Path, options: EngineOptions) -> Result<Engine> {
        let disk = RealDisk::open(dir, options.sync_method)?;
        Engine::open_on_disk(space::with_reserve(Arc::new(disk), dir), dir, options)
    }

    /// Like [`open`](Engine::open), but on `disk`.
    ///
    /// # Errors
    ///
    /// The same as [`open`](Engine::open).
    pub fn open_on_disk(disk: Arc<dyn Disk>, dir: &Path, options: EngineOptions) -> Result<Engine> {
        Engine::open_with(disk, dir, options, Box::new(Batches))
    }

    /// Opens the store in `dir` on `disk`, with `machine` executing its commands.
    ///
    /// If `machine` panics during replay, the store opens stopped; see
    /// [`check_running`](Engine::check_running).
    ///
    /// # Errors
    ///
    /// The same as [`open`](Engine::open).
    pub fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: EngineOptions,
        machine: Box<dyn StateMachine>,
    ) -> Result<Engine> {
        let log = Engine::open_log(disk.clone(), dir, &options)?;
        Engine::open_on(log, disk, dir, options, machine)
    }

    /// Returns this store's open tables and block cache, which a read-only store passes as
    /// `Options::predecessor` when it reopens the directory. Returns `None` if a table is corrupt,
    /// because its file may have been replaced.
    #[doc(hidden)]
    pub fn as_predecessor(&self) -> Option<crate::Predecessor> {
        let tree = &self.inner.tree;
        let version = Arc::clone(&tree.state().version);
        let is_intact = tree.corruption().is_none();
        is_intact.then(|| crate::Predecessor::new(Arc::clone(&tree.cache), version.tables()))
    }

    /// Checks that `dir` is not the destination of an unfinished restore. Call it before
    /// opening a directory that the user has named.
    ///
    /// # Errors
    ///
    /// [`Error::IncompleteRestore`] if it is, or any error of the disk.
    pub fn refuse_incomplete_restore(disk: &dyn Disk, dir: &Path) -> Result<()> {
        if disk.exists(&dir.join(RESTORING_FILE))? {
            Err(Error::IncompleteRestore { dir: dir.to_path_buf() })
        } else {
            Ok(())
        }
    }

    /// Opens only the WAL of the store in `dir`, to be passed to [`open_on`](Engine::open_on). With
    /// [`keep_suspect_tail`](strandline_wal::Options::keep_suspect_tail), the caller can durably
    /// record a suspect tail before anything is appended after it.
    ///
    /// Damage to entries that are in tables is [skipped](strandline_wal::Options::unneeded).
    ///
    /// # Errors
    ///
    /// The same as [`Wal::open`].
    pub fn open_log(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: &EngineOptions,
    ) -> Result<(Wal, Recovery)> {
        // If there is a manifest, there must have been a WAL, and creating an empty one would hide
        // the loss of acknowledged writes. A replica may lose its WAL, because it can recover from
        // its peers.
        let must_exist =
            options.commit == Commit::WhenDurable && has_had_log(&*disk, dir, options.group)?;
        let background = options.background;
        let allow_corrupt_tail = options.allow_corrupt_tail;
        let mut wal = options.wal.clone();
        wal.memory_max = options.engine.memory_budget.as_ref().map(MemoryBudget::wal_share);
        let wal = WalOptions { background, must_exist, allow_corrupt_tail, ..wal };

        let log_dir = options.group.log_dir(dir);
        match Wal::open(Arc::clone(&disk), &log_dir, wal.clone()) {
            // The damage may be among entries that are flushed already, so try again without those.
            // Finding them takes an extra read of the manifest, which the first attempt avoids.
            Err(error) if error.is_unreadable() || matches!(error, WalError::Corruption { .. }) => {
                let unneeded = Some(last_unneeded(&*disk, dir, options));
                Ok(Wal::open(disk, &log_dir, WalOptions { unneeded, ..wal })?)
            }
            opened => Ok(opened?),
        }
    }

    /// Opens the store on a WAL that [`open_log`](Engine::open_log) opened with the same options.
    ///
    /// # Errors
    ///
    /// The same as [`open`](Engine::open).
    pub fn open_on(
        (wal, recovery): (Wal, Recovery),
        disk: Arc<dyn Disk>,
        dir: &Path,
        mut options: EngineOptions,
        machine: Box<dyn StateMachine>,
    ) -> Result<Engine> {
        let state = options.group.state_dir(dir);
        disk.create_dir_all(&state)?;
        let mounts = [&options.group.log_dir(dir), &state].map(|dir| disk.mount_of(dir));
        space::fit_to_volume(&mut options.engine, &*disk);
        let tree = if options.allow_corrupt_tail {
            Tree::open_allowing_corruption(disk, &state, options.engine, wal.first())
        } else {
            let is_reader = options.engine.is_reader;
            // Only a standalone store has entries that name tables.
            let needed = |flushed: Index, unnamed: &[_]| match options.commit {
                // The manifest is outdated, and the store will be refused. The tables that it does
                // not name may hold the only copy of the entries before the WAL.
                _ if flushed.0 + 1 < wal.first().0 => Ok(unnamed.to_vec()),
                Commit::WhenDurable => {
                    needed_tables(&wal, &*disk, &state, flushed, unnamed, is_reader)
                }
                _ => Ok(Vec::new()),
            };
            Tree::open_keeping(Arc::clone(&disk), &state, options.engine, needed)
        };
        let mut tree = tree?;
        if options.background {
            tree.workers = JobClass::Compaction.width();
            tree.threads = tree.workers;
        }
        let tree = Arc::new(tree);
        let is_replica = options.commit != Commit::WhenDurable;
        if is_replica && wal.last().0 < tree.flushed().0 {
            // The process crashed after installing a snapshot and before resetting the WAL. The
            // manifest is made durable first, or a power cut could bring back the older state
            // without its log.
            tree.confirm()?;
            let first = Index(tree.flushed().0 + 1);
            tree.assert_log_may_start_at(first);
            wal.reset(Lsn(first.0))?;
        }
        // A replica's WAL may end with entries that are not committed. Only the flushed ones are
        // known to be.
        let limit = if is_replica { tree.flushed() } else { NO_LIMIT };
        let keeps_state = options.commit != Commit::WithoutState;
        let has_commands = machine.has_commands();
        let growth_check = machine.growth_check();
        let committer = Committer::new(tree.clone(), machine, limit, keeps_state)?;
        let committer = Arc::new(committer);
        let background = Background::new(
            tree.clone(),
            committer.clone(),
            wal.clone(),
            !is_replica,
            options.retained_entries,
        );
        let mut can_flush = true;
        // The jobs have not started yet, so this thread flushes and compacts whenever the tree
        // stalls. That bounds the memory that a long replay needs.
        committer.replay(&wal, &mut || {
            while can_flush && tree.stalled() {
                let flushed = background.flush();
                let compacted = background.compact();
                if let (Ok(Worked::Idle), Ok(Worked::Idle)) = (&flushed, &compacted) {
                    break;
                }
                // On a full disk, replay continues in memory. The store then serves reads and
                // rejects writes. Corruption holds up only compaction.
                can_flush = flushed.is_ok() && (compacted.is_ok() || tree.is_compaction_corrupt());
            }
        })?;
        let registration = space::Registration::new(&tree, growth_check);
        // The WAL owns the hook, so strong references would form a cycle and never be dropped.
        let hook = (Arc::downgrade(&committer), Arc::downgrade(&background));
        if !is_replica {
            wal.set_hook(Box::new(move |lsn| on_durable(&hook.0, &hook.1, Index(lsn.0))));
        }
        if options.background {
            background.start(options.scrub_bytes_per_second)?;
        }

        let EngineOptions { commit, shrink_on_close, .. } = options;
        let throttle = Throttle::new(Arc::clone(&tree), Arc::clone(&background));
        let inner = Inner {
            throttle,
            wal,
            tree,
            committer,
            background,
            recovery,
            commit,
            shrink_on_close,
            has_commands,
            registration,
            mounts,
        };
        Ok(Engine { inner: Arc::new(inner) })
    }
}

/// Returns the index up to which the store in `dir` needs no WAL entries in order to open.
fn last_unneeded(disk: &dyn Disk, dir: &Path, options: &EngineOptions) -> Lsn {
    // Without a readable manifest, the WAL may be the only copy.
    let flushed = crate::manifest::read_flushed(disk, &options.group.state_dir(dir));
    let flushed = flushed.map_or(0, |index| index.0);
    Lsn(match options.commit {
        Commit::WhenDurable => flushed,
        // The term of the flushed entry tells a replica whether the rest of its log continues the
        // tables, or was left over when it installed a snapshot.
        Commit::External if canary!("engine/replica-drops-flushed-entry") => flushed,
        Commit::External => flushed.saturating_sub(1),
        // A witness has no tables. Its log is its copy of the data.
        Commit::WithoutState => 0,
    })
}

/// Called by the WAL when more entries are durable. Applies them and starts any flush that is due.
fn on_durable(committer: &Weak<Committer>, background: &Weak<Background>, durable: Index) {
    let Some(committer) = committer.upgrade() else { return };
    let mut relieve = || {
        if let Some(background) = background.upgrade() {
            background.relieve();
        }
    };
    let request_sync = || {
        if let Some(background) = background.upgrade() {
            background.request_sync();
        }
    };
    let apply = AssertUnwindSafe(|| committer.apply_durable(&mut relieve, &request_sync));
    // The hook runs inside the WAL's group commit. A panic must not unwind into it, or the waiting
    // writers would never be woken.
    let has_sealed = catch_unwind(apply).unwrap_or_else(|_| {
        committer.stop(panicked());
        false
    });
    // A memtable with writes at level `Memory` may have been sealed before it was durable.
    if (has_sealed || committer.awaits_flush(durable))
        && let Some(background) = background.upgrade()
    {
        background.wake_unless_full();
    }
}
