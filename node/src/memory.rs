//! How much memory there is: the system's, or less if the group of processes that this one belongs to is limited.

use std::fs::read_to_string;

/// A field of `/proc/meminfo`, in bytes.
fn of_system(name: &str) -> Option<u64> {
    let text = read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kilobytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes.saturating_mul(1024))
}

/// A number that the group of processes has, if there is one.
fn of_group(name: &str) -> Option<u64> {
    read_to_string(format!("/sys/fs/cgroup/{name}")).ok()?.trim().parse().ok()
}

/// Bytes of files that the group has in memory and can do without.
fn group_cache() -> Option<u64> {
    let text = read_to_string("/sys/fs/cgroup/memory.stat").ok()?;
    let field = |name: &str| -> Option<u64> {
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    };
    Some(field("inactive_file ")?.saturating_add(field("active_file ").unwrap_or(0)))
}

/// How many bytes this process may have at the most. None where nobody says.
pub fn total() -> Option<u64> {
    let system = of_system("MemTotal:")?;
    Some(of_group("memory.max").map_or(system, |group| group.min(system)))
}

/// How many bytes are left. None where nobody says.
pub fn left() -> Option<u64> {
    let system = of_system("MemAvailable:")?;
    // What the page cache holds is counted as used, and is given back when it is needed.
    let group = of_group("memory.max").zip(of_group("memory.current")).map(|(limit, used)| {
        let cache = group_cache().unwrap_or(0);
        limit.saturating_sub(used.saturating_sub(cache))
    });
    Some(group.map_or(system, |group| group.min(system)))
}
