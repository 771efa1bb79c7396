//! Keeps a store from filling its disk, and gets it out of a full one.
//!
//! The disk's [`Reserve`] decides when the disk counts as full, which is before it really is. From
//! then on, entries that may add data are refused. All others, such as deletions, are accepted.
//! They are flushed at once, because only then can the WAL be trimmed, and compaction free the
//! space of what they deleted.
//!
//! The *reserve* is the space that the stores in one directory keep free for flushes and
//! compactions. Each store registers its sizes with it when it opens, and calls `check_space`
//! before it appends or proposes entries.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use strandline_disk::Disk;
use strandline_disk::reserve::{Reserve, ReservedDisk, Usage, UsageSource};

use crate::types::fragment::Join;
use crate::types::keyspace_entry::{self, Decoded};
use crate::{
    Batch, Commit, Engine, Entry, EntryKind, Error, GroupId, Index, OpKind, Options, Result, Tree,
};

/// Returns whether a state machine's command may add data. See
/// [`StateMachine::growth_check`](crate::StateMachine::growth_check).
pub type GrowthCheck = Box<dyn Fn(&Entry<'_>) -> bool + Send + Sync>;

/// Each entry counts as at least this many bytes of growth, because a short command can write much
/// more than its length.
const ENTRY_GROWTH_MIN: usize = 128;
/// From this size on, an entry may need WAL segments that are larger than the smallest reserve.
const LARGE_ENTRY_LEN: usize = 128 << 10;

/// One part of a compaction needs the space of this many tables: one for its output, and in each of
/// two levels one input that is partly merged and so cannot be removed yet.
const PART_TABLES: u64 = 3;

/// Gives `disk` a reserve of space for the store directory `dir`, which all its groups share.
pub fn with_reserve(disk: Arc<dyn Disk>, dir: &Path) -> Arc<dyn Disk> {
    Arc::new(ReservedDisk::new(disk, &GroupId::parent_dir(dir)))
}

/// Lowers the sizes of memtables and tables, so that every flush and compaction fits into the
/// *working space* of the reserve, which is `min(volume / 8, 1 GiB)`:
///
/// ```text
/// memtable_size <= working space / 16
/// table_size    <= working space / 32
/// ```
///
/// For example, a volume of 1 GiB gets memtables of 8 MiB and tables of 4 MiB. Neither limit is
/// lower than 16 KiB. The defaults fit on a volume of 8 GiB.
pub(super) fn fit_to_volume(options: &mut Options, disk: &dyn Disk) {
    // From 8 GiB on, the settings are left alone. They can exceed the working space there only if
    // the user has raised them on purpose.
    let space = disk.reserve().map(Reserve::working_space);
    let Some(space) = space.filter(|space| *space < 32 * Options::default().table_size) else {
        return;
    };

    let share = |divisor: u64| (space / divisor).max(16 << 10);
    options.memtable_size = options.memtable_size.min(share(16).try_into().unwrap_or(usize::MAX));
    options.table_size = options.table_size.min(share(32));
}

/// The value of `Registration::asked_at` before the disk has first been full.
const NEVER: u64 = u64::MAX;

/// A store's registration with the reserve of its disk.
pub(crate) struct Registration {
    /// Reports the store's usage to the reserve until the store is closed.
    source: Mutex<Option<Arc<UsageSource>>>,
    growth_check: GrowthCheck,
    /// The second, by the disk's clock, in which a write last triggered the freeing of space.
    asked_at: AtomicU64,
}

impl Registration {
    pub(super) fn new(tree: &Arc<Tree>, growth_check: GrowthCheck) -> Registration {
        let weak = Arc::downgrade(tree);
        let source: Arc<UsageSource> =
            Arc::new(move || weak.upgrade().map(|tree| tree.usage()).unwrap_or_default());
        if let Some(reserve) = tree.reserve() {
            reserve.register(&source);
        }
        Registration {
            source: Mutex::new(Some(source)),
            growth_check,
            asked_at: AtomicU64::new(NEVER),
        }
    }

    /// Ends the registration. Returns the source of usage figures, unless it had ended before.
    pub(super) fn close(&self) -> Option<Arc<UsageSource>> {
        self.source.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Tree {
    pub(super) fn reserve(&self) -> Option<&Reserve> {
        self.storage.disk.reserve()
    }

    /// Returns whether the disk counts as full, so that entries that may add data are refused.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.reserve().is_some_and(Reserve::is_full)
    }

    /// Returns whether the disk is so full that even small amounts of garbage are worth reclaiming.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.reserve().is_some_and(Reserve::is_low)
    }

    fn usage(&self) -> Usage {
        let state = self.state();
        let values = state.version.values.all().iter().map(|file| file.table.meta().size);
        let memtables = || state.memtables().map(|memtable| memtable.size() as u64);
        Usage {
            stored: state.version.bytes.into_iter().chain(values).sum(),
            unflushed: memtables().sum(),
            largest_flush: memtables().max().unwrap_or(0),
            largest_part: PART_TABLES * self.options.table_size,
        }
    }
}

impl Engine {
    /// Returns the reserve of the store's disk, if it [has one](with_reserve).
    pub fn reserve(&self) -> Option<&Reserve> {
        self.inner.tree.reserve()
    }

    /// Checks that there is disk space for these entries. A replica calls this before it proposes
    /// them, and [`append`](Engine::append) does so itself.
    ///
    /// # Errors
    ///
    /// [`Error::DiskFull`] if the disk is full and one of the entries [may add
    /// data](Engine::may_grow).
    pub fn check_space(&self, payloads: &[impl AsRef<[u8]>]) -> Result<()> {
        let Some(reserve) = self.reserve() else { return Ok(()) };

        // The threads of a replica have timeouts to keep, so they leave the ballast to a disk task.
        let is_replica = self.inner.commit != Commit::WhenDurable;
        let _keeps_time = is_replica.then(strandline_disk::blocking::forbid);

        let lengths = payloads.iter().map(|payload| payload.as_ref().len().max(ENTRY_GROWTH_MIN));
        let len = lengths.sum::<usize>();
        // A `JOIN` entry is short, but executes a large command that was logged in fragments.
        let joined: usize = payloads.iter().map(|payload| joined_len(payload.as_ref())).sum();
        if !self.is_ingestion_postponed()
            && reserve.admit((len + joined) as u64)
            && self.has_room_for_segments(len)
        {
            return Ok(());
        }

        // Try to free space, but at most once per second. A flush for every write would fill level
        // 0 with tiny tables.
        let second = self.inner.tree.storage.disk.now().as_secs();
        if self.inner.registration.asked_at.swap(second, Ordering::Relaxed) != second {
            self.inner.background.trim();
            if self.inner.commit == Commit::WhenDurable {
                // A failure of the store is reported when the entries are appended.
                let _ = self.reclaim_space();
            } else {
                // This must not wait for the applier. The calling thread also sends the replica's
                // heartbeats, and a large entry takes long to apply.
                self.inner.background.reclaim_space_if_idle();
            }
        }

        if payloads.iter().any(|payload| self.may_grow(payload.as_ref())) {
            Err(Error::DiskFull { dir: reserve.dir().to_path_buf() })
        } else {
            Ok(())
        }
    }

    /// Returns whether the disk has space for an entry of `len` bytes, without waiting for the
    /// ballast or trying to free space.
    pub(super) fn has_space_for(&self, len: usize) -> bool {
        let _must_not_wait = strandline_disk::blocking::forbid();
        self.reserve().is_none_or(|reserve| reserve.admit(len.max(ENTRY_GROWTH_MIN) as u64))
            && self.has_room_for_segments(len)
    }

    /// Returns whether there is room for `len` bytes of entries, if they need larger WAL segments
    /// than the present ones. Such segments take many times the size of the entries. The rule is
    /// `growth of the WAL + 2 * len <= spare space`, which leaves room to flush the entries.
    pub fn has_room_for_segments(&self, len: usize) -> bool {
        self.reserve().filter(|_| len >= LARGE_ENTRY_LEN).is_none_or(|reserve| {
            let growth = self.log().growth_for(len);
            growth == 0 || growth + 2 * len as u64 <= reserve.spare()
        })
    }

    /// Returns whether an entry may add data, so that it is refused while the disk is full.
    pub fn may_grow(&self, payload: &[u8]) -> bool {
        let entry = Entry::decode(Index(0), payload);
        entry.map_or(true, |entry| entry.may_grow(&self.inner.registration.growth_check))
    }
}

/// Returns the length of the command that `payload` executes if it is a `JOIN` entry, or 0.
fn joined_len(payload: &[u8]) -> usize {
    if payload.first() != Some(&EntryKind::JOIN.0) {
        return 0;
    }
    let join = Entry::decode(Index(0), payload).and_then(|entry| Join::decode(entry.command));
    join.map_or(0, |join| join.len as usize)
}

impl Entry<'_> {
    /// Returns whether this entry may add data. `check` decides for a state machine's commands.
    pub fn may_grow(&self, check: &GrowthCheck) -> bool {
        match self.header.kind {
            EntryKind::NOOP | EntryKind::MEMBERSHIP | EntryKind::DISCARD => false,
            // The first byte of both commands says whether the whole large entry may add data.
            EntryKind::FRAGMENT | EntryKind::JOIN => self.command.first() != Some(&0),
            EntryKind::BATCH => {
                Batch::decode(self.command).flatten().any(|op| matches!(op.kind, OpKind::Put(_)))
            }
            EntryKind::KEYSPACE => {
                matches!(
                    keyspace_entry::decode(self.command),
                    Ok(Decoded::Create(_) | Decoded::Ingest(_))
                )
            }
            _ => check(self),
        }
    }
}
