//! Access to the disk, which is either the real file system or that of a simulated machine.
//!
//! The log and the engine use the `Disk` that `open` returns. The other functions cover the small
//! files and the directories that a node handles itself.

pub(crate) mod private;
mod reads;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use reads::spawn_read;
use strandline_disk::{Disk, Mount, OpenMode, RealDisk, Result, SyncMethod, Volume, platform};
use strandline_engine::Engine;
use strandline_replication::group::GroupId;

use super::simulation::installed;

/// Opens the disk that holds `dir`. See [`RealDisk::open`].
pub fn open(dir: &Path, sync_method: Option<SyncMethod>) -> Result<Arc<dyn Disk>> {
    match installed() {
        None => Ok(Arc::new(RealDisk::open(dir, sync_method)?)),
        Some(simulation) => Ok(simulation.disk()),
    }
}

/// Opens the disk for small files, with plain `fsync`. Unlike `open` without a sync method, this
/// writes nothing to find the best method.
pub fn open_plain(dir: &Path) -> Result<Arc<dyn Disk>> {
    open(dir, Some(SyncMethod::PortableFsync))
}

/// Runs work that may wait for the disk. A simulated disk is instant, so its time passes afterwards.
pub(crate) fn blocking<T>(work: impl FnOnce() -> T) -> T {
    let Some(simulation) = installed() else { return work() };

    let mut work = Some(work);
    let mut result = None;
    simulation.wait_for_disk(&mut || result = work.take().map(|work| work()));
    result.expect("the simulation runs the work once")
}

/// Returns the contents of a small file. A simulated machine has no `/proc` and no `/sys`.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let Some(simulation) = installed() else { return std::fs::read(path) };

    let file = simulation.disk().open(path.as_ref(), OpenMode::Read).map_err(to_io)?;
    let len = usize::try_from(file.len().map_err(to_io)?).map_err(io::Error::other)?;
    let mut bytes = vec![0; len];
    file.read_at(&mut bytes, 0).map_err(to_io)?;
    Ok(bytes)
}

/// Like [`read`], for text.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(io::Error::other)
}

/// Deletes a directory with its contents.
pub fn remove_dir_all(dir: &Path) -> io::Result<()> {
    match installed() {
        None => platform::when_released(|| std::fs::remove_dir_all(dir)),
        Some(simulation) => simulation.remove_dir_all(dir).map_err(to_io),
    }
}

/// Opens a directory so that it can be locked. A simulated machine runs one process, and has no
/// such locks.
pub fn open_directory(dir: &Path) -> io::Result<Option<File>> {
    installed().is_none().then(|| platform::open_directory(dir)).transpose()
}

/// Blocks for as long as the file system or the device is stalled, so that the caller can time it.
/// It makes an empty write to an unnamed temporary file, and syncs that file. Returns the file,
/// which the next call can reuse.
#[cfg(target_os = "linux")]
pub fn probe(dir: &Path, file: Option<std::os::fd::OwnedFd>) -> Option<std::os::fd::OwnedFd> {
    use rustix::fs::{Mode, OFlags};

    if installed().is_some() {
        return None;
    }
    let flags = OFlags::WRONLY | OFlags::TMPFILE | OFlags::CLOEXEC;
    let file = file.or_else(|| rustix::fs::open(dir, flags, Mode::WUSR).ok())?;

    // Only the time matters, because the log reports errors.
    let _ = rustix::io::write(&file, &[]);
    let _ = rustix::fs::fdatasync(&file);
    Some(file)
}

/// Returns the size of the file system that holds `dir`, if it is known.
pub fn volume(dir: &Path) -> Option<Volume> {
    if let Some(simulation) = installed() {
        return simulation.disk().volume(dir);
    }

    platform::volume(dir).ok()
}

/// Tells the size of a directory's file system to threads that must not wait for it.
#[derive(Debug)]
pub struct VolumeGauge {
    disk: Option<Arc<dyn Disk>>,
    dir: PathBuf,
}

impl VolumeGauge {
    /// Takes the first measurement, which may wait.
    pub fn new(dir: &Path) -> Self {
        let disk = installed().is_none().then(|| open_plain(dir).ok()).flatten();
        if let Some(disk) = &disk {
            disk.volume(dir);
        }
        Self { disk, dir: dir.into() }
    }

    /// Like [`volume`], but if the file system is slow, the result is an earlier one.
    pub fn read(&self) -> Option<Volume> {
        let _keeps_time = strandline_disk::blocking::forbid();
        match &self.disk {
            Some(disk) => disk.volume(&self.dir),
            None => installed()?.disk().volume(&self.dir),
        }
    }
}

/// Returns the other limits on writing in `dir`, if they are known. A simulated disk has none.
pub fn limits(dir: &Path) -> Option<platform::Limits> {
    installed().is_none().then(|| platform::limits(dir).ok()).flatten()
}

/// Returns the mount that holds `dir`, if it is known.
pub fn mount_of(dir: &Path) -> Option<Mount> {
    match installed() {
        None => Mount::of(dir),
        Some(simulation) => simulation.disk().mount_of(dir),
    }
}

/// Returns the sorted names of the replicas that the node in `dir` has renamed to `ID.aside-N`.
pub fn set_aside_replicas(dir: &Path) -> Result<Vec<String>> {
    let mut names = match open_plain(dir)?.list(&GroupId::parent_dir(dir)) {
        Err(error) if error.is_not_found() => return Ok(Vec::new()),
        names => names?,
    };

    names.retain(|name| name.contains(".aside-"));
    names.sort_unstable();
    Ok(names)
}

/// Returns the groups that have a directory in `dir`, in ascending order.
///
/// An error must not pass for an empty list: a node without groups may found a new cluster, and a
/// recovery discards the copies that are not reported.
pub(crate) fn stored_groups(disk: &dyn Disk, dir: &Path) -> Result<Vec<GroupId>> {
    let names = match disk.list(&GroupId::parent_dir(dir)) {
        // The node has never had a replica.
        Err(error) if error.is_not_found() => return Ok(Vec::new()),
        names => names?,
    };

    let numbers = names.iter().filter_map(|name| name.parse().ok());
    let mut groups: Vec<GroupId> = numbers.map(GroupId).collect();
    groups.sort_unstable();
    Ok(groups)
}

/// Whether the log and the engine may start threads and block them.
pub(crate) fn has_store_threads() -> bool {
    installed().is_none()
}

/// Arranges for the background work of a store, if it [has no threads](has_store_threads).
pub(crate) fn run_store(db: &Engine) {
    if let Some(simulation) = installed() {
        simulation.run_store(db.clone());
    }
}

/// Converts an error of the disk, and keeps a missing file recognizable.
pub fn to_io(error: strandline_disk::Error) -> io::Error {
    let kind = if error.is_not_found() { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
    io::Error::new(kind, error)
}

#[cfg(test)]
mod tests {
    use strandline_disk::simulated::{Fault, SimulatedDisk};

    use super::*;

    #[test]
    fn a_failed_listing_does_not_pass_for_a_node_without_groups() {
        let disk = SimulatedDisk::new(1);
        let dir = Path::new("/node");
        assert_eq!(stored_groups(&*disk, dir).unwrap(), []);

        disk.create_dir_all(&GroupId::FIRST.dir(dir)).unwrap();
        disk.fail_at(disk.operations() + 1, Fault::Eio);
        assert!(stored_groups(&*disk, dir).is_err());
        assert_eq!(stored_groups(&*disk, dir).unwrap(), [GroupId::FIRST]);
    }
}
