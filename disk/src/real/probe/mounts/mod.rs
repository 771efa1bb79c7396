//! Recognizes the mounts on which a sync succeeds without making anything durable, so that the user
//! can be warned.
//!
//! A write passes through layers, and any of them can drop its sync. The check follows them down:
//!
//! ```text
//! directory --> mount --> block device --> the devices below it (device-mapper, md)
//!                 ^  |         |
//!                 |  +-overlay-+-loop device
//!                 +------------+  continue at the upper directory, or at the backing file
//! ```
//!
//! | layer | drops syncs if |
//! |---|---|
//! | tmpfs, ramfs, zram, brd | always, because it is in memory |
//! | a file system | it has one of the [options](mountinfo) that turn syncs off |
//! | a file system | it is mounted without barriers, unless its disks have no volatile cache |
//!
//! The kernel says which mount holds a directory, so symbolic links, bind mounts and mounts that
//! cover each other need no special care. All other facts come from `/proc` and `/sys`, and nothing
//! is written. A layer that cannot be examined is assumed to be durable, so the absence of a
//! warning proves nothing. That includes every mount on a system other than 64-bit Linux.

#[cfg(unix)]
mod block_devices;
#[cfg(unix)]
mod mountinfo;
#[cfg(unix)]
mod overlay;
#[cfg(unix)]
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};
#[cfg(unix)]
use std::{fs, os::unix::fs::FileTypeExt, path::PathBuf};

#[cfg(unix)]
use self::block_devices::{Backing, BlockDevice};
#[cfg(unix)]
use self::mountinfo::{Entry, Syncs};
#[cfg(unix)]
use super::device::file_system_name;
use crate::platform::{self, Location};

/// How long the result of a check is reused.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

/// The most layers that are followed. Paths from another mount namespace could form a cycle.
#[cfg(unix)]
const LAYERS_MAX: usize = 12;

/// The recent results, with the time of each check. The stores on a mount share one.
///
/// This lock is only taken with `try_lock`, because a forked process may have inherited it in the
/// locked state.
static RECENT: Mutex<BTreeMap<Location, (Instant, Option<String>)>> = Mutex::new(BTreeMap::new());

/// Returns a warning if `dir` is on a mount that is known to drop syncs. The warning is a clause
/// without a full stop that names the mount and the cause.
///
/// A directory that does not exist is judged by the mount in which it would be created.
///
/// ```
/// if let Some(warning) = strandline_disk::durability_warning("/dev/shm/store".as_ref()) {
///     assert!(warning.starts_with("a power cut can lose acknowledged writes, because"));
/// }
/// ```
pub fn durability_warning(dir: &Path) -> Option<String> {
    Mount::of(dir)?.check()
}

/// The mount that holds a directory, for callers that ask about it repeatedly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mount(Location);

impl Mount {
    /// Finds the mount that holds `dir` or would hold it, unless the system does not tell.
    pub fn of(dir: &Path) -> Option<Mount> {
        let dir = std::path::absolute(dir).ok()?;
        let location = platform::locate(dir.ancestors().find(|path| path.exists())?)?;

        // Forget any cached result. It may be that of an unmounted file system, because the kernel
        // reuses mount IDs and device numbers at once.
        if let Ok(mut recent) = RECENT.try_lock() {
            recent.remove(&location);
        }
        Some(Mount(location))
    }

    /// Like [`durability_warning`], but the result can be a second old.
    ///
    /// This can be called at any rate. It waits for no other thread, and does not use the path of
    /// the directory again, which could block on a network file system.
    pub fn durability_warning(&self) -> Option<String> {
        if let Ok(recent) = RECENT.try_lock()
            && let Some((checked, warning)) = recent.get(&self.0)
            && checked.elapsed() < RECHECK_AFTER
        {
            return warning.clone();
        }

        let started = Instant::now();
        let warning = self.check();
        if let Ok(mut recent) = RECENT.try_lock() {
            recent.retain(|_, (checked, _)| checked.elapsed() < RECHECK_AFTER);
            recent.insert(self.0, (started, warning.clone()));
        }
        warning
    }

    /// Returns whether the file system has become read-only after an error, although its flags may
    /// still say that it is writable.
    pub fn is_read_only_after_error(&self) -> bool {
        #[cfg(unix)]
        return System::read(Path::new("/")).entry_at(self.0).is_read_only_after_error();
        #[cfg(windows)]
        false
    }

