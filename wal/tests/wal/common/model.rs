//! A log on a simulated disk, and a model of its contents that every operation is checked against.
//!
//! The log must always match the model. After a crash it must hold a prefix of the appended records
//! that includes every acknowledged one. If a truncation was not durable yet, it may hold a prefix
//! of the log before the truncation instead, but never a mixture of the two. Everything that a
//! recovery returned must survive the next power cut, even if nothing was written in between.
//! Neither a recovery nor a reader may stop inside an atomic batch.
//!
//! The seeded workload in `workload.rs` and the fuzz target `log_model` choose the operations and
//! inject the faults. The fuzz crate compiles this file too, so it uses no other test helper.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use strandline_disk::simulated::{Fault, Random, SimulatedDisk};
use strandline_wal::record::RECORD_HEADER_LEN;
use strandline_wal::{Error, Lsn, Options, Reader, Result, Wal};

const DIR: &str = "/log";

/// How long a log must be idle before its segments shrink.
const IDLE_TIME: Duration = Duration::from_secs(11);

/// A configuration of the simulated disk that imitates a family of real sync methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// `pwritev2`: several concurrent writes, each in its calling thread.
    Threads,
    /// `io_uring`: queued writes that complete in any order.
    Ring,
    /// `io_uring` with 512-byte alignment.
    RingOfSmallSectors,
    /// `direct-fdatasync`: one write at a time.
    Single,
    /// `buffered-fdatasync` and `fsync`: one write at a time, with 512-byte alignment.
    Buffered,
}

impl Family {
    pub(crate) const ALL: [Family; 5] = [
        Family::Threads,
        Family::Ring,
        Family::RingOfSmallSectors,
        Family::Single,
        Family::Buffered,
    ];

    /// Creates a disk of this family, and returns it with `options` adapted to it.
    pub(crate) fn set_up(self, seed: u64, options: Options) -> (Arc<SimulatedDisk>, Options) {
        let disk = SimulatedDisk::new(seed);
        disk.set_stepped(matches!(self, Family::Ring | Family::RingOfSmallSectors));
        let is_small = matches!(self, Family::RingOfSmallSectors | Family::Buffered);
        disk.set_alignment(if is_small { 512 } else { 4096 });
        // Only a file system with direct I/O reserves zeros, and not every one.
        disk.set_reserves_zeros(self != Family::Buffered && !seed.is_multiple_of(4));

        // 1 allows one write in flight, and 0 leaves the limit to the disk.
        let depth_max = usize::from(matches!(self, Family::Single | Family::Buffered));
        (disk, Options { depth_max, ..options })
    }
}

/// Returns `options` with segments that grow and shrink between 64 KiB and 1 MiB.
pub(crate) fn resizing(options: Options) -> Options {
    Options { segment_size_min: 64 << 10, segment_size: 1 << 20, ..options }
}

/// The payload of a record. The branches share it.
type Payload = Rc<[u8]>;

/// The contents that the log may have. Positions are LSNs.
struct Expected {
    /// The possible contents, starting at LSN 1. The last branch is the current one. A crash can
    /// bring back another: the log before a truncation, or a failed write that reached the disk.
    branches: Vec<Vec<Payload>>,
    /// The highest acknowledged position.
    acknowledged: usize,
    /// The position up to which the branches agree.
    fork: usize,
    /// The position up to which records may have been trimmed.
    trimmed: usize,
    /// The records that are followed by another one of the same atomic batch.
    continued: Vec<Payload>,
}

impl Expected {
    fn current(&self) -> &[Payload] {
        self.branches.last().expect("there is a current branch")
    }

    fn is_continued(&self, record: &Payload) -> bool {
        self.continued.iter().any(|one| Rc::ptr_eq(one, record))
    }

    fn assert_batch_ends_at(&self, position: usize) {
        if let Some(last) = self.current()[..position].last() {
            assert!(!self.is_continued(last), "a batch is torn after LSN {position}");
        }
    }

    /// Marks records as durable. A truncation before them can no longer be undone by a crash.
    fn acknowledge(&mut self, position: usize) {
        self.acknowledged = self.acknowledged.max(position);
        if position > self.fork {
            self.branches.drain(..self.branches.len() - 1);
        }
    }

