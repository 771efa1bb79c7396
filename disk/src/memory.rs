//! The memory available to this process, according to the kernel and its cgroup (version 1 or 2).
//!
//! The server derives its default memory budget from these figures, and `doctor` prints them.

use std::io;
use std::path::{Path, PathBuf};

/// Reads a file of `/proc` or `/sys`. A simulated machine has a function of its own.
pub type Read = fn(&Path) -> io::Result<String>;

/// The file names of one version of cgroups.
struct Version {
    mount: &'static str,
    /// The controller named in `/proc/self/cgroup`. It is empty in version 2.
    controller: &'static str,
    limit: &'static str,
    usage: &'static str,
    /// The fields of `memory.stat` that count the page cache.
    cache: [&'static str; 2],
}

const VERSIONS: [Version; 2] = [
    Version {
        mount: "sys/fs/cgroup",
        controller: "",
        limit: "memory.max",
        usage: "memory.current",
        cache: ["inactive_file ", "active_file "],
    },
    Version {
        mount: "sys/fs/cgroup/memory",
        controller: "memory",
        limit: "memory.limit_in_bytes",
        usage: "memory.usage_in_bytes",
        cache: ["total_inactive_file ", "total_active_file "],
    },
];

/// The cgroup with the lowest memory limit among this process's group and its ancestors.
struct Cgroup {
    version: &'static Version,
    dir: PathBuf,
    limit: u64,
}

impl Cgroup {
    /// Finds the group in the file system at `root`. Under systemd the limit is on a nested group.
    /// In a container the listed path may not exist, and the limit is at the mount point.
    fn find(read: Read, root: &Path) -> Option<Self> {
        let membership = read(&root.join("proc/self/cgroup")).unwrap_or_default();
        let mut groups = Vec::new();
        for version in &VERSIONS {
            let own = membership.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
                controllers.split(',').any(|name| name == version.controller).then_some(path)
            });
            for path in Path::new(own.unwrap_or("")).ancestors() {
                let dir = root.join(version.mount).join(path);
                let limit = read_number(read, &dir.join(version.limit), "");
                groups.extend(limit.map(|limit| Self { version, dir, limit }));
            }
        }
        groups.into_iter().min_by_key(|group| group.limit)
    }

    /// Returns the bytes left. The page cache counts as free, because the kernel can reclaim it.
    fn left(&self, read: Read) -> Option<u64> {
        let used = read_number(read, &self.dir.join(self.version.usage), "")?;
        let stat = self.dir.join("memory.stat");
        let cache =
            self.version.cache.iter().filter_map(|name| read_number(read, &stat, name)).sum();
        Some(self.limit.saturating_sub(used.saturating_sub(cache)))
    }
}

/// Returns the number that follows `prefix` at the start of a line of a file.
fn read_number(read: Read, path: &Path, prefix: &str) -> Option<u64> {
    let text = read(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(prefix))?.split_whitespace().next()?.parse().ok()
}

/// Returns a field of `/proc/meminfo` in bytes.
fn meminfo(read: Read, name: &str) -> Option<u64> {
    Some(read_number(read, Path::new("/proc/meminfo"), name)?.saturating_mul(1024))
}

/// Returns the cgroup's memory limit in bytes, if it has one below the physical memory.
pub fn cgroup_limit(read: Read) -> Option<u64> {
    let limit = Cgroup::find(read, Path::new("/"))?.limit;
    // Version 1 reports "no limit" as a huge number.
    meminfo(read, "MemTotal:").is_none_or(|physical| limit < physical).then_some(limit)
}

/// Returns the most memory that this process can use, in bytes, if known.
pub fn total(read: Read) -> Option<u64> {
    cgroup_limit(read).or_else(|| meminfo(read, "MemTotal:"))
}

/// Returns the memory that this process can still allocate, in bytes, if known.
pub fn left(read: Read) -> Option<u64> {
    // These files are not on a disk, although a simulation looks for them on its own.
    let _reads_memory = crate::blocking::allow();
    let system = meminfo(read, "MemAvailable:")?;
    let group = Cgroup::find(read, Path::new("/")).and_then(|group| group.left(read));
    Some(group.map_or(system, |group| group.min(system)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(membership: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let write = |path: PathBuf, text| {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write(root.path().join("proc/self/cgroup"), membership);
        for (name, text) in files {
            write(root.path().join("sys/fs/cgroup").join(name), text);
        }
        Cgroup::find(|path| std::fs::read_to_string(path), root.path()).map(|group| group.limit)
    }

    #[test]
    fn finds_the_lowest_limit_in_either_version() {
        assert_eq!(limit("0::/\n", &[("memory.max", "max\n")]), None);
        assert_eq!(limit("0::/hidden\n", &[("memory.max", "7\n")]), Some(7));
        let nested = [("a/memory.max", "5\n"), ("a/b/memory.max", "9\n"), ("c/memory.max", "1\n")];
        assert_eq!(limit("0::/a/b\n", &nested), Some(5));
        let version_1 = [("memory/a/memory.limit_in_bytes", "3\n")];
        assert_eq!(limit("5:cpu:/x\n4:memory:/a\n", &version_1), Some(3));
    }
}
