//! Limits on the memory of one request.
//!
//! Only the leader executes writes, so these limits are its own policy and no part of the log
//! format.

use std::cell::Cell;

use strandline_disk::canary;
use strandline_engine::{KeyspaceId, Pair, Range, Read, ScanItem, Value};

use crate::encoding::ELEMENTS;
use crate::error::{CommandError, Result, check_size};

/// The maximum number of bytes that one request writes to collections that it has created. They are
/// held in memory, and logged in several entries.
pub const NEW_ROWS_LEN_MAX: usize = 2 << 30;
/// The maximum number of bytes that one request adds to its round. A row counts once, however often
/// it changes. The rest of an entry is reserved for the earlier requests of the round.
pub const ENTRY_WRITE_LEN_MAX: usize = crate::COMMAND_LEN_MAX - (2 << 20);
/// The maximum number of bytes of data in the reply to one request.
pub const ENTRY_REPLY_LEN_MAX: usize = 48 << 20;
/// The maximum number of bytes of data in the reply to a read command. The server holds the reply
/// in memory until the client has received it.
pub const READ_REPLY_LEN_MAX: usize = 256 << 20;
/// The maximum number of bytes of element rows that one read command or request reads. This
/// bounds the memory of commands such as `SUNION` that collect their input.
pub const READ_LEN_MAX: usize = 512 << 20;

/// The number of tombstones after which a scan call returns, even if it has found nothing.
pub const TOMBSTONES_MAX: usize = 2_000;

/// Counts the bytes that a command or request has read.
#[derive(Debug, Default)]
pub struct Budget {
    bytes: Cell<usize>,
}

impl Budget {
    /// Creates a budget of which only `len` bytes are left.
    pub(crate) fn with_room_for(len: usize) -> Self {
        Self { bytes: Cell::new(READ_LEN_MAX - len) }
    }

    /// Counts `len` bytes that a command has read or holds in memory.
    ///
    /// # Errors
    ///
    /// [`CommandError::OverBudget`] if the limit is exceeded.
    pub fn count_bytes(&self, len: usize) -> Result<(), CommandError> {
        self.bytes.set(self.bytes.get() + len);
        check_size(self.bytes.get(), READ_LEN_MAX, "bytes read")
    }
}

/// An iterator over rows as pairs of key and value.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<Pair>> + 'a>;

/// An iterator over rows that may end with a key without a value, at which the scan must resume.
pub type BoundedRows<'a> = Box<dyn Iterator<Item = Result<(Vec<u8>, Option<Value>)>> + 'a>;

/// Scans a range, and pauses after [`TOMBSTONES_MAX`] tombstones. In the executor it never
/// pauses.
pub fn range_bounded(view: &dyn Read, keyspace: KeyspaceId, range: Range) -> BoundedRows<'_> {
    Box::new(view.range_bounded(keyspace, range, TOMBSTONES_MAX).map(|item| match item? {
        ScanItem::Pair((key, value)) => Ok((key, Some(value))),
        ScanItem::Paused { resume_at } => Ok((resume_at, None)),
    }))
}

/// Consistent, budgeted read access to the engine, inside or outside a request.
pub trait Store {
    /// Returns the state that the command reads.
    fn view(&self) -> &dyn Read;

    /// Returns the budget that reads are counted against.
    fn budget(&self) -> &Budget;

    /// Reads one row of the `elements` keyspace.
    fn element(&self, key: &[u8]) -> Result<Option<Value>> {
        let value = self.view().get(ELEMENTS, key)?;
        self.budget().count_bytes(key.len() + value.as_ref().map_or(0, |value| value.len()))?;
        Ok(value)
    }

    /// Reads a range of the `elements` keyspace.
    fn elements(&self, range: Range) -> Rows<'_> {
        let budget = self.budget();
        Box::new(self.view().range(ELEMENTS, range).map(move |row| {
            let (key, value) = row?;
            budget.count_bytes(key.len() + value.len())?;
            Ok((key, value))
        }))
    }
}

/// The maximum number of rows in one slice of background deletion. Client commands wait for a
/// slice, which takes about a millisecond.
pub const SLICE_KEYS_MAX: usize = 512;
/// A slice ends after it has read this many bytes, because deleting a key reads its whole value.
pub const SLICE_BYTES_MAX: usize = 16 << 20;

/// The work done in one slice.
#[derive(Default)]
pub(crate) struct Slice {
    rows: usize,
    bytes: usize,
}

impl Slice {
    /// Counts a row of `len` bytes and returns whether it belongs to the slice. The first row
    /// always does, however large it is.
    pub(crate) fn takes(&mut self, len: usize) -> bool {
        let has_room = self.has_room();
        self.count(1, len);
        has_room
    }

    /// Whether the slice would take another row.
    pub(crate) fn has_room(&self) -> bool {
        let rows_max = if canary::is_on(canary::DELETION_SLOWED) { 2 } else { SLICE_KEYS_MAX };
        self.rows < rows_max && self.bytes < SLICE_BYTES_MAX
    }

    /// Counts work that is done whether the slice has room or not.
    pub(crate) fn count(&mut self, rows: usize, bytes: usize) {
        self.rows += rows;
        self.bytes += bytes;
    }
}
