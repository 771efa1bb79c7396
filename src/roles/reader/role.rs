//! The role of a read-only store, which refuses all writes and follows the files of its writer.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use strandline_disk::Disk;
use strandline_disk::runtime::Wait;
use strandline_engine as engine;
use strandline_engine::{Engine, Epochs, Index};

use super::catch_up::{Descriptors, Tail};
use super::recover;
use super::renewals::{Ahead, Renewals};
use crate::commit::command::Command;
use crate::commit::{Reads, Write, lock};
use crate::keys::layout::Deadline;
use crate::state::listeners::Listeners;
use crate::state::positions;
use crate::writer::role::{Appended, LOCAL_TERM, Lapsed, Role};
use crate::writer::{Footprint, Obstacle, Order, Writer};
use crate::{Error, Leadership, Options, Position, Result, Value};

/// A position that is more commits ahead of a reader is taken for one of another history.
const LAG_MAX: u64 = 1 << 24;

/// It outlives the engines that it recovers, each of which has a writer of its own.
pub(crate) struct Reader {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    descriptors: Descriptors,
    /// `None` if the reader has to recover again.
    tail: Mutex<Option<Tail>>,
    renewals: Renewals,
}

impl Reader {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        descriptors: Descriptors,
        tail: Option<Tail>,
    ) -> Arc<Self> {
        let renewals = Renewals::default();
        Arc::new(Self { disk, dir: dir.into(), options, descriptors, tail: tail.into(), renewals })
    }

    /// `replayed` has the epochs of a stale replica, which are in no file of their own.
    pub(super) fn writer(self: &Arc<Self>, engine: Engine, replayed: &Epochs) -> Result<Writer> {
        let writer = Writer::new(engine, Arc::clone(self) as _, &self.options);
        let mut writer = writer.in_dir(&self.disk, &self.dir, &self.options)?;
        writer.remember_epochs(replayed);
        Ok(writer)
    }

    /// Notes that `engine` has all writes from before `time_ms`.
    pub(super) fn note_caught_up(&self, engine: &Engine, time_ms: u64) {
        self.renewals.note_caught_up(engine.applied(), time_ms);
    }

    /// Recovers a later state than `old`, whose open tables it reuses.
    fn recover_after(&self, old: &Engine) -> Result<(Engine, Epochs, Option<Tail>)> {
        let mut options = self.options.clone();
        options.engine.engine.predecessor = old.as_predecessor();
        let (engine, replayed, tail) = recover(&self.disk, &self.dir, &options, &self.descriptors)?;
        if !continues(&engine, old, &options) {
            return Err(self.another_store());
        }
        Ok((engine, replayed, tail))
    }

    fn another_store(&self) -> Error {
        let expected = "the store that this reader has opened".into();
        let found = "another store, or an older copy; open it again".into();
        strandline_wal::Error::Foreign { path: self.dir.clone(), expected, found }.into()
    }
}

impl Role for Reader {
    fn open(&self, writer: &Writer, disk: &Arc<dyn Disk>, dir: &Path) -> Result<Epochs> {
        if is_stale_replica(&self.options) {
            return Ok(Epochs::default());
        }
        positions::load(writer.engine(), &**disk, dir)
    }

    fn check_writable(&self) -> Result<()> {
        Err(Error::ReadOnly)
    }

    fn append(
        &self,
        _: &Writer,
        _: &Arc<Write>,
        _: Footprint,
        _: &mut Option<Order<'_>>,
    ) -> Result<Appended> {
        Err(Error::ReadOnly)
    }

    fn append_command(&self, _: &Writer, _: &Arc<Write>, _: &Command) -> Result<Appended> {
        Err(Error::ReadOnly)
    }

    fn check_reads(&self, _: &Writer, _: &Reads) -> Result<(), Obstacle> {
        Err(Error::ReadOnly.into())
    }

    /// It first tries to apply only the new log entries. That is not possible after a flush or a
    /// compaction.
    fn follow_files(self: Arc<Self>, writer: &Mutex<Arc<Writer>>) -> Result<()> {
        // The lock is held to the end. Otherwise, of two concurrent calls, the slower one could
        // replace a newer engine by an older one.
        let mut tail = lock(&self.tail);
        let current = Arc::clone(&lock(writer));
        let began_ms = current.clock().wall_ms();

        // A tail that has failed may have consumed entries, so it is never used again.
        *tail = tail.take().and_then(|tail| tail.follow(&*self.disk, &self.dir, current.engine()));
        if tail.is_some() {
            current.clock().load_seen_expired();
        } else {
            let (engine, replayed, new_tail) = self.recover_after(current.engine())?;
            let mut new = self.writer(engine, &replayed)?;

            // A stale replica may have lost entries, and their epochs with them.
            if !is_stale_replica(&self.options) {
                // A copy of the directory has the same log id, but other positions for other
                // commits. Without any epoch, their file is damaged or missing, and says nothing.
                let seen = current.engine().applied();
                let positions = new.positions();
                if !positions.epochs.is_empty()
                    && seen >= positions.epochs.known_from()
                    && positions.of(seen) != current.positions().of(seen)
                    && has_other_entry(new.engine(), current.engine(), seen)
                {
                    return Err(self.another_store());
                }
                new.remember_epochs(&current.positions().epochs);
            }
            *tail = new_tail;
            *lock(writer) = Arc::new(new);
            self.renewals.release();
        }
        self.note_caught_up(lock(writer).engine(), began_ms);

        // Change feeds are waiting on this writer, and must move on if it was replaced.
        current.listeners().notify();
        Ok(())
    }

