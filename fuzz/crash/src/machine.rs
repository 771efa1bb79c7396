//! The simulated machine of one program: a simulated disk, and the options of the store on it.
//!
//! It injects the faults, and remembers which have happened since the store was opened. An error
//! from the store is acceptable only if one of those faults explains it.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use strandline::backup::{Retention, Target};
use strandline::testing::TestDisk;
use strandline::{CachePriority, Compression, Db, Error, Options};
use strandline_disk::simulated::{Fault, PER_MILLE, Survival};
use strandline_disk::{ALIGNMENT_MAX, Disk, SimulatedDisk};
use strandline_engine::{log_dir, state_dir, verify_state};

use crate::outcome::{Result, Tally, ensure};
use crate::program::{Corruption, CorruptionKind, DEFAULT, EXPIRING, IDLE_TIME, Planned, Setup};

/// The store's directory.
pub(crate) const STORE: &str = "/store";

const BACKUP_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct Machine {
    disk: Arc<SimulatedDisk>,
    /// The runtime of the latest opening.
    process: TestDisk,
    schedule_seed: u64,
    /// The disk of the scheduled backups, which no crash of this machine affects.
    target: Option<Arc<SimulatedDisk>>,
    options: Options,
    is_full: bool,
    /// Whether the disk was full at some time since the store was opened.
    was_full: bool,
    /// The number of injected faults when the store was opened.
    faults_at_opening: u64,
    /// The number of injected faults that were crashes.
    planned_crashes: u64,
    is_corrupt: bool,
}

impl Machine {
    pub(crate) fn new(setup: &Setup) -> Machine {
        let disk = SimulatedDisk::new(setup.disk_seed);
        disk.set_windows_rules(setup.has_windows_rules);
        disk.set_stepped(setup.reorders);
        disk.set_hard_links(setup.has_hard_links);
        disk.set_reserves_zeros(setup.reserves_zeros);
        Machine {
            process: TestDisk::new(Arc::clone(&disk)),
            schedule_seed: setup.disk_seed << 16,
            target: setup.has_backups().then(|| SimulatedDisk::new(setup.disk_seed)),
            disk,
            options: options(setup),
            is_full: false,
            was_full: false,
            faults_at_opening: 0,
            planned_crashes: 0,
            is_corrupt: false,
        }
    }

    pub(crate) fn disk(&self) -> &Arc<SimulatedDisk> {
        &self.disk
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt
    }

    pub(crate) fn open(&mut self, path: &str) -> strandline::Result<Db> {
        self.faults_at_opening = self.disk.counters().faults;
        self.was_full = self.is_full;
        self.schedule_seed += 1;
        self.process = TestDisk::with_schedule(Arc::clone(&self.disk), self.schedule_seed);

        let mut options = self.options.clone();
        if let Some(target) = self.target.as_ref().filter(|_| path == STORE) {
            let retention = Retention { every: BACKUP_INTERVAL, keep: 2 };
            options =
                options.backups(Target::on_disk(target.mount(), "/backups".as_ref()), retention);
        }
        self.process.open_with(path, &options)
    }

    /// Opens the store once more, beside its writer.
    pub(crate) fn open_reader(&self) -> strandline::Result<Db> {
        TestDisk::new(Arc::clone(&self.disk))
            .open_with(STORE, &self.options.clone().read_only(true))
    }

    /// Checks the manifest, every table, every pointer and the whole WAL, including the parts that
    /// no read needs.
    pub(crate) fn verify(&self) -> Result {
        let disk: Arc<dyn Disk> = self.disk.mount();
        let report = verify_state(&disk, &state_dir(Path::new(STORE)));
        let is_clean = report.as_ref().is_ok_and(|report| report.manifest && report.is_clean());
        ensure(is_clean, || format!("the files do not verify: {report:?}"))?;

        let report = strandline_wal::verify(&*disk, &log_dir(Path::new(STORE)));
        let is_clean = report
            .as_ref()
            .is_ok_and(|report| report.segments > 0 && report.corruptions.is_empty());
        ensure(is_clean, || format!("the WAL does not verify: {report:?}"))
    }

