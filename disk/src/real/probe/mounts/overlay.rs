//! Finds the file system that receives the writes to an overlay. The parent module, which warns
//! about mounts that drop syncs, calls this when it reaches an overlay, as in most containers.
//!
//! An overlay file system stores all writes in its *upper directory*, so it is only as durable as
//! the file system of that directory. The mount table has the directory's path, but in a container
//! that path does not exist or means something else.
//!
//! However, `statvfs` on an overlay returns the size and the free space of the upper file system,
//! which this module calls its *figures*. `stat` likewise returns the size of a directory there.
//! The search tries these candidates in order, and stops at the first step that finds any:
//!
//! 1. The upper directory, if it exists and its file system has the same figures.
//! 2. The other mounts with the same figures. A container often has one at `/etc/hosts`.
//! 3. tmpfs or ramfs, if the overlay's directory has a size that is typical of them.
//! 4. The mounted block devices of a fitting size, unless they are known to have other figures.
//!
//! If a step finds several file systems, there is a warning only if all of them drop syncs.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{StatVfs, statvfs};

use super::System;
use super::block_devices::BlockDevice;
use super::mountinfo::Entry;
use crate::platform;

/// The file systems that step 2 asks for their figures. A network file system could block.
const LOCAL: [&str; 7] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "tmpfs"];

/// The file systems that list their devices in `/sys/fs`.
const LISTED: [&str; 3] = ["ext4", "xfs", "f2fs"];

/// tmpfs reports this many bytes for each entry of a directory, including `.` and `..`.
const TMPFS_ENTRY_BYTES: u64 = 20;

/// Returns the reason why the upper file system of `overlay` drops syncs, or `None` if it is not
/// known to. `layers` limits how many more mounts and devices are followed.
pub(super) fn check_upper(system: &System, overlay: &Entry, layers: usize) -> Option<String> {
    // An overlay without an upper directory is read-only.
    let upper = overlay.upper_dir()?;
    let point = &overlay.point;
    if !is_reachable(overlay) {
        return None;
    }

    // Step 1.
    if upper.is_absolute() && has_same_figures(point, upper) {
        let mount = system.entry_at(platform::locate(upper)?);
        // In a container, the path can lead into the overlay itself.
        if mount.kind != "overlay" {
            return system.check_mount(&mount, layers);
        }
    }

    // Step 2.
    let local = system.mounts.iter().filter(|mount| LOCAL.contains(&mount.kind.as_str()));
    let alike = local.filter(|mount| has_same_figures(point, &mount.point) && is_reachable(mount));
    let mut candidates: Vec<Entry> = alike.cloned().collect();

    // Steps 3 and 4.
    if candidates.is_empty() {
        let figures = statvfs(point).ok()?;
        candidates = hidden_file_systems(system, figures.f_blocks.saturating_mul(figures.f_frsize));

        // A small directory of XFS can look like one of tmpfs, so step 3 applies only if step 4 has
        // found no XFS.
        if looks_like_memory(point, &figures) && candidates.iter().all(|one| one.kind != "xfs") {
            return Some("that directory is in memory".into());
        }
    }

    let causes: Option<Vec<String>> =
        candidates.iter().map(|mount| system.check_mount(mount, layers)).collect();
    causes?.into_iter().next()
}

/// Returns whether the mount point leads to this mount, and not to one that covers it.
fn is_reachable(mount: &Entry) -> bool {
    platform::locate(&mount.point).is_some_and(|found| found.mount_id == Some(mount.id))
}

fn has_same_figures(overlay: &Path, other: &Path) -> bool {
    let [Ok(before), Ok(other), Ok(after)] = [overlay, other, overlay].map(statvfs) else {
        return false;
    };
    let size = |figures: &StatVfs| (figures.f_blocks, figures.f_frsize);
    let free = |figures: &StatVfs| (figures.f_bfree, figures.f_ffree);

    // Two file systems of one size are told apart by their free space. If that of the overlay has
    // changed between its two readings, it cannot be compared, and the size alone decides.
    size(&before) == size(&other)
        && (free(&before) == free(&other) || free(&before) != free(&after))
}

/// Returns the file systems that may have `size_bytes`, among those without a reachable mount.
fn hidden_file_systems(system: &System, size_bytes: u64) -> Vec<Entry> {
    // The size of a file system excludes its journal and other metadata, so accept anything from
    // 75% to 100% of the size of the device.
    let fits = |device_bytes: u64| (device_bytes / 4 * 3..=device_bytes).contains(&size_bytes);
    let is_hidden =
        |number| !system.mounts.iter().any(|mount| mount.device == number && is_reachable(mount));

    let mut found = Vec::new();
    for kind in LISTED {
        for device in BlockDevice::all_with(&system.root, kind) {
            if device.size_bytes().is_some_and(fits)
                && let Some(number) = device.number().filter(|number| is_hidden(*number))
            {
                let covered = system.mounts.iter().find(|mount| mount.device == number);
                found.push(covered.cloned().unwrap_or_else(|| Entry::unlisted(kind, number)));
            }
        }
    }
    found
}

/// Returns whether a directory and its file system have the figures of tmpfs or ramfs.
fn looks_like_memory(dir: &Path, figures: &StatVfs) -> bool {
    let Ok(directory) = fs::metadata(dir) else { return false };
    let len = directory.len();

    // ramfs reports no size at all. tmpfs differs from ext4 and f2fs in that it reserves no blocks
    // (`f_bfree == f_bavail`), and from btrfs in that it counts inodes (`f_files > 0`).
    let is_unlimited = figures.f_blocks == 0;
    let is_like_tmpfs = figures.f_bfree == figures.f_bavail && figures.f_files > 0 && len > 0;
    directory.blocks() == 0
        && len.is_multiple_of(TMPFS_ENTRY_BYTES)
        && (is_unlimited || is_like_tmpfs)
}