    fn truncate(&mut self, position: usize) {
        if position < self.current().len() {
            let kept = self.current()[..position].to_vec();
            if let Some(last) = kept.last() {
                self.continued.retain(|record| !Rc::ptr_eq(record, last));
            }
            self.branches.push(kept);
            self.fork = if self.branches.len() > 2 { self.fork.min(position) } else { position };
            self.acknowledged = self.acknowledged.min(position);
        }
    }

    /// Checks that the records `found` from `first` to `last` belong to one branch, and makes that
    /// one current. `may_hide` says that the disk may hold data that reads do not show.
    fn recover(&mut self, first: usize, last: usize, found: &[Payload], may_hide: bool) {
        assert!(first <= self.trimmed + 1, "an untrimmed record is missing");
        assert_eq!(found.len(), (last + 1).saturating_sub(first), "the reader missed records");
        assert!(last >= self.acknowledged, "acknowledged records are gone");

        let range = first.min(last + 1) - 1..last;
        let is_found = |branch: &&Vec<Payload>| branch.get(range.clone()) == Some(found);
        let mut fitting: Vec<_> = self.branches.iter().filter(is_found).collect();
        let branch = fitting.pop().expect("the log is a prefix of some branch")[..last].to_vec();

        // Very short records can be equal in several branches, and the log may have any of them. A
        // batch may therefore end wherever it ends in one of those branches.
        for (record, twin) in fitting.into_iter().flat_map(|other| branch.iter().zip(other)) {
            if !Rc::ptr_eq(record, twin) && !self.is_continued(twin) {
                self.continued.retain(|one| !Rc::ptr_eq(one, record));
            }
        }

        if may_hide {
            // A failed write can reappear after the next power cut until it is durably overwritten.
            // That is allowed, because its outcome was reported as unknown.
            self.fork = last;
        } else {
            self.branches.clear();
            self.fork = 0;
        }
        self.branches.push(branch);
        self.assert_batch_ends_at(last);
        // Every record that recovery returned must survive the next power cut.
        self.acknowledged = last;
    }
}

/// A log and its expected contents. After an operation has failed, call [`check`](Model::check).
pub(crate) struct Model {
    disk: Arc<SimulatedDisk>,
    options: Options,
    /// The log, while it is open.
    wal: Option<Wal>,
    /// A long-lived reader that lags behind the appends.
    reader: Option<Reader>,
    expected: Expected,
    payloads: Random,
    /// The number of injected faults that cannot hide data any more, because they were crashes or
    /// a power cut has followed them.
    settled_faults: u64,
}

/// The operations on an open log.
impl Model {
    /// The position of the last accepted record.
    pub(crate) fn last(&self) -> usize {
        self.expected.current().len()
    }

    fn wal(&self) -> &Wal {
        self.wal.as_ref().expect("the log is open")
    }

    /// Appends a batch of records with these lengths, without waiting.
    pub(crate) fn append(&mut self, lens: &[usize]) -> Result<()> {
        let payloads: Vec<Payload> = lens.iter().map(|len| self.payload(*len)).collect();
        let slices: Vec<&[u8]> = payloads.iter().map(|payload| &payload[..]).collect();
        let is_too_large = lens.iter().any(|len| *len > self.options.payload_len_max());

        // About half of the batches that are certain to fit are atomic.
        let len: usize = lens.iter().map(|len| RECORD_HEADER_LEN + len).sum();
        let is_atomic = len.is_multiple_of(2) && len <= self.options.payload_len_max();
        let wal = self.wal();
        let appended =
            if is_atomic { wal.append_all(&slices) } else { wal.append_each(&slices, |_| ()) };

        let error = match appended {
            Ok(last) => {
                assert!(!is_too_large, "an oversized record was accepted");
                assert_eq!(position(last), self.last() + lens.len(), "positions are dense");
                if is_atomic {
                    self.expected.continued.extend_from_slice(&payloads[..lens.len() - 1]);
                }
                let current = self.expected.branches.last_mut();
                current.expect("there is a current branch").extend(payloads);
                return Ok(());
            }
            Err(error) => error,
        };

        assert_eq!(self.wal().last(), lsn(self.last()), "a refused append leaves nothing behind");
        if matches!(error, Error::TooLarge { .. }) {
            assert!(is_too_large, "a record within the limit was refused");
            return Ok(());
        }
        ignore_full(Err(error))
    }

