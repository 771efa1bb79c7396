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
//!
//! With `--replicas`, several children run at once, each with one replica and a share of the
//! writers.

pub(crate) mod child;
mod directory;
mod life;
mod lost_replicas;
mod process;
mod report;
mod supervisor;
pub(crate) mod witness;
mod workload;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use clap::Args;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::output::print_error;
use strandline_cli_common::{free_space, interrupt, quoted, require_free_space};
use strandline_disk::sync::lock;

use self::directory::{Directory, FileSystem, FileSystemId, PASSED, UNWITNESSED};
use self::life::{Plan, Replicas, STORE};
use self::process::Ledger;
use self::report::{Finding, Report};
use self::supervisor::{Monitor, free_ports};
use self::witness::{Client, End, Evidence, Place, Record, Reporter, Run, boot_id};
use self::workload::{Counts, Workload};
use crate::FailureKind;

const SECONDS: u64 = 30;
/// Leaves time to walk to the machine.
const SECONDS_WITH_WITNESS: u64 = 600;

/// How long the run may take to clean up after a signal.
const CLEANUP_TIME: Duration = Duration::from_secs(10);
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

const MIB_MIN: u64 = 16;
/// Without `--mib`, the store may grow by this much for each second of the run.
const MIB_PER_SECOND: u64 = 8;
/// Large replicas would spend the run on copying snapshots.
const REPLICA_MIB_PER_SECOND: u64 = 1;
/// A run needs `copies * (SPACE_FACTOR * mib + SPACE_EXTRA_MIB)`. Each copy can take twice the size
/// of the data, and the rest is for its WAL and its reserve.
const SPACE_FACTOR: u64 = 2;
const SPACE_EXTRA_MIB: u64 = 128;
/// A local store, a backup and the restored backup.
const LOCAL_COPIES: u64 = 3;

