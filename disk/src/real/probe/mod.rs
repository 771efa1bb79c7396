//! Chooses a sync method by trying the candidates in the data directory.
//!
//! [`probe`] measures every sync method and returns the [`ProbeReport`] that `doctor` prints.
//! Opening a disk tries only the methods that could be chosen, with one write each. That is usually
//! a single method.
//!
//! The choice follows these rules:
//!
//! 1. A file system in memory uses buffered writes, because direct I/O gains nothing there.
//! 2. If both io_uring and `pwritev2` work, io_uring is used on devices that need no cache flush
//!    for a durable write, and `pwritev2` on all others.
//! 3. Otherwise the first working method in [`PREFERENCE_ORDER`] is used.
//!
//! The reason for rule 2 is that io_uring passes a write with a flush to a kernel worker on the
//! submitting CPU, which has to wait if that CPU is busy.
//!
//! All methods produce the same files, so the choice may change between runs. A full disk cannot be
//! probed but must still open, so it gets a buffered method, which works everywhere.

pub(crate) mod device;
pub(crate) mod measure;
mod mounts;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use self::device::{Device, FileSystem};
pub use self::measure::{TOGETHER, Timing};
pub use self::mounts::{Mount, durability_warning};

use self::device::{device_of, file_system_of};
use self::measure::{Effort, ScratchFile};
use crate::platform::fallback_sync_method;
use crate::real::sync_method::write_queue;
use crate::{Error, Result, SyncMethod, io_error};

/// The sync methods of the real disk, best first.
pub const PREFERENCE_ORDER: [SyncMethod; 5] = [
    SyncMethod::IoUring,
    SyncMethod::Pwritev2,
    SyncMethod::DirectFdatasync,
    SyncMethod::BufferedFdatasync,
    SyncMethod::PortableFsync,
];

/// The effort of a full probe, which takes a second or two.
const THOROUGH: Effort =
    Effort { sequential: 64, concurrent: 256, rounds: 3, time_max: Duration::from_millis(500) };

/// The effort needed to check that a sync method works.
const ONCE: Effort = Effort { sequential: 1, concurrent: 0, rounds: 0, time_max: Duration::ZERO };

/// The result of trying a sync method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The method works, with these timings.
    Works(Timing),
    /// The method does not work here.
    Refused {
        /// The error, or the reason why the method is unsafe.
        reason: String,
    },
    /// The method was not tried.
    NotTried {
        /// The reason for skipping it.
        reason: String,
    },
}

/// The result of probing one sync method in one directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncMethodReport {
    /// The method that was probed.
    pub sync_method: SyncMethod,
    /// Whether it works, and how fast.
    pub result: ProbeResult,
}

/// Describes the disk that holds a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeReport {
    /// The directory that was probed.
    pub dir: PathBuf,
    /// The result for every sync method, best first.
    pub sync_methods: Vec<SyncMethodReport>,
    /// The error from setting up an io_uring, or `None` if that succeeded.
    pub io_uring_refused: Option<String>,
    /// The alignment of direct I/O in bytes, or `None` if it is unsupported or was not tried.
    pub direct_alignment: Option<usize>,
    /// The block device, if it could be determined.
    pub device: Option<Device>,
    /// The file system.
    pub file_system: FileSystem,
    /// The result of [`durability_warning`].
    pub durability_warning: Option<String>,
    /// The sync method that opening the disk would choose.
    pub chosen: SyncMethod,
    /// A human-readable reason for that choice.
    pub why: String,
}

/// Measures every sync method in `dir`, which must exist. This takes a second or two and leaves no
/// files behind.
///
/// # Errors
///
/// Returns [`Error::Io`] if a file cannot be created and written in `dir`, unless the disk is full.
///
/// # Examples
///
/// ```
/// let report = strandline_disk::probe(&std::env::temp_dir())?;
/// println!("{report}");
/// # Ok::<(), strandline_disk::Error>(())
/// ```
pub fn probe(dir: &Path) -> Result<ProbeReport> {
    let trial = Trial::run(dir, THOROUGH, true)?;
    let (chosen, why) = trial.choose(dir)?;
    let Trial { sync_methods, direct_alignment, device, file_system } = trial;

    // On a mount that drops syncs, a reason that describes how a write reaches the disk would be
    // untrue.
    let durability_warning = durability_warning(dir);
    let why = if durability_warning.is_some() && !file_system.in_memory {
        "it works, but no method can make writes durable here".into()
    } else {
        why
    };

    let io_uring_refused =
        write_queue(SyncMethod::IoUring, dir).err().map(|error| error.to_string());
    Ok(ProbeReport {
        durability_warning,
        dir: dir.to_path_buf(),
        sync_methods,
        io_uring_refused,
        direct_alignment,
        device,
        file_system,
        chosen,
        why,
    })
}

