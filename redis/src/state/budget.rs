//! Limits on the work and memory of one command or log entry.
//!
//! Every replica must reach the same verdict on an entry, so a budget counts only quantities that
//! follow from the logical state: live rows and their sizes. It never counts time, tombstones or
//! cache misses. Changing a limit changes how a log is applied.

use std::cell::Cell;

use strandline_engine::{BATCH_LEN_MAX, KeyspaceId, Pair, Range, Read, ScanItem, Value};

use crate::encoding::ELEMENTS;
use crate::error::{CommandError, Result};

/// The maximum number of rows that one log entry reads.
pub const ENTRY_ROWS_MAX: usize = 1_000_000;
/// The maximum number of bytes that one log entry writes. The rest of the engine's batch is
/// reserved for the cached reply of a numbered request.
pub const ENTRY_WRITE_LEN_MAX: usize = BATCH_LEN_MAX - (64 << 10);
/// The maximum number of bytes of data in the reply to one log entry.
pub const ENTRY_REPLY_LEN_MAX: usize = 48 << 20;
/// The maximum number of bytes of data in the reply to a read command. The server holds the reply
/// in memory until the client has received it.
pub const READ_REPLY_LEN_MAX: usize = 256 << 20;
/// The maximum number of bytes of element rows that one read command or log entry reads. This
/// bounds the memory of commands such as `SUNION` that collect their input.
pub const READ_LEN_MAX: usize = 512 << 20;

/// The number of tombstones after which a scan call returns, even if it has found nothing.
pub const TOMBSTONES_MAX: usize = 2_000;

/// Counts the rows that a command or log entry has read.
#[derive(Debug)]
pub struct Budget {
    rows_max: usize,
    rows: Cell<usize>,
    bytes: Cell<usize>,
}

impl Budget {
    /// Creates the budget of a log entry.
    pub fn for_entry() -> Self {
        Self { rows_max: ENTRY_ROWS_MAX, rows: Cell::new(0), bytes: Cell::new(0) }
    }

    /// Creates the budget of a read command. Such a command does not delay the log, so only its
    /// memory is limited.
    pub fn for_read() -> Self {
        Self { rows_max: usize::MAX, ..Self::for_entry() }
    }

    /// Counts one row of `len` bytes.
    ///
    /// # Errors
    ///
    /// [`CommandError::OverBudget`] if a limit is exceeded.
    pub fn count_row(&self, len: usize) -> Result<(), CommandError> {
        self.rows.set(self.rows.get() + 1);
        if self.rows.get() > self.rows_max {
            return Err(CommandError::OverBudget { limit: self.rows_max, unit: "rows read" });
        }
        self.count_bytes(len)
    }

    /// Counts `len` bytes that a command has read or holds in memory.
    ///
    /// # Errors
    ///
    /// [`CommandError::OverBudget`] if the limit is exceeded.
    pub fn count_bytes(&self, len: usize) -> Result<(), CommandError> {
        self.bytes.set(self.bytes.get() + len);
        if self.bytes.get() > READ_LEN_MAX {
            return Err(CommandError::OverBudget { limit: READ_LEN_MAX, unit: "bytes read" });
        }
        Ok(())
    }
}

/// An iterator over rows as pairs of key and value.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<Pair>> + 'a>;

/// An iterator over rows that may end with a key without a value, at which the scan must resume.
pub type BoundedRows<'a> = Box<dyn Iterator<Item = Result<(Vec<u8>, Option<Value>)>> + 'a>;

/// Scans a range, and pauses after [`TOMBSTONES_MAX`] tombstones. Inside a log entry it never
/// pauses, because replicas have different tombstones.
pub fn range_bounded(view: &dyn Read, keyspace: KeyspaceId, range: Range) -> BoundedRows<'_> {
    Box::new(view.range_bounded(keyspace, range, TOMBSTONES_MAX).map(|item| match item? {
        ScanItem::Pair((key, value)) => Ok((key, Some(value))),
        ScanItem::Paused { resume_at } => Ok((resume_at, None)),
    }))
}

/// Consistent, budgeted read access to the engine, inside or outside a log entry.
pub trait Store {
    /// Returns the state that the command reads.
    fn view(&self) -> &dyn Read;

    /// Returns the budget that reads are counted against.
    fn budget(&self) -> &Budget;

    /// Reads one row of the `elements` keyspace.
    fn element(&self, key: &[u8]) -> Result<Option<Value>> {
        let value = self.view().get(ELEMENTS, key)?;
        self.budget().count_row(key.len() + value.as_ref().map_or(0, |value| value.len()))?;
        Ok(value)
    }

    /// Reads a range of the `elements` keyspace.
    fn elements(&self, range: Range) -> Rows<'_> {
        let budget = self.budget();
        Box::new(self.view().range(ELEMENTS, range).map(move |row| {
            let (key, value) = row?;
            budget.count_row(key.len() + value.len())?;
            Ok((key, value))
        }))
    }
}
