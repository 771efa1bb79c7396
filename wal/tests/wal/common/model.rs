//! A random workload for the log on the simulated disk, and the model that it is checked against.
//!
//! After any fault, every acknowledged record must be present and unchanged, no rejected record may
//! be present, and an unacknowledged record must be either intact or absent. Everything that a
//! recovery returned must also survive the next power cut, even if nothing was written in between.

use std::collections::BTreeMap;

use super::*;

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

    /// Creates a disk of this family, and returns it with the options for a log on it.
    pub(crate) fn set_up(self, seed: u64) -> (Arc<SimulatedDisk>, Options) {
        let disk = SimulatedDisk::new(seed);
        disk.set_stepped(matches!(self, Family::Ring | Family::RingOfSmallSectors));
        let is_small = matches!(self, Family::RingOfSmallSectors | Family::Buffered);
        disk.set_alignment(if is_small { 512 } else { 4096 });

        let depth_max = usize::from(matches!(self, Family::Single | Family::Buffered));
        (disk, Options { depth_max, ..small() })
    }
}

/// A random workload, and the expected contents of its log.
pub(crate) struct Model {
    pub disk: Arc<SimulatedDisk>,
    options: Options,
    random: Random,
    /// Whether segments grow and shrink between 64 KiB and 1 MiB. The workload then has large
    /// records and idle periods.
    is_resizing: bool,
    /// The payloads that each LSN may hold, oldest first. After an acknowledgement, only the last
    /// one remains.
    taken: BTreeMap<u64, Vec<Vec<u8>>>,
    /// The highest acknowledged LSN.
    acknowledged: u64,
    /// The highest trimmed LSN. Records up to it may be missing.
    trimmed: u64,
    /// The number of acknowledged records.
    pub count: u64,
    pub crashes: u64,
}

impl Model {
    /// Starts with an empty disk of the given family, or of one chosen by the seed.
    pub(crate) fn new(seed: u64, family: Option<Family>, is_resizing: bool) -> Model {
        let mut random = Random::new(seed);
        let random_family = Family::ALL[random.index(Family::ALL.len())];
        let (disk, mut options) = family.unwrap_or(random_family).set_up(seed);
        if is_resizing {
            options.segment_size = 1 << 20;
        }

        let taken = BTreeMap::new();
        Model {
            disk,
            options,
            random,
            is_resizing,
            taken,
            acknowledged: 0,
            trimmed: 0,
            count: 0,
            crashes: 0,
        }
    }

    /// Opens the log several times. Each run ends with a fault, a crash or a clean shutdown.
    pub(crate) fn run(mut self) -> Model {
        for _ in 0..1 + self.random.below(4) {
            self.disk.set_survival(Survival::draw(&mut self.random));
            if self.random.below(4) > 0 {
                self.plan_fault();
            }

            let ended = self.work(40);
            self.disk.clear_faults();
            self.disk.set_full(false);
            if let Err(error @ Error::Corruption { .. }) = ended {
                panic!("a crash was reported as corruption: {error}");
            }

            self.crashes += 1;
            match self.random.below(3) {
                _ if self.disk.restart().is_some() => {}
                0 => self.disk.kill(),
                _ => self.disk.power_cut(),
            }
            self.check();
            if self.random.below(4) > 0 {
                // Nothing was written since recovery, so all that it returned must be durable.
                self.disk.power_cut();
                self.check();
            }
        }
        self
    }

