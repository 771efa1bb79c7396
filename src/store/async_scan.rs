//! Reads the rows of a range in one direction, without blocking the caller's thread.
//!
//! ```text
//!              +--> in memory, on the caller's thread --miss--+
//!   position --+                                              v
//!      ^---------- one batch, read by a job of `cold_reads` --+
//! ```
//!
//! The *position* is the range of keys that have not been examined. A miss ends the engine's scan,
//! so a job starts another at the position, waits for the disk, and returns a batch of rows with
//! the position after them. The caller takes those rows, and then tries its own thread again. By
//! then the table's read-ahead has often brought the next blocks into the page cache.
//!
//! Batches start small, so that a caller who wants one row causes few reads, and double up to a
//! bound. A [`Budget`] limits both a batch and the time for which a caller's task does not yield.
//!
//! All state is in the `AsyncScan` and none in a future of the caller, so a wait can be abandoned
//! and resumed at any time.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use strandline_disk::canary;
use strandline_engine::{self as engine, Direction, KeyspaceId, PausingScan, Range};
use strandline_engine::{ScanStep, View};

use super::Store;
use crate::keys::overlay::{Content, Row};
use crate::keys::range::Bounds;
use crate::{Error, Result};

/// The budget of the largest batch, and of a task between two yields.
const UNITS_MAX: usize = 1024;

/// The budget of the first batch.
const UNITS_MIN: usize = 16;

/// A row costs one more unit for this many bytes, so a batch has at most 1 MiB and one more row.
const BYTES_PER_UNIT: usize = 1024;

/// The work that may still be done, in units of one small row or one deleted key.
pub(crate) struct Budget(usize);

impl Default for Budget {
    fn default() -> Self {
        Self(UNITS_MAX)
    }
}

impl Budget {
    /// Lets the executor run other tasks if the budget is used up, and then renews it.
    pub(crate) fn poll_renew(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.0 > 0 {
            return Poll::Ready(());
        }
        *self = Self::default();
        context.waker().wake_by_ref();
        Poll::Pending
    }

    pub(crate) fn spend_on(&mut self, (key, content): &Row) {
        let value_len = if let Content::Value(value) = content { value.len() } else { 0 };
        self.0 = self.0.saturating_sub(1 + (key.len() + value_len) / BYTES_PER_UNIT);
    }
}

/// The part of a scan that has not been read.
#[derive(Clone)]
struct Position {
    view: Arc<View>,
    keyspace: KeyspaceId,
    direction: Direction,
    keys: Bounds,
    reads_values: bool,
}

/// The rows that a job has read.
struct Batch {
    /// An error is the last item.
    rows: VecDeque<engine::Result<Row>>,
    /// The keys after those rows.
    rest: Bounds,
}

impl Position {
    fn start(&self, may_wait: bool) -> PausingScan {
        let range = Range { direction: self.direction, ..self.keys.to_range() };
        self.view.pausing_scan(self.keyspace, &range, may_wait)
    }

    /// Takes one step of `scan`, and follows it. There is no row after a pause or at the end. An
    /// error leaves the position as it was.
    fn step(&mut self, scan: &mut PausingScan, budget: &mut Budget) -> engine::Result<Option<Row>> {
        if self.reads_values {
            let step = scan.next_value(&mut budget.0).transpose()?;
            Ok(self.follow(step, Content::Value))
        } else {
            let step = scan.next_len(&mut budget.0).transpose()?;
            Ok(self.follow(step, Content::Len))
        }
    }

    fn follow<T>(&mut self, step: Option<ScanStep<T>>, wrap: fn(T) -> Content) -> Option<Row> {
        match step {
            Some(ScanStep::Found(key, found)) => {
                self.move_to(&key, true);
                return Some((key, wrap(found)));
            }
            Some(ScanStep::Paused(key)) => {
                self.move_to(&key, canary!("library/async-scan-resumes-late"));
            }
            None => self.end(),
        }
        None
    }

    /// Moves up to `key`, or beyond it if it `is_passed`.
    fn move_to(&mut self, key: &[u8], is_passed: bool) {
        let is_forward = self.direction == Direction::Forward;
        let Bounds { start, end } = &mut self.keys;
        let bound = if is_forward { start } else { end.get_or_insert_default() };
        bound.clear();
        bound.extend_from_slice(key);

        // The start is inclusive and the end exclusive. A zero byte gives the next higher key.
        if is_passed == is_forward {
            bound.push(0);
        }
    }

    fn end(&mut self) {
        self.keys.end = Some(Vec::new());
    }

