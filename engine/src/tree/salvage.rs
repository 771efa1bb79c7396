//! Reads what is intact in a tree whose tables are partly corrupt or missing.
//!
//! A scan must end at a block that it cannot read, because that block may replace or delete the
//! keys of older tables. A salvage instead lists the keys of all readable cells, and looks each of
//! them up. A lookup fails unless the newest version is known, so no older one can pass for it.

use std::iter::{Peekable, from_fn};
use std::path::PathBuf;
use std::sync::Arc;

use crate::memtable::Memtable;
use crate::table::Table;
use crate::types::cursor::Cursor;
use crate::types::key::{FullRange, KEYSPACE_LEN, keyspace_of, successor};
use crate::{Error, Index, KeyspaceId, Range, Read, Result, Value, View};

/// One finding of [`View::salvage`].
#[derive(Debug)]
pub enum Salvaged {
    /// A key with its current value.
    Intact(Vec<u8>, Value),
    /// A key that has existed, and whose current state depends on a damaged file.
    Uncertain {
        /// The key, which may have been deleted.
        key: Vec<u8>,
        /// The damaged file.
        file: PathBuf,
    },
    /// A part of a table that cannot be read. It may have had any keys in its range.
    Unreadable {
        /// The inclusive lower bound of those keys.
        start: Vec<u8>,
        /// Their exclusive upper bound, unless they may reach to the end of the keyspace.
        end: Option<Vec<u8>>,
        /// The damaged file.
        file: PathBuf,
    },
}

/// Full keys in ascending order, and the ranges between them that cannot be read.
type Keys<'a> = Box<dyn Iterator<Item = Listed> + 'a>;
type Listed = std::result::Result<Vec<u8>, Box<(FullRange, Error)>>;

impl View {
    /// Iterates over `keyspace`, and continues after damaged tables. The keys ascend, but an
    /// unreadable range can come before keys that precede it.
    ///
    /// It yields an error if a read fails for another reason than [damage](Error::damaged_file).
    pub fn salvage(&self, keyspace: KeyspaceId) -> impl Iterator<Item = Result<Salvaged>> {
        let file_of = |error: Error| error.damaged_file().map(PathBuf::from).ok_or(error);
        self.readable_keys(keyspace).filter_map(move |listed| match listed {
            Ok(full_key) => {
                let key = full_key[KEYSPACE_LEN..].to_vec();
                match self.get(keyspace, &key) {
                    Ok(value) => Some(Ok(Salvaged::Intact(key, value?))),
                    Err(error) => {
                        Some(file_of(error).map(|file| Salvaged::Uncertain { key, file }))
                    }
                }
            }
            Err(unreadable) => {
                let (FullRange { start, end }, error) = *unreadable;
                let start = start[KEYSPACE_LEN..].to_vec();
                let is_bounded = keyspace_of(&end) == Some(keyspace);
                let end = is_bounded.then(|| end[KEYSPACE_LEN..].to_vec());
                Some(file_of(error).map(|file| Salvaged::Unreadable { start, end, file }))
            }
        })
    }

    /// Iterates over the keys of `keyspace` that have a readable cell, including deleted keys.
    fn readable_keys(&self, keyspace: KeyspaceId) -> impl Iterator<Item = Listed> {
        let state = self.state();
        let range = FullRange::new(keyspace, &Range::all());
        let mut sources: Vec<Peekable<Keys<'_>>> = Vec::new();
        let missing = state.check().err().map(|error| Err(Box::new((range.clone(), error))));
        sources.push((Box::new(missing.into_iter()) as Keys<'_>).peekable());
        for memtable in state.memtables() {
            sources.push(of_memtable(memtable, self.index(), range.clone()).peekable());
        }
        for run in state.version.runs() {
            let range = range.clone();
            let keys = run.iter().flat_map(move |table| of_table(table, range.clone()));
            sources.push((Box::new(keys) as Keys<'_>).peekable());
        }

        from_fn(move || {
            // An error sorts first, as `None`.
            let heads = sources.iter_mut().enumerate();
            let heads = heads.filter_map(|(at, keys)| Some((keys.peek()?.as_ref().ok(), at)));
            let (_, first) = heads.min()?;
            Some(sources[first].next()?.inspect(|key| {
                for keys in &mut sources {
                    while keys.next_if(|next| matches!(next, Ok(next) if next == key)).is_some() {}
                }
            }))
        })
    }
}

fn of_memtable(memtable: &Arc<Memtable>, at: Index, range: FullRange) -> Keys<'static> {
    let mut cursor = memtable.cursor(at);
    let mut has_started = false;
    Box::new(from_fn(move || {
        let moved = if std::mem::replace(&mut has_started, true) {
            cursor.next()
        } else {
            cursor.seek(&range.start, Index::NEWEST)
        };
        let cell = cursor.cell().filter(|cell| range.contains(cell.key));
        let moved = moved.map_err(|error| Box::new((range.clone(), error)));
        moved.map(|()| cell.map(|cell| cell.key.to_vec())).transpose()
    }))
}

fn of_table(table: &Table, range: FullRange) -> Keys<'_> {
    let meta = table.meta();
    if !range.overlaps(&meta.smallest, &meta.largest) {
        return Box::new(std::iter::empty());
    }

    // The keys that the rest of the table may have.
    let mut rest = FullRange {
        start: range.start.clone().max(meta.smallest.clone()),
        end: range.end.clone().min(successor(&meta.largest)),
    };
    let mut blocks = match table.load_metadata().and_then(|()| table.blocks_of(&range)) {
        Ok(blocks) => blocks,
        Err(error) => return Box::new(std::iter::once(Err(Box::new((rest, error))))),
    };

    // Each call lists the next readable block. Its first key bounds the blocks that were skipped.
    let next_block = move || {
        let mut keys = Vec::new();
        let mut errors = Vec::new();
        while keys.is_empty() {
            let Some(number) = blocks.next() else { break };
            let visited = table.visit_block(number, |cell| {
                if table.has_in(&range, cell.key) {
                    keys.push(cell.key.to_vec());
                }
            });
            if let Err(error) = visited {
                keys.clear();
                errors.push(error);
            }
        }

        let end = keys.first().unwrap_or(&rest.end);
        let skipped = || FullRange { start: rest.start.clone().min(end.clone()), end: end.clone() };
        let mut listed: Vec<Listed> =
            errors.into_iter().map(|one| Err(Box::new((skipped(), one)))).collect();
        if let Some(last) = keys.last() {
            rest.start = successor(last);
        }
        listed.extend(keys.into_iter().map(Ok));
        (!listed.is_empty()).then_some(listed)
    };
    Box::new(from_fn(next_block).flatten())
}