    fn plan_fault(&mut self) {
        let Model { disk, random, .. } = self;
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
            Fault::Eio if random.below(2) == 0 => disk.fail_writes_from(at, 1 + random.below(8)),
            _ => disk.fail_at(at, fault),
        }
    }

    /// Performs `steps` random operations on the log, and stops at the first error.
    pub(crate) fn work(&mut self, steps: usize) -> Result<()> {
        let (mut wal, _) = recover(&self.disk, self.options.clone())?;
        for _ in 0..steps {
            match self.random.below(24) {
                0 => {
                    self.close(wal)?;
                    (wal, _) = recover(&self.disk, self.options.clone())?;
                }
                1 | 2 => {
                    let lsn = self.acknowledged.saturating_sub(self.random.below(20));
                    self.trimmed = self.trimmed.max(lsn);
                    wal.trim(Lsn(lsn));
                    ignore_full(wal.prepare(false))?;
                }
                3 => ignore_full(wal.prepare(true))?,
                4 => self.truncate(&wal)?,
                5 => self.disk.set_full(self.random.below(3) == 0),
                6..=8 if self.is_resizing => {
                    self.disk.advance_clock(Duration::from_secs(11));
                    ignore_full(wal.prepare(true))?;
                }
                _ => self.append(&wal)?,
            }
        }

        self.disk.set_full(false);
        self.close(wal)
    }

    fn close(&mut self, wal: Wal) -> Result<()> {
        let last = wal.last().0;
        ignore_full(wal.close()).map(|()| self.acknowledge(last))
    }

    fn truncate(&mut self, wal: &Wal) -> Result<()> {
        let last = Lsn(wal.durable().0.saturating_sub(self.random.below(3)));
        if last.0 >= self.trimmed && last.next() >= wal.first() {
            // Truncated records no longer count as acknowledged, but may reappear until the next
            // group is durable.
            self.acknowledged = self.acknowledged.min(last.0);
            wal.truncate(last)?;
        }
        Ok(())
    }

    fn append(&mut self, wal: &Wal) -> Result<()> {
        let count = 1 + self.random.below(3);
        let payloads: Vec<_> = (0..count).map(|_| self.random_payload()).collect();
        let before = wal.last().0;
        let lsn = match append_all(wal, &payloads) {
            Err(Error::Full { .. }) => {
                assert_eq!(wal.last().0, before, "a refused batch leaves nothing behind");
                return Ok(());
            }
            appended => appended?,
        };

        for (payload, at) in payloads.into_iter().zip(lsn.0 + 1 - count..) {
            self.taken.entry(at).or_default().push(payload);
        }
        if self.random.below(4) > 0 {
            wal.wait(lsn)?;
            assert!(wal.durable() >= lsn, "a record is durable after waiting for it");
            self.acknowledge(lsn.0);
        }
        Ok(())
    }

    fn random_payload(&mut self) -> Vec<u8> {
        let is_large = self.is_resizing && self.random.below(16) == 0;
        let mut payload = vec![0; self.random.index(if is_large { 120_000 } else { 3000 })];
        self.random.fill(&mut payload);
        payload
    }

    fn acknowledge(&mut self, lsn: u64) {
        for (_, payloads) in self.taken.range_mut(..=lsn) {
            let last = payloads.len() - 1;
            payloads.drain(..last);
        }
        self.count += lsn.saturating_sub(self.acknowledged);
        self.acknowledged = self.acknowledged.max(lsn);
    }

    /// Opens the log and checks it against the model.
    pub(crate) fn check(&mut self) {
        let wal = open(&self.disk, self.options.clone());
        let found = contents(&wal);
        // Also check seeking, which uses the footers of sealed segments.
        for (lsn, payload) in found.iter().step_by(5) {
            assert!(read_one(&wal, *lsn).unwrap() == *payload, "seeking does not find LSN {lsn}");
        }

        for (lsn, payload) in &found {
            let taken = self.taken.get(lsn).unwrap_or_else(|| panic!("{lsn} was never appended"));
            assert!(taken.contains(payload), "LSN {lsn} has the wrong payload");
        }
        for lsn in self.taken.keys().filter(|lsn| !found.contains_key(lsn)) {
            let may_be_gone = *lsn > self.acknowledged || *lsn <= self.trimmed;
            assert!(may_be_gone, "acknowledged LSN {lsn} is missing");
        }

        // The records that a recovery has found must survive from now on.
        let last = found.keys().next_back().copied().unwrap_or(0);
        self.taken.retain(|lsn, _| *lsn <= last);
        self.taken.extend(found.into_iter().map(|(lsn, payload)| (lsn, vec![payload])));
        self.acknowledged = self.acknowledged.max(last);
    }
}

fn ignore_full(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
}