/// The flags of `fuzz disk`.
#[derive(Debug, Args)]
pub struct DiskArgs {
    /// An existing directory on the disk to test. The run uses only its new subdirectory
    /// strandline-fuzz-disk. The default is a temporary directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Crash a replicated store with this many nodes, 3 to 5, each in a process of its own.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(3..=5))]
    replicas: Option<u64>,
    /// Stop crashing the store after this many seconds. The default is 30, or 600 with a witness.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    seconds: Option<u64>,
    /// Let the data grow to about this many MiB, at least 16. The run needs six times as much
    /// space, plus 384 MiB, and more with replicas. The default is 8 for each second, or 1 with
    /// replicas, within half of the free space.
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
    /// Replace an earlier run in the directory, and its record at the witness, even if it has
    /// failed or was never verified.
    #[arg(long, requires = "dir", conflicts_with = "verify")]
    replace: bool,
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
    if args.replicas.is_some() {
        require_replication()?;
    }
    start_watchdog(args.dir.as_deref());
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

/// Ends the process some time after a signal, because any call to a hung disk can block for ever.
/// The children end with their parent, and the witness keeps its record.
fn start_watchdog(dir: Option<&Path>) {
    let dir = dir.map_or("its temporary directory".into(), quoted);
    std::thread::spawn(move || {
        while interrupt::check().is_ok() {
            std::thread::sleep(SIGNAL_POLL_INTERVAL);
        }
        std::thread::sleep(CLEANUP_TIME);
        print_error(format_args!(
            "strandline fuzz: interrupted, but the disk or the witness does not answer; check \
             `dmesg`; the files of the run are left in {dir}"
        ));
        std::process::exit(Error::Interrupted.exit_code().into());
    });
}

/// Fails in a build without replication. Only the program `crash-fuzzer` can be one.
fn require_replication() -> Result<()> {
    if cfg!(feature = "replicated") {
        return Ok(());
    }
    let words: Vec<_> = std::env::args_os().skip(1).map(quoted).collect();
    let reason = format!(
        "this build has no replicated store; run `cargo run --release -p crash-fuzzer --features \
         replicated -- {}`",
        words.join(" ")
    );
    Err(Error::Usage { reason })
}

fn crash(args: &DiskArgs, command: &str, child: &dyn Fn() -> Command) -> Result<Report> {
    let directory = Directory::create(args.dir.as_deref(), args.replace)?;
    let ledger = Arc::default();
    let (mib, plan, reporter) = match prepare(args, &directory, &ledger) {
        Ok(prepared) => prepared,
        Err(error) => return directory.remove().and(Err(error)),
    };

    let monitor =
        Monitor::new(child, &directory, plan, Arc::clone(&ledger), reporter.as_ref(), args.json);
    let mut report = match monitor.crash_and_verify(Duration::from_secs(args.seconds())) {
        Ok(report) => report,
        Err(error) => {
            let is_failing = lock(&ledger).is_failing();
            return Err(give_up(error, directory, reporter, is_failing));
        }
    };

    if report.finding.is_some() {
        let dir =
            args.dir.as_ref().map(|dir| format!(" --dir {}", quoted(dir))).unwrap_or_default();
        let canary = args.canary().map(|name| format!(" --canary {name}")).unwrap_or_default();
        let replicas =
            args.replicas.map(|count| format!(" --replicas {count}")).unwrap_or_default();
        let flags = format!("--seconds {} --mib {mib} --seed {}", args.seconds(), report.seed);
        report.replay = Some(format!("{command} disk{replicas}{dir} {flags}{canary}"));
    } else if reporter.is_none() {
        return directory.remove().map(|()| report);
    }

    // The witness knows the run, so the store must stay for `--verify`.
    if let Some(reporter) = reporter {
        report.warnings.extend(reporter.end(End::Finished).err().map(|error| error.to_string()));
        report.warnings.push("the run has ended before the power was cut".into());
        directory.set_mark(PASSED, report.finding.is_none())?;
    }
    Ok(Report { kept_dir: Some(directory.path().into()), ..report })
}

/// Returns the size of the data in MiB, and fails if the run would not fit into `dir`.
fn choose_mib(args: &DiskArgs, dir: &Path) -> Result<u64> {
    // A replica keeps its old state while it receives a snapshot.
    let (copies, mib_per_second) = match args.replicas {
        Some(replicas) => (replicas + 1, REPLICA_MIB_PER_SECOND),
        None => (LOCAL_COPIES, MIB_PER_SECOND),
    };
    let free_mib = free_space(dir)?.map_or(u64::MAX, |bytes| bytes >> 20);
    let fitting = (free_mib / 2 / copies).saturating_sub(SPACE_EXTRA_MIB) / SPACE_FACTOR;
    let mib = args.mib.unwrap_or((args.seconds() * mib_per_second).min(fitting).max(MIB_MIN));

    let needed_mib = copies * (SPACE_FACTOR * mib + SPACE_EXTRA_MIB);
    require_free_space(dir.parent().unwrap_or(dir), needed_mib << 20).map(|()| mib)
}

/// Plans the run, and registers it with its witness. Returns the size of the data in MiB too.
fn prepare(
    args: &DiskArgs,
    directory: &Directory,
    ledger: &Arc<Mutex<Ledger>>,
) -> Result<(u64, Plan, Option<Reporter>)> {
    let dir = directory.path();
    let id = directory.id().expect("a new directory has an id");
    let mib = choose_mib(args, dir)?;
    let ports = args.replicas.map(|count| free_ports(count as usize)).transpose()?;
    let replicas = ports.map(|ports| Replicas { cluster_name: format!("fuzz-{id:016x}"), ports });

    let clock = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos().into();
    let workload = Workload::new(args.seed.unwrap_or_else(clock), mib << 20);
    let has_witness = args.witness.is_some();
    let plan = Plan {
        has_witness,
        canary: args.canary(),
        replicas: replicas.clone(),
        ..Plan::first(workload, dir)
    };
    let Some(address) = &args.witness else { return Ok((mib, plan, None)) };

    let file_system = FileSystem::of(dir);
    let run =
        Run { id, place: Place::here(dir), file_system, boot_id: boot_id(), workload, replicas };
    let reporter = Client::connect(address)?.begin(run, args.replace, Arc::clone(ledger))?;
    Ok((mib, plan, Some(reporter)))
}

/// Ends a run that has no verdict, and returns its error. See [`Ledger::is_failing`].
fn give_up(
    error: Error,
    directory: Directory,
    reporter: Option<Reporter>,
    is_failing: bool,
) -> Error {
    // As long as a witness knows the run, `--verify` would take a removed store for a lost one.
    let is_interrupted = matches!(error, Error::Interrupted);
    let has_failed = reporter.is_some() && has_failed(&directory);
    let is_known = match reporter {
        // A signal can also come after a power cut of the disk, whose only record must stay.
        Some(reporter) if is_interrupted && !is_failing && !has_failed => {
            reporter.discard().is_err()
        }
        Some(reporter) => {
            let end = if has_failed { End::DiskFailed } else { End::Stopped };
            if reporter.end(end).is_err() {
                // To the witness, this looks like a power cut. Only the disk can say otherwise.
                let _ = directory.set_mark(UNWITNESSED, true);
            }
            true
        }
        None => false,
    };

    let dir = quoted(directory.path());
    let cause = if is_interrupted { "interrupted".into() } else { error.to_string() };
    let reason = if is_known {
        format!("{cause}; the store is kept: add --verify to check it, or --replace to start again")
    } else if directory.remove().is_err() {
        format!("{cause}; remove the run's directory with `rm -r {dir}`")
    } else {
        return error;
    };
    Error::Refused { reason }
}

/// Returns whether the disk behaves like one that has lost its power.
fn has_failed(directory: &Directory) -> bool {
    use ErrorKind::{FileTooLarge, NotFound, PermissionDenied, QuotaExceeded, StorageFull};
    let other_causes = [StorageFull, QuotaExceeded, FileTooLarge, NotFound, PermissionDenied];
    directory.probe().is_err_and(|error| !other_causes.contains(&error.kind()))
}

fn verify(
    args: &DiskArgs,
    dir: &Path,
    witness: &str,
    child: &dyn Fn() -> Command,
) -> Result<Report> {
    let directory = Directory::find(dir)?;
    let record = Client::connect(witness)?.fetch(directory.id(), Place::here(directory.path()))?;
    check_verifiable(&directory, &record)?;
    let plan = plan_verification(args, &directory, &record)?;
    let mut report = compare(args, &directory, plan, record.synced(), child)?;

    // The verdict matters more than the marks, which a damaged file system or a lost witness may
    // refuse. Without them, the next run only asks for `--replace`.
    let _ = directory.set_mark(PASSED, report.finding.is_none());
    let _ = Client::connect(witness).and_then(|client| client.set_verified(record.run.id));

    report.is_verification = true;
    report.acknowledged = record.acknowledged();
    report.ages = report.finding.as_ref().and_then(|finding| record.ages(&finding.kept?));
    report.warnings.extend(strandline_disk::durability_warning(dir));
    if report.finding.is_some() {
        report.warnings.extend(mount_warning(&directory, &record));
        return Ok(report);
    }

    match Evidence::of(&record, directory.has_mark(UNWITNESSED)) {
        Evidence::Sufficient(warnings) => report.warnings.extend(warnings),
        Evidence::Missing(cause) => {
            let reason = format!(
                "no verdict: the store has all {} writes, but nothing shows that the power failed \
                 under load: {cause}; repeat the test, and cut the power while it runs",
                report.acknowledged
            );
            return Err(Error::Refused { reason });
        }
    }
    Ok(report)
}

/// Fails if a comparison of the directory with the record would give a false verdict.
fn check_verifiable(directory: &Directory, record: &Record) -> Result<()> {
    let expected = &record.run.file_system;
    let found = FileSystem::of(directory.path());

    // Not every file system has an id, so a missing run must also be missing from the right mount.
    let is_misplaced = directory.id().is_none() && found.mount_point != expected.mount_point;
    // Cutting the power later would not help a run that has ended by itself. It gets no verdict
    // either, and the message for that.
    let reason = if record.acknowledged() == 0 && record.end != End::Finished {
        "the witness has heard of no acknowledged write, so there is nothing to verify; repeat the \
         test, and cut the power later"
            .into()
    } else if found.id != expected.id || is_misplaced {
        format!(
            "the store was on another file system, which was mounted at {}; mount that one there \
             again",
            expected.mount_point.display()
        )
    } else {
        return Ok(());
    };
    Err(Error::Refused { reason })
}

/// Returns a warning if the run may be missing only because another file system is in its place.
fn mount_warning(directory: &Directory, record: &Record) -> Option<String> {
    let FileSystem { mount_point, id } = &record.run.file_system;
    (directory.id().is_none() && *id == FileSystemId::Unknown).then(|| {
        format!(
            "the file system has no id, so another one may be mounted at {}; the disk is to blame \
             only if this is the file system of the run",
            mount_point.display()
        )
    })
}

/// The record says whether the store is replicated, so `--verify` does not need `--replicas`.
fn plan_verification(args: &DiskArgs, directory: &Directory, record: &Record) -> Result<Plan> {
    let replicas = record.run.replicas.clone();
    if replicas.is_some() {
        require_replication()?;
    }

    let plan = Plan::first(record.run.workload, directory.path());
    let plan = Plan { has_witness: true, replicas, ..plan };
    if args.replicas.is_some_and(|count| count != plan.nodes() as u64) {
        let reason = "the run had another number of replicas; leave --replicas out".into();
        return Err(Error::Usage { reason });
    }
    Ok(plan)
}

/// Checks that the store has the writes that were `synced`, and that every key is right.
fn compare(
    args: &DiskArgs,
    directory: &Directory,
    plan: Plan,
    synced: Counts,
    child: &dyn Fn() -> Command,
) -> Result<Report> {
    let path = directory.path();
    let store = path.join(STORE);
    if !store.try_exists().map_err(Error::path("find", &store))? {
        let message = format!("the store {} has vanished", store.display());
        let finding =
            Finding::new(FailureKind::LostWrite, message, &synced, Some(Counts::default()));
        let report = Report::new(plan.workload.seed(), plan.nodes());
        let warnings = vec!["if you have removed the store, its disk is not to blame".into()];
        return Ok(Report { finding: Some(finding), warnings, ..report });
    }

    if let Some(finding) = lost_replicas::find(&plan, &synced)? {
        return Ok(Report {
            finding: Some(finding),
            warnings: vec![
                "if you have removed or replaced files, their disk is not to blame".into(),
            ],
            store_bytes: directory.store_bytes(),
            kept_dir: Some(path.into()),
            ..Report::new(plan.workload.seed(), plan.nodes())
        });
    }

    let ledger = Arc::new(Mutex::new(Ledger::with(synced)));
    match Monitor::new(child, directory, plan, ledger, None, args.json).verify() {
        Ok(report) => Ok(Report { kept_dir: Some(path.into()), ..report }),
        Err(Error::Interrupted) => {
            Err(Error::Refused { reason: "interrupted; verify again".into() })
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_file_system_at_the_same_mount_point_gets_no_verdict() {
        let with_run = Directory::create(None, false).unwrap();
        let without_run = Directory::find(with_run.path()).unwrap();
        let mut record = Record::for_test();
        record.add(0, &[1; workload::WRITERS]);

        for directory in [&with_run, &without_run] {
            record.run.file_system = FileSystem::of(directory.path());
            check_verifiable(directory, &record).unwrap();

            record.run.file_system.id = FileSystemId::Created(SystemTime::now());
            let error = check_verifiable(directory, &record).unwrap_err();
            assert!(error.to_string().contains("another file system"), "{error}");
        }
        with_run.remove().unwrap();
    }

    #[test]
    fn a_missing_run_on_a_file_system_without_an_id_gets_a_warning() {
        let with_run = Directory::create(None, false).unwrap();
        let without_run = Directory::find(with_run.path()).unwrap();
        let mut record = Record::for_test();

        record.run.file_system.id = FileSystemId::Unknown;
        assert!(mount_warning(&without_run, &record).is_some());
        assert_eq!(mount_warning(&with_run, &record), None);
        record.run.file_system.id = FileSystemId::Number(1);
        assert_eq!(mount_warning(&without_run, &record), None);
        with_run.remove().unwrap();
    }

    #[test]
    fn a_signal_discards_the_run_only_if_its_load_was_healthy() {
        use std::io::{BufRead, BufReader, Write};

        for is_failing in [false, true] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let client = Client::connect(&listener.local_addr().unwrap().to_string()).unwrap();
            let witness = std::thread::spawn(move || {
                let (stream, _) = listener.accept().unwrap();
                let mut last_request = String::new();
                for line in BufReader::new(&stream).lines() {
                    last_request = line.unwrap();
                    (&stream).write_all(b"\"Recorded\"\n").unwrap();
                }
                last_request
            });
            let temp = tempfile::tempdir().unwrap();
            let directory = Directory::create(Some(temp.path()), false).unwrap();
            let path = directory.path().to_owned();
            let reporter = client.begin(Record::for_test().run, false, Arc::default()).unwrap();

            give_up(Error::Interrupted, directory, Some(reporter), is_failing);
            assert_eq!(witness.join().unwrap().contains("Discard"), !is_failing);
            assert_eq!(path.exists(), is_failing);
        }
    }
}
