//! Compares a WAL on a simulated disk with a model made of vectors.
//!
//! An input is a sequence of appends, waits, trims, truncations, restarts, I/O faults, kills and
//! power cuts. The WAL must always match the model. After a crash it must hold a prefix of the
//! appended records that includes every acknowledged one. If a truncation was not durable yet, it
//! may hold a prefix of the log before the truncation instead, but never a mixture of the two.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::{Fault, Survival};
use strandline_wal::{Error, Lsn, Reader, Result, Wal};

use crate::{Choices, store};

const DIR: &str = "/log";

/// The limit on steps per input.
const STEPS_MAX: usize = 150;

/// The largest payload that fits in a 64 KiB segment.
const PAYLOAD_LEN_MAX: usize = (64 << 10) - 3 * 4096 - 12;

/// A record in the model: its number, from which the payload is derived, and its length.
type Record = (u32, usize);

/// The expected contents of the WAL.
struct Model {
    /// The possible contents, starting at LSN 1. The last branch is the current one. A crash can
    /// bring back another: the log before a truncation, or a failed write that reached the disk.
    branches: Vec<Vec<Record>>,
    /// The highest acknowledged LSN.
    acknowledged: usize,
    /// The LSN up to which the branches agree.
    fork: usize,
    /// The LSN up to which records may have been trimmed.
    trimmed: usize,
    /// The next record's number.
    number: u32,
}

/// The state of one fuzz run.
struct Run<'a> {
    choices: Choices<'a>,
    disk: Arc<SimulatedDisk>,
    wal: Wal,
    model: Model,
    /// A long-lived reader that lags behind the appends.
    reader: Option<Reader>,
    /// True if a write may have failed since the last power cut, so the disk may hold data that
    /// reads do not show.
    may_hide: bool,
}

/// Runs the `log_model` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    let seed = choices.any::<u8>();
    let disk = SimulatedDisk::new(seed.into());
    disk.set_stepped(choices.any());
    let wal = open(&disk).expect("a new log opens");
    let branches = vec![Vec::new()];
    let model = Model { branches, acknowledged: 0, fork: 0, trimmed: 0, number: 0 };
    let mut run = Run { choices, disk, wal, model, reader: None, may_hide: false };
    for _ in 0..STEPS_MAX {
        if run.choices.is_empty() {
            break;
        }
        if let Err(error) = run.step() {
            run.recover(&error);
        }
    }
    run.crash();
    // Nothing was written since recovery, so everything recovered must survive a power cut.
    run.disk.power_cut();
    run.may_hide = false;
    run.compare();
}

fn open(disk: &Arc<SimulatedDisk>) -> Result<Wal> {
    Ok(Wal::open(disk.mount(), Path::new(DIR), store::wal_options())?.0)
}

/// Returns the payload of a record.
fn payload((number, len): Record) -> Vec<u8> {
    number.to_le_bytes().into_iter().cycle().take(len).collect()
}

fn position(lsn: Lsn) -> usize {
    usize::try_from(lsn.0).expect("few records")
}

fn lsn(position: usize) -> Lsn {
    Lsn(u64::try_from(position).expect("few records"))
}

impl Model {
    fn current(&self) -> &[Record] {
        self.branches.last().expect("there is a current branch")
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
            self.branches.push(kept);
            self.fork = if self.branches.len() > 2 { self.fork.min(position) } else { position };
            self.acknowledged = self.acknowledged.min(position);
        }
    }
}