    /// Reads until `budget` is used up, waiting for the disk.
    fn read_batch(mut self, mut budget: Budget) -> Batch {
        let mut scan = self.start(true);
        let mut rows = VecDeque::new();
        while budget.0 > 0 && !self.keys.is_empty() {
            match self.step(&mut scan, &mut budget) {
                Ok(None) => {}
                Ok(Some(row)) => {
                    budget.spend_on(&row);
                    rows.push_back(Ok(row));
                }
                Err(error) => {
                    rows.push_back(Err(error));
                    self.end();
                }
            }
        }
        Batch { rows, rest: self.keys }
    }
}

/// A scan of the rows of a view that is polled.
pub(crate) struct AsyncScan {
    store: Arc<Store>,
    /// The rows before the position that the caller has not taken.
    rows: VecDeque<engine::Result<Row>>,
    position: Position,
    reader: Reader,
    /// The budget of the next batch.
    batch_units: usize,
}

/// The means by which a scan continues from its position.
enum Reader {
    None,
    InMemory(PausingScan),
    Job(Pin<Box<dyn Future<Output = Result<Batch>> + Send>>),
}

impl AsyncScan {
    /// Creates a scan in ascending order.
    pub(crate) fn new(
        store: Arc<Store>,
        view: Arc<View>,
        keyspace: KeyspaceId,
        keys: Bounds,
    ) -> Self {
        let direction = Direction::Forward;
        let position = Position { view, keyspace, direction, keys, reads_values: true };
        Self {
            store,
            rows: VecDeque::new(),
            position,
            reader: Reader::None,
            batch_units: UNITS_MIN,
        }
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn direction(&self) -> Direction {
        self.position.direction
    }

    /// Starts again on `keys`, in the opposite direction.
    pub(crate) fn reverse(&mut self, keys: Bounds) {
        self.position.direction = match self.position.direction {
            Direction::Forward => Direction::Backward,
            Direction::Backward => Direction::Forward,
        };
        self.position.keys = keys;
        self.rows.clear();
        self.reader = Reader::None;
    }

    /// Lets later rows have only their lengths, which needs no value file.
    pub(crate) fn skip_values(&mut self) {
        self.position.reads_values = false;
    }

    /// Passes the rest of `range`, which must contain the last row that was returned.
    pub(crate) fn jump_over(&mut self, range: &Bounds) {
        while self
            .rows
            .front()
            .is_some_and(|row| row.as_ref().is_ok_and(|row| range.contains(&row.0)))
        {
            self.rows.pop_front();
        }

        let beyond = match (self.position.direction, &range.end) {
            (Direction::Forward, None) => Bounds { start: Vec::new(), end: Some(Vec::new()) },
            (Direction::Forward, Some(end)) => Bounds { start: end.clone(), end: None },
            (Direction::Backward, _) => {
                Bounds { start: Vec::new(), end: Some(range.start.clone()) }
            }
        };
        self.position.keys = beyond.within(&self.position.keys);
        self.reader = Reader::None;
    }

    /// Returns the next row. The deleted keys before it are charged to `budget`, but not the row.
    pub(crate) fn poll_row(
        &mut self,
        context: &mut Context<'_>,
        budget: &mut Budget,
    ) -> Poll<Result<Option<Row>>> {
        loop {
            ready!(budget.poll_renew(context));
            if let Some(row) = self.rows.pop_front() {
                return Poll::Ready(row.map(Some).map_err(Error::from));
            }
            if self.position.keys.is_empty() {
                return Poll::Ready(Ok(None));
            }

            match &mut self.reader {
                Reader::None => self.reader = Reader::InMemory(self.position.start(false)),
                Reader::InMemory(scan) => match self.position.step(scan, budget) {
                    Ok(None) => {}
                    Err(engine::Error::NotInMemory(_)) => self.start_job(),
                    row => return Poll::Ready(row.map_err(Error::from)),
                },
                Reader::Job(job) => {
                    let batch = ready!(job.as_mut().poll(context));
                    self.reader = Reader::None;
                    let Batch { rows, rest } = batch?;
                    self.rows = rows;
                    self.position.keys = rest;
                }
            }
        }
    }

    fn start_job(&mut self) {
        let units = self.batch_units;
        self.batch_units = UNITS_MAX.min(2 * units);

        let store = Arc::clone(&self.store);
        let position = self.position.clone();
        let read = move || position.read_batch(Budget(units));
        self.reader = Reader::Job(Box::pin(async move {
            if store.is_deterministic() {
                return Ok(read());
            }
            let batch = store.cold_reads.run_alone(read).await;

            // If the store was closed meanwhile, its files may be gone, which is not corruption.
            store.lifecycle.check().and(batch)
        }));
    }
}
