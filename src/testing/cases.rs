//! Lists and runs the cases of a crash test.
//!
//! `crash_test_with` and its Python counterpart call `run` with two functions of the user. The
//! *workload* writes to a store on a simulated disk. The *check* reopens the store after the fault,
//! and verifies it.
//!
//! Each run of the workload has one fault at one I/O operation. A *case* is a run and one
//! [`Outcome`] of it, and is checked on its own copy of the disk. The runs are ordered by their
//! operation and the outcomes from the simplest, so the first case that fails is also the shortest.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::path::PathBuf;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::{self, PER_MILLE, Random, Survival};
use strandline_disk::text::quoted;

use super::TestDisk;
use crate::api::test_scope::Scope;

/// The environment variable that names a case, as `FAULT/OPERATION/OUTCOME`.
pub(super) const REPLAY: &str = "STRANDLINE_REPLAY";

/// A case of a cluster test is this prefix and a seed.
pub(super) const CLUSTER_CASE: &str = "cluster/";

/// Follows the operation in the name of a run whose failed writes reach the disk.
const KEPT: &str = "-kept";

/// The WAL repeats a failed write in a new segment, this many I/O operations later. The program
/// sees an error only if that fails too.
const REWRITE_DISTANCE: u64 = 3;

/// This many further failures defeat one attempt to resume.
const RESUMING_WRITES: u64 = 2;

const SECTOR_LEN: usize = 512;

/// The most sectors of one file in which a bit is flipped.
const FLIPS_MAX: usize = 64;

/// A fault that [`crash_test_with`](super::crash_test_with) injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The power fails at an I/O operation. The check is called for each of these outcomes:
    ///
    /// - All unsynced writes and directory changes survive.
    /// - Each suffix of them is lost, up to all of them.
    /// - Each one of them is lost, while the later ones survive.
    /// - A random half of their sectors is lost.
    PowerCut,
    /// The process is killed at an I/O operation. Writes that were acknowledged at
    /// [`Durability::Memory`](crate::Durability::Memory) survive too.
    Kill,
    /// A write, sync or other I/O operation fails, and so do up to three syncs soon after it. The
    /// workload continues. It runs twice, because failed writes may or may not reach the disk. The
    /// check is called after a restart of the program, and after a power cut that loses all
    /// unsynced changes.
    IoError,
    /// Another program takes all free space at an I/O operation, which takes 100 ms by the
    /// [clock](TestDisk::now). The workload continues. The check has space again.
    FullDisk,
    /// One bit flips after the workload has finished. This is tried for up to 64 used sectors of
    /// each file. The check may pass on the store's
    /// [`Error::Corruption`](crate::Error::Corruption), or any error whose `Debug` text names the
    /// corrupt file, but must not panic.
    BitRot,
}

impl Fault {
    /// Every fault.
    pub const ALL: &[Fault] =
        &[Fault::PowerCut, Fault::Kill, Fault::IoError, Fault::FullDisk, Fault::BitRot];

    /// Returns the name in a replay command and in Python.
    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Fault::PowerCut => "power_cut",
            Fault::Kill => "kill",
            Fault::IoError => "io_error",
            Fault::FullDisk => "full_disk",
            Fault::BitRot => "bit_rot",
        }
    }

    /// The inverse of [`name`](Self::name).
    #[doc(hidden)]
    pub fn from_name(name: &str) -> Option<Fault> {
        Fault::ALL.iter().copied().find(|fault| fault.name() == name)
    }
}

/// How a workload or a check has ended early.
#[derive(Debug, thiserror::Error)]
pub enum Stop {
    /// It returned an error, which some faults excuse.
    #[error("{0}")]
    Error(String),
    /// It panicked, or an assertion failed.
    #[error("{0}")]
    Panic(String),
}

/// The report of a crash test that has failed.
#[derive(Debug, thiserror::Error)]
#[error("the crash test failed: {0}")]
pub struct Failure(String);

type Call<'a> = &'a mut dyn FnMut(&TestDisk) -> Result<(), Stop>;

