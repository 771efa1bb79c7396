//! Brings a *reader*, which is a read-only store, up to date without repeating its recovery.
//!
//! `Db::catch_up` tries this first. The *journal* is the set of files in which the writing process
//! keeps the entries that it has not synced to its WAL yet.
//!
//! The reader reads the entries that the writing process has added to its journal and its WAL. It
//! appends them to its own copy of the WAL, which is in memory, so they are applied and reach its
//! change feed as in any other store.
//!
//! If anything else has happened, `Tail::follow` returns `None`, and the reader recovers again.
//! Examples are a flush, a compaction, an ingestion, a restart of the writer, and any error.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use strandline_disk::{Disk, File};
use strandline_engine as engine;
use strandline_engine::{Entry, EntryKind, Epochs, Index, KeyspaceCommand, ManifestEnd};
use strandline_wal::Follower;

use crate::roles::local::journal::tail::JournalTail;

/// The most bytes that a reader adds to its WAL, which is in memory, before it recovers again.
const APPENDED_LEN_MAX: usize = 64 << 20;

/// The most padding that one write adds to the WAL. It counts against `APPENDED_LEN_MAX`.
const PADDING_LEN: usize = 4 << 10;

/// The table files that a reader holds open. All its successive engines share this list, to limit
/// the number of descriptors.
pub(crate) type Descriptors = Arc<Mutex<Vec<Weak<dyn File>>>>;

/// A reader's place in the files of a local store.
pub(crate) struct Tail {
    manifest: ManifestEnd,
    /// They change whenever the writer opens the store.
    epochs: Option<Epochs>,
    log: Follower,
    journal: JournalTail,
    /// The entries that were read but cannot be applied yet, because an earlier one is missing.
    /// Concurrent writers record their entries in the journal in any order.
    waiting: BTreeMap<Index, Vec<u8>>,
    /// The bytes that may still be appended.
    room: usize,
}

impl Tail {
    /// Notes the current ends of the files. Call this before the reader's recovery: an entry that
    /// arrives in between is then read twice, instead of being missed.
    pub(crate) fn find(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let manifest = ManifestEnd::read(disk, &engine::state_dir(dir)).ok()?;
        let log = Follower::at_end(disk, &engine::log_dir(dir))?;
        Some(Self {
            manifest,
            epochs: Epochs::load(disk, dir, log.log_id()).ok()?,
            log,
            journal: JournalTail::find(disk, dir)?,
            waiting: BTreeMap::new(),
            room: APPENDED_LEN_MAX,
        })
    }

    /// Applies every write that was acknowledged before the call, or else returns `None`.
    pub(crate) fn follow(
        self,
        disk: &dyn Disk,
        dir: &Path,
        engine: &engine::Engine,
    ) -> Option<Self> {
        let Self { manifest, epochs, log, mut journal, mut waiting, mut room } = self;

        // After a flush or a compaction, the reader must recover to get the new tables. Otherwise
        // its memtable would grow without limit, and it would hold the deleted tables open.
        let has_same_tables =
            || ManifestEnd::read(disk, &engine::state_dir(dir)).is_ok_and(|now| now == manifest);
        if log.log_id() != engine.log().id() || !has_same_tables() {
            return None;
        }

        // The writer overwrites the journal once the WAL has its entries on disk. If the WAL were
        // read first, an entry could move from the journal to the WAL between the two reads, and be
        // missed.
        let last = engine.log().last().0;
        let journaled = journal.read(disk, dir, &mut |index, entry| {
            if index.0 > last {
                waiting.insert(index, entry.to_vec());
            }
        })?;
        let mut unread = room;
        let log = log.read(disk, |lsn, entry| {
            if lsn.0 > last {
                unread = unread.checked_sub(entry.len())?;
                waiting.insert(Index(lsn.0), entry.to_vec());
            }
            Some(())
        })?;

        // If the writer has restarted or flushed during the reads, they may mix two states.
        if !journal.is_of_current_writer(disk, dir)
            || !has_same_tables()
            || Epochs::load(disk, dir, log.log_id()).ok()? != epochs
        {
            return None;
        }

        // Only the entries up to the first gap can be applied. The files prove that all entries up
        // to `required` were written, so a gap before that index needs a recovery.
        let entries: Vec<_> = (last + 1..).map_while(|at| waiting.remove(&Index(at))).collect();
        let end = Index(last + entries.len() as u64);
        let required = journaled.max(Index(log.last().0));
        if end < required || !entries.iter().all(|entry| is_self_contained(entry)) {
            return None;
        }

        if !entries.is_empty() {
            room = room.checked_sub(entries.iter().map(Vec::len).sum::<usize>() + PADDING_LEN)?;
            for entry in &entries {
                engine.log().append(entry).ok()?;
            }
            assert_eq!(
                engine.log().last().0,
                end.0,
                "entries get the same indexes as in the writer"
            );
            engine.wait(end).ok()?;
        }
        Some(Self { manifest, epochs, log, journal, waiting, room })
    }
}

