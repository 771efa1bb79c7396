//! Limits on the memory and the work of one request.
//!
//! Work is counted in *work units*, of which one takes about a nanosecond. Reading and writing rows
//! charges them, so a handler need do that only for a loop that touches no row and is not linear in
//! its arguments. Each charge also looks at the request's [`KillSwitch`].
//! `docs/internals/architecture.md` says what a command must charge.
//!
//! Only the leader executes writes, so these limits are its own policy and no part of the log
//! format.

use std::cell::Cell;
use std::ops::Bound;
use std::sync::Arc;

use strandline_disk::canary;
use strandline_engine::{Direction, KeyspaceId, Pair, Range, Read, ScanItem, Value};

use super::kill_switch::KillSwitch;
use crate::encoding::ELEMENTS;
use crate::error::{CommandError, REPLY_UNIT, Result, check_size, refuse_if};
use crate::memory::{Meter, Part};
use crate::parse::pattern;

/// The maximum number of bytes that one request writes to collections that it has created. They are
/// held in memory, and logged in several entries.
pub const NEW_ROWS_LEN_MAX: usize = 2 << 30;
/// The maximum number of bytes that one request adds to its round. A row counts once, however often
/// it changes. The rest of an entry is reserved for the earlier requests of the round.
pub const ENTRY_WRITE_LEN_MAX: usize = crate::COMMAND_LEN_MAX - (2 << 20);
/// The maximum number of bytes of data in the reply to one request.
pub const ENTRY_REPLY_LEN_MAX: usize = 48 << 20;
/// The maximum number of bytes of data in the reply to a read command. The server keeps the
/// command's view of the store until the client has received the reply.
pub const READ_REPLY_LEN_MAX: usize = 256 << 20;
/// The maximum number of bytes of element rows that one read command or request reads. This
/// bounds the memory of commands such as `SUNION` that collect their input.
pub const READ_LEN_MAX: usize = 512 << 20;

/// The reply to a request that would hold more than the server's whole memory budget.
const NO_MEMORY: &str = "OOM the command needs more than maxmemory; nothing was changed, so split \
     it into smaller commands or raise maxmemory";

/// The number of tombstones after which a scan call returns, even if it has found nothing.
pub const TOMBSTONES_MAX: usize = 2_000;

/// The most work units of one request. They allow for 67 million rows.
pub const WORK_MAX: usize = 1 << 34;
/// The most work units that a request takes on a connection's thread. They take a few milliseconds.
pub const BRIEF_WORK_MAX: usize = 1 << 22;
/// The work units for reading or writing one row, apart from its bytes.
pub(crate) const ROW_WORK: usize = 256;
/// The bytes that are copied or scanned in one work unit.
pub(crate) const BYTES_PER_WORK_UNIT: usize = 16;
/// The work units for comparing a byte with an element of a pattern.
pub(crate) const COMPARISON_WORK: usize = 4;
/// The most comparisons of one request with the patterns of subscribers. They take about a second.
pub(crate) const PATTERN_COMPARISONS_MAX: usize = 1 << 28;
/// A scan charges its budget after it has skipped this many tombstones.
const CHARGED_TOMBSTONES: usize = 256;

/// The memory that an element takes in a list or a table, in addition to its bytes.
pub(crate) const ELEMENT_OVERHEAD: usize = 48;

/// The memory that a collected element takes in addition to its bytes: its entry in a vector or a
/// hash table that is growing, and the rounding of its allocation.
const COLLECTED_OVERHEAD: usize = 80;

/// Returns whether a read that was given little memory, and has failed, may succeed with more.
pub fn needs_more_memory(error: &CommandError) -> bool {
    match error {
        CommandError::OverBudget { limit, unit: REPLY_UNIT } => *limit < READ_REPLY_LEN_MAX,
        error => matches!(error, CommandError::OverBudget { unit: "bytes read", .. }),
    }
}