/// Chooses a sync method without measuring it. Returns the method, the alignment that it needs, and
/// the reason for the choice.
pub(crate) fn probe_quickly(dir: &Path) -> Result<(SyncMethod, usize, String)> {
    let trial = Trial::run(dir, ONCE, false)?;
    let (chosen, why) = trial.choose(dir)?;
    Ok((chosen, trial.direct_alignment.unwrap_or(self::measure::SECTOR), why))
}

/// Checks that a requested sync method works in `dir`, and returns the alignment that it needs.
///
/// # Errors
///
/// Returns [`Error::InvalidOption`] if it does not work, or [`Error::Io`] if no file can be
/// created.
pub(crate) fn check(dir: &Path, sync_method: SyncMethod) -> Result<usize> {
    let refuse = |reason: String| Error::InvalidOption {
        reason: format!(
            "the sync method {sync_method} does not work in {}: {reason}",
            dir.display()
        ),
    };
    if sync_method == SyncMethod::Simulated {
        return Err(refuse("it is only available on the simulated disk".into()));
    }
    let file = match ScratchFile::create(dir, ONCE) {
        Ok(file) => file,
        // Nothing can be tried on a full disk, so trust the operator's choice.
        Err(error) if error.is_full() => return Ok(crate::ALIGNMENT_MAX),
        Err(error) => return Err(error),
    };
    file.measure(dir, sync_method, ONCE).map_err(refuse)?;
    Ok(file.direct_alignment().unwrap_or(self::measure::SECTOR))
}

/// The results of trying sync methods in a directory.
struct Trial {
    /// In the order in which they were tried.
    sync_methods: Vec<SyncMethodReport>,
    direct_alignment: Option<usize>,
    device: Option<Device>,
    file_system: FileSystem,
}

impl Trial {
    /// Tries `all` sync methods in the order of preference. Otherwise it starts with the one that
    /// rule 2 prefers, and stops at the first that works.
    fn run(dir: &Path, effort: Effort, all: bool) -> Result<Trial> {
        let file_system = file_system_of(dir)?;
        let device = device_of(dir);
        let file = match ScratchFile::create(dir, effort) {
            Ok(file) => Some(file),
            Err(error) if error.is_full() => None,
            Err(error) => return Err(error),
        };

        let mut order = PREFERENCE_ORDER;
        if !all {
            let (preferred, _) = choose_direct_method(device.as_ref());
            order.sort_by_key(|sync_method| *sync_method != preferred);
        }

        let mut sync_methods: Vec<SyncMethodReport> = Vec::new();
        for sync_method in order {
            let result = match (&file, file_system.objection(sync_method)) {
                (None, _) => ProbeResult::NotTried { reason: "the disk is full".into() },
                (Some(_), Some(reason)) => ProbeResult::Refused { reason },
                (Some(file), None) => file
                    .measure(dir, sync_method, effort)
                    .map_or_else(|reason| ProbeResult::Refused { reason }, ProbeResult::Works),
            };
            let is_enough = !all && matches!(result, ProbeResult::Works(_));
            sync_methods.push(SyncMethodReport { sync_method, result });
            if is_enough {
                break;
            }
        }

        let direct_alignment = file.and_then(|file| file.direct_alignment());
        Ok(Trial { sync_methods, direct_alignment, device, file_system })
    }

    /// Like [`choose`], but fails with all refusals if no method works.
    fn choose(&self, dir: &Path) -> Result<(SyncMethod, String)> {
        choose(&self.sync_methods, self.device.as_ref(), &self.file_system).ok_or_else(|| {
            let refusals: Vec<_> = self.sync_methods.iter().map(ToString::to_string).collect();
            io_error("durable write", dir, 0, std::io::Error::other(refusals.join("; ")))
        })
    }
}

