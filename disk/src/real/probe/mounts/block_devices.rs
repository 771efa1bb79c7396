//! Reads from `/sys` where a block device keeps its data, and whether it has a volatile cache. The
//! parent module follows a mount down through its devices, to warn if a sync makes nothing durable,
//! as on a RAM disk.
//!
//! `/sys` shows all devices of the machine even in a container, where `/dev` has none of them.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::mountinfo::{Entry, parse_device};

/// `/sys` counts sizes in this unit, whatever the size of the device's sectors.
const SECTOR_BYTES: u64 = 512;

/// A disk or a partition, known by its directory in `/sys`.
#[derive(Clone, Debug)]
pub(super) struct BlockDevice(PathBuf);

/// Where a block device keeps its data.
pub(super) enum Backing {
    Memory,
    /// In the file system of this path.
    File(PathBuf),
    /// On other devices, each of which has a part. A real disk has none.
    Devices(Vec<BlockDevice>),
    /// On other devices, each of which has a copy.
    Mirrors(Vec<BlockDevice>),
}

impl BlockDevice {
    /// Returns the devices of a file system, or none if they are unknown.
    pub(super) fn all_of(root: &Path, mount: &Entry) -> Vec<BlockDevice> {
        if mount.kind != "btrfs" {
            return Vec::from_iter(BlockDevice::by_number(root, mount.device));
        }

        // btrfs has a made-up device number, and its source is any one of its devices.
        let source = fs::canonicalize(&mount.source).unwrap_or_else(|_| mount.source.clone());
        let name = source.file_name().unwrap_or_default().to_string_lossy();
        let is_source = |device: &BlockDevice| {
            device.name() == name || device.attribute("dm/name").is_some_and(|own| own == name)
        };
        let file_systems = children(&root.join("sys/fs/btrfs"));
        let mut sets = file_systems.iter().map(|one| BlockDevice::all_in(&one.join("devices")));
        sets.find(|devices| devices.iter().any(is_source)).unwrap_or_default()
    }

    /// Returns the devices on which a file system of this type is mounted, in any mount namespace.
    pub(super) fn all_with(root: &Path, kind: &str) -> Vec<BlockDevice> {
        let by_name =
            |path: &PathBuf| BlockDevice::at(&root.join("sys/class/block").join(path.file_name()?));
        children(&root.join("sys/fs").join(kind)).iter().filter_map(by_name).collect()
    }

    pub(super) fn by_number(root: &Path, (major, minor): (u32, u32)) -> Option<BlockDevice> {
        BlockDevice::at(&root.join(format!("sys/dev/block/{major}:{minor}")))
    }

    /// Returns the kernel's name, such as `sda1` or `dm-0`.
    pub(super) fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub(super) fn number(&self) -> Option<(u32, u32)> {
        parse_device(&self.attribute("dev")?)
    }

    pub(super) fn size_bytes(&self) -> Option<u64> {
        self.attribute("size")?.parse::<u64>().ok()?.checked_mul(SECTOR_BYTES)
    }

    /// Returns false only if a completed write is known to be durable without a flush.
    pub(super) fn may_need_flush(&self) -> bool {
        let disk = self.whole_disk();
        if disk.attribute("queue/write_cache").is_some_and(|mode| mode == "write through") {
            return false;
        }

        // Software RAID (md) reports a write cache even if its members have none, so ask the
        // members. The report of device-mapper is trusted, because it reflects the devices below,
        // and because a thin pool needs flushes for its own metadata.
        let members = BlockDevice::all_in(&disk.0.join("slaves"));
        !disk.0.join("md").exists()
            || members.is_empty()
            || members.iter().any(BlockDevice::may_need_flush)
    }

    pub(super) fn backing(&self) -> Backing {
        let disk = self.whole_disk();
        let name = disk.name();
        if matches!(name.trim_end_matches(|digit: char| digit.is_ascii_digit()), "ram" | "zram") {
            return Backing::Memory;
        }

        if let Ok(line) = fs::read(disk.0.join("loop/backing_file")) {
            let path = line.strip_suffix(b"\n").unwrap_or(&line);
            if path.starts_with(b"/memfd:") {
                return Backing::Memory;
            }
            // A file that has lost its name is still in the file system of its directory.
            let unlinked = path.strip_suffix(b" (deleted)").map(OsStr::from_bytes).map(Path::new);
            let path =
                unlinked.and_then(Path::parent).unwrap_or(Path::new(OsStr::from_bytes(path)));
            return Backing::File(path.to_path_buf());
        }

        let lower = BlockDevice::all_in(&disk.0.join("slaves"));
        if disk.attribute("md/level").is_some_and(|level| level == "raid1") {
            Backing::Mirrors(lower)
        } else {
            Backing::Devices(lower)
        }
    }

    fn at(link: &Path) -> Option<BlockDevice> {
        fs::canonicalize(link).ok().map(BlockDevice)
    }

    fn all_in(dir: &Path) -> Vec<BlockDevice> {
        children(dir).iter().filter_map(|link| BlockDevice::at(link)).collect()
    }

    /// A partition has no queue and no backing of its own.
    fn whole_disk(&self) -> BlockDevice {
        let disk = self.0.parent().filter(|_| self.0.join("partition").exists());
        BlockDevice(disk.unwrap_or(&self.0).to_path_buf())
    }

    fn attribute(&self, name: &str) -> Option<String> {
        Some(fs::read_to_string(self.0.join(name)).ok()?.trim().to_owned())
    }
}

/// Returns the paths in a directory, sorted so that a warning always names the same device.
fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
