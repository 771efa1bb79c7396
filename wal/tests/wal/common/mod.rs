//! A random workload for the log on the simulated disk, and the model that it is checked against.
//!
//! After any fault, every acknowledged record must be present and unchanged, no rejected record may
//! be present, and an unacknowledged record must be either intact or absent. Everything that a
//! recovery returned must also survive the next power cut, even if nothing was written in between.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

pub(crate) mod orphaned_writes;
pub(crate) mod read_back;
pub(crate) mod small_log;
pub(crate) mod sweep;

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use strandline_disk::simulated::{Fault, Random, SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Options, Reader, Wal};

/// The directory of the log.
pub(crate) const DIR: &str = "/log";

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

    /// Configures the disk, and the logs that this thread opens, for this family.
    pub(crate) fn set_up(self, disk: &SimulatedDisk) {
        disk.set_stepped(matches!(self, Family::Ring | Family::RingOfSmallSectors));
        let is_small = matches!(self, Family::RingOfSmallSectors | Family::Buffered);
        disk.set_alignment(if is_small { 512 } else { 4096 });
        DEPTH_MAX.set(usize::from(matches!(self, Family::Single | Family::Buffered)));
    }
}

thread_local! {
/// Whether segments grow and shrink between 64 KiB and 1 MiB.
static RESIZING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    /// See [`Options::depth_max`].
    static DEPTH_MAX: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Returns readers that pin the `count` oldest segments, so that they cannot be recycled. Each must
/// have four groups and must have been written before the log was opened.
pub(crate) fn hold_oldest(wal: &Wal, count: usize) -> Vec<Reader> {
    let reader_in = |segment| {
        let mut reader = wal.reader(wal.first());
        for _ in 0..=4 * segment {
            reader.next_records().unwrap().unwrap();
        }
        reader
    };
    (0..count).map(reader_in).collect()
}

/// Lets the logs of this thread resize their segments, and adds large records and idle periods to
/// the workload.
pub(crate) fn set_resizing(resizing: bool) {
    RESIZING.set(resizing);
}

/// Returns options with small segments, so that a short workload fills many of them.
pub(crate) fn options() -> Options {
    Options {
        segment_size: if RESIZING.get() { 1 << 20 } else { 64 << 10 },
        segment_size_min: if RESIZING.get() { 64 << 10 } else { 4 << 30 },
        preallocated_segments: 1,
        group_size_max: 8 << 10,
        pending_size_max: 32 << 10,
        // Keep as many writes in flight as possible, so that more can go wrong.
        depth: usize::MAX,
        background: false,
        new_log_id: 77,
        depth_max: DEPTH_MAX.get(),
        ..Options::default()
    }
}

/// Like [`options`], with the default number of writes in flight.
pub(crate) fn plain_options() -> Options {
    Options { depth: Options::default().depth, new_log_id: 7, ..options() }
}

/// Opens the log in a new process.
pub(crate) fn open(disk: &Arc<SimulatedDisk>) -> Wal {
    Wal::open(disk.mount(), Path::new(DIR), options()).unwrap().0
}

/// Appends one record and waits until it is acknowledged.
pub(crate) fn write(wal: &Wal, payload: &[u8]) -> Lsn {
    let lsn = wal.append(payload).unwrap();
    wal.wait(lsn).unwrap();
    lsn
}

/// Runs `work` on its own thread, and passes on its panic. Returns `None` if it hangs.
pub(crate) fn within<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = mpsc::channel();
    // The receiver is gone after a timeout.
    let thread = std::thread::spawn(move || drop(sender.send(work())));
    match receiver.recv_timeout(timeout) {
        Err(mpsc::RecvTimeoutError::Disconnected) => resume_unwind(thread.join().unwrap_err()),
        result => result.ok(),
    }
}

