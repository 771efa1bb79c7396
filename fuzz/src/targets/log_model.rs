//! Runs the model of the WAL's tests on the operations and faults that an input chooses.
//!
//! `Model` performs each operation on a real WAL on a simulated disk, and panics if the WAL differs
//! from the expected records. After a crash, it must hold a prefix with every acknowledged record.
//!
//! The corpus has inputs that once found a bug. They keep their meaning only as long as each choice
//! reads the same bytes, so a new kind of step must depend on the set-up that the second byte
//! chooses.

#[path = "../../../wal/tests/wal/common/model.rs"]
mod model;

use std::sync::Arc;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::{Fault, Survival};
use strandline_wal::Result;

use self::model::{Family, Model, assert_not_corruption, resizing};
use crate::{Choices, store};

/// The limit on steps per input.
const STEPS_MAX: usize = 150;

/// The state of one fuzz run.
struct Run<'a> {
    choices: Choices<'a>,
    disk: Arc<SimulatedDisk>,
    model: Model,
    /// Whether segments grow, and shrink in idle periods.
    is_resizing: bool,
    /// Whether an I/O error hits several writes in a row.
    has_bursts: bool,
}

/// Runs the `log_model` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut run = Run::new(Choices::new(input));
    run.model.open().expect("a new log opens");
    for _ in 0..STEPS_MAX {
        if run.choices.is_empty() {
            break;
        }
        let Err(error) = run.step() else { continue };

        assert_not_corruption(&error);
        if run.choices.any() {
            run.crash();
        } else {
            // The same process opens the log again.
            run.model.check();
        }
    }

    run.crash();
    // Nothing was written since recovery, so everything recovered must survive a power cut.
    run.model.crash(Fault::PowerCut);
    run.model.check();
}

impl<'a> Run<'a> {
    fn new(mut choices: Choices<'a>) -> Self {
        let seed = choices.any::<u8>();

        // The two low bits are flags. The rest chooses which family of sync methods the disk
        // imitates.
        let setup = choices.below(4 * Family::ALL.len());
        let family = Family::ALL[setup / 4];
        let is_resizing = setup & 1 != 0;
        let has_bursts = setup & 2 != 0;

        let options = store::wal_options();
        let options = if is_resizing { resizing(options) } else { options };
        let (disk, options) = family.set_up(seed.into(), options);
        let model = Model::new(disk.clone(), options);
        Run { choices, disk, model, is_resizing, has_bursts }
    }

    fn step(&mut self) -> Result<()> {
        let Run { choices, disk, model, .. } = self;
        match choices.below(20) {
            0..=5 => self.append()?,
            // Wait until all records are durable, or all but the last few.
            6 => model.wait(0)?,
            7 => model.wait(choices.below(8))?,
            8 => model.truncate(choices.below(6))?,
            9 => model.trim(choices.below(model.last() + 1))?,
            10 => {
                let is_idle = choices.any();
                if is_idle && self.is_resizing {
                    model.stay_idle()?;
                } else {
                    model.prepare(is_idle)?;
                }
            }
            11 => {
                model.close()?;
                model.open()?;
            }
            12 => self.plan_fault(),
            13 => disk.set_full(choices.once_in(2)),
            14 => disk.set_survival(Survival::of(choices.pick(&[0, 100, 500, 900, 1000]))),
            15 => model.start_reader(choices.below(model.last() + 2)),
            16 => model.follow()?,
            17 => _ = disk.complete_one(),
            18 => self.crash(),
            _ => model.compare()?,
        }
        Ok(())
    }

    fn append(&mut self) -> Result<()> {
        let mut lens = Vec::new();
        for _ in 0..1 + self.choices.below(3) {
            lens.push(match self.choices.below(8) {
                0 => self.choices.below(4),
                1 => self.choices.below(20_000),
                // The largest valid payload, or one byte more.
                2 => store::wal_options().payload_len_max() + self.choices.below(2),
                _ => self.choices.below(700),
            });
        }
        self.model.append(&lens)
    }

    fn plan_fault(&mut self) {
        let at = self.disk.operations() + 1 + u64::from(self.choices.any::<u8>() % 40);
        let fault = self.choices.pick(&Fault::ALL);
        if fault == Fault::Eio && self.has_bursts {
            // The rewrite of the failed write may fail too.
            self.disk.fail_writes_from(at, 1 + u64::from(self.choices.any::<u8>() % 8));
        } else {
            self.disk.fail_at(at, fault);
        }
    }

    fn crash(&mut self) {
        // A disk that is down has had its crash, so no choice is read.
        let is_kill = !self.disk.is_down() && self.choices.once_in(2);
        self.model.crash(if is_kill { Fault::Kill } else { Fault::PowerCut });
        self.model.check();
    }
}
