//! Measures the resources that the nodes use, from outside, so that a paused node is measured too.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use super::Nodes;
use super::status::Backlog;
use crate::history::History;

/// The names and the units of the [`Sample::values`].
pub(crate) const RESOURCES: [&str; 4] =
    ["memory, MiB", "disk space, MiB", "descriptors", "threads"];

/// The use of [`RESOURCES`] by a node or by the backups at one time.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) time: Duration,
    /// The name of the directory.
    pub(crate) owner: String,
    /// Only the disk space is known if there is no process.
    pub(crate) values: [Option<u64>; RESOURCES.len()],
}

/// Samples each directory in `sandbox` and its process, until the sender of `stop` is dropped.
pub(crate) fn watch_usage(
    sandbox: &Path,
    history: &History,
    interval: Duration,
    stop: &Receiver<()>,
) -> Vec<Sample> {
    let mut samples = Vec::new();
    while stop.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        let time = history.now();
        for entry in entries(sandbox).filter(|entry| entry.path().is_dir()) {
            let owner = entry.file_name().to_string_lossy().into_owned();
            samples.push(Sample { time, owner, values: measure(&entry.path()) });
        }
    }
    samples
}

impl Nodes<'_> {
    /// Returns the present use of [`RESOURCES`] by a node.
    pub(crate) fn usage(&self, id: u64) -> [Option<u64>; RESOURCES.len()] {
        measure(&self.dir(id))
    }

    /// Returns the backlogs that a node reports, if it answers.
    pub(crate) fn backlogs(&self, id: u64) -> Option<Vec<Backlog>> {
        let status = self.snapshot(id).ok()?;
        Some(status.node(status.node_id)?.report.as_ref()?.backlogs.clone())
    }
}

fn measure(dir: &Path) -> [Option<u64>; RESOURCES.len()] {
    let disk = Some(allocated_bytes(dir, &mut HashSet::new()) >> 20);
    let pid = std::fs::read_to_string(dir.with_extension("pid")).unwrap_or_default();
    let Ok(pid) = pid.trim().parse::<u32>() else { return [None, disk, None, None] };

    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let field = |name: &str| -> Option<u64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse().ok()
    };
    // A process that has been killed has no memory, even while it is still listed.
    let Some(resident_kib) = field("VmRSS:") else { return [None, disk, None, None] };

    let descriptors = entries(Path::new(&format!("/proc/{pid}/fd"))).count() as u64;
    [Some(resident_kib >> 10), disk, Some(descriptors), field("Threads:")]
}

/// Counts each file once, although checkpoints give it several names.
fn allocated_bytes(dir: &Path, seen: &mut HashSet<u64>) -> u64 {
    let bytes = entries(dir).map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => allocated_bytes(&entry.path(), seen),
        Ok(found) if seen.insert(found.ino()) => found.blocks() * 512,
        _ => 0,
    });
    bytes.sum()
}

/// Ignores errors, because files and processes come and go while they are listed.
fn entries(dir: &Path) -> impl Iterator<Item = std::fs::DirEntry> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten()
}
