//! The memory limit of `compare sustained --memory-mib`. It must include the page cache, so only a
//! control group can set it.
//!
//! With cgroup v1, the new group is a child of the one that this process is in. In cgroup v2, a
//! group that has processes cannot limit its children, so the new group is a sibling. systemd lets
//! a user create one from inside `systemd-run --user --scope`.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

const ROOT: &str = "/sys/fs/cgroup";

/// A control group with a memory limit. It is removed on drop, once its processes have exited.
#[derive(Debug)]
pub(super) struct Cgroup {
    dir: PathBuf,
}

/// The two interfaces of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

impl Cgroup {
    /// Creates a group whose processes may use `bytes` of memory and no swap space.
    pub(super) fn with_memory_limit(bytes: u64) -> Result<Cgroup> {
        Cgroup::create(bytes).context(
            "cannot limit the memory; run as root, or with `systemd-run --user --scope compare ...`",
        )
    }

    fn create(bytes: u64) -> Result<Cgroup> {
        let memberships = std::fs::read_to_string("/proc/self/cgroup")?;
        let (version, parent) = parent(&memberships).context("there is no memory controller")?;
        let dir = parent.join(format!("strandline-compare-{}", std::process::id()));
        std::fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let group = Cgroup { dir };

        // The second limit covers memory plus swap in v1, and only swap in v2.
        let (limit, swap_limit, swap_bytes) = match version {
            Version::V1 => ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", bytes),
            Version::V2 => ("memory.max", "memory.swap.max", 0),
        };
        group.set(limit, bytes)?;
        // The file is missing in a kernel that does not account for swap space.
        if group.dir.join(swap_limit).exists() {
            group.set(swap_limit, swap_bytes)?;
        }
        Ok(group)
    }

    /// Moves a process into the group. The memory that it already has does not count.
    pub(super) fn add(&self, process_id: u32) -> Result<()> {
        self.set("cgroup.procs", process_id.into())
    }

    fn set(&self, name: &str, value: u64) -> Result<()> {
        // The file is never created: in a directory that is not a group, that would limit nothing.
        let path = self.dir.join(name);
        let file = OpenOptions::new().write(true).open(&path);
        file.and_then(|mut file| file.write_all(value.to_string().as_bytes()))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // An empty group that stays behind does no harm.
        let _ = std::fs::remove_dir(&self.dir);
    }
}

/// Returns the directory in which to create a group, given the text of `/proc/self/cgroup`.
fn parent(memberships: &str) -> Option<(Version, PathBuf)> {
    // Each line is `id:controllers:/group`. The line of v2 has no controllers.
    let group_of = |controller: &str| {
        memberships.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
            controllers.split(',').any(|name| name == controller).then_some(Path::new(group))
        })
    };

    if let Some(own) = group_of("memory") {
        return Some((Version::V1, Path::new(ROOT).join("memory").join(own)));
    }
    let own = group_of("")?;
    Some((Version::V2, Path::new(ROOT).join(own.parent().unwrap_or(own))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_is_a_child_in_v1_and_a_sibling_in_v2() {
        for (memberships, expected) in [
            ("5:cpu:/\n4:memory:/a/b\n0::/c\n", Some((Version::V1, "/sys/fs/cgroup/memory/a/b"))),
            ("0::/app.slice/run.scope\n", Some((Version::V2, "/sys/fs/cgroup/app.slice"))),
            ("0::/\n", Some((Version::V2, "/sys/fs/cgroup"))),
            ("5:cpu:/\n", None),
        ] {
            let expected = expected.map(|(version, dir)| (version, PathBuf::from(dir)));
            assert_eq!(parent(memberships), expected, "{memberships}");
        }
    }

    #[test]
    fn a_directory_that_is_not_a_group_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let error = Cgroup { dir: dir.path().into() }.set("memory.max", 1).unwrap_err();
        assert!(error.to_string().contains("memory.max"), "{error}");
    }
}
