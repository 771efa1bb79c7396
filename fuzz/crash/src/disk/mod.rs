//! `fuzz disk`: crashes a real store with real threads, and checks every acknowledged write.
//!
//! ```text
//!            ┌─ plan ──▶ child ──▶ store in DIR
//! supervisor ┤             │
//!     │      └─ events ◀───┘       The supervisor kills the child, and starts the next.
//!     └─ synced writes ──▶ witness, on another machine
//! ```
//!
//! All writes follow from a seed (`workload`), so the expected state is one count for each writer.
//! The supervisor keeps those counts across kills, and the witness keeps them across a power cut.
//! The seed also decides the options and the faults, but not the timing of the threads.

pub(crate) mod child;
mod directory;
mod life;
mod process;
mod report;
mod supervisor;
pub(crate) mod witness;
mod workload;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use clap::Args;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{free_space, quoted, require_free_space};

use self::directory::Directory;
use self::life::{Plan, STORE};
use self::process::Ledger;
use self::report::{Finding, Report};
use self::supervisor::Supervisor;
use self::witness::{Client, Place, Record, Reporter, Run};
use self::workload::{Counts, Workload};
use crate::FailureKind;

const SECONDS: u64 = 30;
/// Leaves time to walk to the machine.
const SECONDS_WITH_WITNESS: u64 = 600;

const MIB_MIN: u64 = 16;
/// Without `--mib`, the store may grow by this much for each second of the run.
const MIB_PER_SECOND: u64 = 8;
/// A run needs `SPACE_FACTOR * mib + SPACE_EXTRA_MIB`. The store, a backup and the restored backup
/// can each take twice the size of the data. The rest is for their WALs and reserves.
const SPACE_FACTOR: u64 = 6;
const SPACE_EXTRA_MIB: u64 = 384;

/// A longer time between the last synced write and the power cut gets a warning.
const IDLE_MS_MAX: u64 = 200;

/// The flags of `fuzz disk`.
#[derive(Debug, Args)]
pub struct DiskArgs {
    /// A directory on the disk to test. The run uses only its new subdirectory
    /// strandline-fuzz-disk. The default is a temporary directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Stop crashing the store after this many seconds. The default is 30, or 600 with a witness.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    seconds: Option<u64>,
    /// Let the data grow to about this many MiB. The run needs six times as much space, plus 384
    /// MiB. The default is 8 for each second, within half of the free space.
    #[arg(long, value_parser = clap::value_parser!(u64).range(MIB_MIN..=1 << 24))]
    mib: Option<u64>,
    /// The seed of the writes, the options and the kills. The default is taken from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// Report the acknowledged writes to this `fuzz witness`, so that you can cut the power.
    #[arg(long, value_name = "HOST:PORT", requires = "dir", value_parser = address)]
    witness: Option<String>,
    /// After a power cut, compare the store with what the witness was told.
    #[arg(long, requires = "witness", conflicts_with_all = ["seconds", "mib", "seed"])]
    verify: bool,
    /// Switch on the deliberate bug with this name in the store.
    #[cfg(any(feature = "canary", debug_assertions))]
    #[arg(long, value_name = "NAME")]
    canary: Option<String>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

impl DiskArgs {
    fn seconds(&self) -> u64 {
        self.seconds.unwrap_or(if self.witness.is_some() { SECONDS_WITH_WITNESS } else { SECONDS })
    }

    fn canary(&self) -> Option<String> {
        #[cfg(any(feature = "canary", debug_assertions))]
        return self.canary.clone();
        #[cfg(not(any(feature = "canary", debug_assertions)))]
        None
    }
}

fn address(text: &str) -> std::result::Result<String, &'static str> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.into()),
        _ => Err("give a host and a port, such as 192.0.2.1:7400"),
    }
}

/// Returns whether the store has passed. `command` is how the user starts the fuzzer, and `child`
/// starts a child.
pub(crate) fn run(args: &DiskArgs, command: &str, child: &dyn Fn() -> Command) -> Result<bool> {
    let report = match (&args.dir, &args.witness) {
        (Some(dir), Some(witness)) if args.verify => verify(args, dir, witness, child)?,
        _ => crash(args, command, child)?,
    };
    if args.json {
        report.print_json();
    } else {
        report.print();
    }
    Ok(report.finding.is_none())
}

fn crash(args: &DiskArgs, command: &str, child: &dyn Fn() -> Command) -> Result<Report> {
    let directory = Directory::create(args.dir.as_deref())?;
    let ledger = Arc::default();
    let (mib, plan, reporter) = match prepare(args, &directory, &ledger) {
        Ok(prepared) => prepared,
        Err(error) => return directory.remove().and(Err(error)),
    };

    let supervisor = Supervisor::new(child, &directory, plan, ledger, reporter.as_ref(), args.json);
    let mut report = match supervisor.crash_and_verify(Duration::from_secs(args.seconds())) {
        Ok(report) => report,
        Err(error) => return Err(give_up(error, directory, reporter)),
    };

    if report.finding.is_some() {
        let dir =
            args.dir.as_ref().map(|dir| format!(" --dir {}", quoted(dir))).unwrap_or_default();
        let canary = args.canary().map(|name| format!(" --canary {name}")).unwrap_or_default();
        let flags = format!("--seconds {} --mib {mib} --seed {}", args.seconds(), report.seed);
        report.replay = Some(format!("{command} disk{dir} {flags}{canary}"));
    } else if reporter.is_none() {
        return directory.remove().map(|()| report);
    }

    // The witness knows the run, so the store must stay for `--verify`.
    if let Some(reporter) = reporter {
        report.warnings.extend(reporter.finish().err().map(|error| error.to_string()));
        report.warnings.push("the run has ended before the power was cut".into());
        directory.set_passed(report.finding.is_none())?;
    }
    Ok(Report { kept_dir: Some(directory.path().into()), ..report })
}

