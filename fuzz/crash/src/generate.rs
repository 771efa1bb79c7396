//! Turns bytes into a program, which is a list of calls and faults for the crash fuzzer to run. The
//! bytes come from a seed or from libFuzzer. Every input is valid, so no mutation is wasted.
//!
//! Each program enables only some kinds of fault (swarm testing). With all of them at once, few
//! programs would get far enough to recycle a segment or to compact several levels.

use std::ops::Bound;
use std::time::Duration;

use strandline::Durability;
use strandline_disk::simulated::{Fault, Random, Survival};

use crate::Choices;
use crate::planted::SEED_BASE;
use crate::program::{
    Corruption, CorruptionKind, DEFAULT, EXPIRING, Edit, Filler, Place, Planned, Program, Range,
    Setup, Step, TTLS, Write,
};
use crate::target::Aim;

/// The limit on steps, which bounds the time of a run.
const STEPS_MAX: usize = 200;
/// The length of the longest input that a seed expands to. A step takes about ten bytes.
const INPUT_LEN_MAX: usize = 1600;
/// The keyspaces to choose from. The default one is listed three times, so that most writes go
/// there and overwrite each other.
const KEYSPACES: [&str; 5] = [DEFAULT, DEFAULT, DEFAULT, "moons", EXPIRING];
/// The bytes that keys are made of: two adjacent values and both extremes.
const LETTERS: [u8; 4] = [b'a', b'b', 0, 0xff];
/// The chances that an unsynced change survives, in thousandths.
const CHANCES: [u32; 5] = [0, 100, 500, 900, 1000];
/// The limits on compaction in bytes per second, where 0 is none. A manual compaction advances the
/// clock, so at a much lower rate it would let keys expire.
const COMPACTION_RATES: [u64; 8] = [0, 0, 0, 0, 0, 0, 32 << 10, 1 << 20];

/// The lengths of the pauses. The store syncs and expires keys after 1 s, and archives after 5 s.
const PAUSES_MS: [u64; 4] = [0, 1100, 1100, 6000];

/// The faults that end the process, and those that only fail an operation.
const CRASHES: &[Fault] = Fault::ALL.split_at(2).0;
const IO_ERRORS: &[Fault] = Fault::ALL.split_at(2).1;

impl Program {
    /// Returns the program for a seed.
    pub fn from_seed(seed: u64) -> Program {
        let mut random = Random::new(seed).split();
        let mut input = vec![0; 100 + random.index(INPUT_LEN_MAX - 100)];
        random.fill(&mut input);
        Program::from_bytes(&input)
    }

    /// Returns the program for the input of a coverage-guided fuzzer.
    pub fn from_bytes(input: &[u8]) -> Program {
        let mut choices = Choices::new(input);
        // The high bits of the disk's seed make four more choices.
        let disk_seed = choices.any::<u16>();
        let mut setup = Setup {
            disk_seed: disk_seed.into(),
            has_hard_links: disk_seed >> 14 != 1,
            reserves_zeros: !(disk_seed >> 7).is_multiple_of(4),
            compaction_rate: COMPACTION_RATES[usize::from(disk_seed >> 11) % 8],
            ignores_fsync: false,
            reorders: choices.any(),
            has_windows_rules: (disk_seed >> 9) % 4 == 1,
            has_tiny_files: !choices.once_in(5),
            has_types: choices.once_in(4),
            has_cache: !choices.once_in(3),
            commits_async: choices.once_in(4),
            memtable_size: choices.pick(&[8 << 10, 2 << 10, 32 << 10, 1 << 20]),
            retained_commits: choices.pick(&[0, 0, 20]),
            durability: if choices.once_in(3) { Durability::Memory } else { Durability::Disk },
        };
        // With the rules of Windows, a power cut can bring back a removed file with erased values.
        setup.has_windows_rules &= !setup.erases();

        let mut generator = Generator {
            has_crashes: !choices.once_in(4),
            has_io_errors: choices.any(),
            has_full_disk: choices.once_in(4),
            has_corruption: choices.once_in(3),
            // The reserve of a volume of a few MiB is too small for segments of the default size.
            may_fill_volume: choices.once_in(16) && setup.has_tiny_files && !setup.has_backups(),
            values: 0,
            seed_base: if setup.erases() { SEED_BASE } else { 0 },
            choices,
        };

        let mut steps = Vec::new();
        while !generator.choices.is_empty() && steps.len() < STEPS_MAX {
            let step = generator.step();
            // An erasure after a planned fault is hit by it.
            let may_erase = matches!(step, Step::Sync | Step::Compact { .. } | Step::Plan(_));
            steps.push(step);
            if setup.erases() && may_erase {
                steps.push(Step::Erase { planted: generator.values });
            }
        }
        if setup.pauses() {
            steps = with_pauses(steps, &setup, generator.has_io_errors);
        }
        Program { setup, first_fault: None, steps, aim: Aim::Off }
    }
}