/// The expected contents of the log.
#[derive(Default)]
pub(crate) struct Model {
    /// The payloads that each LSN may hold, oldest first. After an acknowledgement, only the last
    /// one remains.
    pub taken: BTreeMap<u64, Vec<Vec<u8>>>,
    /// The highest acknowledged LSN.
    pub acknowledged: u64,
    /// The highest trimmed LSN. Records up to it may be missing.
    pub trimmed: u64,
    /// The number of acknowledged records.
    pub count: u64,
}

impl Model {
    fn acknowledge(&mut self, lsn: u64) {
        for (_, payloads) in self.taken.range_mut(..=lsn) {
            let last = payloads.len() - 1;
            payloads.drain(..last);
        }
        self.count += lsn.saturating_sub(self.acknowledged);
        self.acknowledged = self.acknowledged.max(lsn);
    }

    /// Adopts the records that a recovery found. They must survive from now on.
    fn settle(&mut self, found: &BTreeMap<u64, Vec<u8>>) {
        let last = found.keys().next_back().copied().unwrap_or(0);
        self.taken.retain(|lsn, _| *lsn <= last);
        for (lsn, payload) in found {
            self.taken.insert(*lsn, vec![payload.clone()]);
        }
        self.acknowledged = self.acknowledged.max(last);
    }
}

/// Performs `steps` random operations on the log, and stops at the first error.
pub(crate) fn work(
    disk: &Arc<SimulatedDisk>,
    random: &mut Random,
    model: &mut Model,
    steps: usize,
) -> Result<(), Error> {
    let (mut wal, _) = Wal::open(disk.clone(), Path::new(DIR), options())?;
    for _ in 0..steps {
        match random.below(24) {
            0 => {
                let last = wal.last().0;
                wal.close()?;
                model.acknowledge(last);
                drop(wal);
                (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options())?;
            }
            1 | 2 => {
                let lsn = model.acknowledged.saturating_sub(random.below(20));
                model.trimmed = model.trimmed.max(lsn);
                wal.trim(Lsn(lsn));
                tolerate(wal.prepare(false))?;
            }
            3 => tolerate(wal.prepare(true))?,
            4 => truncate(&wal, random, model)?,
            5 => disk.set_full(random.below(3) == 0),
            6..=8 if RESIZING.get() => {
                disk.advance_clock(Duration::from_secs(11));
                tolerate(wal.prepare(true))?;
            }
            _ => append(&wal, random, model)?,
        }
    }
    disk.set_full(false);
    let last = wal.last().0;
    wal.close()?;
    model.acknowledge(last);
    Ok(())
}

fn truncate(wal: &Wal, random: &mut Random, model: &mut Model) -> Result<(), Error> {
    let last = Lsn(wal.durable().0.saturating_sub(random.below(3)));
    if last.0 >= model.trimmed && last.next() >= wal.first() {
        // Truncated records no longer count as acknowledged, but may reappear until the next group
        // is durable.
        model.acknowledged = model.acknowledged.min(last.0);
        wal.truncate(last)?;
    }
    Ok(())
}

