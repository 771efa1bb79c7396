//! The deletion, in the background, of rows that a live collection no longer uses.
//!
//! A command that removes many elements only makes them unreachable: it detaches subtrees, or moves
//! a bound in the head. It records the rows that remain as [`Task`]s, and puts the collection in
//! the garbage queue. Active expiry then works off the tasks in slices.
//!
//! | row key                     | value                                 |
//! |-----------------------------|---------------------------------------|
//! | `x`                         | the number of pages, as a varint      |
//! | `x`, page number (8 bytes)  | a page of tasks; the last comes first |
//!
//! The tasks are rows of the collection, so they follow it through `RENAME` and slot moves. The
//! data types never write to a key that a task covers. The exception is the row of a member of a
//! sorted set, which is therefore checked against the tree before it is deleted.

use strandline_disk::canary;
use strandline_engine::{Range, Read};

use super::list::{self, RowRange};
use super::tree::Tree;
use super::{Collection, sorted_set};
use crate::encoding::ELEMENTS;
use crate::encoding::key::{self, PARTIAL_GARBAGE, TASK_COUNT_KEY};
use crate::encoding::number::{
    ordered, push_signed, push_sized, push_varint, split_ordered, take_signed, take_sized,
    take_varint,
};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::{Slice, Store};

/// A removal deletes up to this many elements itself. That costs less than deferring them, and
/// takes about as long as one slice.
pub(crate) const DIRECT_ROWS_MAX: u64 = 1024;

/// Rows of more bytes than this are deleted as one range however few they are, so that the rest
/// need not be read.
const SINGLE_ROWS_LEN_MAX: usize = 1 << 20;
/// The deletion of a range takes as much of a slice as this many rows.
const RANGE_COST: usize = 16;

/// The most tasks that a command puts on one page. Each slice rewrites one page.
const PAGE_TASKS_MAX: usize = 256;

/// The rows that the leaves of a subtree refer to. The numbers are part of the stored format.
#[derive(Clone, Copy, Debug)]
pub(super) enum Leaves {
    /// None.
    Plain = 0,
    /// The rows of the members of a sorted set.
    Members = 1,
    /// The row ranges of a list.
    ListRows = 2,
}

const ROW_RANGE: u8 = 3;
const ROWS: u8 = 4;

/// Rows that are to be deleted.
#[derive(Clone, Debug)]
pub(super) enum Task {
    /// The node with this id, and everything below it.
    Subtree(Leaves, u64),
    /// A row range of a list.
    ListRows(RowRange),
    /// The rows from the first key up to, but not including, the second.
    Rows(Vec<u8>, Vec<u8>),
}