    fn current_ms(&self, index: Index) -> u64 {
        self.renewals.current_ms(index)
    }

    fn confirm_expiry(
        &self,
        writer: &Writer,
        row: Lapsed<'_>,
        now_ms: u64,
    ) -> Result<Option<(Deadline, Value)>> {
        self.renewals.find(row, now_ms, writer.engine(), |ahead| {
            let current_ms = writer.clock().wall_ms();
            let followed = ahead.and_then(|Ahead { engine, tail, .. }| {
                let tail = tail?.follow(&*self.disk, &self.dir, &engine)?;
                Some((engine, Some(tail)))
            });
            let recovered =
                || self.recover_after(writer.engine()).map(|(engine, _, tail)| (engine, tail));
            let (engine, tail) = followed.map_or_else(recovered, Ok)?;
            Ok(Ahead { engine, tail, current_ms })
        })
    }

    #[cfg(feature = "replicated")]
    fn check_feed(&self) -> Result<()> {
        let reason = "a stale replica has no change feed, because its log may be uncommitted";
        self.options.stale_replica.map_or(Ok(()), |_| Err(Error::InvalidArgument(reason.into())))
    }

    fn index_of(&self, writer: &Writer, position: Position, last: Index) -> Result<Option<Index>> {
        if let Some(index) = writer.positions().index(position).filter(|index| *index <= last) {
            return Ok(Some(index));
        }

        // The writer may have begun an epoch since this reader has caught up.
        let saved = positions::load(writer.engine(), &*self.disk, &self.dir)?;
        Ok(saved
            .index(position.0)
            .filter(|index| (last.0 + 1..=last.0 + LAG_MAX).contains(&index.0)))
    }

    fn leadership(&self) -> Result<Leadership> {
        Ok(Leadership { is_leader: false, leader: None, term: LOCAL_TERM })
    }

    fn listen_to_leadership(&self, listeners: &Listeners) -> Wait<'_> {
        // The leadership never changes, so only closing matters. But the listener must move on to
        // the next writer, whose arrival is reported as a commit.
        Box::pin(listeners.listen_to_commits())
    }

    fn is_only_writer(&self) -> bool {
        false
    }

    fn close(&self, engine: &Engine) -> Result<()> {
        self.renewals.release();
        Ok(engine.close()?)
    }
}

#[cfg(feature = "replicated")]
fn is_stale_replica(options: &Options) -> bool {
    options.stale_replica.is_some()
}

#[cfg(not(feature = "replicated"))]
fn is_stale_replica(_: &Options) -> bool {
    false
}

/// Returns whether two logs disagree on the entry `index`, to which they give different positions.
/// They need not, because a writer that has opened on a full disk saves its epoch late. A feed
/// cannot resume before an entry that `new` has trimmed, so that entry does not matter.
fn has_other_entry(new: &Engine, old: &Engine, index: Index) -> bool {
    let read = |engine: &Engine| engine.log().read(strandline_wal::Lsn(index.0)).ok().flatten();
    read(new).zip(read(old)).is_some_and(|(new, old)| new[..] != old[..])
}

/// Returns whether `new` can be a later state of the same store as `old`. Handles know a keyspace
/// only by its number, so in another store they would silently read other data.
fn continues(new: &engine::Engine, old: &engine::Engine, options: &Options) -> bool {
    // A reader that finds no log creates one in memory, whose id says nothing about the store.
    let has_same_log = [new.log().id(), options.engine.wal.new_log_id].contains(&old.log().id());

    // A copy of the directory has the same log id, but may have created other keyspaces since.
    let view = old.view();
    let has_same_keyspaces = view.keyspaces().into_iter().all(|(id, name)| {
        let then = new.keyspace_name_at(id, view.index());
        then.map_or_else(|| new.keyspace_name(id).is_some(), |then| then == name)
    });

    // Only a stale replica can lose entries, because its log may be uncommitted.
    let is_older = new.applied() < old.applied() && !is_stale_replica(options);

    has_same_log && has_same_keyspaces && !is_older
}