/// Chooses the size of the data in MiB, and registers the run with its witness.
fn prepare(
    args: &DiskArgs,
    directory: &Directory,
    ledger: &Arc<Mutex<Ledger>>,
) -> Result<(u64, Plan, Option<Reporter>)> {
    let dir = directory.path();
    let free_mib = free_space(dir)?.map_or(u64::MAX, |bytes| bytes >> 20);
    let fitting = (free_mib / 2).saturating_sub(SPACE_EXTRA_MIB) / SPACE_FACTOR;
    let mib = args.mib.unwrap_or((args.seconds() * MIB_PER_SECOND).min(fitting).max(MIB_MIN));
    require_free_space(dir.parent().unwrap_or(dir), (SPACE_FACTOR * mib + SPACE_EXTRA_MIB) << 20)?;

    let clock = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos().into();
    let workload = Workload::new(args.seed.unwrap_or_else(clock), mib << 20);
    let has_witness = args.witness.is_some();
    let plan = Plan { has_witness, canary: args.canary(), ..Plan::first(workload, dir) };
    let Some(address) = &args.witness else { return Ok((mib, plan, None)) };

    let id = directory.id().expect("a new directory has an id");
    let mount_point = directory.mount_point();
    let run = Run { id, place: Place::here(dir), mount_point, boot_id: boot_id(), workload };
    Ok((mib, plan, Some(Client::connect(address)?.begin(run, Arc::clone(ledger))?)))
}

fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// Ends a run that has no verdict, and returns its error.
fn give_up(error: Error, directory: Directory, reporter: Option<Reporter>) -> Error {
    // As long as a witness knows the run, `--verify` would take a removed store for a lost one.
    let is_interrupted = matches!(error, Error::Interrupted);
    let is_known = match reporter {
        Some(reporter) if is_interrupted => reporter.discard().is_err(),
        Some(reporter) => {
            // If the disk has lost its power, the last writes matter most.
            let _ = reporter.stop();
            true
        }
        None => false,
    };

    let dir = quoted(directory.path());
    let cause = if is_interrupted { "interrupted".into() } else { error.to_string() };
    let reason = if is_known {
        format!("{cause}; the store is kept: add --verify to check it, or run `rm -r {dir}`")
    } else if directory.remove().is_err() {
        format!("{cause}; remove the run's directory with `rm -r {dir}`")
    } else {
        return error;
    };
    Error::Refused { reason }
}

fn verify(
    args: &DiskArgs,
    dir: &Path,
    witness: &str,
    child: &dyn Fn() -> Command,
) -> Result<Report> {
    let directory = Directory::find(dir)?;
    let path = directory.path();
    let record = Client::connect(witness)?.fetch(directory.id(), Place::here(path))?;
    check_verifiable(&directory, &record)?;

    let synced = record.synced();
    let store = path.join(STORE);
    let mut report = if store.try_exists().map_err(Error::path("find", &store))? {
        let ledger = Arc::new(Mutex::new(Ledger { acknowledged: synced, ..Ledger::default() }));
        let plan = Plan { has_witness: true, ..Plan::first(record.run.workload, path) };
        let report = Supervisor::new(child, &directory, plan, ledger, None, args.json).verify();
        let report = report.map_err(|error| match error {
            Error::Interrupted => Error::Refused { reason: "interrupted; verify again".into() },
            error => error,
        })?;

        // The verdict matters more than the mark, which a damaged file system may refuse.
        let _ = directory.set_passed(report.finding.is_none());
        Report { kept_dir: Some(path.into()), ..report }
    } else {
        let message = format!("the store {} has vanished", store.display());
        let finding =
            Finding::new(FailureKind::LostWrite, message, &synced, Some(Counts::default()));
        let seed = record.run.workload.seed();
        let warnings = vec!["if you have removed the store, its disk is not to blame".into()];
        Report { seed, finding: Some(finding), warnings, ..Report::default() }
    };

    report.is_verification = true;
    report.acknowledged = record.acknowledged();
    report.ages = report.finding.as_ref().and_then(|finding| record.ages(&finding.kept?));
    report.warnings.extend(strandline_disk::durability_warning(dir));
    if report.finding.is_none() {
        report.warnings.extend(doubts(&record));
    }
    Ok(report)
}

/// Fails if a comparison of the directory with the record would give a false verdict.
fn check_verifiable(directory: &Directory, record: &Record) -> Result<()> {
    let mount_point = &record.run.mount_point;
    let reason = if record.acknowledged() == 0 {
        "the witness has heard of no acknowledged write, so there is nothing to verify; repeat the \
         test, and cut the power later"
            .into()
    } else if directory.id().is_none() && directory.mount_point() != *mount_point {
        format!("the store was on a file system at {}; mount it there again", mount_point.display())
    } else {
        return Ok(());
    };
    Err(Error::Refused { reason })
}

/// Returns the reasons why a store that has passed says little about its disk.
fn doubts(record: &Record) -> Vec<String> {
    if record.is_finished {
        return vec!["the run had ended by itself, so this says nothing about power cuts".into()];
    }

    let mut doubts = Vec::new();
    if record.run.boot_id.is_some() && record.run.boot_id == boot_id() {
        doubts.push(
            "this machine has not restarted since the run, so this says nothing about power cuts, \
             unless you have cut off only the disk or its file system"
                .into(),
        );
    }

    let idle_ms = record.idle_ms();
    if idle_ms > IDLE_MS_MAX {
        doubts.push(format!(
            "no write was synced in the last {idle_ms} ms of the run, so the disk had time to \
             empty its cache; repeat the test"
        ));
    }
    doubts
}