/// Counts the bytes that a command or request has read, and the work units that it has taken.
///
/// The default has no limit on work units. It is for the server's own work, which comes in slices.
#[derive(Debug)]
pub struct Budget {
    bytes: Cell<usize>,
    work_units: Cell<usize>,
    work_max: usize,
    /// The most bytes that the request may hold in memory, whatever the fixed limits allow.
    held_len_max: usize,
    /// The bytes of the request's rows, and of what its current command has collected.
    held_len: Cell<usize>,
    /// Whether the command holds everything that it reads.
    is_collecting: Cell<bool>,
    switch: Option<KillSwitch>,
    /// The bytes of the keys that the request has [noted](Self::count_noted).
    noted_len: Cell<usize>,
    meter: Option<Arc<Meter>>,
}

impl Default for Budget {
    fn default() -> Self {
        Self::with_work_max(usize::MAX)
    }
}

impl Budget {
    pub(crate) fn with_work_max(work_max: usize) -> Self {
        Self {
            bytes: Cell::new(0),
            work_units: Cell::new(0),
            work_max,
            held_len_max: usize::MAX,
            held_len: Cell::new(0),
            is_collecting: Cell::new(false),
            switch: None,
            noted_len: Cell::new(0),
            meter: None,
        }
    }

    /// Creates the budget of a request on a thread that others wait for. When it is used up, the
    /// request fails with [`CommandError::NotBrief`].
    pub fn brief() -> Self {
        Self::with_work_max(BRIEF_WORK_MAX)
    }

    /// Returns whether the request may be running on a thread that others wait for.
    pub(crate) fn is_brief(&self) -> bool {
        self.work_max < WORK_MAX
    }

    /// Creates the budget of a request that may take long, and that `switch` stops.
    pub fn stopped_by(switch: &KillSwitch) -> Self {
        Self { switch: Some(switch.clone()), ..Self::with_work_max(WORK_MAX) }
    }

    /// Lets the request hold at most `len` bytes in its rows, and in what a command collects.
    #[must_use]
    pub fn holding_at_most(self, len: usize) -> Self {
        Self { held_len_max: len, ..self }
    }

    /// Counts the memory of the request against that of its node.
    #[must_use]
    pub fn metered_by(self, meter: Option<Arc<Meter>>) -> Self {
        Self { meter, ..self }
    }

    pub(crate) fn meter(&self) -> Option<&Arc<Meter>> {
        self.meter.as_ref()
    }

    /// Keeps the rest of a request that can no longer be undone from being refused memory.
    pub(super) fn stop_metering(&mut self) {
        self.meter = None;
    }

    /// See [`Meter::cover`].
    #[inline]
    pub(super) fn cover(&self, part: Part, len: usize) -> Result<(), CommandError> {
        self.meter.as_ref().map_or(Ok(()), |meter| meter.cover(part, len))
    }

    /// Fails if the node has refused memory to any part of the request.
    #[inline]
    pub(crate) fn check_memory(&self) -> Result<(), CommandError> {
        self.meter.as_ref().map_or(Ok(()), |meter| meter.check())
    }

    /// Counts `len` bytes of keys that the request keeps until it ends.
    pub(super) fn count_noted(&self, len: usize) -> Result<(), CommandError> {
        self.noted_len.update(|noted_len| noted_len + len);
        self.check_limit(self.noted_len.get())?;
        self.cover(Part::NotedKeys, self.noted_len.get())?;
        self.count_bytes(len)
    }

    /// Forgets what the last command has collected, and says whether the next one holds everything
    /// that it reads. The rows of the request take `rows_len` bytes.
    pub fn begin_command(&self, rows_len: usize, is_collecting: bool) {
        self.held_len.set(rows_len);
        self.set_collecting(is_collecting);
    }