impl Run<'_> {
    fn step(&mut self) -> Result<()> {
        match self.choices.below(20) {
            0..=5 => self.append()?,
            6 => self.wait(self.wal.last())?,
            7 => {
                let back = u64::from(self.choices.any::<u8>() % 8);
                self.wait(Lsn(self.wal.last().0.saturating_sub(back)))?;
            }
            8 => self.truncate()?,
            9 => self.trim()?,
            10 => tolerate(self.wal.prepare(self.choices.any()))?,
            11 => self.reopen()?,
            12 => {
                let after = u64::from(self.choices.any::<u8>() % 40);
                let fault = self.choices.pick(&Fault::ALL);
                self.may_hide |= !fault.is_crash();
                self.disk.fail_at(self.disk.operations() + 1 + after, fault);
            }
            13 => self.disk.set_full(self.choices.once_in(2)),
            14 => {
                self.disk.set_survival(Survival::of(self.choices.pick(&[0, 100, 500, 900, 1000])))
            }
            15 => {
                let position = self.choices.below(self.model.current().len() + 2);
                self.reader = Some(self.wal.reader(lsn(position)));
            }
            16 => self.follow()?,
            17 => _ = self.disk.complete_one(),
            18 => self.crash(),
            _ => self.compare_current()?,
        }
        Ok(())
    }

    fn append(&mut self) -> Result<()> {
        let count = 1 + self.choices.below(3);
        let mut records = Vec::new();
        for _ in 0..count {
            let len = match self.choices.below(8) {
                0 => self.choices.below(4),
                1 => self.choices.below(20_000),
                2 => PAYLOAD_LEN_MAX + self.choices.below(2),
                _ => self.choices.below(700),
            };
            records.push((self.model.number, len));
            self.model.number += 1;
        }
        let payloads: Vec<Vec<u8>> = records.iter().map(|record| payload(*record)).collect();
        let slices: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
        let is_too_large = records.iter().any(|(_, len)| *len > PAYLOAD_LEN_MAX);
        let before = self.wal.last();
        let appended = self.wal.append_all(&slices);
        match appended {
            Ok(last) => {
                assert!(!is_too_large, "an oversized record was accepted");
                assert_eq!(position(last), position(before) + count, "positions are dense");
                self.model.branches.last_mut().expect("there is a current branch").extend(records);
                assert_eq!(position(last), self.model.current().len());
                Ok(())
            }
            Err(error) => {
                assert_eq!(self.wal.last(), before, "a refused append leaves nothing behind");
                match error {
                    Error::TooLarge { .. } => assert!(is_too_large),
                    error => return tolerate(Err(error)),
                }
                Ok(())
            }
        }
    }

    fn wait(&mut self, lsn: Lsn) -> Result<()> {
        self.wal.wait(lsn)?;
        assert!(self.wal.durable() >= lsn, "wait returned before the record was durable");
        self.model.acknowledge(position(lsn));
        Ok(())
    }

    fn truncate(&mut self) -> Result<()> {
        let last = self.model.current().len().saturating_sub(self.choices.below(6));
        self.reader = None;
        let all = self.model.current().len();
        match self.wal.truncate(lsn(last)) {
            Ok(()) => {
                self.model.acknowledge(all);
                self.model.truncate(last);
                assert_eq!(self.wal.last(), lsn(last));
                Ok(())
            }
            Err(Error::OutOfRange { .. }) => {
                assert!(last < self.model.trimmed, "an untrimmed record is missing");
                self.model.acknowledge(all);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn trim(&mut self) -> Result<()> {
        let to = self.choices.below(self.model.current().len() + 1).min(self.model.acknowledged);
        self.model.trimmed = self.model.trimmed.max(to);
        self.wal.trim(lsn(to));
        tolerate(self.wal.prepare(false))
    }

    fn reopen(&mut self) -> Result<()> {
        tolerate(self.wal.close())?;
        self.model.acknowledge(self.model.current().len());
        self.reader = None;
        if self.model.branches.len() > 1 {
            // The last truncation may not be durable.
            self.compare();
            return Ok(());
        }
        self.wal = open(&self.disk)?;
        self.compare_current()
    }

    /// Advances the lagging reader and checks the records that it returns.
    fn follow(&mut self) -> Result<()> {
        let Some(reader) = &mut self.reader else { return Ok(()) };
        let from = reader.next_lsn();
        let records = match reader.next_records() {
            Ok(Some(records)) => records,
            Ok(None) => return Ok(()),
            Err(Error::OutOfRange { .. }) => {
                assert!(position(from) <= self.model.trimmed, "an untrimmed record is missing");
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let mut next = position(from);
        for record in records.iter() {
            let (lsn, record) = record.expect("a validated record decodes");
            assert_eq!(position(lsn), next, "records in order");
            assert!(record.payload == payload(self.model.current()[next - 1]));
            next += 1;
        }
        assert_eq!(position(reader.next_lsn()), next, "the reader's position is wrong");
        Ok(())
    }

    /// Compares all durable records with the model's current branch.
    fn compare_current(&mut self) -> Result<()> {
        let found = read(&self.wal)?;
        let durable = position(self.wal.durable());
        let first = position(self.wal.first());
        let current = self.model.current();
        assert_eq!(position(self.wal.last()), current.len());
        assert!(durable >= self.model.acknowledged && durable <= current.len());
        assert!(first <= self.model.trimmed + 1, "an untrimmed record is missing");
        assert!(first <= current.len() + 1, "a log begins at or before its end");
        let expected: Vec<_> = current[first.min(durable + 1) - 1..durable].to_vec();
        assert_eq!(found.len(), expected.len());
        for (found, record) in found.iter().zip(expected) {
            assert!(*found == payload(record), "record {} has the wrong payload", record.0);
        }
        Ok(())
    }

    /// Recovers from an error, either by crashing or by reopening the WAL in the same process.
    fn recover(&mut self, error: &Error) {
        assert!(
            !matches!(error, Error::Corruption { .. }),
            "an I/O fault was reported as corruption: {error}"
        );
        self.reader = None;
        if !self.choices.any::<bool>() {
            let _ = self.wal.close();
            return self.compare();
        }
        self.crash();
    }

    fn crash(&mut self) {
        let crash = self.disk.restart().unwrap_or_else(|| match self.choices.once_in(2) {
            true => {
                self.disk.kill();
                Fault::Kill
            }
            false => {
                self.disk.power_cut();
                Fault::PowerCut
            }
        });
        self.may_hide &= crash != Fault::PowerCut;
        self.compare();
    }

    /// Reopens the WAL, checks that it matches one of the model's branches, and makes that branch
    /// current.
    fn compare(&mut self) {
        // The crash may have happened while closing.
        self.disk.restart();
        self.disk.clear_faults();
        self.disk.set_full(false);
        self.reader = None;
        self.wal = open(&self.disk).expect("a log without corruption opens");
        let found = read(&self.wal).expect("a log without corruption can be read");
        let first = position(self.wal.first());
        let last = position(self.wal.last());
        assert!(first <= self.model.trimmed + 1, "an untrimmed record is missing");
        assert_eq!(found.len(), (last + 1).saturating_sub(first), "the reader missed records");
        assert!(last >= self.model.acknowledged, "acknowledged records are gone");
        let is_of = |branch: &Vec<Record>| {
            last <= branch.len()
                && found
                    .iter()
                    .zip(&branch[first.min(last + 1) - 1..])
                    .all(|(found, record)| *found == payload(*record))
        };
        let branch = self.model.branches.iter().rfind(|branch| is_of(branch));
        let branch = branch.expect("the log is a prefix of some branch")[..last].to_vec();
        if self.may_hide {
            // A failed write can reappear after the next power cut until it is durably overwritten.
            // That is allowed, because its outcome was reported as unknown.
            self.model.fork = last;
        } else {
            self.model.branches.clear();
            self.model.fork = 0;
        }
        self.model.branches.push(branch);
        // Every record that recovery returned must survive the next power cut.
        self.model.acknowledged = last;
    }
}

/// Returns the payloads of all durable records that have not been trimmed.
fn read(wal: &Wal) -> Result<Vec<Vec<u8>>> {
    let mut reader = wal.reader(wal.first());
    let mut found = Vec::new();
    while let Some(records) = reader.next_records()? {
        for record in records.iter() {
            found.push(record.expect("a validated record decodes").1.payload.to_vec());
        }
    }
    Ok(found)
}

/// Ignores a full-disk error.
fn tolerate(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if error.is_full() => Ok(()),
        result => result,
    }
}
