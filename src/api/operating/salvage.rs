//! Copies the intact keys of a damaged store into a new one.
//!
//! The source is opened as a read-only store that tolerates lost tables, and the engine decides
//! which of its rows are intact. The copy is written through its engine, because it stays marked as
//! incomplete until the end, and a `Db` refuses such a directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_engine as engine;
use strandline_engine::{Engine, EngineOptions, KeyspaceId, Read, Salvaged as Row, View};

use crate::api::db::Destination;
use crate::commit::{INTERNAL_KEYSPACE, is_internal};
use crate::keys::layout::{Deadline, Layout, index_key};
use crate::keys::range::Bounds;
use crate::keys::schema::Schema;
use crate::{Durability, Options, Result, Value};

/// The copy is written in batches of this many bytes.
const BATCH_LEN: usize = 1 << 20;

/// The most ranges that are listed for the uncertain keys of one keyspace. Further ones extend the
/// last range. A lost file of large values can affect millions of keys that are not adjacent.
const RANGES_MAX: usize = 1 << 16;

/// The result of [`salvage()`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Salvaged {
    /// The number of keys in the new store.
    pub keys: u64,
    /// The ranges in which keys may be missing, in the order of the keyspaces and then of the keys.
    /// Outside of them, the new store equals the old one.
    pub lost: Vec<LostRange>,
    /// The files that could not be read completely.
    pub damaged_files: BTreeSet<PathBuf>,
}

/// A range of keys that [`salvage()`] could not read completely.
///
/// A key of this range that the new store has is current. One that it lacks may have existed. The
/// bounds of a typed keyspace are encoded, as in a [raw keyspace](crate::Db::raw_keyspace).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostRange {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The inclusive lower bound.
    pub start: Vec<u8>,
    /// The exclusive upper bound, or `None` for the end of the keyspace.
    pub end: Option<Vec<u8>>,
}

/// Copies all intact keys of the local store in `from`, whose tables may be corrupt or missing,
/// into a new store in `to`. It changes nothing in `from`, which may be open meanwhile.
///
/// A key is copied only if its current value is certain. If a damaged block may have replaced or
/// deleted it, it is left out and its range is [reported](Salvaged::lost). Keyspaces keep their
/// types, and keys their expiry times. The new store has a [timeline](crate::Db::timeline) of its
/// own, so consumers of the change feed must start again.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let [damaged, rescued] = ["damaged", "rescued"].map(|name| dir.path().join(name));
/// # strandline::Db::open(&damaged)?.put("key", "value")?;
/// let salvaged = strandline::salvage(&damaged, &rescued)?;
/// for range in &salvaged.lost {
///     eprintln!("{} may lack keys from {} on", range.keyspace, range.start.escape_ascii());
/// }
/// assert_eq!(strandline::Db::open(&rescued)?.get("key")?.unwrap(), "value");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
///
/// - [`Corruption`](crate::Error::Corruption) if the manifest, or a part of the WAL that is in no
///   table yet, is damaged. No key is certain then. Run `store-admin repair` first.
/// - [`InvalidArgument`](crate::Error::InvalidArgument) if `to` exists and is not empty.
/// - Otherwise those of opening `from` [read-only](Options::read_only), and errors of the disk.
///
/// After an error or a crash, remove `to`. It is marked as incomplete, and does not open.
pub fn salvage(from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<Salvaged> {
    salvage_with(&Options::default(), from.as_ref(), to.as_ref(), |_| ())
}

/// Like [`salvage()`], but opens `from` with `options`, which can select a stale replica. `progress`
/// is called regularly with the number of keys so far.
pub fn salvage_with(
    options: &Options,
    from: &Path,
    to: &Path,
    mut progress: impl FnMut(u64),
) -> Result<Salvaged> {
    engine::check_path(to)?;
    let mut options = options.clone().read_only(true);
    options.engine = options.engine.for_salvage();
    let source = options.open(from)?;
    let view = source.store().view()?;
    let expired_ms = source.store().writer()?.clock().seen_expired_ms();

    let Destination { disk, dir, wal } = Destination::open(source.store(), to)?;
    let background = !source.store().runtime().is_simulated();
    let options = EngineOptions { wal, background, ..Options::default().engine };
    engine::write_copy(&*disk, &dir, || {
        let target = Engine::open_on_disk(Arc::clone(&disk), &dir, options)?;
        let mut copier = Copier {
            view: &view,
            expired_ms,
            target: &target,
            batch: engine::Batch::new(),
            salvaged: Salvaged::default(),
            progress: &mut progress,
        };
        copier.copy_store()?;

        target.flush()?;
        target.reset_log(engine::Index(target.applied().0 + 1))?;

        // The copy may lack keys, so its state is that of no position of the original.
        let mut epochs = engine::Epochs::default();
        epochs.begin(engine::Index(1), source.store().now_ms(), target.log().id());
        epochs.save(&*disk, &dir, target.log().id())?;
        target.close()?;
        Ok(copier.salvaged)
    })
}

struct Copier<'a> {
    view: &'a View,
    /// Keys with a deadline up to this time were seen as expired, and must not return.
    expired_ms: u64,
    target: &'a Engine,
    /// The rows that are not written yet.
    batch: engine::Batch,
    salvaged: Salvaged,
    progress: &'a mut dyn FnMut(u64),
}