    fn payload(&mut self, len: usize) -> Payload {
        let mut payload = vec![0; len];
        self.payloads.fill(&mut payload);
        payload.into()
    }

    /// Waits until all records but the last `back` are durable.
    pub(crate) fn wait(&mut self, back: usize) -> Result<()> {
        let last = self.last().saturating_sub(back);
        self.wal().wait(lsn(last))?;
        assert!(self.wal().durable() >= lsn(last), "a record is durable after waiting for it");
        self.expected.acknowledge(last);
        Ok(())
    }

    /// Drops the last `count` records.
    pub(crate) fn truncate(&mut self, count: usize) -> Result<()> {
        let all = self.last();
        let last = all.saturating_sub(count);
        self.reader = None;

        match self.wal().truncate(lsn(last)) {
            Ok(()) => {
                assert_eq!(self.wal().last(), lsn(last));
                self.expected.acknowledge(all);
                self.expected.truncate(last);
            }
            Err(Error::OutOfRange { .. }) => {
                assert!(last < self.expected.trimmed, "an untrimmed record is missing");
                self.expected.acknowledge(all);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Trims the acknowledged records up to the position `to`.
    pub(crate) fn trim(&mut self, to: usize) -> Result<()> {
        let to = to.min(self.expected.acknowledged);
        self.expected.trimmed = self.expected.trimmed.max(to);
        self.wal().trim(lsn(to));
        self.prepare(false)
    }

    /// Does the work of the background worker once.
    pub(crate) fn prepare(&self, is_idle: bool) -> Result<()> {
        ignore_full(self.wal().prepare(is_idle))
    }

    /// Leaves the log alone for so long that it gives space back.
    pub(crate) fn stay_idle(&self) -> Result<()> {
        self.disk.advance_clock(IDLE_TIME);
        self.prepare(true)
    }

    /// Moves the lagging reader to the position `from`.
    pub(crate) fn start_reader(&mut self, from: usize) {
        self.reader = Some(self.wal().reader(lsn(from)));
    }

    /// Advances the lagging reader and checks the records that it returns.
    pub(crate) fn follow(&mut self) -> Result<()> {
        let Some(reader) = &mut self.reader else { return Ok(()) };
        let mut next = position(reader.next_lsn());
        let records = match reader.next_records() {
            Ok(Some(records)) => records,
            Ok(None) => return Ok(()),
            Err(Error::OutOfRange { .. }) => {
                assert!(next <= self.expected.trimmed, "an untrimmed record is missing");
                return Ok(());
            }
            Err(error) => return Err(error),
        };

        for record in records.iter() {
            let (lsn, record) = record.expect("a validated record decodes");
            assert_eq!(position(lsn), next, "records are in order");
            let expected = &self.expected.current()[next - 1];
            assert!(*record.payload == **expected, "LSN {lsn} has the wrong payload");
            next += 1;
        }
        assert_eq!(position(reader.next_lsn()), next, "the reader's position is wrong");
        self.expected.assert_batch_ends_at(next - 1);
        Ok(())
    }

    /// Compares all durable records with the current branch.
    pub(crate) fn compare(&self) -> Result<()> {
        let found = read(self.wal())?;
        let first = position(self.wal().first());
        let durable = position(self.wal().durable());
        assert_eq!(self.wal().last(), lsn(self.last()));
        assert!((self.expected.acknowledged..=self.last()).contains(&durable));
        assert!(first <= self.expected.trimmed + 1, "an untrimmed record is missing");
        assert!(first <= self.last() + 1, "a log begins at or before its end");

        let expected = &self.expected.current()[first.min(durable + 1) - 1..durable];
        assert!(found == expected, "the records from {first} to {durable} differ");
        Ok(())
    }
}

/// Opening, closing and crashes.
impl Model {
    /// Starts with an empty disk, on which the log has not been opened yet.
    pub(crate) fn new(disk: Arc<SimulatedDisk>, options: Options) -> Model {
        let expected = Expected {
            branches: vec![Vec::new()],
            acknowledged: 0,
            fork: 0,
            trimmed: 0,
            continued: Vec::new(),
        };
        let payloads = Random::new(0);
        Model { disk, options, wal: None, reader: None, expected, payloads, settled_faults: 0 }
    }

    /// Opens the log, and checks that it holds one of the branches.
    pub(crate) fn open(&mut self) -> Result<()> {
        let (wal, _) = Wal::open(self.disk.mount(), Path::new(DIR), self.options.clone())?;
        let wal = self.wal.insert(wal);
        let found = read(wal)?;

        let may_hide = self.disk.counters().faults > self.settled_faults;
        self.expected.recover(position(wal.first()), position(wal.last()), &found, may_hide);
        Ok(())
    }

    /// Closes the log, which acknowledges all of its records.
    pub(crate) fn close(&mut self) -> Result<()> {
        self.reader = None;
        let wal = self.wal.take().expect("the log is open");
        ignore_full(wal.close())?;
        self.expected.acknowledge(self.last());
        Ok(())
    }

    /// Drops the log if it is open. That closes it as far as the disk allows.
    pub(crate) fn abandon(&mut self) {
        self.reader = None;
        self.wal = None;
    }

    /// Kills the process or cuts the power, unless a planned crash has taken the disk down already.
    pub(crate) fn crash(&mut self, crash: Fault) {
        if self.restart() {
            return;
        }
        if crash == Fault::Kill {
            self.disk.kill();
        } else {
            self.disk.power_cut();
            self.settled_faults = self.disk.counters().faults;
        }
    }

    /// Completes a planned crash, and returns whether there was one.
    fn restart(&mut self) -> bool {
        let Some(crash) = self.disk.restart() else { return false };
        if crash == Fault::Kill {
            self.settled_faults += 1;
        } else {
            self.settled_faults = self.disk.counters().faults;
        }
        true
    }

    /// Ends all faults, reopens the log and checks it thoroughly. The log stays open.
    pub(crate) fn check(&mut self) {
        self.abandon();
        // A planned crash may have happened while the log was closing.
        self.restart();
        self.disk.clear_faults();
        self.disk.set_full(false);
        self.open().expect("a log without corruption opens and can be read");

        // Seeking uses the footers of sealed segments.
        for from in (position(self.wal().first())..=self.last()).step_by(5) {
            self.start_reader(from);
            self.follow().expect("a log without corruption can be read");
            let next = self.reader.take().expect("it was started").next_lsn();
            assert!(next > lsn(from), "seeking does not find LSN {from}");
        }

        let report = strandline_wal::verify(&*self.disk, Path::new(DIR));
        let corruptions = report.expect("the log can be verified").corruptions;
        assert!(corruptions.is_empty(), "a recovered log does not verify: {corruptions:?}");
    }
}

/// Asserts that a fault which damaged no acknowledged data can explain `error`.
pub(crate) fn assert_not_corruption(error: &Error) {
    let is_corruption = matches!(error, Error::Corruption { .. });
    assert!(!is_corruption, "a crash or an I/O error was reported as corruption: {error}");
}

/// Returns the payloads of all durable records that have not been trimmed.
fn read(wal: &Wal) -> Result<Vec<Payload>> {
    let first = wal.first();
    let mut reader = wal.reader(first);
    let mut found = Vec::new();
    while let Some(records) = reader.next_records()? {
        for record in records.iter() {
            let (lsn, record) = record.expect("a validated record decodes");
            assert_eq!(position(lsn), position(first) + found.len(), "records are in order");
            found.push(Payload::from(record.payload));
        }
    }
    Ok(found)
}

fn ignore_full(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
}

fn position(lsn: Lsn) -> usize {
    usize::try_from(lsn.0).expect("few records")
}

fn lsn(position: usize) -> Lsn {
    Lsn(u64::try_from(position).expect("few records"))
}