/// Runs a crash test for Rust or Python, and returns the number of checks. A failure directly
/// follows the call that caused it.
///
/// # Errors
///
/// Where [`crash_test_with`](super::crash_test_with) panics.
pub fn run<'a>(faults: &[Fault], workload: Call<'a>, check: Call<'a>) -> Result<u64, Failure> {
    if faults.is_empty() {
        return Err(Failure("it has no fault to inject".into()));
    }
    let scope = Scope::enter();
    let mut test = Test {
        scope,
        workload,
        check,
        simulated_paths: BTreeSet::new(),
        checks: 0,
        has_checked_store: false,
    };

    // The variable also reaches other tests, and may stay set. It must not make any of them pass.
    let is_own = |case: &String| !case.is_empty() && !case.starts_with(CLUSTER_CASE);
    if let Some(case) = std::env::var(REPLAY).ok().filter(is_own) {
        let malformed = || Failure(format!("{REPLAY}={case} is not of the form that it prints"));
        let (run, outcome) = Run::parse(&case).ok_or_else(malformed)?;
        if faults.contains(&run.fault) {
            test.run(run, Some(outcome))?;
        }
        eprintln!("the case {case} does not fail, so the whole crash test runs");
        test.checks = 0;
    }

    // Move each fault one I/O operation further, until the workload ends before reaching it.
    let mut runs: Vec<_> = faults.iter().flat_map(|fault| Run::first(*fault)).collect();
    while !runs.is_empty() {
        for run in std::mem::take(&mut runs) {
            if test.run(run, None)? {
                runs.push(Run { operation: run.operation + 1, ..run });
            }
        }
    }

    // This comes last, because it needs the whole workload.
    if faults.contains(&Fault::BitRot) {
        test.run(Run { fault: Fault::BitRot, operation: 0, keeps_failed_writes: false }, None)?;
    }
    if !test.has_checked_store {
        return Err(Failure(NEVER_OPENED.into()));
    }
    Ok(test.checks)
}

struct Test<'a> {
    scope: Scope,
    workload: Call<'a>,
    check: Call<'a>,
    /// The directories that the workload has opened on the simulated disk, in any run.
    simulated_paths: BTreeSet<PathBuf>,
    checks: u64,
    /// A check may skip the store if nothing was acknowledged, but not every time.
    has_checked_store: bool,
}

impl Test<'_> {
    /// Runs the workload, and checks all outcomes or `only` the one with that name. Returns whether
    /// the workload has reached the operation of the fault.
    fn run(&mut self, run: Run, only: Option<&str>) -> Result<bool, Failure> {
        let disk = TestDisk::of_case(SimulatedDisk::new(run.operation), None);
        run.plan(&disk.disk);
        self.scope.use_disk(disk.substitute());
        let ended = (self.workload)(&disk);
        self.simulated_paths.extend(disk.opened_paths());

        let is_injected = disk.disk.counters().faults > 0;
        let event = run.describe(is_injected);
        match ended {
            Err(stop) if !is_injected => {
                let problem = format!("the workload failed without a fault: {stop}");
                return Err(report(&problem, &run.name()));
            }
            // After a crash, a real program would not have lived to panic.
            Err(Stop::Panic(message)) if !disk.disk.is_down() => {
                let problem = format!("the workload failed after {event}: {message}");
                return Err(report(&problem, &run.name()));
            }
            _ if disk.disk.operations() == 0 => {
                return Err(Failure(format!(
                    "it has seen no I/O, so it has tested nothing; {HOW_TO_OPEN}"
                )));
            }
            _ => {}
        }

        // `fork` copies the disk as a dead process would leave it: without locks, and with the
        // writes that were in flight as unsynced.
        let left = disk.disk.fork(run.operation);
        left.set_capacity(None);
        for outcome in Outcome::all(run.fault, &left) {
            if only.is_none_or(|name| name == outcome.name()) {
                self.check(run, &event, &outcome, &left)?;
            }
        }
        Ok(is_injected)
    }

    fn check(
        &mut self,
        run: Run,
        event: &str,
        outcome: &Outcome,
        left: &SimulatedDisk,
    ) -> Result<(), Failure> {
        let disk = TestDisk::of_case(left.fork(run.operation), Some(run.fault));
        outcome.inflict(&disk.disk);
        self.scope.use_disk(disk.substitute());
        let ended = (self.check)(&disk);
        self.checks += 1;
        self.has_checked_store |= disk.has_found_store();

        let checked = disk.opened_paths();
        let mut unwritten = checked.difference(&self.simulated_paths);
        if let Some(path) = unwritten.find(|path| self.scope.was_opened_on_real_disk(path)) {
            return Err(Failure(format!(
                "it has seen no I/O for {}, which another thread has opened on the real disk; \
                 {HOW_TO_OPEN}",
                path.display()
            )));
        }

        match ended {
            Err(stop) if !outcome.excuses(&stop) => Err(report(
                &format!("the check failed after {event}{outcome}: {stop}"),
                &format!("{}/{}", run.name(), outcome.name()),
            )),
            _ => Ok(()),
        }
    }
}