/// Returns whether applying an entry needs neither a state machine nor a file.
fn is_self_contained(entry: &[u8]) -> bool {
    // Only the kind and the command matter here, so any index will do.
    Entry::decode(Index(1), entry).is_ok_and(|entry| match entry.header.kind {
        EntryKind::BATCH => true,
        // The writer may remove the tables of an ingestion before the reader has opened them.
        EntryKind::KEYSPACE => engine::decode_keyspace_command(entry.command)
            .is_ok_and(|command| !matches!(command, KeyspaceCommand::Ingest(_))),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Fault;

    use crate::testing::TestDisk;
    use crate::{Db, Durability, Error, Options};

    fn open(options: Options) -> (Arc<SimulatedDisk>, Db, Db) {
        let disk = SimulatedDisk::new(1);
        let open = |options| TestDisk::new(Arc::clone(&disk)).open_with("/db", &options).unwrap();
        let writer = open(options.clone());
        writer.put("first", "").unwrap();
        let reader = open(options.read_only(true));
        (disk, writer, reader)
    }

    /// Catches up, and returns whether the reader has kept its engine.
    fn follows(reader: &Db, writer: &Db) -> bool {
        let before = reader.store().writer().unwrap().into_owned();
        assert_eq!(reader.catch_up().unwrap(), writer.position());
        Arc::ptr_eq(&before, &reader.store().writer().unwrap())
    }

    #[test]
    fn a_reader_follows_the_wal_and_the_journal_without_recovering_again() {
        for durability in [Durability::Disk, Durability::Memory] {
            let (_disk, writer, reader) = open(Db::options().durability(durability));
            let first = reader.snapshot();
            let mut feed = reader.changes(reader.position()).unwrap();

            // This fills several segments, and makes the files of the journal take turns.
            for key in 0..40_u8 {
                let value = vec![key; usize::from(key % 3) * 70_000];
                writer.put([key], &value).unwrap();
                if key % 7 == 0 {
                    writer.sync().unwrap();
                }
                assert!(follows(&reader, &writer), "{durability:?}, key {key}");
                assert_eq!(reader.get([key]).unwrap().unwrap(), value);
                assert_eq!(feed.try_next().unwrap().unwrap().position, writer.position());
            }

            writer.keyspace("moons").unwrap().put("io", "").unwrap();
            assert!(follows(&reader, &writer) && follows(&reader, &writer));
            assert!(reader.keyspace("moons").unwrap().contains_key("io").unwrap());
            assert_eq!(first.iter(&reader).count(), 1);
        }
    }

    #[test]
    fn a_reader_follows_a_renaming_but_recovers_for_an_ingestion() {
        let (_disk, writer, reader) = open(Db::options());
        let moons = writer.keyspace("old").unwrap();
        writer.rename_keyspace("old", "moons").unwrap();
        assert!(follows(&reader, &writer));

        let mut ingestion = writer.ingest();
        ingestion.put(&moons, "io", vec![7; 1 << 20]).unwrap();
        ingestion.commit().unwrap();
        assert!(!follows(&reader, &writer));
        assert!(reader.keyspace("moons").unwrap().contains_key("io").unwrap());

        // The reader may also see the entry before the manifest has changed.
        let source = strandline_engine::IngestSource::Tables(b"tables");
        let entry = strandline_engine::Ingest { ranges: &[], source }.encode().unwrap();
        assert!(!super::is_self_contained(&entry));
    }

    #[test]
    fn after_a_flush_a_reader_keeps_its_open_tables_and_their_cached_blocks() {
        let (_disk, writer, reader) = open(Db::options());
        writer.compact_range(..).unwrap();
        assert!(!follows(&reader, &writer));
        assert!(reader.contains_key("first").unwrap());

        writer.put("second", "").unwrap();
        writer.store().engine().unwrap().flush().unwrap();
        assert!(!follows(&reader, &writer));
        assert!(reader.contains_key("first").unwrap());
        let statistics = reader.statistics().unwrap();
        assert_eq!((statistics.cache_misses, statistics.cache_hits), (1, 1));
    }

    #[test]
    fn a_failed_write_to_the_journal_does_not_hide_later_ones() {
        for fault in [Fault::Enospc, Fault::Eio, Fault::ShortWrite] {
            let (disk, writer, reader) = open(Db::options().durability(Durability::Memory));
            disk.fail_at(disk.operations() + 1, fault);
            for key in ["refused", "last"] {
                writer.put(key, "").unwrap();
                follows(&reader, &writer);
            }
        }
    }

    #[test]
    fn a_reader_does_not_take_a_corrupt_group_for_the_end_of_the_wal() {
        // These are offsets in the WAL group: 0 is in its header, and 100 in its record.
        for distance in [0, 100] {
            let (disk, writer, reader) = open(Db::options());
            writer.put("damaged", [7; 100]).unwrap();
            writer.put("last", "").unwrap();

            for file in disk.files().iter().filter(|file| file.path.starts_with("/db/groups")) {
                let bytes = disk.visible_content(&file.path).unwrap();
                if let Some(offset) = bytes.windows(7).position(|word| word == b"damaged") {
                    disk.flip_bit(&file.path, 8 * (offset - offset % 4096 + distance) as u64);
                }
            }
            assert!(matches!(reader.catch_up(), Err(Error::Corruption(_))));
        }
    }

    #[test]
    fn a_tail_knows_its_writer_before_it_has_followed() {
        let (disk, writer, _reader) = open(Db::options().durability(Durability::Memory));
        let dir = std::path::Path::new("/db");
        let tail = super::Tail::find(&*disk, dir).unwrap();
        assert!(tail.journal.is_of_current_writer(&*disk, dir));

        drop(writer);
        let _writer = TestDisk::new(Arc::clone(&disk)).open("/db").unwrap();
        assert!(!tail.journal.is_of_current_writer(&*disk, dir));
    }
}