    /// Says whether the command holds everything that it reads from now on. One that keeps only a
    /// part turns this off, and [holds](Self::hold) that part.
    pub(crate) fn set_collecting(&self, is_collecting: bool) {
        self.is_collecting.set(is_collecting);
    }

    /// Counts an element of `len` bytes that the command keeps until it ends, or
    /// [releases](Self::release) it.
    pub(crate) fn hold(&self, len: usize) -> Result<(), CommandError> {
        self.held_len.update(|held_len| held_len + len + COLLECTED_OVERHEAD);
        self.check_room(0)
    }

    /// Undoes [`hold`](Self::hold).
    pub(crate) fn release(&self, len: usize) {
        self.held_len.update(|held_len| held_len - len - COLLECTED_OVERHEAD);
    }

    /// Collects and [holds](Self::hold) elements, whose lengths `len_of` returns.
    ///
    /// A command that turns them into rows must drop each as it goes. The rows have their own
    /// check, so both together would take up to twice the limit.
    pub(crate) fn collect<T>(
        &self,
        elements: impl Iterator<Item = Result<T>>,
        len_of: impl Fn(&T) -> usize,
    ) -> Result<Vec<T>> {
        let hold = |element: Result<T>| -> Result<T> {
            let element = element?;
            self.hold(len_of(&element))?;
            Ok(element)
        };
        elements.map(hold).collect()
    }

    /// Returns the bytes that the request holds.
    pub fn held_len(&self) -> usize {
        self.held_len.get()
    }

    /// Fails with [`NO_MEMORY`] if the request may not hold `len` more bytes.
    pub(crate) fn check_room(&self, len: usize) -> Result<(), CommandError> {
        self.check_held(self.held_len.get() + len)
    }

    /// Fails if the command may not collect `len` bytes, or not at present.
    pub(crate) fn check_held(&self, len: usize) -> Result<(), CommandError> {
        self.check_limit(len)?;
        self.cover(Part::Collected, len)
    }

    /// Fails with [`NO_MEMORY`] if no request may hold `len` bytes.
    pub(super) fn check_limit(&self, len: usize) -> Result<(), CommandError> {
        if len > self.held_len_max {
            return Err(CommandError::Aborted(NO_MEMORY.into()));
        }
        Ok(())
    }

    /// Creates a brief budget of which only `len` bytes are left.
    pub(crate) fn with_room_for(len: usize) -> Self {
        Self { bytes: Cell::new(READ_LEN_MAX - len), ..Self::brief() }
    }

    /// Returns the switch that stops the request, if it has one.
    pub(crate) fn kill_switch(&self) -> Option<&KillSwitch> {
        self.switch.as_ref()
    }

    /// Returns the work units so far.
    pub(crate) fn work_units(&self) -> usize {
        self.work_units.get()
    }

    /// Forgets the bytes, which are no longer held, and returns their number. The work units stay.
    pub fn release_bytes(&self) -> usize {
        self.bytes.take()
    }

    /// Counts `len` bytes that a command has read or holds in memory.
    ///
    /// # Errors
    ///
    /// [`CommandError::OverBudget`] if the limit is exceeded, or as for
    /// [`count_work`](Self::count_work).
    pub fn count_bytes(&self, len: usize) -> Result<(), CommandError> {
        self.bytes.set(self.bytes.get() + len);
        check_size(self.bytes.get(), READ_LEN_MAX, "bytes read")?;
        if self.is_collecting.get() {
            self.held_len.update(|held_len| held_len + len);
            self.check_room(0)?;
        }

        if len > 0 {
            self.note_progress();
        }
        self.count_work(len / BYTES_PER_WORK_UNIT)
    }

    /// Notes that the request has used more of something that has a size limit.
    pub(super) fn note_progress(&self) {
        if let Some(switch) = &self.switch {
            switch.note_progress();
        }
    }