impl Copier<'_> {
    fn copy_store(&mut self) -> Result<()> {
        // It must be the first keyspace, so that the store can become a replicated one.
        let internal = self.target.create_keyspace(INTERNAL_KEYSPACE)?;
        for (from, stored) in self.view.keyspaces() {
            if is_internal(&stored) {
                continue;
            }
            let layout = Layout::decode_supported(&stored)?;
            let to = self.target.create_keyspace(&stored)?;
            if let Some(schema) = self.schema_of(from)? {
                self.batch.put(internal, &Schema::row_key(to), &schema)?;
            }
            self.copy_keyspace(from, to, &layout)?;
        }
        self.write_batch()
    }

    /// A schema that is lost is recorded again when the keyspace is next opened with its types.
    fn schema_of(&mut self, keyspace: KeyspaceId) -> Result<Option<Value>> {
        let Some(internal) = self.view.keyspace(INTERNAL_KEYSPACE) else { return Ok(None) };
        self.view.get(internal, &Schema::row_key(keyspace)).or_else(|error| {
            let Some(file) = error.damaged_file() else { return Err(error.into()) };
            self.salvaged.damaged_files.insert(file.into());
            Ok(None)
        })
    }

    fn copy_keyspace(&mut self, from: KeyspaceId, to: KeyspaceId, layout: &Layout) -> Result<()> {
        let mut unreadable = Vec::new();
        let mut uncertain: Vec<Bounds> = Vec::new();
        let mut follows_uncertain = false;
        for row in self.view.salvage(from) {
            match row? {
                Row::Intact(key, row) => {
                    follows_uncertain = false;
                    self.copy_row(to, layout, key, row)?;
                }
                Row::Uncertain { key, file } => {
                    self.salvaged.damaged_files.insert(file);
                    let bounds = Bounds::of_key(&key);
                    let extends = follows_uncertain || uncertain.len() == RANGES_MAX;
                    match uncertain.last_mut().filter(|_| extends) {
                        Some(last) => last.end = bounds.end,
                        None => uncertain.push(bounds),
                    }
                    follows_uncertain = true;
                }
                Row::Unreadable { start, end, file } => {
                    self.salvaged.damaged_files.insert(file);
                    unreadable.push(Bounds { start, end });
                }
            }
        }

        unreadable.extend(uncertain);
        self.salvaged.lost.extend(lost_ranges(layout, unreadable));
        Ok(())
    }

    fn copy_row(
        &mut self,
        to: KeyspaceId,
        layout: &Layout,
        key: Vec<u8>,
        row: Value,
    ) -> Result<()> {
        if layout.expires() {
            // The index of deadlines is rebuilt, so that a key expires even if its index row is lost.
            let Some(own_key) = layout.key_of(key.clone()) else { return Ok(()) };
            let (deadline, _) = layout.split(row.clone())?;
            if deadline.has_passed(self.expired_ms) {
                return Ok(());
            }
            if deadline != Deadline::NEVER {
                self.batch.put(to, &index_key(deadline, &own_key), b"")?;
            }
        }

        self.batch.put(to, &key, &row)?;
        self.salvaged.keys += 1;
        if self.batch.encoded().len() >= BATCH_LEN { self.write_batch() } else { Ok(()) }
    }

    fn write_batch(&mut self) -> Result<()> {
        self.target.write(&std::mem::take(&mut self.batch), Durability::Memory)?;
        (self.progress)(self.salvaged.keys);
        Ok(())
    }
}

/// Converts ranges of rows, in any order, to ascending ranges of keys that do not touch.
fn lost_ranges(layout: &Layout, mut rows: Vec<Bounds>) -> Vec<LostRange> {
    let data = layout.row_bounds(Bounds::default());
    rows.sort_by(|a, b| a.start.cmp(&b.start));

    let mut merged: Vec<Bounds> = Vec::new();
    let within_data = rows.into_iter().map(|bounds| bounds.within(&data));
    for Bounds { start, end } in within_data.filter(|bounds| !bounds.is_empty()) {
        match merged.last_mut() {
            Some(last) if last.end.as_ref().is_none_or(|last_end| start <= *last_end) => {
                last.extend_to(end.as_deref());
            }
            _ => merged.push(Bounds { start, end }),
        }
    }

    let convert = |Bounds { start, end }| LostRange {
        keyspace: layout.name().into(),
        start: layout.key_of(start).expect("the range starts among the data rows"),
        end: end.and_then(|end| layout.key_of(end)),
    };
    merged.into_iter().map(convert).collect()
}