    /// Returns the time by which keys expire.
    pub(crate) fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.disk.now()
    }

    /// Returns whether the disk has failed or was full since the store was opened.
    pub(crate) fn had_faults(&self) -> bool {
        self.was_full || self.disk.counters().faults > self.faults_at_opening
    }

    /// Returns whether the injected faults allow the store to return this error.
    pub(crate) fn explains(&self, error: &Error) -> bool {
        match error {
            Error::DiskFull(_) => self.had_faults(),
            // A read that fails with EIO is reported as corruption.
            Error::Storage(_) | Error::Corruption(_) => self.had_faults() || self.is_corrupt,
            Error::Incompatible(_) => self.is_corrupt,
            _ => false,
        }
    }

    /// Schedules a fault, which happens after `planned.after` further I/O operations. With the
    /// rules of Windows, an error is followed by up to three sharing violations.
    pub(crate) fn plan(&self, planned: Planned) {
        let operation = self.disk.operations() + 1 + planned.after;
        self.disk.fail_at(operation, planned.fault);
        if !planned.fault.is_crash() {
            self.disk.hold_files_from(operation, planned.after % 4);
        }
    }

    pub(crate) fn fail_syncs(&self, after: u64, count: u64) {
        self.disk.fail_writes_from(self.disk.operations() + 1 + after, count);
    }

    pub(crate) fn set_full(&mut self, is_full: bool) {
        self.disk.set_full(is_full);
        self.is_full = is_full;
        self.was_full |= is_full;
    }

    /// Cancels the planned faults and makes room on the disk. Corruption stays.
    pub(crate) fn heal(&mut self) {
        self.disk.clear_faults();
        self.set_full(false);
        self.set_target_failing(false);
    }

    pub(crate) fn set_target_failing(&self, is_failing: bool) {
        if let Some(target) = &self.target {
            target.fail_writes_from(0, if is_failing { u64::MAX } else { 0 });
        }
    }

    pub(crate) fn idle(&self) {
        self.disk.advance_clock(IDLE_TIME);
    }

    /// Lets the background jobs of the store run for this long. That checks its health after 10 s of
    /// failure, and that it has caught up after `RECOVERS_WITHIN`.
    pub(crate) fn run_jobs(&self, duration: Duration) -> strandline::Result<()> {
        self.process.advance_clock(duration)
    }

    /// Crashes the machine now. Returns whether it lost power.
    pub(crate) fn crash(&self, crash: Fault, survival: Survival, tally: &mut Tally) -> bool {
        self.disk.set_survival(survival);
        let is_torn = self.would_tear();
        if crash == Fault::PowerCut {
            self.disk.power_cut();
        } else {
            self.disk.kill();
        }
        count(crash, is_torn, tally)
    }

    /// Starts the machine if a planned crash has stopped it. Returns whether it lost power.
    pub(crate) fn restart(&mut self, tally: &mut Tally) -> bool {
        let is_torn = self.disk.is_down() && self.would_tear();
        let Some(crash) = self.disk.restart() else { return false };
        self.planned_crashes += 1;
        count(crash, is_torn, tally)
    }

    /// Returns whether a power cut now could keep some unsynced sectors and lose others.
    fn would_tear(&self) -> bool {
        (1..PER_MILLE).contains(&self.disk.survival().sectors)
            && self.disk.files().iter().any(|file| file.unsynced_sectors > 0)
    }

    /// Corrupts a file of the store at a byte that is not zero, because most zero bytes are unused
    /// space.
    pub(crate) fn corrupt(&mut self, corruption: Corruption) {
        let files = self.disk.files().into_iter().filter(|file| file.path.starts_with(STORE));
        let files: Vec<_> = files
            .filter_map(|file| Some((self.disk.visible_content(&file.path)?, file.path)))
            .filter(|(bytes, _)| bytes.iter().any(|byte| *byte != 0))
            .collect();
        let Some((bytes, path)) = files.get(corruption.file % files.len().max(1)) else { return };
        let used: Vec<usize> = (0..bytes.len()).filter(|offset| bytes[*offset] != 0).collect();
        let offset = used[corruption.byte % used.len()];

        self.is_corrupt = true;
        match corruption.kind {
            CorruptionKind::FlippedBit => {
                self.disk.flip_bit(path, (8 * offset + corruption.file % 8) as u64);
            }
            CorruptionKind::BadSector => self.disk.make_unreadable(path, offset as u64),
            CorruptionKind::MisdirectedWrite => {
                // Dividing derives a second offset from the same random number.
                let source = used[corruption.byte / 7 % used.len()];
                self.copy_block(path, bytes, source, offset);
            }
        }
    }

    fn copy_block(&self, path: &Path, bytes: &[u8], from: usize, to: usize) {
        let block = bytes.chunks(ALIGNMENT_MAX).nth(from / ALIGNMENT_MAX).unwrap_or_default();
        self.disk.corrupt(path, (to - to % ALIGNMENT_MAX) as u64, block);
    }

    /// Adds the counts that only the disk knows.
    pub(crate) fn finish(&self, tally: &mut Tally) {
        tally.with_windows_rules += u64::from(self.disk.has_windows_rules());
        tally.io_errors += self.disk.counters().faults.saturating_sub(self.planned_crashes);
        tally.fingerprint = tally.fingerprint.wrapping_add(self.disk.event_hash());
    }
}

/// Counts a crash, and returns whether it was a power cut.
fn count(crash: Fault, is_torn: bool, tally: &mut Tally) -> bool {
    let is_power_cut = crash == Fault::PowerCut;
    tally.power_cuts += u64::from(is_power_cut);
    tally.torn_power_cuts += u64::from(is_power_cut && is_torn);
    tally.kills += u64::from(!is_power_cut);
    is_power_cut
}

pub(crate) fn options(setup: &Setup) -> Options {
    let options = Db::options()
        .durability(setup.durability)
        .memtable_size(setup.memtable_size)
        .compaction_rate(setup.compaction_rate)
        .retain_commits(setup.retained_commits);
    let options = match setup.prefix_len() {
        0 => options,
        len => options
            .prefix_filter("*", len)
            .compression(DEFAULT, Compression::None)
            .cache_priority(DEFAULT, CachePriority::Low)
            .cache_priority(EXPIRING, CachePriority::High),
    };

    options.with_engine(|options| {
        if setup.has_tiny_files {
            options.wal.segment_size = 64 << 10;
            options.wal.preallocated_segments = 1;
            options.wal.group_size_max = 8 << 10;
            options.wal.pending_size_max = 32 << 10;
            options.engine.block_cache_size = 16 << 10;
            options.engine.block_size = 256;
            options.engine.table_size = 4 << 10;
            options.engine.level_0_trigger = 2;
            options.engine.level_0_max = 8;
            options.engine.large_value_len_min = 256;
        } else if setup.reserves_zeros {
            // The segments grow sooner, and then get their zeros in several slices.
            options.wal.segment_size_min = 64 << 10;
            options.wal.group_size_max = 8 << 10;
            options.wal.depth = usize::MAX;
        }
        if !setup.has_cache {
            options.engine.block_cache_size = 0;
        }
    })
}