const NEVER_OPENED: &str = "the check never opened the store, so it has tested nothing; open the \
                            workload's path in the check, without asking whether it exists";

const HOW_TO_OPEN: &str = "open the store in each run of the workload, on the test's thread or \
                           through the disk that the workload is given";

#[derive(Clone, Copy)]
struct Run {
    fault: Fault,
    operation: u64,
    keeps_failed_writes: bool,
}

impl Run {
    /// Returns the runs with `fault` at the first operation.
    fn first(fault: Fault) -> Vec<Run> {
        let run = Run { fault, operation: 1, keeps_failed_writes: false };
        match fault {
            Fault::PowerCut | Fault::Kill | Fault::FullDisk => vec![run],
            Fault::IoError => vec![run, Run { keeps_failed_writes: true, ..run }],
            Fault::BitRot => Vec::new(),
        }
    }

    fn plan(self, disk: &SimulatedDisk) {
        match self.fault {
            Fault::PowerCut => disk.fail_at(self.operation, simulated::Fault::PowerCut),
            Fault::Kill => disk.fail_at(self.operation, simulated::Fault::Kill),
            Fault::IoError => {
                disk.fail_at(self.operation, simulated::Fault::Eio);
                // A store that closes tries to resume, which saves the failed write after all.
                let count = if self.keeps_failed_writes { 1 } else { 1 + RESUMING_WRITES };
                disk.fail_writes_from(self.operation.saturating_add(REWRITE_DISTANCE), count);
                let survival = if self.keeps_failed_writes { PER_MILLE } else { 0 };
                disk.set_survival(Survival::of(survival));
            }
            Fault::FullDisk => disk.fill_at(self.operation),
            Fault::BitRot => {}
        }
    }

    fn name(self) -> String {
        let suffix = if self.keeps_failed_writes { KEPT } else { "" };
        format!("{}/{}{suffix}", self.fault.name(), self.operation)
    }

    /// Returns the run and the name of the outcome, which is empty if the workload itself failed.
    fn parse(case: &str) -> Option<(Run, &str)> {
        let mut parts = case.splitn(3, '/');
        let fault = Fault::from_name(parts.next()?)?;
        let number = parts.next()?;
        let operation = number.trim_end_matches(KEPT).parse().ok()?;
        let run = Run { fault, operation, keeps_failed_writes: number.ends_with(KEPT) };
        Some((run, parts.next().unwrap_or_default()))
    }

    fn describe(self, is_injected: bool) -> String {
        let fault = match self.fault {
            Fault::PowerCut => "a power cut",
            Fault::Kill => "a kill",
            Fault::IoError => "an I/O error",
            Fault::FullDisk => "a full disk",
            Fault::BitRot => "bit rot",
        };
        if !is_injected {
            return format!("{fault} at the end of the workload");
        }

        let kept = if self.keeps_failed_writes { " (the failed writes took effect)" } else { "" };
        format!("{fault} at I/O operation {}{kept}", self.operation)
    }
}

/// The change to the disk between the workload and the check. Losses come from a power cut, and
/// their numbers are those of I/O operations.
enum Outcome {
    /// Only the program restarts, and the page cache survives.
    Restart,
    NoLoss,
    LossFrom(u64),
    /// The disk wrote the later changes first.
    LossOf(u64),
    /// A random half of the unsynced sectors is lost.
    Torn,
    /// `file` is the position of `path` among all files, which is shorter in a command.
    Flip {
        file: usize,
        path: PathBuf,
        sector: usize,
        bit: u64,
    },
}

impl Outcome {
    fn all(fault: Fault, disk: &SimulatedDisk) -> Vec<Outcome> {
        match fault {
            Fault::PowerCut => Outcome::losses(&disk.unsynced_operations()),
            Fault::Kill | Fault::FullDisk => vec![Outcome::Restart],
            // The page cache hides the loss of a failed sync until the power fails.
            Fault::IoError => vec![Outcome::Restart, Outcome::LossFrom(0)],
            Fault::BitRot => Outcome::flips(disk),
        }
    }