    /// Windows has no table of mounts.
    #[cfg(windows)]
    fn check(&self) -> Option<String> {
        None
    }

    #[cfg(unix)]
    fn check(&self) -> Option<String> {
        let system = System::read(Path::new("/"));
        let cause = system.check_mount(&system.entry_at(self.0), LAYERS_MAX)?;
        Some(format!("a power cut can lose acknowledged writes, because {cause}"))
    }
}

/// The mounts and the block devices of a machine. Each `check` method returns the reason why a
/// layer drops syncs, and looks at no more than `layers` layers.
#[cfg(unix)]
struct System {
    /// The directory that holds `proc` and `sys`.
    root: PathBuf,
    mounts: Vec<Entry>,
}

#[cfg(unix)]
impl System {
    fn read(root: &Path) -> System {
        let table = fs::read(root.join("proc/self/mountinfo")).unwrap_or_default();
        System { root: root.to_path_buf(), mounts: mountinfo::parse(&table) }
    }

    fn entry_at(&self, location: Location) -> Entry {
        let by_id = self.mounts.iter().find(|entry| Some(entry.id) == location.mount_id);
        // In a chroot, the table omits the mount that holds the new root. Another mount of the same
        // file system has the same options. If none is listed, the type and the device can still be
        // checked.
        let by_device = || self.mounts.iter().find(|entry| entry.device == location.device);
        let unlisted = || Entry::unlisted(&file_system_name(location.magic), location.device);
        by_id.or_else(by_device).cloned().unwrap_or_else(unlisted)
    }

    fn check_mount(&self, mount: &Entry, layers: usize) -> Option<String> {
        let layers = layers.checked_sub(1)?;
        let devices = BlockDevice::all_of(&self.root, mount);

        match self.with_hidden_options(mount, &devices).syncs() {
            Syncs::InMemory => return Some(format!("{mount} is in memory")),
            Syncs::Ignored { option } => {
                return Some(format!("{mount} has the option {option}, so it ignores syncs"));
            }
            Syncs::NotFlushed { option }
                if devices.is_empty() || devices.iter().any(BlockDevice::may_need_flush) =>
            {
                return Some(format!(
                    "{mount} has the option {option}, so syncs leave data in the disk's volatile \
                     cache"
                ));
            }
            Syncs::NotFlushed { .. } | Syncs::PassedOn => {}
        }

        if mount.kind == "overlay" {
            let cause = overlay::check_upper(self, mount, layers)?;
            return Some(format!("{mount} writes to its upper directory, and {cause}"));
        }
        let cause = devices.iter().find_map(|device| self.check_device(device, layers))?;
        Some(format!("{mount} is on {cause}"))
    }

    /// Returns `mount` with the options from `/proc/fs/ext4` added. The mount table omits those
    /// that `tune2fs` has made the default of an ext4 file system.
    fn with_hidden_options(&self, mount: &Entry, devices: &[BlockDevice]) -> Entry {
        let mut mount = mount.clone();
        for device in devices {
            let path = self.root.join("proc/fs/ext4").join(device.name()).join("options");
            mount
                .options
                .extend(fs::read_to_string(path).unwrap_or_default().lines().map(<_>::into));
        }
        mount
    }

    fn check_device(&self, device: &BlockDevice, layers: usize) -> Option<String> {
        let layers = layers.checked_sub(1)?;
        let check = |lower: &BlockDevice| self.check_device(lower, layers);

        let cause = match device.backing() {
            Backing::Memory => "is a RAM disk".to_owned(),
            Backing::File(path) => self.check_backing_file(&path, layers)?,
            Backing::Devices(lower) => format!("is on {}", lower.iter().find_map(check)?),
            // One durable copy is enough, so a mirror drops syncs only if all its members do.
            Backing::Mirrors(lower) => {
                let causes: Option<Vec<String>> = lower.iter().map(check).collect();
                format!("is on {}", causes?.first()?)
            }
        };
        Some(format!("{}, which {cause}", device.name()))
    }

    fn check_backing_file(&self, path: &Path, layers: usize) -> Option<String> {
        let location = platform::locate(path)?;
        if fs::metadata(path).ok()?.file_type().is_block_device() {
            let device = BlockDevice::by_number(&self.root, location.device)?;
            return Some(format!("is on {}", self.check_device(&device, layers)?));
        }

        let cause = self.check_mount(&self.entry_at(location), layers)?;
        Some(format!("is backed by a file, and {cause}"))
    }
}