/// Applies the rules in the module documentation. Returns `None` if no method works.
pub(crate) fn choose(
    sync_methods: &[SyncMethodReport],
    device: Option<&Device>,
    file_system: &FileSystem,
) -> Option<(SyncMethod, String)> {
    let result = |sync_method: SyncMethod| {
        let report = sync_methods.iter().find(|report| report.sync_method == sync_method);
        report.map(|report| &report.result)
    };
    let works = |sync_method: SyncMethod| {
        matches!(result(sync_method), Some(ProbeResult::Works(_)))
            && file_system.objection(sync_method).is_none()
    };

    if sync_methods.iter().all(|report| matches!(report.result, ProbeResult::NotTried { .. })) {
        let why = "the disk is full, so no method could be tried; this one works everywhere";
        return Some((fallback_sync_method(), why.into()));
    }

    let is_refused = matches!(result(fallback_sync_method()), Some(ProbeResult::Refused { .. }));
    if file_system.in_memory && !is_refused {
        let why =
            format!("{} is in memory, so no method can make writes durable", file_system.name);
        return Some((fallback_sync_method(), why));
    }

    if works(SyncMethod::IoUring) && works(SyncMethod::Pwritev2) {
        return Some(choose_direct_method(device));
    }
    let first = PREFERENCE_ORDER.into_iter().find(|sync_method| works(*sync_method))?;
    Some((first, "the best method that works here".into()))
}

/// Chooses between io_uring and `pwritev2` when both work.
fn choose_direct_method(device: Option<&Device>) -> (SyncMethod, String) {
    if let Some(device) = device.filter(|device| device.needs_no_flush()) {
        return (SyncMethod::IoUring, format!("a durable write needs no cache flush on {device}"));
    }
    let disk = device.map_or_else(|| "an unknown device".to_string(), Device::to_string);
    // Timings are deliberately not used. A short measurement on a shared machine is so noisy that
    // the choice flipped between runs, and a wrong choice cost far more than a right one gained.
    (SyncMethod::Pwritev2, format!("{disk} must flush its cache for each write"))
}

impl fmt::Display for SyncMethodReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:<19}", self.sync_method.name())?;
        match &self.result {
            ProbeResult::Works(timing) => {
                let Timing { writes, median_micros, p99_micros, per_second } = timing;
                write!(out, "works: median {median_micros} us, p99 {p99_micros} us of {writes}")?;
                match per_second {
                    Some(rate) => write!(out, "; {rate}/s with {TOGETHER} in flight"),
                    None => Ok(()),
                }
            }
            ProbeResult::Refused { reason } => write!(out, "refused: {reason}"),
            ProbeResult::NotTried { reason } => write!(out, "not tried: {reason}"),
        }
    }
}

