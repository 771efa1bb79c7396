//! Finds the file system that receives the writes to an overlay.
//!
//! The mount table names the upper directory, but in a container that path does not exist or means
//! something else. An overlay does report the size and the free space of its upper file system, and
//! the size of its upper directories. The first of these steps that finds anything decides:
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

/// Returns the reason why the upper file system of `overlay` drops syncs.
pub(super) fn check_upper(system: &System, overlay: &Entry, layers: usize) -> Option<String> {
    // An overlay without an upper directory is read-only.
    let upper = overlay.upper_dir()?;
    let point = &overlay.point;
    if !is_reachable(overlay) {
        return None;
    }
    if upper.is_absolute() && has_same_figures(point, upper) {
        let mount = system.entry_at(platform::locate(upper)?);
        // In a container, the path can lead into the overlay itself.
        if mount.kind != "overlay" {
            return system.check_mount(&mount, layers);
        }
    }

    let local = system.mounts.iter().filter(|mount| LOCAL.contains(&mount.kind.as_str()));
    let alike = local.filter(|mount| has_same_figures(point, &mount.point) && is_reachable(mount));
    let mut candidates: Vec<Entry> = alike.cloned().collect();

    if candidates.is_empty() {
        let figures = statvfs(point).ok()?;
        candidates = hidden_file_systems(system, figures.f_blocks.saturating_mul(figures.f_frsize));

        // A small directory of XFS can look the same.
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

    // The free space tells two file systems of one size apart, but only while it does not change.
    size(&before) == size(&other)
        && (free(&before) == free(&other) || free(&before) != free(&after))
}

/// Returns the file systems that may have `size_bytes`, among those without a reachable mount.
fn hidden_file_systems(system: &System, size_bytes: u64) -> Vec<Entry> {
    // The reported size excludes the journal and other metadata.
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

    // ext4 and f2fs reserve blocks, and btrfs does not count its inodes. ramfs has no size at all.
    let is_unlimited = figures.f_blocks == 0;
    let is_like_tmpfs = figures.f_bfree == figures.f_bavail && figures.f_files > 0 && len > 0;
    directory.blocks() == 0
        && len.is_multiple_of(TMPFS_ENTRY_BYTES)
        && (is_unlimited || is_like_tmpfs)
}