    /// Counts work.
    ///
    /// # Errors
    ///
    /// If the request has no work units left, or has been stopped.
    #[inline]
    pub fn count_work(&self, work_units: usize) -> Result<(), CommandError> {
        let total = self.work_units.get().saturating_add(work_units);
        self.work_units.set(total);
        if total > self.work_max {
            refuse_if(self.is_brief(), CommandError::NotBrief)?;
            return check_size(total, self.work_max, "units of work");
        }
        self.switch.as_ref().and_then(KillSwitch::cause).map_or(Ok(()), |cause| Err(cause.into()))
    }

    /// Counts the work of reading or writing a row of `len` bytes.
    #[inline]
    pub(crate) fn count_row(&self, len: usize) -> Result<(), CommandError> {
        self.count_work(ROW_WORK + len / BYTES_PER_WORK_UNIT)
    }

    /// Returns whether `text` matches the glob pattern `wanted`.
    ///
    /// # Errors
    ///
    /// As for [`pattern::try_matches`] and [`count_work`](Self::count_work).
    pub fn matches(
        &self,
        wanted: &[u8],
        text: &[u8],
        ignores_case: bool,
    ) -> Result<bool, CommandError> {
        let charge = |comparisons| self.count_work(comparisons * COMPARISON_WORK);
        pattern::try_matches(wanted, text, ignores_case, charge)
    }

    /// Scans a range, and counts the work units for its rows and for the tombstones between them.
    pub(crate) fn rows<'a>(
        &'a self,
        view: &'a dyn Read,
        keyspace: KeyspaceId,
        mut range: Range,
    ) -> impl Iterator<Item = Result<Pair>> + 'a {
        let mut items = view.range_bounded(keyspace, range.clone(), CHARGED_TOMBSTONES);
        let mut next = move || -> Result<Option<Pair>> {
            loop {
                // This comes first, because a scan that finds nothing takes time too.
                self.count_row(0)?;
                let resume_at = match items.next().transpose()? {
                    None => return Ok(None),
                    Some(ScanItem::Pair((key, value))) => {
                        self.count_work((key.len() + value.len()) / BYTES_PER_WORK_UNIT)?;
                        return Ok(Some((key, value)));
                    }
                    Some(ScanItem::Paused { resume_at }) => Bound::Included(resume_at),
                };

                match range.direction {
                    Direction::Forward => range.start = resume_at,
                    Direction::Backward => range.end = resume_at,
                }
                items = view.range_bounded(keyspace, range.clone(), CHARGED_TOMBSTONES);
                self.count_work(CHARGED_TOMBSTONES * ROW_WORK)?;
            }
        };

        let mut has_failed = false;
        std::iter::from_fn(move || {
            let row = if has_failed { None } else { next().transpose() }?;
            has_failed = row.is_err();
            Some(row)
        })
    }

    /// Lets a new budget allow only what a read needs for a reply of `reply_len` bytes.
    pub fn limit_for_reply(&self, reply_len: usize) {
        // The keys of the rows count too, and so do rows that are not part of the reply.
        let len = reply_len.saturating_mul(2).clamp(1 << 20, READ_LEN_MAX);
        self.bytes.set(READ_LEN_MAX - len);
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
        self.budget().count_row(0)?;
        self.budget().count_bytes(key.len() + value.as_ref().map_or(0, |value| value.len()))?;
        Ok(value)
    }

    /// Reads a range of the `elements` keyspace.
    fn elements(&self, range: Range) -> Rows<'_> {
        let budget = self.budget();
        Box::new(budget.rows(self.view(), ELEMENTS, range).map(move |row| {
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
        let rows_max = if canary!("redis/deletion-slowed") { 2 } else { SLICE_KEYS_MAX };
        self.rows < rows_max && self.bytes < SLICE_BYTES_MAX
    }

    /// Counts work that is done whether the slice has room or not.
    pub(crate) fn count(&mut self, rows: usize, bytes: usize) {
        self.rows += rows;
        self.bytes += bytes;
    }
}