fn append(wal: &Wal, random: &mut Random, model: &mut Model) -> Result<(), Error> {
    let count = 1 + random.below(3);
    let payloads: Vec<Vec<u8>> = (0..count)
        .map(|_| {
            let is_large = RESIZING.get() && random.below(16) == 0;
            let mut payload = vec![0; random.index(if is_large { 120_000 } else { 3000 })];
            random.fill(&mut payload);
            payload
        })
        .collect();
    let slices: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
    let before = wal.last().0;
    let lsn = match wal.append_all(&slices) {
        Ok(lsn) => lsn,
        Err(Error::Full { .. }) => {
            assert_eq!(wal.last().0, before, "a refused batch leaves nothing behind");
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    for (payload, at) in payloads.into_iter().zip(lsn.0 + 1 - count..) {
        model.taken.entry(at).or_default().push(payload);
    }
    if random.below(4) > 0 {
        wal.wait(lsn)?;
        assert!(wal.durable() >= lsn, "a record is durable after waiting for it");
        model.acknowledge(lsn.0);
    }
    Ok(())
}

/// Ignores a full disk.
fn tolerate(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.is_full() => Ok(()),
        result => result,
    }
}

/// Opens the log, checks it against the model, and updates the model with the recovered records.
pub(crate) fn check(disk: &Arc<SimulatedDisk>, model: &mut Model) -> Result<(), String> {
    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options())
        .map_err(|error| format!("refused to open: {error}"))?;
    let mut reader = wal.reader(wal.first());
    let mut found = BTreeMap::new();
    while let Some(records) = reader.next_records().map_err(|error| format!("reading: {error}"))? {
        for record in records.iter() {
            let (lsn, record) = record.map_err(|error| format!("decoding: {error}"))?;
            found.insert(lsn.0, record.payload.to_vec());
        }
    }
    // Also check seeking, which uses the footers of sealed segments.
    for (lsn, payload) in found.iter().step_by(5) {
        let records = wal.reader(Lsn(*lsn)).next_records();
        let records = records.map_err(|error| format!("seeking {lsn}: {error}"))?;
        let is_found = records.is_some_and(|records| {
            let first = records.iter().next();
            first.is_some_and(|one| {
                one.is_ok_and(|(at, record)| (at.0, record.payload) == (*lsn, payload))
            })
        });
        if !is_found {
            return Err(format!("seeking does not find LSN {lsn}"));
        }
    }
    for (lsn, payloads) in &model.taken {
        match found.get(lsn) {
            Some(other) if payloads.contains(other) => {}
            Some(_) => return Err(format!("LSN {lsn} has the wrong payload")),
            None if *lsn <= model.acknowledged && *lsn > model.trimmed => {
                return Err(format!("acknowledged LSN {lsn} is missing"));
            }
            None => {}
        }
    }
    if let Some(lsn) = found.keys().find(|lsn| !model.taken.contains_key(lsn)) {
        return Err(format!("LSN {lsn} was never appended"));
    }
    model.settle(&found);
    Ok(())
}

/// The statistics of one seed.
#[derive(Default)]
pub(crate) struct Outcome {
    pub acknowledged: u64,
    pub crashes: u64,
    pub event_hash: u64,
}

/// Opens one log several times. Each run ends with a fault, a crash or a clean shutdown.
pub(crate) fn run(seed: u64) -> Result<Outcome, String> {
    run_on(seed, None)
}

/// Like [`run`], with the given disk family, or with one chosen by the seed.
pub(crate) fn run_on(seed: u64, family: Option<Family>) -> Result<Outcome, String> {
    let mut random = Random::new(seed);
    let disk = SimulatedDisk::new(seed);
    let mut model = Model::default();
    let mut outcome = Outcome::default();
    let random_family = Family::ALL[random.index(Family::ALL.len())];
    family.unwrap_or(random_family).set_up(&disk);
    for _ in 0..1 + random.below(4) {
        disk.set_survival(Survival::draw(&mut random));
        if random.below(4) > 0 {
            // Write errors and kills are chosen more often than other faults.
            let fault = match random.below(4) {
                0 => Fault::Eio,
                // Data that exists only in the cache is exposed by a kill followed by a power cut.
                1 => Fault::Kill,
                _ => Fault::ALL[random.index(Fault::ALL.len())],
            };
            let at = disk.operations() + 1 + random.below(150);
            match fault {
                // The rewrite of the failed write may fail too.
                Fault::Eio if random.below(2) == 0 => {
                    disk.fail_writes_from(at, 1 + random.below(8));
                }
                _ => disk.fail_at(at, fault),
            }
        }
        let ended = work(&disk, &mut random, &mut model, 40);
        disk.clear_faults();
        disk.set_full(false);
        if let Err(error @ Error::Corruption { .. }) = ended {
            return Err(format!("a crash was reported as corruption: {error}"));
        }
        outcome.crashes += 1;
        match random.below(3) {
            _ if disk.restart().is_some() => {}
            0 => disk.kill(),
            _ => disk.power_cut(),
        }
        check(&disk, &mut model)?;
        if random.below(4) > 0 {
            // Nothing was written since recovery, so everything that it returned must be durable.
            disk.power_cut();
            check(&disk, &mut model)?;
        }
    }
    outcome.acknowledged = model.count;
    outcome.event_hash = disk.event_hash();
    Ok(outcome)
}

