//! Lists the keys of a tree whose tables are partly corrupt or missing.
//!
//! A scan must end at a block that it cannot read, because that block may replace or delete the
//! keys of older tables. The listing here goes on, and therefore returns only names. The caller
//! looks each of them up, which fails unless the newest version is known.

use std::iter::{Peekable, from_fn};
use std::sync::Arc;

use crate::memtable::Memtable;
use crate::table::Table;
use crate::types::cursor::Cursor;
use crate::types::key::{FullRange, KEYSPACE_LEN};
use crate::{Index, KeyspaceId, Range, Result, View};

/// Full keys in ascending order, with an error for each part that cannot be read.
type Keys<'a> = Box<dyn Iterator<Item = Result<Vec<u8>>> + 'a>;

impl View {
    /// Iterates in ascending order over the keys of `keyspace` that have a readable cell, including
    /// deleted keys. It yields an error for each table or block that it cannot read, and continues.
    pub fn readable_keys(&self, keyspace: KeyspaceId) -> impl Iterator<Item = Result<Vec<u8>>> {
        let state = self.state();
        let range = FullRange::new(keyspace, &Range::all());
        let mut sources: Vec<Peekable<Keys<'_>>> = Vec::new();
        sources.push((Box::new(state.check().err().map(Err).into_iter()) as Keys<'_>).peekable());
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
            Some(sources[first].next()?.map(|key| {
                for keys in &mut sources {
                    while keys.next_if(|next| matches!(next, Ok(next) if *next == key)).is_some() {}
                }
                key[KEYSPACE_LEN..].to_vec()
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
        moved.map(|()| cell.map(|cell| cell.key.to_vec())).transpose()
    }))
}

fn of_table(table: &Table, range: FullRange) -> Keys<'_> {
    if !range.overlaps(&table.meta().smallest, &table.meta().largest) {
        return Box::new(std::iter::empty());
    }
    let blocks = match table.load_metadata().and_then(|()| table.blocks_of(&range)) {
        Ok(blocks) => blocks,
        Err(error) => return Box::new(std::iter::once(Err(error))),
    };

    Box::new(blocks.flat_map(move |number| {
        let mut keys = Vec::new();
        let visited = table.visit_block(number, |cell| {
            if table.has_in(&range, cell.key) {
                keys.push(Ok(cell.key.to_vec()));
            }
        });
        keys.extend(visited.err().map(Err));
        keys
    }))
}