impl Task {
    fn push(&self, out: &mut Vec<u8>) {
        match self {
            Task::Subtree(leaves, id) => {
                out.push(*leaves as u8);
                push_varint(out, *id);
            }
            Task::ListRows(row_range) => {
                out.push(ROW_RANGE);
                push_signed(out, row_range.start);
                push_varint(out, row_range.end.abs_diff(row_range.start));
            }
            Task::Rows(start, end) => {
                out.push(ROWS);
                push_sized(out, start);
                push_sized(out, end);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Some(match *bytes.split_off_first()? {
            ROW_RANGE => {
                let start = take_signed(bytes)?;
                Task::ListRows(start..start.checked_add_unsigned(take_varint(bytes)?)?)
            }
            ROWS => Task::Rows(take_sized(bytes)?.to_vec(), take_sized(bytes)?.to_vec()),
            tag => {
                let leaves = [Leaves::Plain, Leaves::Members, Leaves::ListRows];
                Task::Subtree(*leaves.get(usize::from(tag))?, take_varint(bytes)?)
            }
        })
    }
}

/// Returns whether a list, sorted set or stream has rows that are waiting to be deleted.
pub(super) fn is_pending(store: &dyn Store, rows: &Collection) -> Result<bool> {
    Ok(page_count(store, rows)? > 0)
}

/// Records tasks. The collection's tree must have been flushed.
pub(super) fn defer(apply: &mut Apply<'_>, rows: &mut Collection, tasks: &[Task]) -> Result {
    if tasks.is_empty() {
        return Ok(());
    }
    let mut count = page_count(apply, rows)?;
    if count == 0 {
        enqueue(apply, rows)?;
    }

    for page in tasks.chunks(PAGE_TASKS_MAX) {
        put_page(apply, rows, count, page)?;
        count += 1;
    }
    put_page_count(apply, rows, count)
}

/// Puts a collection that has tasks in the garbage queue.
pub(super) fn enqueue(apply: &mut Apply<'_>, rows: &mut Collection) -> Result {
    let id = rows.unpack(apply)?;
    apply.discard_elements(Some(id | PARTIAL_GARBAGE))
}

/// Works on the tasks of the collection `id` until the slice is full. Returns whether none remain.
pub(crate) fn reclaim(apply: &mut Apply<'_>, id: u64, slice: &mut Slice) -> Result<bool> {
    let mut tree = Tree::without_head(apply, Collection::without_head(id))?;
    let mut count = page_count(apply, &tree.rows)?;
    while count > 0 {
        let page = tree.rows.require(apply, &page_key(count - 1))?;
        let mut rest = &page[..];
        let mut tasks = Vec::new();
        while !rest.is_empty() {
            tasks.push(Task::take(&mut rest).ok_or_else(|| tree.rows.corrupt())?);
        }

        while let Some(task) = tasks.pop_if(|_| slice.takes(0)) {
            work_on(apply, id, &mut tree, task, &mut tasks, slice)?;
        }
        if !tasks.is_empty() {
            put_page(apply, &mut tree.rows, count - 1, &tasks)?;
            break;
        }
        count -= 1;
        tree.rows.delete(apply, &page_key(count))?;
    }

    tree.flush(apply)?;
    put_page_count(apply, &mut tree.rows, count)?;
    Ok(count == 0)
}

/// Does a part of a task, and adds what is left of it to `tasks`.
fn work_on(
    apply: &mut Apply<'_>,
    collection: u64,
    tree: &mut Tree,
    task: Task,
    tasks: &mut Vec<Task>,
    slice: &mut Slice,
) -> Result {
    match task {
        Task::Subtree(leaves, id) => {
            let node = tree.take(apply, id)?;
            slice.takes(node.as_ref().len());
            match leaves {
                _ if !node.is_leaf() => {
                    for at in 0..node.len() {
                        tasks.push(Task::Subtree(leaves, node.entry(at)?.child));
                    }
                }
                Leaves::ListRows => {
                    for row_range in list::row_ranges_in(&node) {
                        tasks.push(Task::ListRows(row_range?));
                    }
                }
                Leaves::Members => sorted_set::reclaim_members(apply, tree, &node, slice)?,
                Leaves::Plain => {}
            }
        }
        Task::ListRows(row_range)
            if row_range.end.abs_diff(row_range.start) > apply.single_deletions as u64 =>
        {
            tasks.push(Task::Rows(
                list::row_key(row_range.start).into(),
                list::row_key(row_range.end).into(),
            ));
        }
        Task::ListRows(mut row_range) => {
            while let Some(position) = row_range.next() {
                tree.rows.delete(apply, &list::row_key(position))?;
                if !row_range.is_empty() && !slice.takes(0) {
                    tasks.push(Task::ListRows(row_range));
                    break;
                }
            }
        }
        Task::Rows(start, end) => {
            let [from, to] = [&start, &end].map(|row_key| key::element_key(collection, row_key));
            if let Some(next) = delete_rows(apply, &from, Some(&to), slice)? {
                tasks.push(Task::Rows(next[key::ID_LEN..].to_vec(), end));
            }
        }
    }

    Ok(())
}

/// Deletes the rows of one collection from the element key `start` up to `end`, or else up to its
/// last row. Returns the key at which the next slice must continue.
pub(crate) fn delete_rows(
    apply: &mut Apply<'_>,
    start: &[u8],
    end: Option<&[u8]>,
    slice: &mut Slice,
) -> Result<Option<Vec<u8>>> {
    let (id, _) = split_ordered(start).expect("an element key starts with an id");
    let next_id = ordered(id + 1);
    let end = end.unwrap_or(&next_id);

    // A mover may have copied some of the rows, and passes on only the deletions of single rows.
    let is_leaving = apply.state.shard.is_leaving(key::slot_of_id(id));
    let is_row_by_row = is_leaving && !canary!("redis/range-deleted-during-move")
        || canary!("redis/deletion-slowed");

    let mut keys = Vec::new();
    let mut len = 0;
    let mut next = None;
    for row in apply.changes.range(ELEMENTS, Range::half_open(start, Some(end))) {
        let (element_key, value) = row?;
        let row_len = element_key.len() + value.len();
        len += row_len;
        let has_room = if is_row_by_row {
            slice.takes(row_len)
        } else {
            keys.len() < apply.single_deletions && len < SINGLE_ROWS_LEN_MAX
        };
        if !has_room && !keys.is_empty() {
            next = Some(element_key);
            break;
        }
        keys.push(element_key);
    }

    if !is_row_by_row {
        if next.is_some() {
            slice.count(RANGE_COST, len);
            apply.changes.overlay.delete_range(start, end);
            return Ok(None);
        }
        slice.count(keys.len(), len);
    }
    for element_key in &keys {
        apply.delete_row(ELEMENTS, element_key)?;
    }
    Ok(next)
}

fn page_count(store: &dyn Store, rows: &Collection) -> Result<u64> {
    let Some(row) = rows.get(store, TASK_COUNT_KEY)? else { return Ok(0) };
    take_varint(&mut &row[..]).ok_or_else(|| rows.corrupt())
}

fn put_page_count(apply: &mut Apply<'_>, rows: &mut Collection, count: u64) -> Result {
    if count == 0 {
        return rows.delete(apply, TASK_COUNT_KEY);
    }
    let mut row = Vec::new();
    push_varint(&mut row, count);
    rows.put(apply, TASK_COUNT_KEY, &row)
}

fn put_page(apply: &mut Apply<'_>, rows: &mut Collection, page: u64, tasks: &[Task]) -> Result {
    let mut row = Vec::new();
    for task in tasks {
        task.push(&mut row);
    }
    rows.put(apply, &page_key(page), &row)
}

fn page_key(page: u64) -> Vec<u8> {
    [TASK_COUNT_KEY, &ordered(page)].concat()
}