    /// `unsynced` is in ascending order.
    fn losses(unsynced: &[u64]) -> Vec<Outcome> {
        let mut all = vec![Outcome::NoLoss];
        all.extend(unsynced.iter().rev().copied().map(Outcome::LossFrom));
        if let Some((_, earlier)) = unsynced.split_last() {
            all.extend(earlier.iter().copied().map(Outcome::LossOf));
            all.push(Outcome::Torn);
        }
        all
    }

    /// Most of a small store is preallocated, so only bytes other than zero are chosen.
    fn flips(disk: &SimulatedDisk) -> Vec<Outcome> {
        let mut all = Vec::new();
        for (file, path) in disk.files().into_iter().map(|file| file.path).enumerate() {
            let content = disk.visible_content(&path).expect("a listed file exists");
            let sectors = content.chunks(SECTOR_LEN).enumerate();
            let used: Vec<_> =
                sectors.filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0)).collect();

            for &(sector, bytes) in used.iter().step_by(used.len().div_ceil(FLIPS_MAX).max(1)) {
                let mut random = Random::new((file * FLIPS_MAX + sector) as u64);
                let offsets: Vec<_> = (0..bytes.len()).filter(|&at| bytes[at] != 0).collect();
                let offset = sector * SECTOR_LEN + offsets[random.index(offsets.len())];
                let bit = 8 * offset as u64 + random.below(8);
                all.push(Outcome::Flip { file, path: path.clone(), sector, bit });
            }
        }
        all
    }

    fn inflict(&self, disk: &SimulatedDisk) {
        match *self {
            Outcome::Restart => {}
            Outcome::NoLoss => disk.power_cut_losing(0..0),
            Outcome::LossFrom(first) => disk.power_cut_losing(first..u64::MAX),
            Outcome::LossOf(operation) => disk.power_cut_losing(operation..operation + 1),
            Outcome::Torn => {
                disk.set_survival(Survival::of(PER_MILLE / 2));
                disk.power_cut();
            }
            Outcome::Flip { ref path, bit, .. } => disk.flip_bit(path, bit),
        }
    }

    /// Returns whether the check has only passed on the store's report of corruption. The type of
    /// its error is unknown, and may wrap the store's error or hold only its message.
    fn excuses(&self, stop: &Stop) -> bool {
        let (Outcome::Flip { path, .. }, Stop::Error(error)) = (self, stop) else { return false };

        // A path on Windows may have either separator, and `Debug` doubles each backslash.
        let with_slashes = |text: &str| text.replace(r"\\", "/").replace('\\', "/");
        let path = with_slashes(&path.to_string_lossy());
        error.contains("Corruption") || with_slashes(error).contains(&path)
    }

    fn name(&self) -> String {
        match self {
            Outcome::Restart => "restart".into(),
            Outcome::NoLoss => "none".into(),
            Outcome::LossFrom(first) => format!("from-{first}"),
            Outcome::LossOf(operation) => format!("only-{operation}"),
            Outcome::Torn => "torn".into(),
            Outcome::Flip { file, sector, .. } => format!("{file}-{sector}"),
        }
    }
}

/// Continues the description of a [`Run`].
impl Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Restart => Ok(()),
            Outcome::NoLoss => write!(out, " that lost nothing"),
            Outcome::LossFrom(0) => write!(out, " and a power cut that lost all unsynced changes"),
            Outcome::LossFrom(first) => {
                write!(out, " that lost all unsynced changes from operation {first} on")
            }
            Outcome::LossOf(operation) => {
                write!(out, " that lost only the unsynced change of operation {operation}")
            }
            Outcome::Torn => write!(out, " that lost half of the unsynced sectors"),
            Outcome::Flip { path, bit, .. } => {
                write!(out, ", in byte {} of {}", bit / 8, path.display())
            }
        }
    }
}

fn report(problem: &str, case: &str) -> Failure {
    Failure(format!("{problem}\n{}", replay_line(case)))
}

pub(super) fn replay_line(case: &str) -> String {
    format!("replay it with: {REPLAY}={case} {}", command())
}

/// Returns a shell command that runs the current test again.
fn command() -> String {
    // Rust's test harness names each thread after its test.
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main");
    if let (Some(test), Ok(package)) = (test, std::env::var("CARGO_PKG_NAME")) {
        return format!("cargo test -p {package} -- --exact {}", quoted(test));
    }

    let words: Vec<_> = std::env::args_os().map(quoted).collect();
    words.join(" ")
}
