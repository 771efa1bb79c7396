//! A seeded workload with faults for the [model of the log](super::model).
//!
//! This module only chooses what happens. The `Model` performs each operation on a log on the
//! simulated disk, and panics if the log's contents are wrong. The crash simulation and the canary
//! tests run it. A `Family` is a configuration of that disk that imitates some real sync methods.

use super::model::{Family, Model, assert_not_corruption, resizing};
use super::*;

/// Chooses operations and faults at random.
pub(crate) struct Workload {
    pub disk: Arc<SimulatedDisk>,
    pub model: Model,
    random: Random,
    /// Whether segments grow and shrink. The workload then has large records and idle periods.
    is_resizing: bool,
    /// The number of batches that were waited for.
    pub commits: u64,
    pub crashes: u64,
}

impl Workload {
    /// Starts with an empty disk of the given family, or of one chosen by the seed.
    pub(crate) fn new(seed: u64, family: Option<Family>, is_resizing: bool) -> Workload {
        let mut random = Random::new(seed);
        let random_family = Family::ALL[random.index(Family::ALL.len())];
        let options = if is_resizing { resizing(small()) } else { small() };
        let (disk, options) = family.unwrap_or(random_family).set_up(seed, options);

        let model = Model::new(disk.clone(), options);
        Workload { disk, model, random, is_resizing, commits: 0, crashes: 0 }
    }

    /// Opens the log several times. Each run ends with a fault, a crash or a clean shutdown.
    pub(crate) fn run(mut self) -> Workload {
        for _ in 0..1 + self.random.below(4) {
            self.disk.set_survival(Survival::draw(&mut self.random));
            if self.random.below(4) > 0 {
                self.plan_fault();
            }
            if let Err(error) = self.work(48) {
                assert_not_corruption(&error);
            }

            self.crashes += 1;
            let crash = if self.random.below(3) == 0 { Fault::Kill } else { Fault::PowerCut };
            self.model.crash(crash);
            self.model.check();
            if self.random.below(4) > 0 {
                // Nothing was written since recovery, so all that it returned must be durable.
                self.model.crash(Fault::PowerCut);
                self.model.check();
            }
            self.model.abandon();
        }
        self
    }

    fn plan_fault(&mut self) {
        let Workload { disk, random, .. } = self;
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

    /// Opens the log, performs `steps` random operations and closes it. Stops at the first error.
    pub(crate) fn work(&mut self, steps: usize) -> Result<()> {
        let ended = self.try_work(steps);
        self.model.abandon();
        ended
    }

    fn try_work(&mut self, steps: usize) -> Result<()> {
        self.model.open()?;
        for _ in 0..steps {
            self.step()?;
        }

        // The model accepts a full disk, which could hide a crash at the last operation.
        self.disk.set_full(false);
        self.model.close()
    }

    /// Performs one random operation. More than half of them are appends.
    fn step(&mut self) -> Result<()> {
        let Workload { disk, model, random, .. } = self;
        match random.below(29) {
            0 => {
                model.close()?;
                model.open()?;
            }
            1 | 2 => model.trim(model.last().saturating_sub(random.index(20)))?,
            3 => model.prepare(true)?,
            4 => model.truncate(random.index(4))?,
            5 => disk.set_full(random.below(3) == 0),
            6 => model.wait(random.index(8))?,
            7 => model.start_reader(random.index(model.last() + 2)),
            8 => model.follow()?,
            9 => model.compare()?,
            10 => _ = disk.complete_one(),
            11..=13 if self.is_resizing => model.stay_idle()?,
            _ => self.append()?,
        }
        Ok(())
    }

    fn append(&mut self) -> Result<()> {
        let count = 1 + self.random.below(3);
        let lens: Vec<usize> = (0..count).map(|_| self.payload_len()).collect();
        self.model.append(&lens)?;

        if self.random.below(4) > 0 {
            self.model.wait(0)?;
            self.commits += 1;
        }
        Ok(())
    }

    fn payload_len(&mut self) -> usize {
        match self.random.below(128) {
            // The largest record of a small segment, or one that is too large for it.
            0 => small().payload_len_max() + self.random.index(2),
            1..=8 if self.is_resizing => self.random.index(120_000),
            _ => self.random.index(3000),
        }
    }
}