impl fmt::Display for ProbeReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "directory          {}", self.dir.display())?;
        let FileSystem { name, free_bytes, .. } = &self.file_system;
        match free_bytes {
            Some(free) => writeln!(out, "file system        {name}, {free} bytes free")?,
            None => writeln!(out, "file system        {name}, free space unknown")?,
        }
        match &self.device {
            Some(device) => writeln!(out, "device             {device}")?,
            None => writeln!(out, "device             unknown")?,
        }
        match self.direct_alignment {
            Some(bytes) => writeln!(out, "direct I/O         aligned to {bytes} bytes")?,
            None => writeln!(out, "direct I/O         not available")?,
        }
        match &self.io_uring_refused {
            Some(reason) => writeln!(out, "io_uring           refused: {reason}")?,
            None => writeln!(out, "io_uring           allowed")?,
        }
        for report in &self.sync_methods {
            writeln!(out, "{report}")?;
        }
        write!(out, "chosen             {}: {}", self.chosen, self.why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a restore refused its new directory, because a scanner held the probe's file.
    #[test]
    fn files_that_a_probe_or_the_system_has_left_are_not_listed() {
        use crate::{Disk, RealDisk};

        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(format!("{}1-0", measure::SCRATCH_PREFIX)), b"").unwrap();
        std::fs::write(dir.path().join(".DS_Store"), b"").unwrap();
        assert!(RealDisk::open(dir.path(), None).unwrap().list(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn opening_stops_at_the_first_working_method_and_chooses_as_if_it_had_tried_all() {
        let dir = tempfile::tempdir().unwrap();
        let [quick, all] = [false, true].map(|all| Trial::run(dir.path(), ONCE, all).unwrap());
        let works = |report: &&SyncMethodReport| matches!(report.result, ProbeResult::Works(_));
        assert_eq!(quick.sync_methods.iter().filter(works).count(), 1);
        assert_eq!(quick.choose(dir.path()).unwrap().0, all.choose(dir.path()).unwrap().0);
    }

    fn works(sync_method: SyncMethod, per_second: u64) -> SyncMethodReport {
        let timing =
            Timing { writes: 1, median_micros: 1, p99_micros: 1, per_second: Some(per_second) };
        SyncMethodReport { sync_method, result: ProbeResult::Works(timing) }
    }

    fn refused(sync_method: SyncMethod) -> SyncMethodReport {
        SyncMethodReport { sync_method, result: ProbeResult::Refused { reason: "no".into() } }
    }

    fn none_tried() -> [SyncMethodReport; 5] {
        let result = || ProbeResult::NotTried { reason: "full".into() };
        PREFERENCE_ORDER.map(|sync_method| SyncMethodReport { sync_method, result: result() })
    }

    /// Returns the choice for a device with a volatile cache. With `fua` (Force Unit Access), a
    /// write can bypass that cache. `in_memory` stands for a file system such as tmpfs.
    fn chosen(
        sync_methods: &[SyncMethodReport],
        fua: Option<bool>,
        in_memory: bool,
    ) -> Option<SyncMethod> {
        let device = Device { name: "d".into(), volatile_cache: Some(true), fua };
        let file_system = FileSystem { in_memory, ..file_system() };
        choose(sync_methods, Some(&device), &file_system).map(|(sync_method, _)| sync_method)
    }

    fn file_system() -> FileSystem {
        FileSystem {
            name: "f".into(),
            free_bytes: None,
            in_memory: false,
            honors_dsync: true,
            has_orphaned_writes: false,
            has_unreliable_direct_reads: false,
        }
    }

    #[test]
    fn the_choice_depends_on_the_device_and_not_on_timings() {
        let both = |ring| [works(SyncMethod::IoUring, ring), works(SyncMethod::Pwritev2, 1000)];
        assert_eq!(chosen(&both(500), Some(true), false), Some(SyncMethod::IoUring));
        assert_eq!(chosen(&both(1100), Some(false), false), Some(SyncMethod::Pwritev2));
        assert_eq!(chosen(&both(9000), Some(false), false), Some(SyncMethod::Pwritev2));
        assert_eq!(chosen(&both(1000), None, false), Some(SyncMethod::Pwritev2));
        assert_eq!(chosen(&both(5000), None, true), Some(fallback_sync_method()));
    }

    #[test]
    fn the_first_working_method_is_chosen() {
        let mut sync_methods: Vec<_> = PREFERENCE_ORDER.into_iter().map(refused).collect();
        assert_eq!(chosen(&sync_methods, None, false), None);
        sync_methods[4] = works(SyncMethod::PortableFsync, 1);
        assert_eq!(chosen(&sync_methods, None, true), Some(SyncMethod::PortableFsync));
        sync_methods[1] = works(SyncMethod::Pwritev2, 1);
        assert_eq!(chosen(&sync_methods, None, false), Some(SyncMethod::Pwritev2));
    }

    #[test]
    fn a_working_method_is_not_chosen_where_it_is_unsafe() {
        let mut sync_methods = none_tried();
        sync_methods[0] = works(SyncMethod::IoUring, 2);
        sync_methods[1] = works(SyncMethod::Pwritev2, 1);
        let choose = |sync_methods: &[SyncMethodReport], file_system| {
            choose(sync_methods, None, &file_system).map(|(sync_method, _)| sync_method)
        };
        assert_eq!(choose(&sync_methods, file_system()), Some(SyncMethod::Pwritev2));
        let without_dsync = || FileSystem { honors_dsync: false, ..file_system() };
        let network = || FileSystem { has_orphaned_writes: true, ..file_system() };
        assert_eq!(choose(&sync_methods, without_dsync()), None);
        assert_eq!(choose(&sync_methods, network()), None);
        sync_methods[2] = works(SyncMethod::DirectFdatasync, 1);
        sync_methods[3] = works(SyncMethod::BufferedFdatasync, 1);
        assert_eq!(choose(&sync_methods, without_dsync()), Some(SyncMethod::DirectFdatasync));
        assert_eq!(choose(&sync_methods, network()), Some(SyncMethod::BufferedFdatasync));
    }

    #[test]
    fn a_full_disk_can_be_opened() {
        assert_eq!(chosen(&none_tried(), None, false), Some(fallback_sync_method()));
    }
}