/// Adds the moments at which the background jobs run, and perhaps one outage of the disk.
fn with_pauses(steps: Vec<Step>, setup: &Setup, has_io_errors: bool) -> Vec<Step> {
    let mut random = Random::new(setup.disk_seed);
    let outage_at = has_io_errors.then(|| random.index(steps.len() + 1));
    let mut all = Vec::new();
    for (position, step) in steps.into_iter().enumerate() {
        all.extend((outage_at == Some(position)).then_some(Step::Outage));
        all.push(step);
        if random.chance(125) {
            let duration = Duration::from_millis(PAUSES_MS[random.index(PAUSES_MS.len())]);
            let is_target_failing = setup.has_backups() && random.chance(300);
            all.push(Step::Pause { duration, is_target_failing });
        }
    }
    all
}

struct Generator<'a> {
    choices: Choices<'a>,
    has_crashes: bool,
    has_io_errors: bool,
    has_full_disk: bool,
    has_corruption: bool,
    /// Filling a volume takes as long as ten programs, so it happens at most once.
    may_fill_volume: bool,
    /// The number of values so far. It seeds the next value, so that a stale one is noticed.
    values: u64,
    seed_base: u64,
}

impl Generator<'_> {
    fn step(&mut self) -> Step {
        // The width of a range is the weight of its step. A step that is disabled becomes a write.
        match self.choices.below(64) {
            12 => Step::Reader,
            13 => Step::Idle,
            15 if self.values.is_multiple_of(2) => Step::Rename,
            11 if self.choices.once_in(4) => Step::Copy,
            11 | 14 if self.choices.any() => Step::Ingest {
                writes: [self.writes(), self.writes()].concat(),
                is_cancelled: self.choices.once_in(8),
            },
            14 if self.has_crashes => Step::Burst(self.planned(&[Fault::PowerCut], 8)),
            16..26 => Step::Batch {
                writes: self.writes(),
                durability: self.choices.pick(&[Durability::Disk, Durability::Memory]),
            },
            26..30 => self.transaction(),
            30 | 31 => Step::CompareAndSwap {
                place: self.place(),
                is_match: !self.choices.once_in(4),
                new: (!self.choices.once_in(4)).then(|| self.value()),
            },
            32 => Step::DropKeyspace(self.choices.pick(&KEYSPACES[3..])),
            33..39 => Step::Read { place: self.place(), range: self.range() },
            39 | 40 => Step::Snapshot,
            41 | 42 => Step::Changes(self.choices.below(30) as u64),
            43 => Step::Sync,
            44 | 45 => Step::Compact { keyspace: self.keyspace(), range: self.range() },
            46 if self.choices.any() => Step::Checkpoint,
            47 => Step::Reopen,
            48..51 if self.has_crashes => self.crash(),
            51..54 if self.has_crashes => Step::Plan(self.planned(CRASHES, 40)),
            54..57 if self.has_io_errors => Step::Plan(self.planned(IO_ERRORS, 40)),
            57 | 58 if self.has_io_errors => Step::FailSyncs {
                after: self.choices.below(10) as u64,
                count: 1 + self.choices.below(3) as u64,
            },
            59 | 60 if self.has_full_disk => Step::SetFull(self.choices.any()),
            61 if std::mem::take(&mut self.may_fill_volume) => {
                Step::FillVolume { has_rival: self.choices.any() }
            }
            62 | 63 if self.has_corruption => Step::Corrupt(self.corruption()),
            _ => Step::Write { write: self.write(), is_async: self.choices.once_in(8) },
        }
    }

    fn transaction(&mut self) -> Step {
        let read = self.place();
        let rival = self.choices.any::<bool>().then(|| self.write());
        let writes = self.writes();

        // Bit 0 decides whether conflicts are retried. If bits 1 and 2 are both set, there is a
        // savepoint, and the remaining bits choose its place.
        let bits = usize::from(self.choices.any::<u8>());
        let savepoint = (bits & 6 == 6).then(|| (bits >> 3) % writes.len());
        Step::Transaction { read, rival, writes, savepoint, is_retried: bits & 1 == 1 }
    }

    fn crash(&mut self) -> Step {
        let data = self.choices.pick(&CHANCES);
        let names = self.choices.pick(&CHANCES);
        let faults = if self.has_io_errors { &Fault::ALL[..] } else { CRASHES };
        Step::Crash {
            crash: self.choices.pick(CRASHES),
            survival: Survival { names, ..Survival::of(data) },
            in_recovery: (0..self.choices.below(3)).map(|_| self.planned(faults, 80)).collect(),
        }
    }

    /// Chooses one of `faults`, to happen within the next `horizon` I/O operations.
    fn planned(&mut self, faults: &[Fault], horizon: usize) -> Planned {
        Planned { after: self.choices.below(horizon) as u64, fault: self.choices.pick(faults) }
    }

    fn corruption(&mut self) -> Corruption {
        use CorruptionKind::{BadSector, FlippedBit, MisdirectedWrite};
        Corruption {
            kind: self.choices.pick(&[FlippedBit, FlippedBit, BadSector, MisdirectedWrite]),
            file: self.choices.below(256),
            byte: self.choices.below(1 << 24),
            is_closed: self.choices.once_in(3),
        }
    }

    fn writes(&mut self) -> Vec<Write> {
        (0..=self.choices.below(5)).map(|_| self.write()).collect()
    }

    fn write(&mut self) -> Write {
        let edit = match self.choices.below(16) {
            0..11 => Edit::Put(self.key(), self.value()),
            11..14 => Edit::Delete(self.key()),
            14 => Edit::DeleteRange(self.range()),
            _ => Edit::DeletePrefix(self.key()),
        };

        let keyspace = self.keyspace();
        let edit = match edit {
            Edit::Put(key, value) if keyspace == EXPIRING && !self.choices.once_in(4) => {
                Edit::PutWithTtl(key, value, self.choices.pick(&TTLS))
            }
            edit => edit,
        };
        Write { keyspace, edit }
    }

    fn value(&mut self) -> Filler {
        // Values of 1 KiB go to value files, and those of 4 KiB span blocks of the WAL.
        let unit = self.choices.pick(&[0, 1, 1, 1, 8, 8, 30, 120]);
        self.values += 1;
        Filler { len: unit * self.choices.below(80), seed: self.seed_base + self.values }
    }

    fn keyspace(&mut self) -> &'static str {
        self.choices.pick(&KEYSPACES)
    }

    fn place(&mut self) -> Place {
        Place { keyspace: self.keyspace(), key: self.key() }
    }

    /// Returns a key of one, two or three `LETTERS`. Each length is equally likely, so of the 4 +
    /// 16 + 64 = 84 keys, the short ones are the most frequent.
    fn key(&mut self) -> Vec<u8> {
        // `bits / 64` chooses the length, and each pair of the low six bits chooses a letter.
        let bits = self.choices.below(192);
        (0..=bits / 64).map(|index| LETTERS[(bits >> (2 * index)) % 4]).collect()
    }

    fn range(&mut self) -> Range {
        let mut bound = || match self.choices.below(3) {
            0 => Bound::Unbounded,
            1 => Bound::Included(self.key()),
            _ => Bound::Excluded(self.key()),
        };
        (bound(), bound())
    }
}