/// Writes a log of `count` records, closes it and returns the payloads.
fn written(disk: &Arc<SimulatedDisk>, random: &mut Random, count: u64) -> BTreeMap<u64, Vec<u8>> {
    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options()).unwrap();
    let mut payloads = BTreeMap::new();
    for _ in 0..count {
        let mut payload = vec![0; 1 + random.index(300)];
        random.fill(&mut payload);
        let lsn = wal.append(&payload).unwrap();
        wal.wait(lsn).unwrap();
        payloads.insert(lsn.0, payload);
    }
    // Closing writes a marker, which proves that the last group was durable.
    wal.close().unwrap();
    payloads
}

/// Reads a corrupted log, which must either return every record or report the corruption. Returns
/// whether it reported corruption.
fn read_corrupt(
    disk: &Arc<SimulatedDisk>,
    payloads: &BTreeMap<u64, Vec<u8>>,
    accept_suspect_tail: bool,
) -> Result<bool, String> {
    let Ok((wal, recovery)) = Wal::open(disk.clone(), Path::new(DIR), options()) else {
        return Ok(true);
    };
    if accept_suspect_tail && recovery.tail != strandline_wal::Tail::Clean {
        return Ok(true);
    }
    let mut found = BTreeMap::new();
    let mut reader = wal.reader(Lsn(1));
    loop {
        match reader.next_records() {
            Ok(Some(records)) => {
                for record in records.iter() {
                    let Ok((lsn, record)) = record else { return Ok(true) };
                    found.insert(lsn.0, record.payload.to_vec());
                }
            }
            Ok(None) => break,
            Err(_) => return Ok(true),
        }
    }
    match found == *payloads {
        true => Ok(false),
        false => Err(format!(
            "{} of {} records found, but no error was reported",
            found.len(),
            payloads.len()
        )),
    }
}

/// Flips one bit in the active segment, and returns whether the corruption was reported.
pub fn flip(seed: u64, bit: Option<u64>, family: Family) -> Result<bool, String> {
    let mut random = Random::new(seed);
    let disk = SimulatedDisk::new(seed);
    family.set_up(&disk);
    let payloads = written(&disk, &mut random, 8);
    let path = Path::new(DIR).join("0000000000000001.segment");
    let bit = bit.unwrap_or_else(|| random.below(10 * 4096 * 8));
    disk.flip_bit(&path, bit);
    read_corrupt(&disk, &payloads, false).map_err(|reason| format!("bit {bit}: {reason}"))
}

/// Misdirects the last write onto an older group of the same segment, then kills the process.
pub fn misdirect(seed: u64, family: Family) -> Result<bool, String> {
    let mut random = Random::new(seed);
    let disk = SimulatedDisk::new(seed);
    family.set_up(&disk);
    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options()).unwrap();
    let mut payloads = BTreeMap::new();
    let last = 2 + random.below(6);
    for count in 0..=last {
        let mut payload = vec![0; 1 + random.index(300)];
        random.fill(&mut payload);
        if count == last {
            disk.misdirect_next_write(4096 * (1 + random.below(count)));
        }
        let lsn = wal.append(&payload).unwrap();
        wal.wait(lsn).unwrap();
        payloads.insert(lsn.0, payload);
    }
    // The intended location stays empty, so it looks like the end of the log.
    disk.kill();
    drop(wal);
    // No later group proves that the last one was durable, so a suspect tail is the best possible
    // report.
    read_corrupt(&disk, &payloads, true)
}
